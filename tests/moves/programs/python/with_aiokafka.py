"""aiokafka. Its event loop runs in a thread of its own."""

import asyncio
import threading
from collections.abc import Callable, Coroutine

import aiokafka

loop = asyncio.new_event_loop()
threading.Thread(target=loop.run_forever, daemon=True).start()


def run(coroutine: Coroutine):
    return asyncio.run_coroutine_threadsafe(coroutine, loop).result()


class Producer:
    def __init__(self, brokers: str, mode: str, topic: str, partitions: int):
        self.topic = topic
        self.partitions = partitions
        run(self.start(brokers, mode))

        self.begin = lambda: run(self.producer.begin_transaction())
        self.commit = lambda: run(self.producer.commit_transaction())
        self.abort = lambda: run(self.producer.abort_transaction())

    async def start(self, brokers: str, mode: str) -> None:
        self.producer = aiokafka.AIOKafkaProducer(bootstrap_servers=brokers, enable_idempotence=mode != "plain",
                                                  transactional_id=self.topic if mode == "transactional" else None)
        await self.producer.start()

    def send(self, key: str) -> Callable[[], list[int]]:
        futures = run(self.enqueue(key.encode()))
        return lambda: run(offsets_of(futures))

    async def enqueue(self, key: bytes) -> list[asyncio.Future]:
        return [await self.producer.send(self.topic, key, key, partition) for partition in range(self.partitions)]


async def offsets_of(futures: list[asyncio.Future]) -> list[int]:
    return [record.offset for record in await asyncio.gather(*futures)]


class Listener(aiokafka.ConsumerRebalanceListener):
    def on_partitions_assigned(self, assigned) -> None:
        print("joined")

    def on_partitions_revoked(self, revoked) -> None:
        pass


def consume(brokers: str, group: str, *topics: str) -> None:
    async def read() -> None:
        consumer = aiokafka.AIOKafkaConsumer(bootstrap_servers=brokers, group_id=group, auto_offset_reset="earliest")
        consumer.subscribe(topics, listener=Listener())
        await consumer.start()

        async for record in consumer:
            print("record", record.key.decode())

    run(read())
