"""The clients: librdkafka creates the topics, produces at a fixed rate, and reads every record back."""

import threading
import time
from functools import partial
from typing import NamedTuple

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from scripts.local_cluster import Problem
from tests.cluster_scale.systems import TIMEOUT_S, System

TOPIC = "load"
# Two for each node of the largest cluster.
PARTITIONS = 90
REPLICAS = 3
RECORDS_PER_SECOND = 500
RECORD_BYTES = 200
# Kafka's controller rejects a request that needs more than 10,000 metadata records.
TOPIC_PARTITIONS_MAX = 5000


def settings(system: System) -> dict:
    # Log critical errors only. Otherwise the clients would report every killed node.
    return {"bootstrap.servers": system.bootstrap(), "log_level": 2}


def create_topics(system: System, idle_partitions: int) -> list[str]:
    """Creates the load's topic, and topics with that many further partitions. Returns all their names."""
    sizes = {f"idle-{first}": min(TOPIC_PARTITIONS_MAX, idle_partitions - first)
             for first in range(0, idle_partitions, TOPIC_PARTITIONS_MAX)}
    sizes[TOPIC] = PARTITIONS
    admin = AdminClient(settings(system))

    def create(name: str) -> bool:
        error = admin.create_topics([NewTopic(name, sizes[name], REPLICAS)])[name].exception()
        return error is None or error.args[0].code() == KafkaError.TOPIC_ALREADY_EXISTS

    for name in sizes:
        system.wait_until(f"topic {name} is created", partial(create, name), pause_s=1)
    wait_for_leaders(system, list(sizes))
    return list(sizes)


def wait_for_leaders(system: System, topics: list[str]) -> None:
    """Waits until a running node leads every partition of these topics."""
    admin = AdminClient(settings(system))

    def is_led(topic: str) -> bool:
        try:
            partitions = admin.list_topics(topic, timeout=10).topics[topic].partitions
        except KafkaException:
            return False
        return bool(partitions) and {partition.leader for partition in partitions.values()} <= set(system.nodes())

    for topic in topics:
        system.wait_until(f"every partition of {topic} has a leader", partial(is_led, topic), pause_s=0.5)


class Ack(NamedTuple):
    number: int
    offset: int
    # The time at which the record was due, so that a stalled client does not hide latency.
    due: float
    acked: float


class Load:
    """An idempotent producer with `acks=all` that writes to all partitions in turn, during a `with` block.

    At the end of the block, it fails unless every send succeeded and every record is stored once, at its offset.
    """

    def __init__(self, system: System):
        self.acks: list[Ack] = []
        self._system = system
        self._errors: list[str] = []
        self._producer = Producer({**settings(system), "enable.idempotence": True})
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._produce, daemon=True)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, error_type, *_):
        self._stop.set()
        self._thread.join()
        if error_type is None:
            self._verify()

    def wait_for_all_partitions(self, since: float) -> float:
        """Returns the seconds after `since` by which every partition had acknowledged a later record."""
        first: dict[int, float] = {}

        def is_complete() -> bool:
            for ack in self.acks:
                if ack.due > since:
                    first.setdefault(ack.number % PARTITIONS, ack.acked)
            return len(first) == PARTITIONS

        self._system.wait_until("every partition takes writes", is_complete)
        return max(first.values()) - since

    def leaders(self) -> set[int]:
        """Returns the nodes that lead the load's partitions."""
        partitions = self._producer.list_topics(TOPIC, TIMEOUT_S).topics[TOPIC].partitions
        return {partition.leader for partition in partitions.values() if partition.leader > 0}

    def _produce(self) -> None:
        start = time.monotonic()
        number = 0
        while not self._stop.is_set():
            due = start + number / RECORDS_PER_SECOND
            while (early_s := due - time.monotonic()) > 0:
                # The timeout is rounded down to milliseconds, and polling with none would spin.
                self._producer.poll(max(early_s, 0.001))
            try:
                self._producer.produce(TOPIC, str(number).ljust(RECORD_BYTES), partition=number % PARTITIONS,
                                       on_delivery=partial(self._delivered, number, due))
            except (BufferError, KafkaException) as error:
                self._errors.append(str(error))
            number += 1

    def _delivered(self, number: int, due: float, error, record) -> None:
        if error:
            self._errors.append(str(error))
        else:
            self.acks.append(Ack(number, record.offset(), due, time.monotonic()))

    def _verify(self) -> None:
        if unanswered := self._producer.flush(TIMEOUT_S):
            raise Problem(f"{unanswered} sends were never answered")
        if self._errors:
            raise Problem(f"{len(self._errors)} sends failed, the first with: {self._errors[0]}")
        stored = self._read_all()
        offsets = dict(stored)
        # librdkafka has no offset for a record whose retry was recognised as a duplicate.
        lost = sum(ack.number not in offsets or ack.offset not in (None, offsets[ack.number]) for ack in self.acks)
        if lost or len(stored) != len(self.acks):
            raise Problem(f"of {len(self.acks)} acknowledged records, {lost} are lost or moved; "
                          f"{len(stored)} are stored")

    def _read_all(self) -> list[tuple[int, int]]:
        """Returns the number and the offset of every record."""
        consumer = Consumer({**settings(self._system), "group.id": "verify", "enable.auto.commit": False,
                             "enable.partition.eof": True, "auto.offset.reset": "earliest"})
        consumer.assign([TopicPartition(TOPIC, partition, 0) for partition in range(PARTITIONS)])
        stored, ended = [], set()

        def read_more() -> bool:
            for record in consumer.consume(10_000, 0.5):
                if not record.error():
                    stored.append((int(record.value()), record.offset()))
                elif record.error().code() == KafkaError._PARTITION_EOF:
                    ended.add(record.partition())
            return len(ended) == PARTITIONS

        self._system.wait_until("all records are read", read_more, pause_s=0)
        consumer.close()
        return stored
