"""Compares what a client has reported with what the cluster has stored, and counts each kind of harm."""

from collections import Counter, defaultdict
from collections.abc import Collection
from enum import Enum
from itertools import pairwise

import confluent_kafka

from scripts.local_cluster import Cluster
from tests.moves.processes import Consumer, Producer
from tests.support import LOG_LEVEL, require

READ_TIMEOUT_S = 90
END_OF_PARTITION = confluent_kafka.KafkaError._PARTITION_EOF


class Harm(Enum):
    LOST = "lost records"
    REPEATED = "repeated records"
    REORDERED = "reordered records"
    WRONG_OFFSET = "wrong offsets"
    FAILED_SEND = "failed sends"
    PRODUCER_ENDED = "ended producers"
    PRODUCER_STALLED = "stalled producers"
    SKIPPED = "skipped records"
    REDELIVERED = "redelivered records"
    CONSUMER_ERROR = "consumer errors"
    CONSUMER_ENDED = "ended consumers"
    CONSUMER_STALLED = "stalled consumers"
    REBALANCE = "rebalances"


# The harm that an application notices.
FAILURES = frozenset({Harm.FAILED_SEND, Harm.PRODUCER_ENDED, Harm.PRODUCER_STALLED, Harm.CONSUMER_ENDED,
                      Harm.CONSUMER_STALLED})


def describe(harm: Counter[Harm]) -> str:
    return ", ".join(f"{kind.value}: {harm[kind]}" for kind in Harm if harm[kind]) or "none"


def without(harm: Counter[Harm], kinds: Collection[Harm]) -> Counter[Harm]:
    return Counter({kind: count for kind, count in harm.items() if kind not in kinds})


def stored_records(cluster: Cluster, topic: str, last_offsets: list[int]) -> list[list[tuple[int, int]]]:
    """Returns the key and the offset of each committed record, by partition.

    It reads each partition at least up to its last acknowledged offset. A commit may return before its records are
    visible, and they would count as lost.
    """
    partitions = len(last_offsets)
    reader = confluent_kafka.Consumer({"bootstrap.servers": cluster.addresses(), "group.id": "unused",
                                       "enable.auto.commit": False, "enable.partition.eof": True,
                                       "fetch.wait.max.ms": 10, "log_level": LOG_LEVEL})
    reader.assign([confluent_kafka.TopicPartition(topic, index, 0) for index in range(partitions)])

    records = [[] for _ in range(partitions)]
    unfinished = set(range(partitions))
    try:
        while unfinished:
            record = reader.poll(READ_TIMEOUT_S)
            require(record is not None, f"{topic} ends before its acknowledged offsets, or cannot be read")
            if not record.error():
                records[record.partition()].append((int(record.key()), record.offset()))
            elif record.error().code() == END_OF_PARTITION and record.offset() > last_offsets[record.partition()]:
                unfinished.discard(record.partition())
    finally:
        reader.close()
    return records


def count_reordered(keys: list[int]) -> int:
    """Counts the keys that follow a higher one. Repetitions do not count."""
    return sum(later < earlier for earlier, later in pairwise(dict.fromkeys(keys)))


def harm_to_producer(producer: Producer, cluster: Cluster) -> Counter[Harm]:
    harm = Counter({Harm.FAILED_SEND: producer.failures})
    if producer.has_ended:
        harm[Harm.PRODUCER_ENDED] = 1
    elif producer.unanswered:
        harm[Harm.PRODUCER_STALLED] = 1

    # A stalled producer may wake up, and what it sends from now on may be missing below.
    acknowledged = dict(producer.acknowledged)
    last_offsets = [max(offsets) for offsets in zip(*acknowledged.values())]
    for partition, records in enumerate(stored_records(cluster, producer.topic, last_offsets)):
        offsets_of = defaultdict(list)
        for key, offset in records:
            offsets_of[key].append(offset)

        harm[Harm.REPEATED] += len(records) - len(offsets_of)
        harm[Harm.REORDERED] += count_reordered([key for key, _ in records])
        for key, offsets in acknowledged.items():
            if key not in offsets_of:
                harm[Harm.LOST] += 1
            elif offsets[partition] not in offsets_of[key]:
                harm[Harm.WRONG_OFFSET] += 1
    return +harm


def harm_to_consumer(consumer: Consumer, records: int) -> Counter[Harm]:
    """Counts the harm to a consumer that should have got the keys below `records`."""
    keys = list(consumer.keys)
    distinct = set(keys)
    reached = max(distinct, default=-1) + 1
    harm = Counter({
        Harm.SKIPPED: reached - len(distinct),
        Harm.REDELIVERED: len(keys) - len(distinct),
        Harm.REORDERED: count_reordered(keys),
        Harm.CONSUMER_ERROR: consumer.errors,
        Harm.REBALANCE: consumer.joins - 1,
    })

    if consumer.has_ended:
        harm[Harm.CONSUMER_ENDED] = 1
    elif reached < records:
        harm[Harm.CONSUMER_STALLED] = 1
    # This drops the counts that are not positive.
    return +harm
