"""Makes topics of one partition whose last offset has no record. Each function makes one topic per name."""

import json
import socket
import struct
import subprocess
from dataclasses import dataclass, field

from confluent_kafka import Producer
from kafka.record.default_records import DefaultRecordBatchBuilder
from kafka.record.util import calc_crc32c

from scripts.local_cluster import HOST, Cluster, Problem, wait_until
from tests.support import LOG_LEVEL, call, state_of

TIMEOUT_S = 60
# The requests with which walrus-cli writes a mirror.
CREATE_MIRROR, APPEND_TO_MIRROR, PROMOTE_MIRROR = 250, 252, 253
GZIP = 1
# The number of offsets that the batch of `with_partial_batch` spans. Only the first two have a record.
PARTIAL_SPAN = 5


@dataclass
class Topic:
    name: str
    # The offset at which the consumers begin.
    start: int = 0
    # The offsets and keys of the committed records from there on.
    records: list[tuple[int, bytes]] = field(default_factory=list)


def cli(cluster: Cluster, *arguments) -> str:
    done = subprocess.run([cluster.cli, "--addr", cluster.addresses(), *arguments], capture_output=True, text=True)
    if done.returncode != 0:
        raise Problem(f"`walrus-cli {' '.join(map(str, arguments))}` failed: {done.stderr}")
    return done.stdout


def end_of(cluster: Cluster, name: str) -> int:
    return state_of(cluster.nodes(), name)["next_offset"]


def with_transactions(cluster: Cluster, names: list[str], *settings: str) -> list[Topic]:
    """Writes four transactions of three records, of which the second and the last are aborted."""
    topics = [Topic(name) for name in names]
    for name in names:
        cli(cluster, "topic", "create", name, "--partitions=1", *(f"--config={setting}" for setting in settings))
    producer = Producer({"bootstrap.servers": cluster.addresses(), "transactional.id": names[0], "log_level": LOG_LEVEL})
    producer.init_transactions(TIMEOUT_S)
    for number, commits in enumerate([True, False, True, False]):
        producer.begin_transaction()
        # Each transaction takes a fourth offset for its marker.
        records = [(offset, b"key%d" % offset) for offset in range(4 * number, 4 * number + 3)]
        for topic in topics:
            topic.records += records if commits else []
            for _, key in records:
                producer.produce(topic.name, b"value", key)
        producer.flush(TIMEOUT_S)
        (producer.commit_transaction if commits else producer.abort_transaction)(TIMEOUT_S)
    wait_until("the last markers are written", lambda: all(end_of(cluster, name) == 16 for name in names))
    return topics


def mirrored(source: Cluster, cluster: Cluster, names: list[str]) -> list[Topic]:
    topics = with_transactions(source, names)
    cli(cluster, "mirror", "run", *names, "--from", source.addresses(), "--once")
    cli(cluster, "mirror", "promote", *names, "--from", source.addresses(), "--idle-for=1s", "--yes")
    return topics


def restored_from_backup(source: Cluster, cluster: Cluster, names: list[str]) -> list[Topic]:
    topics = with_transactions(source, names)
    cli(source, "topic", "backup", *names, "--to", source.dir / "backup")
    cli(cluster, "topic", "restore", "--from", source.dir / "backup")
    return topics


def restored_from_bucket(source: Cluster, cluster: Cluster, names: list[str]) -> list[Topic]:
    topics = with_transactions(source, names, "remote.storage.enable=true", "local.retention.ms=100")
    first_local = lambda name: state_of(source.nodes(), name).get("remote", {}).get("first_local_offset")
    wait_until("all records are evicted", lambda: all(first_local(name) == 16 for name in names))
    cli(cluster, "topic", "restore", *names, "--remote", f"file://{source.dir}/bucket")
    return topics


def compacted(_source: Cluster, cluster: Cluster, names: list[str]) -> list[Topic]:
    topics = with_transactions(cluster, names, "cleanup.policy=compact")
    for name in names:
        cli(cluster, "topic", "alter", name, "--config=max.compaction.lag.ms=1")

    def compacted_offset(name: str) -> int:
        partitions = json.loads(call(cluster.node(1), "TOPICS"))
        return next(partition for partition in partitions if partition["topic"] == name).get("compacted_offset")

    for name in names:
        wait_until("all records are compacted", lambda: compacted_offset(name) == 16)
        # The record that a test adds must not cause a rollover.
        cli(cluster, "topic", "alter", name, "--reset=max.compaction.lag.ms")
    return topics


def with_partial_batch(cluster: Cluster, names: list[str], start: int) -> list[Topic]:
    """Mirrors a compressed batch whose last records the source's cleaner has removed."""
    records = [(0, b"key0"), (1, b"key1")]
    builder = DefaultRecordBatchBuilder(magic=2, compression_type=GZIP, is_transactional=False, producer_id=-1,
                                        producer_epoch=-1, base_sequence=-1, batch_size=1 << 20)
    for offset, key in records:
        builder.append(offset, timestamp=None, key=key, value=b"x" * 1000, headers=[])
    batch = bytearray(builder.build())
    # The last offset delta, and the checksum that covers it.
    struct.pack_into(">i", batch, 23, PARTIAL_SPAN - 1)
    struct.pack_into(">I", batch, 17, calc_crc32c(bytes(batch[21:])))
    for name in names:
        mirror = string(name) + string("source")
        send(cluster, 1, CREATE_MIRROR, mirror + string("rotate=load") + struct.pack(">i", 0))

        def append() -> bool:
            leader = state_of(cluster.nodes(), name)["leader_node"]
            send(cluster, leader, APPEND_TO_MIRROR, mirror + struct.pack(">iii", 1, 0, len(batch)) + batch)
            return end_of(cluster, name) == PARTIAL_SPAN

        wait_until("the batch is stored", append)
        send(cluster, 1, PROMOTE_MIRROR, mirror)
    return [Topic(name, start, records[start:]) for name in names]


def string(text: str) -> bytes:
    return struct.pack(">h", len(text)) + text.encode()


def send(cluster: Cluster, number: int, api: int, body: bytes) -> None:
    """Sends a request of version 0, and waits for its response."""
    request = struct.pack(">hhi", api, 0, 1) + string("walrus-cli") + body
    with socket.create_connection((HOST, cluster.node(number).client_port), timeout=TIMEOUT_S) as stream:
        stream.sendall(struct.pack(">i", len(request)) + request)
        with stream.makefile("rb") as responses:
            responses.read(int.from_bytes(responses.read(4), "big"))
