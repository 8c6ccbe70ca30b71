"""A producer and two consumers of one partition, driven by `__main__.py`. Arguments: the brokers and the topic.

Reads commands from stdin, and prints `done` after each:

    produce N     writes the next N numbers
    exchange N    also reads them with both consumers, and commits the position of the one that is a group member
"""

import sys

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

BATCH_RECORDS = 10

brokers, topic = sys.argv[1:]
common = {"bootstrap.servers": brokers, "log_level": 2}
producer = Producer({**common, "enable.idempotence": True, "linger.ms": 0})
member, assigned = (
    Consumer({**common, "group.id": f"{topic}-{kind}", "auto.offset.reset": "error", "enable.auto.commit": False})
    for kind in ("member", "assigned"))
member.subscribe([topic])
assigned.assign([TopicPartition(topic, 0)])


def check(error, _message) -> None:
    if error:
        raise KafkaException(error)


def expect(consumer: Consumer, numbers: range) -> None:
    for number in numbers:
        message = consumer.poll()
        check(message.error(), message)
        assert int(message.value()) == number, f"got {message.value()} instead of {number}"


written = 0
for line in sys.stdin:
    command, count = line.split()
    for _ in range(int(count) // BATCH_RECORDS):
        numbers = range(written, written + BATCH_RECORDS)
        written = numbers.stop
        for number in numbers:
            producer.produce(topic, str(number), on_delivery=check)
        producer.flush()
        if command == "exchange":
            expect(member, numbers)
            expect(assigned, numbers)
    if command == "exchange":
        member.commit(asynchronous=False)
    print("done", flush=True)
