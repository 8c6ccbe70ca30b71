"""Runs real clients against three nodes while the leaders of their partitions change.

    wait        measures how long the Java producer waits after a handover; fails if the median is 20 ms or more,
                or if a new leader rejects the retry
    java | librdkafka | franz-go
                a producer and its consumers go through handovers, the death of a leader that they know from a
                hint, and a re-created topic. The consumers start from an offset with the leader epoch of another
                cluster, and fail if they skip or repeat a record, reset their position, or do not commit
    version     prints the Kafka version that franz-go takes the broker for
"""

import select
import signal
import statistics
import subprocess
from pathlib import Path

from confluent_kafka import Consumer, TopicPartition

from scripts.local_cluster import Cluster, Problem, wait_healthy
from tests.support import (CLIENTS, add_selection, call, command_of, conclude, create_topic, option_parser, run_main,
                           state_of, temporary_cluster)

HERE = Path(__file__).resolve().parent
SEGMENT_RECORDS = 50
STEP_TIMEOUT_S = 90
WAIT_MS_MAX = 20
# The first handovers also pay for new connections and for the JIT compiler.
WARM_UP_HANDOVERS = 10
FOREIGN_EPOCH = 77
SCENARIOS = ["wait", *CLIENTS, "version"]


def create(cluster: Cluster, topic: str) -> None:
    """Creates a topic whose leader changes with each segment."""
    create_topic(cluster, topic, f"rotate=always segment_entries={SEGMENT_RECORDS}")


def measure_wait(cluster: Cluster, command: list, handovers: int) -> None:
    create(cluster, "wait")
    records = (WARM_UP_HANDOVERS + handovers) * SEGMENT_RECORDS + 1
    output = subprocess.run([*command, cluster.addresses(), "wait"], input=f"measure {records}\n", text=True,
                            stdout=subprocess.PIPE, check=True).stdout
    rows = [[float(word) for word in line.split()[1:]] for line in output.splitlines() if line.startswith("retried")]
    if len(rows) <= WARM_UP_HANDOVERS:
        raise Problem(f"only {len(rows)} records were retried, so the leader has hardly changed")
    rejections, waits, totals = zip(*rows[WARM_UP_HANDOVERS:])
    for name, values in (("from the rejection to the acknowledgement", waits),
                         ("from send() to the acknowledgement", totals)):
        print(f"{name}: min {min(values):.1f} ms, median {statistics.median(values):.1f} ms, max {max(values):.1f} ms")
    repeated = sum(count > 1 for count in rejections)
    print(f"{len(waits)} handovers; {repeated} retries were rejected again")
    if repeated or statistics.median(waits) >= WAIT_MS_MAX:
        raise Problem("the producer waits too long after a handover")


def survive(cluster: Cluster, command: list, topic: str) -> None:
    """Leads a client through the changes. See `librdkafka_client.py` for its commands."""
    create(cluster, topic)
    tools = [Consumer({"bootstrap.servers": cluster.addresses(), "group.id": f"{topic}-{kind}", "log_level": 2})
             for kind in ("member", "assigned")]
    for tool in tools:
        tool.commit(offsets=[TopicPartition(topic, 0, 0, leader_epoch=FOREIGN_EPOCH)], asynchronous=False)
        if tool.committed([TopicPartition(topic, 0)], STEP_TIMEOUT_S)[0].leader_epoch != FOREIGN_EPOCH:
            raise Problem("the committed leader epoch was not stored")
    client = subprocess.Popen([*command, cluster.addresses(), topic], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
                              text=True)

    def step(what: str, line: str) -> None:
        print(line, file=client.stdin, flush=True)
        if not select.select([client.stdout], [], [], STEP_TIMEOUT_S)[0] or client.stdout.readline() != "done\n":
            raise Problem(f"{topic} has failed or stalled {what}")
        print(f"{topic}: passed {what}", flush=True)

    try:
        # Each step ends in the middle of a segment, so that the leader is one that a hint has named.
        step("through handovers", "exchange 1020")
        leader = cluster.node(state_of(cluster.nodes(), topic)["leader_node"])
        leader.signal(signal.SIGKILL)
        step("after the death of the leader", "exchange 220")
        wait_healthy(cluster, {leader: cluster.start(leader)})
        step("after its return", "exchange 220")
        committed = tools[0].committed([TopicPartition(topic, 0)], STEP_TIMEOUT_S)[0].offset
        if committed != (end := state_of(cluster.nodes(), topic)["next_offset"]):
            raise Problem(f"{topic} has committed {committed} instead of {end}")
        call(cluster.node(1), f"DELETE {topic}")
        create(cluster, topic)
        step("in a re-created topic", "produce 220")
    finally:
        client.kill()
        client.wait()
        for tool in tools:
            tool.close()


def main() -> int:
    parser = option_parser(__doc__, port_offset=13_400)
    add_selection(parser, "--only", SCENARIOS)
    parser.add_argument("--handovers", type=int, default=100, help="how many `wait` measures")
    options = parser.parse_args()
    problems = []
    for scenario in options.only:
        client = {"wait": "java", "version": "franz-go"}.get(scenario, scenario)
        try:
            with temporary_cluster(options) as cluster:
                command = command_of(client, HERE, options.work)
                if scenario == "wait":
                    measure_wait(cluster, command, options.handovers)
                elif scenario == "version":
                    subprocess.run([*command, cluster.addresses()], check=True)
                else:
                    survive(cluster, command, scenario)
        except Problem as problem:
            problems.append(f"{scenario}: {problem}")
    return conclude(problems)


if __name__ == "__main__":
    run_main(main)
