"""Writes, times and verifies records. A record's contents follow from its partition and offset."""

import random
import socket
import struct
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from scripts.local_cluster import wait_until
from tests.measure_tiering.servers import Nodes
from tests.support import require

NOISE = random.Random(1).randbytes(1 << 20)
EARLIEST_LOCAL = -4
# Walrus ends an idle segment because of the local retention, so this also moves the open one.
ALL_REMOTE = {"remote.storage.enable": "true", "local.retention.ms": "1000"}
# kcat must never wait for its own queue, after which older versions of librdkafka pause for a second.
FAST_CONSUMER = ["fetch.message.max.bytes=4194304", "queued.max.messages.kbytes=1000000",
                 "queued.min.messages=10000000"]


def p99_ms(latencies_s: list[float]) -> float:
    return 1000 * sorted(latencies_s)[len(latencies_s) * 99 // 100]


class Topic:
    """A new topic with a replica on every node. Record number n goes to partition n mod `partitions`."""

    def __init__(self, nodes: Nodes, name: str, partitions: int = 4, record_bytes: int = 10_000,
                 settings: dict | None = None):
        self.nodes, self.name, self.partitions, self.record_bytes = nodes, name, partitions, record_bytes
        self.timeout_s = nodes.timeout_s
        self.config = {"bootstrap.servers": nodes.addresses(), "log_level": 0, "socket.nagle.disable": True}
        self.admin = AdminClient(self.config)
        self.count = 0
        topic = NewTopic(name, partitions, len(nodes.nodes()),
                         config={key: str(it) for key, it in (settings or {}).items()})
        self.admin.create_topics([topic])[name].result(self.timeout_s)

    @property
    def mb(self) -> float:
        return self.count * self.record_bytes / 1e6

    def alter(self, settings: dict[str, str]) -> None:
        entries = [ConfigEntry(*setting, incremental_operation=AlterConfigOpType.SET) for setting in settings.items()]
        resource = ConfigResource("topic", self.name, incremental_configs=entries)
        self.admin.incremental_alter_configs([resource])[resource].result(self.timeout_s)

    def value(self, number: int) -> bytes:
        start = number * 7919 % (len(NOISE) - self.record_bytes)
        return number.to_bytes(8) + NOISE[start:start + self.record_bytes - 8]

    def end(self, partition: int) -> int:
        """Returns the offset after the partition's last record."""
        return len(range(partition, self.count, self.partitions))

    def producer(self, settings: dict) -> Producer:
        producer = Producer(self.config
                            | {"enable.idempotence": True, "message.timeout.ms": int(self.timeout_s * 1000)} | settings)
        producer.list_topics(self.name, self.timeout_s)
        return producer

    def send(self, producer: Producer, on_delivery) -> None:
        producer.produce(self.name, self.value(self.count), partition=self.count % self.partitions,
                         on_delivery=on_delivery)
        self.count += 1

    def fill(self, records: int, batch_records: int = 25) -> None:
        """Writes as fast as possible."""
        producer = self.producer({"batch.num.messages": batch_records})
        errors = []
        for _ in range(records):
            while len(producer) > 1000:
                producer.poll(0.01)
            self.send(producer, lambda error, _: error and errors.append(error))
        require(not producer.flush(self.timeout_s) and not errors, f"writing to {self.name}: {errors[:1]}")

    def write_at(self, per_s: int, seconds: float) -> tuple[list[float], list[float]]:
        """Writes at a fixed rate, however the broker responds. Returns when each record was sent and acknowledged."""
        producer = self.producer({"linger.ms": 0})
        records = int(per_s * seconds)
        first = self.count
        sent, acknowledged, errors = [], [0.0] * records, []

        def on_delivery(error, message) -> None:
            if error:
                errors.append(error)
            else:
                acknowledged[message.offset() * self.partitions + message.partition() - first] = time.monotonic()

        started = time.monotonic()
        for index in range(records):
            while time.monotonic() < started + index / per_s:
                producer.poll(0.001)
            sent.append(time.monotonic())
            self.send(producer, on_delivery)
        require(not producer.flush(self.timeout_s) and not errors, f"writing to {self.name}: {errors[:1]}")
        return sent, acknowledged

    def write_and_follow(self, per_s: int, seconds: float) -> tuple[list[float], list[float]]:
        """Like `write_at` on an empty topic, but returns when a consumer received each record."""
        with ThreadPoolExecutor() as pool:
            received = pool.submit(self.read, int(per_s * seconds), 1)
            return self.write_at(per_s, seconds)[0], received.result()

    def read(self, records: int, at_once: int) -> list[float]:
        """Verifies the first `records` records, and their order. Returns when each was received."""
        received = [0.0] * records
        offsets = [0] * self.partitions
        settings = {"group.id": "unused", "enable.auto.commit": False, "auto.offset.reset": "error", "check.crcs": True,
                    "fetch.queue.backoff.ms": 1}
        with closing(Consumer(self.config | settings)) as consumer:
            consumer.assign([TopicPartition(self.name, partition, 0) for partition in range(self.partitions)])
            while missing := records - sum(offsets):
                messages = consumer.consume(min(at_once, missing), self.timeout_s)
                now = time.monotonic()
                require(messages, f"{missing} records of {self.name} did not arrive")
                for message in messages:
                    require(not message.error(), f"reading {self.name}: {message.error()}")
                    partition = message.partition()
                    number = offsets[partition] * self.partitions + partition
                    is_expected = message.offset() == offsets[partition] and message.value() == self.value(number)
                    require(is_expected, f"{self.name}/{partition} has a wrong record at offset {offsets[partition]}")
                    received[number] = now
                    offsets[partition] += 1
        return received

    def verify(self) -> None:
        self.read(self.count, 100)

    def catch_up(self, nice: int = 0) -> float:
        """Reads the topic with kcat, which prints a dot per record. Returns the MB/s from the first to the last."""
        command = ["nice", "-n", str(nice), "timeout", str(self.timeout_s), "kcat", "-C", "-q", "-u",
                   "-b", self.nodes.addresses(), "-t", self.name, "-o", "0", "-c", str(self.count), "-f", ".",
                   *(word for setting in FAST_CONSUMER for word in ("-X", setting))]
        progress = []
        with subprocess.Popen(command, stdout=subprocess.PIPE, bufsize=0) as kcat:
            while dots := kcat.stdout.read(1 << 16):
                progress.append((time.monotonic(), len(dots)))
                time.sleep(0.005)
        records = sum(count for _, count in progress)
        require(records == self.count, f"kcat read {records} of the {self.count} records of {self.name}")
        return (records - progress[0][1]) * self.record_bytes / 1e6 / max(progress[-1][0] - progress[0][0], 0.005)

    def evicted(self) -> int:
        """Returns the number of records that are only in the bucket. librdkafka cannot ask for that."""
        metadata = self.admin.list_topics(self.name, self.timeout_s)
        name = self.name.encode()
        total = 0
        for partition in metadata.topics[self.name].partitions.values():
            if not (leader := metadata.brokers.get(partition.leader)):
                continue
            # ListOffsets, version 8, for one partition.
            request = struct.pack(f">hhihxixBB{len(name)}sBiiq3x", 2, 8, 0, 0, -1, 2, len(name) + 1, name, 2,
                                  partition.id, -1, EARLIEST_LOCAL)
            with socket.create_connection((leader.host, leader.port), self.timeout_s) as connection:
                connection.sendall(len(request).to_bytes(4) + request)
                with connection.makefile("rb") as stream:
                    response = stream.read(int.from_bytes(stream.read(4)))
            error, _, offset = struct.unpack_from(">hqq", response, 16 + len(name))
            total += 0 if error else offset
        return total

    def wait_evicted(self, records: float) -> None:
        """Waits until this many records are only in the bucket. It fails only if the nodes stop making progress."""
        while (before := self.evicted()) < records:
            what = f"more than {before} of the {self.count} records of {self.name} are evicted"
            wait_until(what, lambda: self.evicted() > before, self.timeout_s)
