"""A share consumer with explicit acknowledgements. Its arguments are the addresses, the topic and the group.

It reads commands from its input, and prints one line for each:

    poll      the values that it now holds, if any arrive within a second
    accept    nothing once the broker has confirmed that they are accepted, or else the error
"""

import sys

from confluent_kafka import AcknowledgeType, ShareConsumer

addresses, topic, group = sys.argv[1:]
settings = {"bootstrap.servers": addresses, "group.id": group, "share.acknowledgement.mode": "explicit", "log_level": 2}
with ShareConsumer(settings) as consumer:
    consumer.subscribe([topic])
    records = []
    for command in sys.stdin:
        if command == "poll\n":
            records = consumer.poll(1)
            print(*(record.value().decode() for record in records), flush=True)
        else:
            for record in records:
                consumer.acknowledge(record, AcknowledgeType.ACCEPT)
            print(*(error.args[0].name() for error in consumer.commit_sync().values() if error), flush=True)
