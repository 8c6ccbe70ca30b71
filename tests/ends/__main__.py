"""Runs seven Kafka clients to the end of partitions whose last offset has no record.

    mirrored     a promoted mirror of a topic with transactions
    backup       the same topic, restored from a backup
    bucket       the same topic, restored from its bucket, and followed by a billion unused offsets
    compacted    the same topic after compaction
    partial-N    a mirror whose last batch lacks its last records, read from offset N

With both isolation levels, a client must get each record once, reach the end offset, and then send only long polls.
Finally it must get a new record. The positions of the Go clients are not checked: franz-go and Sarama do not reveal
theirs, and kafka-go stays before the last hole, because it gets no marker.
"""

import re
import subprocess
import sys
import threading
import time
from collections import defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path

from scripts.local_cluster import Cluster, Node, Problem, Timeout, down, start_all, wait_healthy, wait_until
from tests.ends import topics
from tests.ends.topics import Topic, cli, end_of
from tests.support import add_selection, command_of, conclude, option_parser, run_main, temporary_cluster

HERE = Path(__file__).resolve().parent
GO_CLIENTS = ["franz-go", "sarama", "kafka-go"]
CLIENTS = ["librdkafka", "java", *GO_CLIENTS, "kafka-python", "aiokafka"]
WITHOUT_POSITION = GO_CLIENTS
ISOLATIONS = ["read_committed", "read_uncommitted"]
READ_TIMEOUT_S = 30
IDLE_S = 3
# Per partition and consumer. A long poll takes half a second, and a fetch that returns at once a millisecond.
FETCHES_PER_S_MAX = 4


class QuickCluster(Cluster):
    def flags(self, node: Node) -> list[str]:
        return [*super().flags(node), "--retention-check-ms=200"]


class Source(QuickCluster):
    def flags(self, node: Node) -> list[str]:
        return [*super().flags(node), f"--remote-storage=file://{self.dir}/bucket"]


class Consumer:
    """Runs a client's program, and collects what it prints. See `python_clients.py`."""

    def __init__(self, command: list):
        self.records = defaultdict(list)
        self.positions = {}
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        threading.Thread(target=self.collect, daemon=True).start()

    def collect(self) -> None:
        for kind, topic, offset, *key in map(str.split, self.process.stdout):
            if kind == "record":
                self.records[topic].append((int(offset), bytes.fromhex("".join(key))))
            else:
                self.positions[topic] = int(offset)

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()


def make_topics(source: Cluster, cluster: Cluster, clients: list[str]) -> dict[str, list[Topic]]:
    """Returns the topics of each client. They cannot share any, because each test adds a record."""
    names = lambda kind: [f"{client}-{kind}" for client in clients]
    makers = {"mirrored": topics.mirrored, "backup": topics.restored_from_backup, "bucket": topics.restored_from_bucket,
              "compacted": topics.compacted}
    kinds = [make(source, cluster, names(kind)) for kind, make in makers.items()]
    for start in 0, 2, topics.PARTIAL_SPAN - 1:
        kinds.append(topics.with_partial_batch(cluster, names(f"partial-{start}"), start))
    return {client: list(own) for client, own in zip(clients, zip(*kinds))}


def command_for(client: str, work: Path) -> list:
    if client == "java" or client in GO_CLIENTS:
        return [*command_of(client, HERE, work), client]
    return [sys.executable, HERE / "python_clients.py", client]


def count_fetches(cluster: Cluster) -> int:
    metrics = "".join(node.get("/metrics") for node in cluster.nodes())
    return sum(map(int, re.findall(r'^walrus_requests_total\{.*api="Fetch".*\} (\d+)', metrics, re.MULTILINE)))


def check(cluster: Cluster, client: str, command: list, own: list[Topic]) -> list[str]:
    """Returns what the client has done wrong."""
    ends = {topic.name: end_of(cluster, topic.name) for topic in own}

    def differences() -> list[str]:
        found = []
        for isolation, consumer in consumers.items():
            for topic in own:
                records = consumer.records[topic.name]
                position = consumer.positions.get(topic.name)
                if records != topic.records:
                    offsets = [offset for offset, _ in records[:12]]
                    found.append(f"{topic.name}, {isolation}: it got {len(records)} records, from the offsets {offsets}")
                elif client not in WITHOUT_POSITION and position != ends[topic.name]:
                    found.append(f"{topic.name}, {isolation}: its position is {position} of {ends[topic.name]}")
        return found

    def wait_for_reads() -> None:
        # After a timeout, the caller reports the differences.
        with suppress(Timeout):
            wait_until("the consumers have all records", lambda: not differences(), READ_TIMEOUT_S)

    starts = [f"{topic.name}:{topic.start}" for topic in own]
    with ExitStack() as stack:
        consumers = {isolation: Consumer([*command, cluster.addresses(), isolation, *starts]) for isolation in ISOLATIONS}
        for consumer in consumers.values():
            stack.callback(consumer.stop)
        wait_for_reads()
        fetches = count_fetches(cluster)
        time.sleep(IDLE_S)
        rate = (count_fetches(cluster) - fetches) / IDLE_S / len(own) / len(consumers)
        print(f"{client}: {rate:.1f} fetches per second and partition at the end", flush=True)
        if problems := differences() + [f"{client} is not idle at the end"] * (not 0 < rate <= FETCHES_PER_S_MAX):
            return problems
        for topic in own:
            cli(cluster, "produce", topic.name, "--key=new", "value")
            topic.records.append((ends[topic.name], b"new"))
            ends[topic.name] += 1
        wait_for_reads()
        return [f"{problem} after a new record" for problem in differences()]


def main() -> int:
    parser = option_parser(__doc__, port_offset=13_800)
    add_selection(parser, "--only", CLIENTS)
    options = parser.parse_args()
    problems = []
    try:
        with temporary_cluster(options, QuickCluster) as cluster:
            source = Source(cluster.dir / "source", options.port_offset + 10, options.walrus)
            (source.dir / "bucket").mkdir(parents=True)
            try:
                wait_healthy(source, start_all(source, 1))
                topics_by_client = make_topics(source, cluster, options.only)
            finally:
                down(source)
            for client, own in topics_by_client.items():
                problems += check(cluster, client, command_for(client, options.work), own)
    except Problem as problem:
        problems.append(str(problem))
    return conclude(problems)


if __name__ == "__main__":
    run_main(main)
