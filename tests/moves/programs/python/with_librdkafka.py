"""librdkafka, through confluent-kafka-python."""

import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial

import confluent_kafka


class Producer:
    def __init__(self, brokers: str, mode: str, topic: str, partitions: int):
        self.topic = topic
        self.partitions = partitions

        settings = {"bootstrap.servers": brokers, "enable.idempotence": mode != "plain"}
        if mode == "transactional":
            settings["transactional.id"] = topic
        self.producer = confluent_kafka.Producer(settings)
        if mode == "transactional":
            self.producer.init_transactions()
        threading.Thread(target=self.run_callbacks, daemon=True).start()

        self.begin = self.producer.begin_transaction
        self.commit = self.producer.commit_transaction
        self.abort = self.producer.abort_transaction

    def run_callbacks(self) -> None:
        while True:
            self.producer.poll(1)

    def send(self, key: str) -> Callable[[], list[int]]:
        futures = [Future() for _ in range(self.partitions)]
        for partition, future in enumerate(futures):
            self.producer.produce(self.topic, key, key, partition, on_delivery=partial(complete, future))
        return lambda: [future.result() for future in futures]


def complete(future: Future, error, record) -> None:
    if error:
        future.set_exception(confluent_kafka.KafkaException(error))
    else:
        future.set_result(-1 if record.offset() is None else record.offset())


def consume(brokers: str, group: str, *topics: str) -> None:
    settings = {"bootstrap.servers": brokers, "group.id": group, "auto.offset.reset": "earliest"}
    if wait_ms := os.environ.get("FETCH_WAIT_MS"):
        settings["fetch.wait.max.ms"] = wait_ms
    consumer = confluent_kafka.Consumer(settings)
    consumer.subscribe(list(topics), on_assign=lambda *_: print("joined"))

    while True:
        record = consumer.poll()
        if record.error():
            print("error", record.error())
        else:
            print("record", record.key().decode())
