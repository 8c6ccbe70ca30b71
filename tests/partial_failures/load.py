"""Runs the clients, computes their pauses, and reads back what was acknowledged."""

import json
import subprocess
import sys
import threading
import time
from collections import Counter
from dataclasses import asdict
from pathlib import Path
from typing import NamedTuple

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition

from tests.partial_failures import clients
from tests.partial_failures.clients import GROUP, PRODUCER, RACK, TRANSACTIONS, Success
from tests.partial_failures.roles import Plan
from tests.partial_failures.sandbox import CannotTell

READ_BACK_S = 60


class Pause(NamedTuple):
    seconds: float
    client: str
    is_unfinished: bool


class Load:
    """The clients of one case. They run until the `with` block ends."""

    def __init__(self, plan: Plan, log: Path):
        self._plan = plan
        partitions = {PRODUCER: plan.partitions, TRANSACTIONS: plan.transaction_partitions, GROUP: plan.partitions,
                      RACK: plan.followed}
        self._successes = {(client, partition): [] for client, its in partitions.items() for partition in its}
        with log.open("ab") as errors:
            self._process = subprocess.Popen([sys.executable, "-m", clients.__name__, json.dumps(asdict(plan))],
                                             stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=errors)
        self._collector = threading.Thread(target=self._collect, daemon=True)
        self._collector.start()

    def __enter__(self):
        return self

    def __exit__(self, *_) -> None:
        self._process.kill()
        self._process.wait()
        self._collector.join()

    def _collect(self) -> None:
        for line in self._process.stdout:
            success = Success(*json.loads(line))
            self._successes[success.client, success.partition].append(success)

    def is_steady(self) -> bool:
        """Returns true if every client has succeeded several times on each partition, and none is waiting."""
        return all(len(its) >= 5 for its in self._successes.values()) and max(self.waiting()).seconds < 1

    def waiting(self) -> list[Pause]:
        """Returns the unfinished pause of each client and partition."""
        if self._process.poll() is not None:
            raise CannotTell("the clients have crashed; see clients.log")
        now = time.monotonic()
        return [Pause(now - its[-1].fresh_at, client, True) for (client, _), its in self._successes.items()]

    def pauses(self, since: float) -> list[Pause]:
        """Returns all pauses that had not ended at the time `since`."""
        return self.waiting() + [Pause(later.at - earlier.fresh_at, client, False)
                                 for (client, _), its in self._successes.items()
                                 for earlier, later in zip(its, its[1:]) if later.at > since]

    def read_back(self) -> list[str]:
        """Returns the violations of the rule that every acknowledged record is readable exactly once."""
        plan = self._plan
        acknowledged = {success.key for its in self._successes.values() for success in its if success.key}
        partitions = [(plan.topic, it) for it in plan.partitions]
        partitions += [(plan.transaction_topic, it) for it in plan.transaction_partitions]
        own = {"group.id": "unused", "enable.partition.eof": True, "isolation.level": "read_committed", "log_level": 0}
        consumer = Consumer(clients.settings(plan, "reader", clients.CONSUMING | own))
        consumer.assign([TopicPartition(*partition, OFFSET_BEGINNING) for partition in partitions])
        # By offset, because a consumer that has to reset its position reads records again.
        keys: dict[tuple, str] = {}
        unfinished = set(partitions)
        deadline = time.monotonic() + READ_BACK_S
        while (unfinished or acknowledged - set(keys.values())) and time.monotonic() < deadline:
            for record in consumer.consume(10_000, 0.2):
                if not record.error():
                    keys[record.topic(), record.partition(), record.offset()] = record.key().decode()
                elif record.error().code() == KafkaError._PARTITION_EOF:
                    unfinished.discard((record.topic(), record.partition()))
        consumer.close()
        copies = Counter(keys.values())
        counts = {"acknowledged records cannot be read": len(acknowledged - copies.keys()),
                  "records are duplicated": sum(number > 1 for number in copies.values()),
                  "partitions cannot be read to their end": len(unfinished)}
        return [f"{number} {what}" for what, number in counts.items() if number]
