"""Runs librdkafka against a three-node cluster while nodes are killed.

    producer         an idempotent producer writes through 1,000 rollovers and 10 leader kills, with no errors,
                     losses, duplicates or reordering
    plain-producer   the same without idempotence, so duplicates are allowed
    group            the group coordinator is killed after each of 20 commits: no committed offset goes back, and
                     the members keep their partitions
"""

import time
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

from scripts.local_cluster import POLL_S, Cluster, Node, wait_until
from tests.support import (LOG_LEVEL, add_selection, conclude, coordinator_of, create_topic, kill_and_restart,
                           option_parser, run_main, state_of, temporary_cluster)

TOPIC, GROUP = "failover", "readers"
TIMEOUT_S = 60
SEGMENT_RECORDS = 1000
ROLLOVERS = 1000
# Kills nodes in the background. Unlike a plain thread, it passes on the error of a node that fails to restart.
KILLER = ThreadPoolExecutor(1)


def rollovers_of(nodes: list[Node], topic: str) -> int:
    return state_of(nodes, topic)["current_segment"] - 1


def read_back(address: str, last: int) -> list[tuple[int, int]]:
    """Returns the offsets and values of the first partition, up to offset `last`."""
    consumer = Consumer({"bootstrap.servers": address, "group.id": "check", "enable.auto.commit": False,
                         "log_level": LOG_LEVEL})
    consumer.assign([TopicPartition(TOPIC, 0, 0)])
    found, deadline = [], time.monotonic() + TIMEOUT_S
    while (not found or found[-1][0] < last) and time.monotonic() < deadline:
        found += [(record.offset(), int(record.value()))
                  for record in consumer.consume(10_000, 0.5) if not record.error()]
    consumer.close()
    return found


def retry(request):
    """Returns the partitions from the first call of `request` that succeeds."""
    return wait_until("the coordinator answers", request, TIMEOUT_S, ignoring=(KafkaException,))


def producer(nodes: Cluster, address: str, kills: int, idempotent: bool = True) -> list[str]:
    create_topic(nodes, TOPIC, f"partitions=1 rotate=load segment_entries={SEGMENT_RECORDS}")
    # Without idempotence only one request may be in flight, or a retry would reorder records.
    settings = {"enable.idempotence": True} if idempotent else {"max.in.flight.requests.per.connection": 1}
    sending, acked, failed = Producer({"bootstrap.servers": address, "log_level": LOG_LEVEL, **settings}), {}, []

    def on_delivery(number: int):
        return lambda error, record: failed.append(str(error)) if error else acked.update({number: record.offset()})

    def kill() -> None:
        for _ in range(kills):
            time.sleep(2)
            kill_and_restart(nodes, state_of(nodes.nodes(), TOPIC)["leader_node"], 1.5)
        while rollovers_of(nodes.nodes(), TOPIC) < ROLLOVERS:
            time.sleep(POLL_S)

    killing = KILLER.submit(kill)
    sent = 0
    while not killing.done():
        try:
            sending.produce(TOPIC, str(sent), on_delivery=on_delivery(sent))
            sent += 1
        except BufferError:
            sending.poll(0.05)
        if sent % 100 == 0:
            sending.poll(0.002)
    killing.result()
    sending.flush(TIMEOUT_S)
    found = read_back(address, max(acked.values()))
    values, by_offset = [value for _, value in found], dict(found)
    rollovers = rollovers_of(nodes.nodes(), TOPIC)
    print(f"{kills} leaders killed, {rollovers} rollovers, {sent} records sent, {len(acked)} acknowledged, "
          f"{len(found)} read")
    checks = {
        f"errors: {failed[:3]}": failed,
        "acknowledged records are missing or at other offsets": any(by_offset.get(offset) != n
                                                                    for n, offset in acked.items()),
        "records are duplicated": idempotent and len(set(values)) < len(values),
        "records are out of order": list(dict.fromkeys(values)) != sorted(set(values)),
    }
    return [problem for problem, found_problem in checks.items() if found_problem]


def plain_producer(nodes: Cluster, address: str, kills: int) -> list[str]:
    return producer(nodes, address, kills, idempotent=False)


def group(nodes: Cluster, address: str, kills: int) -> list[str]:
    create_topic(nodes, TOPIC, "partitions=2")
    settings = {"bootstrap.servers": address, "group.id": GROUP, "enable.auto.commit": False,
                "auto.offset.reset": "earliest", "log_level": LOG_LEVEL}
    consumer, assigned = Consumer(settings), []
    consumer.subscribe([TOPIC], on_assign=lambda _, partitions: assigned.append(partitions))
    while not assigned:
        consumer.poll(0.1)
    went_back = []
    for committed in range(1, kills + 1):
        position = TopicPartition(TOPIC, 0, committed)
        retry(lambda: consumer.commit(offsets=[position], asynchronous=False))
        coordinator = coordinator_of(nodes.nodes(), GROUP)
        killing = KILLER.submit(kill_and_restart, nodes, coordinator, 0.5)
        try:
            found = retry(lambda: consumer.committed([TopicPartition(TOPIC, 0)], TIMEOUT_S))[0]
            if found.offset != committed:
                went_back.append((committed, found.offset))
            while not killing.done():
                consumer.poll(0.1)
        finally:
            killing.result()
    consumer.close()
    print(f"{kills} coordinators killed; partitions were assigned {len(assigned)} times")
    checks = {f"offsets went back: {went_back[:3]}": went_back, "partitions were reassigned": len(assigned) > 1}
    return [problem for problem, found_problem in checks.items() if found_problem]


# Each scenario with its default number of kills.
SCENARIOS = {"producer": (producer, 10), "plain-producer": (plain_producer, 10), "group": (group, 20)}


def main() -> int:
    parser = option_parser(__doc__, port_offset=400)
    add_selection(parser, "--only", SCENARIOS)
    parser.add_argument("--kills", type=int)
    options = parser.parse_args()
    problems = []
    for name in options.only:
        scenario, kills = SCENARIOS[name]
        with temporary_cluster(options) as nodes:
            problems += [f"{name}: {it}" for it in scenario(nodes, nodes.addresses(), options.kills or kills)]
    return conclude(problems)


if __name__ == "__main__":
    run_main(main)
