"""kafka-python."""

from collections.abc import Callable

import kafka


class Producer:
    def __init__(self, brokers: str, mode: str, topic: str, partitions: int):
        self.topic = topic
        self.partitions = partitions

        self.producer = kafka.KafkaProducer(bootstrap_servers=brokers.split(","), enable_idempotence=mode != "plain",
                                            transactional_id=topic if mode == "transactional" else None)
        if mode == "transactional":
            self.producer.init_transactions()

        self.begin = self.producer.begin_transaction
        self.commit = self.producer.commit_transaction
        self.abort = self.producer.abort_transaction

    def send(self, key: str) -> Callable[[], list[int]]:
        futures = [self.producer.send(self.topic, key.encode(), key.encode(), partition=partition)
                   for partition in range(self.partitions)]
        return lambda: [future.get().offset for future in futures]


class Listener(kafka.ConsumerRebalanceListener):
    def on_partitions_assigned(self, assigned) -> None:
        print("joined")

    def on_partitions_revoked(self, revoked) -> None:
        pass


def consume(brokers: str, group: str, *topics: str) -> None:
    # It computes checksums in Python, which would take minutes for a backlog.
    consumer = kafka.KafkaConsumer(bootstrap_servers=brokers.split(","), group_id=group, auto_offset_reset="earliest",
                                   check_crcs=False)
    consumer.subscribe(list(topics), listener=Listener())

    for record in consumer:
        print("record", record.key.decode())
