"""Runs three nodes in three racks, with a Java or a librdkafka consumer in each rack, at 1,000 records/s.

    tail       one leader: under 5 % of the fetched bytes cross racks, and a follower's median latency is at most twice
               the leader's
    rotation   the leader changes at every rollover: under 5 % cross racks
    kills      the nodes are killed in turn

In each, every consumer must get every record once and in order.
"""

import argparse
import re
import statistics
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from confluent_kafka import Producer

from scripts.local_cluster import Cluster, Node, Problem, wait_healthy, wait_until
from tests.support import (LOG_LEVEL, QUIET_JAVA, add_selection, conclude, create_topic, kill_and_restart,
                           option_parser, require, run_main, state_of, temporary_cluster)

HERE = Path(__file__).resolve().parent
TIMEOUT_S = 60
RECORDS_PER_S = 1000
RECORD_BYTES = 100
CROSSING_MAX = 0.05
SLOWDOWN_MAX = 2
SETTINGS = {
    "tail": "rotate=load segment_entries=1000000",
    "rotation": "rotate=always segment_entries=3000",
    "kills": "rotate=load segment_entries=3000",
}


class Racks(Cluster):
    def flags(self, node: Node) -> list[str]:
        return [*super().flags(node), "--rack", f"rack-{node.number}"]


class Reader:
    """A consumer process in the rack of one node."""

    def __init__(self, command: list[str], nodes: Cluster, topic: str, node: Node):
        self.node = node
        self.path = nodes.dir / f"{topic}-{node.number}"
        with self.path.open("w") as out:
            self.process = subprocess.Popen([*command, nodes.addresses(), topic, f"rack-{node.number}"], stdout=out)

    def records(self) -> list[tuple[int, ...]]:
        """Returns each record's number, and when it was sent and received, in microseconds."""
        return [tuple(map(int, line.split())) for line in self.path.read_text().split("\n")[:-1]]

    def wait_for(self, number: int) -> None:
        def has_record() -> bool:
            require(self.process.poll() is None, f"the consumer in rack {self.node.number} has failed")
            return any(record[0] == number for record in self.records()[-1:])

        wait_until(f"the consumer in rack {self.node.number} has record {number}", has_record, TIMEOUT_S)


class Writer:
    """An idempotent producer of numbered records."""

    def __init__(self, nodes: Cluster, topic: str):
        self.topic, self.sent, self.errors = topic, 0, []
        self.producer = Producer({"bootstrap.servers": nodes.addresses(), "enable.idempotence": True, "linger.ms": 0,
                                  "log_level": LOG_LEVEL, "on_delivery": self.delivered})

    def delivered(self, error, _record) -> None:
        if error:
            self.errors.append(error)

    def write_until(self, is_done) -> None:
        began, first = time.monotonic(), self.sent
        while not is_done():
            time.sleep(max(0, began + (self.sent - first) / RECORDS_PER_S - time.monotonic()))
            value = f"{self.sent} {time.time_ns() // 1000}".ljust(RECORD_BYTES)
            self.producer.produce(self.topic, value, partition=0)
            self.producer.poll(0)
            self.sent += 1
        if self.producer.flush(TIMEOUT_S) or self.errors:
            raise Problem(f"the producer has failed: {self.errors[:1]}")

    def write(self, count: int) -> None:
        end = self.sent + count
        self.write_until(lambda: self.sent == end)


def fetched_bytes(nodes: Cluster) -> tuple[int, int]:
    """Returns the bytes that have crossed racks on any hop, and those that consumers have received."""
    pattern = r'^walrus_fetch_bytes_total\{hop="(\w+)",rack="(\w+)"\} (\d+)'
    rows = [row for node in nodes.nodes() for row in re.findall(pattern, node.get("/metrics"), re.MULTILINE)]
    crossed = sum(int(count) for _, rack, count in rows if rack == "other")
    return crossed, sum(int(count) for hop, _, count in rows if hop == "client")


def kill_in_turn(nodes: Cluster, kills: int) -> None:
    for kill in range(kills):
        kill_and_restart(nodes, kill % 3 + 1, down_s=3)
        wait_healthy(nodes, {})
        # Let the consumer return to this node before the next one dies.
        time.sleep(2)


def measure(scenario: str, nodes: Cluster, writer: Writer, readers: list[Reader], seconds: int) -> list[str]:
    first, before = writer.sent, fetched_bytes(nodes)
    writer.write(seconds * RECORDS_PER_S)
    for reader in readers:
        reader.wait_for(writer.sent - 1)
    crossed, received = (after - earlier for after, earlier in zip(fetched_bytes(nodes), before))
    print(f"  {crossed:,} of {received:,} fetched bytes crossed racks: {crossed / received:.2%}")
    problems = ["too many bytes crossed racks"] if crossed / received >= CROSSING_MAX else []
    medians_ms = {reader.node.number: statistics.median(at - sent for _, sent, at in reader.records()[first:]) / 1000
                  for reader in readers}
    print("  end-to-end p50:", ", ".join(f"{ms:.2f} ms in rack {rack}" for rack, ms in medians_ms.items()))
    if scenario == "tail":
        leader = state_of(nodes.nodes(), writer.topic)["leader_node"]
        slowdown = max(ms for rack, ms in medians_ms.items() if rack != leader) / medians_ms[leader]
        print(f"  the slower follower / the leader in rack {leader}: {slowdown:.2f}")
        problems += ["a follower is too slow"] if slowdown > SLOWDOWN_MAX else []
    return problems


def run(scenario: str, client: str, command: list[str], nodes: Cluster, options: argparse.Namespace) -> list[str]:
    print(f"{scenario}, {client}:", flush=True)
    topic = f"{scenario}-{client}"
    create_topic(nodes, topic, f"partitions=1 {SETTINGS[scenario]}")
    writer = Writer(nodes, topic)
    readers = [Reader(command, nodes, topic, node) for node in nodes.nodes()]
    try:
        # The first record waits for the consumers to start, and the next ones warm them up.
        for count in (1, 5 * RECORDS_PER_S):
            writer.write(count)
            for reader in readers:
                reader.wait_for(writer.sent - 1)
        problems = []
        if scenario == "kills":
            with ThreadPoolExecutor(1) as killer:
                killing = killer.submit(kill_in_turn, nodes, options.kills)
                writer.write_until(killing.done)
                killing.result()
            print(f"  {options.kills} kills; afterwards:")
        problems += measure(scenario, nodes, writer, readers, options.seconds)
        for reader in readers:
            numbers = [record[0] for record in reader.records()]
            skipped, repeated = writer.sent - len(set(numbers)), len(numbers) - len(set(numbers))
            print(f"  rack {reader.node.number}: {skipped} of {writer.sent:,} records skipped, {repeated} repeated")
            if numbers != list(range(writer.sent)):
                problems.append(f"the consumer in rack {reader.node.number} did not get each record once and in order")
    finally:
        for reader in readers:
            reader.process.kill()
            reader.process.wait()
    return [f"{scenario}, {client}: {problem}" for problem in problems]


def consumer_commands(jars: Path, work: Path) -> dict[str, list[str]]:
    """Returns the command of each client's consumer. The Java program is compiled in `work`."""
    class_path = f"{jars}/*:{work}"
    subprocess.run(["javac", "-proc:none", "-cp", class_path, "-d", work, HERE / "JavaConsumer.java"], check=True)
    return {
        "java": [*QUIET_JAVA, "-Xmx128m", "-cp", class_path, "JavaConsumer"],
        "librdkafka": [sys.executable, str(HERE / "consumer.py")],
    }


def main() -> int:
    parser = option_parser(__doc__, port_offset=400)
    add_selection(parser, "--only", SETTINGS)
    add_selection(parser, "--client", ["java", "librdkafka"])
    parser.add_argument("--seconds", type=int, default=20, help="the length of each measurement")
    parser.add_argument("--kills", type=int, default=6)
    options = parser.parse_args()
    problems = []
    try:
        with temporary_cluster(options, Racks) as nodes:
            commands = consumer_commands(options.work / "jars", nodes.dir)
            for scenario in options.only:
                for client in options.client:
                    problems += run(scenario, client, commands[client], nodes, options)
    except Problem as problem:
        problems.append(str(problem))
    return conclude(problems)


if __name__ == "__main__":
    run_main(main)
