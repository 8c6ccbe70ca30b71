"""The fixture `walrus` comes from the wheel `walrus-broker`; see docs/testing-with-walrus.md."""

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

TIMEOUT_S = 30


def test_a_group_reads_an_order_and_commits_it(walrus):
    producer = Producer({"bootstrap.servers": walrus.bootstrap_servers})
    producer.produce("orders", key=b"order-1", value=b"two herrings")
    assert producer.flush(TIMEOUT_S) == 0

    consumer = Consumer(
        {"bootstrap.servers": walrus.bootstrap_servers, "group.id": "billing", "auto.offset.reset": "earliest"}
    )
    try:
        consumer.subscribe(["orders"])
        record = consumer.poll(TIMEOUT_S)
        assert (record.key(), record.value()) == (b"order-1", b"two herrings")
        consumer.commit(record, asynchronous=False)
        assert consumer.committed([TopicPartition("orders", 0)], TIMEOUT_S)[0].offset == 1
    finally:
        consumer.close()


def test_each_test_gets_an_empty_broker(walrus):
    admin = AdminClient({"bootstrap.servers": walrus.bootstrap_servers})
    assert admin.list_topics(timeout=TIMEOUT_S).topics == {}
