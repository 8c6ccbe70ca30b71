"""The load: four clients in a process of their own, so that a call that never returns can be ended by killing it.

The argument is a `Plan` as JSON. Each success is printed as a line of JSON with the fields of `Success`.
"""

import json
import os
import sys
import threading
import time
import traceback
from functools import partial
from itertools import count
from typing import NamedTuple

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Producer, TopicPartition

from tests.partial_failures.roles import Plan
from tests.partial_failures.systems import addresses, rack_of

PRODUCER, TRANSACTIONS, GROUP, RACK = "producer", "transactions", "group", "rack consumer"
# What a producer logs when it loses a connection.
CLOSED = "lost a connection"
RECORD_BYTES = 2000
# Every 100 ms, which makes 40 kB/s per partition.
RECORDS_PER_ROUND = 2

# With the defaults, a client would wait a minute for a silent broker, and the table would measure that.
COMMON = {"socket.connection.setup.timeout.ms": 3000, "api.version.request.timeout.ms": 3000,
          "topic.metadata.refresh.interval.ms": 1000, "metadata.max.age.ms": 900_000, "retry.backoff.ms": 100,
          "retry.backoff.max.ms": 300, "reconnect.backoff.ms": 100, "reconnect.backoff.max.ms": 500}
PRODUCING = {"enable.idempotence": True, "acks": "all"}
CONSUMING = {"enable.auto.commit": False, "auto.offset.reset": "earliest", "fetch.wait.max.ms": 200,
             "fetch.error.backoff.ms": 200, "heartbeat.interval.ms": 1000, "coordinator.query.interval.ms": 1000}


class Success(NamedTuple):
    client: str
    partition: int
    # All times are from the monotonic clock, which all processes share.
    at: float
    # The time from which the next pause counts. For the rack consumer, that is when its newest record was produced.
    fresh_at: float
    # The key of the record that was acknowledged, if any.
    key: str | None


def report(client: str, partition: int, key: str | None = None, fresh_at: float | None = None) -> None:
    now = time.monotonic()
    os.write(1, (json.dumps(Success(client, partition, now, fresh_at or now, key)) + "\n").encode())


def log(client: str, error) -> None:
    os.write(2, f"{time.time():.3f} {client}: {error}\n".encode())


def settings(plan: Plan, client: str, own: dict) -> dict:
    timeouts = ["socket.timeout.ms"] + (["request.timeout.ms"] if client in (PRODUCER, TRANSACTIONS) else [])
    return {"bootstrap.servers": addresses(plan.healthy), "client.id": client.replace(" ", "-"), **COMMON,
            **dict.fromkeys(timeouts, plan.request_timeout_ms), **own}


def new_value() -> bytes:
    return f"{time.monotonic():<20.3f}".encode() + os.urandom(RECORD_BYTES - 20)


def produce(plan: Plan, partition: int) -> None:
    def delivered(error, message) -> None:
        if error:
            log(PRODUCER, error)
        else:
            report(PRODUCER, partition, message.key().decode())

    def count_disconnects(statistics: str) -> None:
        nonlocal disconnects
        total = sum(it["disconnects"] for it in json.loads(statistics)["brokers"].values() if it["nodeid"] >= 0)
        for _ in range(total - disconnects):
            log(PRODUCER, CLOSED)
        disconnects = total

    disconnects = 0
    producer = Producer(settings(plan, PRODUCER, PRODUCING | {"statistics.interval.ms": 500, "stats_cb": count_disconnects}))
    for round_number in count():
        for index in range(RECORDS_PER_ROUND):
            producer.produce(plan.topic, new_value(), f"p{partition}-{round_number}-{index}", partition, on_delivery=delivered)
        next_round = time.monotonic() + 0.1
        while (left := next_round - time.monotonic()) > 0.001:
            producer.poll(left)


def retrying(call) -> None:
    """Repeats a transactional call for as long as its error is retriable."""
    while True:
        try:
            return call(60)
        except KafkaException as error:
            if not error.args[0].retriable():
                raise
            log(TRANSACTIONS, error)


def transact(plan: Plan) -> None:
    """Commits one record per partition at a time. As an application would, it aborts or starts over after an error."""
    producer = None
    for number in count():
        keys = {partition: f"t{partition}-{number}" for partition in plan.transaction_partitions}
        try:
            if producer is None:
                producer = Producer(settings(plan, TRANSACTIONS, PRODUCING | {"transactional.id": plan.transactional_id}))
                retrying(producer.init_transactions)
            producer.begin_transaction()
            for partition, key in keys.items():
                producer.produce(plan.transaction_topic, new_value(), key, partition)
            retrying(producer.commit_transaction)
            for partition, key in keys.items():
                report(TRANSACTIONS, partition, key)
        except KafkaException as error:
            log(TRANSACTIONS, error)
            try:
                retrying(producer.abort_transaction)
            except KafkaException:
                producer = None
        time.sleep(0.3)


def consume_in_group(plan: Plan) -> None:
    """A success is the commit of an offset after new records, so it needs the partition's leader and the coordinator."""
    consumer = Consumer(settings(plan, GROUP, CONSUMING | {"group.id": plan.group}))
    consumer.subscribe([plan.topic])
    uncommitted: dict[int, int] = {}
    while True:
        uncommitted |= {it.partition(): it.offset() + 1 for it in consumer.consume(10_000, 0.3) if not it.error()}
        if not uncommitted:
            continue
        try:
            offsets = [TopicPartition(plan.topic, *position) for position in uncommitted.items()]
            for committed in consumer.commit(offsets=offsets, asynchronous=False):
                if not committed.error:
                    del uncommitted[committed.partition]
                    report(GROUP, committed.partition)
        except KafkaException as error:
            log(GROUP, error)


def consume_in_rack(plan: Plan) -> None:
    """Reports nothing until it fetches from the faulty node, so that the fault cannot begin before that."""
    at_follower = threading.Event()

    def note_brokers(statistics: str) -> None:
        partitions = json.loads(statistics)["topics"].get(plan.topic, {}).get("partitions", {})
        if all(partitions.get(str(partition), {}).get("broker") == plan.faulty for partition in plan.followed):
            at_follower.set()

    consumer = Consumer(settings(plan, RACK, CONSUMING | {"group.id": "unused", "client.rack": rack_of(plan.faulty),
                                                          "statistics.interval.ms": 1000, "stats_cb": note_brokers}))
    consumer.assign([TopicPartition(plan.topic, partition, OFFSET_BEGINNING) for partition in plan.followed])
    while True:
        newest = {it.partition(): it for it in consumer.consume(10_000, 0.2) if not it.error()}
        if at_follower.is_set():
            for partition, record in newest.items():
                report(RACK, partition, fresh_at=float(record.value()[:20]))


def exit_on_error(failure) -> None:
    traceback.print_exception(failure.exc_value)
    os._exit(1)


def main() -> None:
    plan = Plan(**json.loads(sys.argv[1]))
    threading.excepthook = exit_on_error
    producers = [partial(produce, partition=partition) for partition in plan.partitions]
    for client in *producers, transact, consume_in_group, consume_in_rack:
        threading.Thread(target=client, args=[plan]).start()


if __name__ == "__main__":
    main()
