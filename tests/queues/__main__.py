"""Disturbs three nodes while the share consumers of Java, librdkafka and franz-go hold records.

    rotations      the partition's leader changes 12 times
    coordinator    the group's coordinator is killed
    leader         the partition's leader is killed
    stop           the partition's leader is stopped with SIGTERM, and the client acknowledges a second later
    restarts       the leader is restarted three times, and the client acknowledges only after each restart

A scenario fails if a record is lost, or comes again after a confirmed accept. In `leader` and `restarts`, a client may
drop its acknowledgements with the connection. The others also fail on any duplicate or failed acknowledgement.
`restarts` fails if a second worker has to wait for the abandoned records for more than 3 s after the signal.
"""

import itertools
import os
import select
import signal
import subprocess
import time
from collections import Counter
from pathlib import Path

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from scripts.local_cluster import Cluster, Problem, wait_healthy, wait_until
from tests.support import (CLIENTS, LOG_LEVEL, add_selection, command_of, conclude, coordinator_of, create_topic,
                           option_parser, run_main, state_of, temporary_cluster)

HERE = Path(__file__).resolve().parent
SCENARIOS = ["rotations", "coordinator", "leader", "stop", "restarts"]
ROUNDS = {"rotations": 12, "restarts": 3}
BATCH_RECORDS = 10
SEGMENT_RECORDS = 50
TIMEOUT_S = 120
# Longer than a fetch waits, so that a client that fetches ahead hears from the former leader before it acknowledges.
HOLD_S = 1
# Longer than a failover.
LOCK_S = 15
PAUSE_MAX_S = 3


class Queue:
    """A topic, and a share group that starts out on another node. By default, each segment gets another leader."""

    def __init__(self, cluster: Cluster, topic: str, rotate: str = "always"):
        self.nodes = cluster.nodes()
        self.topic = topic
        self.produced = 0
        create_topic(cluster, topic, f"rotate={rotate} segment_entries={SEGMENT_RECORDS}")
        names = (f"{topic}-{number}" for number in itertools.count())
        self.group = next(name for name in names if coordinator_of(self.nodes, name) != self.leader())
        connection = {"bootstrap.servers": cluster.addresses(), "log_level": LOG_LEVEL}
        self.producer = Producer({**connection, "enable.idempotence": True})
        settings = {"share.auto.offset.reset": "earliest", "share.record.lock.duration.ms": str(LOCK_S * 1000)}
        entries = [ConfigEntry(*setting, incremental_operation=AlterConfigOpType.SET) for setting in settings.items()]
        resource = ConfigResource("group", self.group, incremental_configs=entries)
        admin = AdminClient(connection)
        admin.incremental_alter_configs([resource])[resource].result()

    def leader(self) -> int:
        return state_of(self.nodes, self.topic)["leader_node"]

    def produce(self) -> None:
        errors = []
        for value in range(self.produced, self.produced + BATCH_RECORDS):
            self.producer.produce(self.topic, str(value), on_delivery=lambda error, _: errors.append(error))
        if self.producer.flush(TIMEOUT_S) or any(errors):
            raise Problem(f"failed to produce: {errors}")
        self.produced += BATCH_RECORDS

    def rotate(self) -> None:
        former = self.leader()
        wait_until("the leader changes", lambda: self.leader() != former or self.produce(), TIMEOUT_S, poll_s=0)


class Worker:
    """Drives a client, and counts what it sees. See `librdkafka_client.py` for its commands."""

    def __init__(self, command: list):
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.deliveries = Counter()
        self.accepted = set()
        self.redelivered_after_accept = 0
        # The number of records by error. Clients use the broker's error codes for acknowledgements that they drop.
        self.failed_acks = Counter()

    def ask(self, command: str) -> str:
        print(command, file=self.process.stdin, flush=True)
        line = select.select([self.process.stdout], [], [], TIMEOUT_S)[0] and self.process.stdout.readline()
        if not line:
            raise Problem(f"the client has failed or stalled in `{command}`")
        return line.strip()

    def take(self, timeout_s: float = TIMEOUT_S) -> list[int]:
        """Returns the next values, or none after the timeout."""
        deadline = time.monotonic() + timeout_s
        values = []
        while not values and time.monotonic() < deadline:
            values = [int(word) for word in self.ask("poll").split()]
        self.deliveries.update(values)
        self.redelivered_after_accept += len(self.accepted.intersection(values))
        return values

    def accept(self, values: list[int]) -> None:
        if error := self.ask("accept"):
            self.failed_acks[error] += len(values)
        else:
            self.accepted.update(values)

    def catch_up(self, queue: Queue) -> None:
        while len(self.deliveries) < queue.produced and (values := self.take()):
            self.accept(values)


def disturb(cluster: Cluster, queue: Queue, worker: Worker, scenario: str) -> None:
    """Causes one fault between a delivery and its acknowledgement."""
    queue.produce()
    held = worker.take()
    if not held:
        raise Problem("the client gets no records")
    if scenario == "rotations":
        # librdkafka asks for the leader again 100 ms after the previous move. If that revealed the next one, it would
        # drop its acknowledgements, which no broker can prevent.
        time.sleep(HOLD_S)
        queue.rotate()
    elif scenario == "stop":
        os.kill(cluster.node(queue.leader()).pid(), signal.SIGTERM)
    else:
        number = coordinator_of(queue.nodes, queue.group) if scenario == "coordinator" else queue.leader()
        cluster.node(number).signal(signal.SIGKILL)
    time.sleep(HOLD_S)
    worker.accept(held)
    queue.produce()
    worker.catch_up(queue)


def restart(cluster: Cluster, queue: Queue, holder: Worker, other: Worker) -> float:
    """Restarts the leader while `holder` has records. Returns how long after the signal `other` has got them."""
    queue.produce()
    held = holder.take()
    while values := other.take(HOLD_S):
        other.accept(values)
    node = cluster.node(queue.leader())
    began = time.monotonic()
    os.kill(node.pid(), signal.SIGTERM)
    values = other.take()
    pause = time.monotonic() - began
    if not held or not set(values) & set(held):
        raise Problem(f"the second worker has got {values}, where the first one holds {held}")
    while values:
        other.accept(values)
        values = other.take(HOLD_S)
    node.wait_for_exit()
    wait_healthy(cluster, {node: cluster.start(node)})
    holder.accept(held)
    return pause


def run_restarts(cluster: Cluster, command: list, client: str) -> None:
    # After a rotation, the records would be held through another node than the one that is restarted.
    queue = Queue(cluster, f"{client}-restarts", rotate="load")
    workers = [Worker([*command, cluster.addresses(), queue.topic, queue.group]) for _ in range(2)]
    try:
        # The workers change places, so each must go on after it has lost its connection and its records.
        pauses = [restart(cluster, queue, *workers[::(-1) ** number]) for number in range(ROUNDS["restarts"])]
    finally:
        for worker in workers:
            worker.process.kill()
            worker.process.wait()
    print(f"{client}, restarts: the records came again after", ", ".join(f"{it:.1f} s" for it in pauses), flush=True)
    if set(range(queue.produced)) - workers[0].accepted - workers[1].accepted:
        raise Problem("a record was lost")
    if max(pauses) > PAUSE_MAX_S:
        raise Problem(f"the queue has paused for more than {PAUSE_MAX_S} s")


def run(cluster: Cluster, command: list, client: str, scenario: str) -> None:
    if scenario == "restarts":
        return run_restarts(cluster, command, client)
    queue = Queue(cluster, f"{client}-{scenario}")
    worker = Worker([*command, cluster.addresses(), queue.topic, queue.group])
    try:
        for _ in range(ROUNDS.get(scenario, 1)):
            disturb(cluster, queue, worker, scenario)
        # An accept that the broker has missed or forgotten shows only when the lock expires.
        while values := worker.take(LOCK_S + 2):
            worker.accept(values)
    finally:
        worker.process.kill()
        worker.process.wait()
    # A record whose acknowledgement was dropped must come again, so it counts as lost until it is accepted.
    lost = len(set(range(queue.produced)) - worker.accepted)
    duplicates = worker.deliveries.total() - len(worker.deliveries)
    print(f"{client}, {scenario}: {queue.produced} records, {lost} lost, {duplicates} duplicates, "
          f"{worker.redelivered_after_accept} redelivered after an accept, "
          f"{worker.failed_acks.total()} acknowledgements dropped or rejected", *worker.failed_acks, flush=True)
    if lost or worker.redelivered_after_accept:
        raise Problem("a record or an accept was lost")
    if scenario != "leader" and (duplicates or worker.failed_acks):
        raise Problem("the client has noticed the change")


def main() -> int:
    parser = option_parser(__doc__, port_offset=13_700)
    add_selection(parser, "--only", SCENARIOS)
    add_selection(parser, "--client", CLIENTS)
    options = parser.parse_args()
    problems = []
    for client, scenario in itertools.product(options.client, options.only):
        try:
            with temporary_cluster(options) as cluster:
                run(cluster, command_of(client, HERE, options.work), client, scenario)
        except Problem as problem:
            problems.append(f"{client}, {scenario}: {problem}")
    return conclude(problems)


if __name__ == "__main__":
    run_main(main)
