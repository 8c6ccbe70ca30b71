"""Puts a real bad sector under each special page of a sealed and of an open segment, and into a backlog that is read ahead."""

import tempfile
from pathlib import Path

from scripts.local_cluster import wait_until
from tests.damage.bad_disk import BadDisk, bad_disk
from tests.damage.nodes import Cluster, Reader, Writer
from tests.support import create_topic, require

RECORDS = 9
# Each record has pages of its own, so that one bad sector touches at most one of them.
PADDING = b"." * 20_000
# A node gives a sector up after 30 s, and an open segment may need that twice.
TIMEOUT_S = 180
# The position of each place, from a file's contents, and the number of records that a single node may lose there.
PLACES = {"header": (lambda contents: 0, 0),
          "first": (lambda contents: contents.index(PADDING), 1),
          "middle": (lambda contents: contents.index(b" 4 .") + len(PADDING) // 2, 1),
          "end": (lambda contents: contents.rindex(PADDING) + len(PADDING), 1)}
TOPICS = [f"{state}-{place}" for state in ("sealed", "open") for place in PLACES]
# Enough for the consumer to pass several mapped windows before and after the sector.
BACKLOG_RECORDS = 1500


def write(cluster: Cluster, labels) -> set[bytes]:
    writer = Writer(cluster, {"enable.idempotence": False})
    for label in labels:
        for topic in TOPICS:
            writer.send(topic, "key", f"{topic} {label} ".encode() + PADDING)
        wait_until("the records are acknowledged", writer.is_done, TIMEOUT_S)
    return set(writer.offsets)


def check(cluster: Cluster, disk: BadDisk) -> None:
    cluster.start_ready()
    for topic in TOPICS:
        create_topic(cluster, topic, f"segment_entries={RECORDS if topic.startswith('sealed') else 1000}")
    write(cluster, range(RECORDS))
    for topic in TOPICS:
        state = wait_until(f"{topic} is sealed", lambda: (it := cluster.state(topic))["phase"] == "open" and it)
        # The replica that serves the reads.
        file = min((cluster.node(state["leader_node"]).data / "segments").glob(f"{state['partition_id']:016x}-*.seg"))
        wait_until(f"{topic} is written", lambda: (it := file.read_bytes()).count(PADDING) == RECORDS
                   and (topic.startswith("open") or not it.rstrip(b"\0").endswith(PADDING)))
        disk.ruin(file, PLACES[topic.split("-")[1]][0](file.read_bytes()))

    def read_all(label: str) -> dict[str, dict]:
        latest = write(cluster, [label])
        with Reader(cluster, TOPICS) as reader:
            wait_until("every topic is read to its end", lambda: reader.has_seen(latest), TIMEOUT_S)
        return {topic: {offset for offset in records if offset < RECORDS} for topic, records in reader.records.items()}

    served = read_all("later")
    for topic in TOPICS:
        missing = set(range(RECORDS)) - served[topic]
        gaps = cluster.state(topic)["possible_loss"]
        require(all(any(gap["from"] <= offset < gap["next"] for gap in gaps) for offset in missing),
                f"{topic} lacks {missing}, but reports {gaps}")
        missing_max = PLACES[topic.split("-")[1]][1] if len(cluster.nodes()) == 1 else 0
        require(len(missing) <= missing_max, f"{topic} has lost the intact records among {missing}")
    cluster.accept_loss()
    status = lambda: cluster.run_cli("cluster", "status")
    wait_until(lambda: f"the cluster is healthy: {status().stdout}", lambda: status().returncode == 0, TIMEOUT_S)
    cluster.stop()
    cluster.start_ready()
    require(read_all("restarted") == served, "a restart has changed the records")


def check_backlog(cluster: Cluster, disk: BadDisk) -> None:
    """A bad sector under a mapped window must neither kill the node nor cost more than its record."""
    create_topic(cluster, "backlog", f"segment_entries={BACKLOG_RECORDS}")
    values = [f"<{offset}>".encode() + PADDING for offset in range(BACKLOG_RECORDS)]
    writer = Writer(cluster, {"enable.idempotence": False, "max.in.flight": 1})
    for value in values:
        writer.send("backlog", "key", value)
    wait_until("the backlog is acknowledged", writer.is_done, TIMEOUT_S)
    state = wait_until("the backlog is sealed",
                       lambda: (it := cluster.state("backlog"))["phase"] == "open" and it["sealed_segments"] and it)
    node, damaged = cluster.node(state["leader_node"]), BACKLOG_RECORDS * 2 // 3
    file = min((node.data / "segments").glob(f"{state['partition_id']:016x}-*.seg"))
    wait_until("the backlog is written", lambda: (it := file.read_bytes()).count(PADDING) == BACKLOG_RECORDS
               and not it.rstrip(b"\0").endswith(PADDING))
    disk.ruin(file, file.read_bytes().index(values[damaged]) + len(PADDING) // 2)

    mappings, was_mapped = Path(f"/proc/{cluster.processes[node].pid}/maps"), False

    def is_read() -> bool:
        nonlocal was_mapped
        require(cluster.is_running(node), "the bad sector has killed the node")
        was_mapped |= file.name in mappings.read_text()
        return reader.has_seen({values[-1]})

    with Reader(cluster, ["backlog"]) as reader:
        wait_until("the backlog is read to its end", is_read, TIMEOUT_S)
    lost = {damaged} if len(cluster.nodes()) == 1 else set()
    expected = {offset: value for offset, value in enumerate(values) if offset not in lost}
    require(reader.records["backlog"] == expected, "the backlog has other records than were written")
    require(bool(cluster.state("backlog")["possible_loss"]) == bool(lost), "the reported loss is wrong")
    require(was_mapped, "the backlog was not read ahead")
    wait_until("the file is no longer mapped", lambda: file.name not in mappings.read_text())


def run(walrus: Path, nodes: int, logs: Path) -> None:
    """Raises Problem if a rule is broken. Keeps the logs of the nodes in `logs`."""
    with tempfile.TemporaryDirectory(prefix="walrus-sectors-") as scratch, bad_disk(Path(scratch)) as disk:
        cluster = Cluster(walrus, disk.path / "cluster", nodes)
        try:
            check(cluster, disk)
            check_backlog(cluster, disk)
        finally:
            cluster.stop()
            logs.mkdir(parents=True, exist_ok=True)
            for log in cluster.dir.glob("node*/log"):
                (logs / f"{log.parent.name}.log").write_bytes(log.read_bytes())
