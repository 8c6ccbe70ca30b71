"""Reads partition 0 of some topics until it is killed.

    python_clients.py CLIENT BROKERS ISOLATION TOPIC:OFFSET...

Prints `record TOPIC OFFSET KEY` for each record, with the key in hexadecimal, and `position TOPIC OFFSET` whenever a
position changes.
"""

import asyncio
import sys

import aiokafka
import confluent_kafka
import kafka

POLL_MS = 100

client, brokers, isolation = sys.argv[1:4]
starts = {topic: int(offset) for topic, offset in (start.split(":") for start in sys.argv[4:])}
positions = dict(starts)


def print_record(topic: str, offset: int, key: bytes) -> None:
    print("record", topic, offset, key.hex(), flush=True)


def print_position(topic: str, offset: int) -> None:
    if offset != positions[topic]:
        positions[topic] = offset
        print("position", topic, offset, flush=True)


def read_with_librdkafka() -> None:
    consumer = confluent_kafka.Consumer({"bootstrap.servers": brokers, "isolation.level": isolation, "group.id": "unused",
                                         "enable.auto.commit": False, "auto.offset.reset": "error"})
    consumer.assign([confluent_kafka.TopicPartition(topic, 0, offset) for topic, offset in starts.items()])
    while True:
        if (message := consumer.poll(POLL_MS / 1000)) is not None:
            if message.error():
                raise confluent_kafka.KafkaException(message.error())
            print_record(message.topic(), message.offset(), message.key())
        for partition in consumer.position(consumer.assignment()):
            print_position(partition.topic, partition.offset)


def read_with_kafka_python() -> None:
    consumer = kafka.KafkaConsumer(bootstrap_servers=brokers, isolation_level=isolation, auto_offset_reset="none")
    partitions = [kafka.TopicPartition(topic, 0) for topic in starts]
    consumer.assign(partitions)
    for partition in partitions:
        consumer.seek(partition, starts[partition.topic])
    while True:
        for records in consumer.poll(POLL_MS).values():
            for record in records:
                print_record(record.topic, record.offset, record.key)
        for partition in partitions:
            print_position(partition.topic, consumer.position(partition))


async def read_with_aiokafka() -> None:
    consumer = aiokafka.AIOKafkaConsumer(bootstrap_servers=brokers, isolation_level=isolation, auto_offset_reset="none")
    await consumer.start()
    partitions = [aiokafka.TopicPartition(topic, 0) for topic in starts]
    consumer.assign(partitions)
    for partition in partitions:
        consumer.seek(partition, starts[partition.topic])
    while True:
        for records in (await consumer.getmany(timeout_ms=POLL_MS)).values():
            for record in records:
                print_record(record.topic, record.offset, record.key)
        for partition in partitions:
            print_position(partition.topic, await consumer.position(partition))


if client == "librdkafka":
    read_with_librdkafka()
elif client == "kafka-python":
    read_with_kafka_python()
else:
    asyncio.run(read_with_aiokafka())
