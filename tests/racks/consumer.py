"""Reads partition 0 with librdkafka, until it is killed: consumer.py ADDRESSES TOPIC RACK

Prints each value and the time of its arrival in microseconds. Fails if an offset is out of range.
"""

import sys
import time

from confluent_kafka import Consumer, KafkaError, TopicPartition

addresses, topic, rack = sys.argv[1:]
consumer = Consumer({"bootstrap.servers": addresses, "client.rack": rack, "group.id": "unused",
                     "enable.auto.commit": False, "auto.offset.reset": "error", "log_level": 2})
consumer.assign([TopicPartition(topic, 0, 0)])
while True:
    record = consumer.poll(1)
    if record is None:
        continue
    if not record.error():
        print(record.value().decode().strip(), time.time_ns() // 1000, flush=True)
    elif record.error().code() == KafkaError._AUTO_OFFSET_RESET:
        sys.exit(str(record.error()))
