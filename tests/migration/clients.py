"""Reads, writes and administers either cluster with librdkafka."""

import time
from collections.abc import Callable
from contextlib import closing

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

from scripts.local_cluster import wait_until
from tests.support import require

TIMEOUT_S = 300


def log(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, flush=True)


def wait(what: str, condition: Callable[[], object]) -> None:
    log(f"waiting until {what}")
    wait_until(what, condition, TIMEOUT_S, poll_s=0.5, ignoring=(KafkaException,))


def results(futures: dict) -> list:
    return [future.result() for future in futures.values()]


class Client:
    def __init__(self, address: str):
        self.address = address
        self.config = {"bootstrap.servers": address, "log_level": 2}
        self.admin = AdminClient(self.config)

    def partitions(self, topic: str) -> dict:
        found = self.admin.list_topics(timeout=TIMEOUT_S).topics.get(topic)
        return found.partitions if found else {}

    def create(self, topic: str, replicas: list[list[int]], settings: dict[str, str] | None = None) -> None:
        results(self.admin.create_topics(
            [NewTopic(topic, len(replicas), replica_assignment=replicas, config=settings or {})]))
        wait(f"{topic} exists", lambda: self.partitions(topic))

    def setting(self, topic: str, name: str) -> str:
        return results(self.admin.describe_configs([ConfigResource("topic", topic)]))[0][name].value

    def write(self, topic: str, records: list[tuple[str, str | None]], partition: int = 0) -> None:
        producer = Producer(self.config | {"enable.idempotence": True})
        errors = []
        for key, value in records:
            producer.produce(topic, value, key, partition, on_delivery=lambda error, _: errors.append(error))
        require(not producer.flush(TIMEOUT_S) and not any(errors), f"writing to {topic}: {errors[:1]}")

    def transactional(self, name: str) -> Producer:
        producer = Producer(self.config | {"transactional.id": name, "compression.type": "lz4",
                                           "transaction.timeout.ms": TIMEOUT_S * 1000})
        producer.init_transactions(TIMEOUT_S)
        return producer

    def consumer(self, group: str, settings: dict | None = None) -> Consumer:
        return Consumer(self.config | {"group.id": group, "enable.auto.commit": False, "auto.offset.reset": "earliest",
                                       "check.crcs": True, "fetch.wait.max.ms": 50} | (settings or {}))

    def records(self, topic: str, group: str | None = None) -> list[tuple]:
        """Returns (partition, offset, key, value, headers, time) of all committed records, or of a group's unread."""
        records = []
        unfinished = set(self.partitions(topic))
        with closing(self.consumer(group or "unused", {"enable.partition.eof": True})) as consumer:
            consumer.assign([TopicPartition(topic, index, *([] if group else [OFFSET_BEGINNING]))
                             for index in unfinished])
            while unfinished:
                it = consumer.poll(TIMEOUT_S)
                require(it is not None, f"the end of {topic} was not reached")
                if not it.error():
                    records.append((it.partition(), it.offset(), it.key(), it.value(), it.headers(), it.timestamp()))
                elif it.error().code() == KafkaError._PARTITION_EOF:
                    unfinished.discard(it.partition())
                else:
                    raise KafkaException(it.error())
        return sorted(records, key=lambda record: record[0])
