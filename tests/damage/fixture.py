"""Builds a stopped cluster that has every kind of file, and knows which records it must return."""

import signal
import struct
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from confluent_kafka.admin import AdminClient, NewTopic

from scripts.local_cluster import wait_until
from tests.damage.nodes import TIMEOUT_S, Cluster, Reader, Writer
from tests.support import require

COMPACTED = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0"}
TIERED = {"remote.storage.enable": "true"}
TOPICS = {"plain": {}, "synced": {"flush.messages": "1"}, "compacted": COMPACTED, "tiered": TIERED,
          "both": COMPACTED | TIERED}
NEVER_MS = 86_400_000
# The longest that a node takes to record the length of an idle replica: two flush intervals.
IDLE_S = 11


@dataclass(frozen=True)
class Record:
    value: bytes
    # The offsets whose loss may take this record too: its own, or those up to the marker of its transaction.
    depends_on: range


@dataclass(frozen=True)
class Batch:
    """A batch of the store, in a segment's file or object."""

    position: int
    data: bytes
    topic: str
    offsets: range


def batches(data: bytes) -> Iterator[Batch]:
    """Parses an intact segment file. Yields nothing for an internal topic."""
    position, topic = 4096, topic_in(data)
    while topic and data[position:position + 4] == b"WBAT":
        [length], [count] = struct.unpack_from("<I", data, position + 12), struct.unpack_from("<I", data, position + 48)
        [offset] = struct.unpack_from(">q", data, position + 64)
        yield Batch(position, data[position:position + 64 + length], topic, range(offset, offset + count))
        position += 64 + length


def topic_in(data: bytes) -> str | None:
    return next((topic for topic in TOPICS if f"<{topic}:".encode() in data), None)


def copy(source: Path, target: Path) -> None:
    subprocess.run(["cp", "-a", "--sparse=always", "-T", source, target], check=True)


class Fixture:
    """`pristine` has the files of the stopped cluster, and each of `earlier` those of an earlier moment."""

    def __init__(self, cluster: Cluster, crashes: bool):
        self.cluster, self.crashes, self.earlier = cluster, crashes, []
        self.pristine = cluster.dir.with_name("pristine")
        self.records: dict[str, dict[int, Record]] = {topic: {} for topic in TOPICS}
        try:
            self.build()
            if crashes:
                time.sleep(IDLE_S)
            cluster.stop(signal.SIGKILL if crashes else signal.SIGTERM)
        finally:
            cluster.stop()
        for node in cluster.nodes():
            node.log.unlink()
        copy(cluster.dir, self.pristine)

    def build(self) -> None:
        cluster = self.cluster
        cluster.start_ready()
        admin = AdminClient(cluster.config())
        topics = [NewTopic(name, 1, len(cluster.nodes()), config=config | {"segment.ms": str(NEVER_MS)})
                  for name, config in TOPICS.items()]
        for created in admin.create_topics(topics, request_timeout=TIMEOUT_S).values():
            created.result()
        for round_number in range(5):
            if round_number == 3:
                # Segments 0 to 2 of `tiered` are evicted, and later ones stay on disk.
                cluster.alter({"tiered": {"local.retention.ms": 1}})
                wait_until("they are evicted",
                           lambda: cluster.remote("tiered", "first_local_offset") >= self.end("tiered"))
                cluster.alter({"tiered": {"local.retention.ms": NEVER_MS}})
                cluster.stop(signal.SIGTERM)
                cluster.start_ready()
            self.write(f"{round_number}a")
            self.earlier.append(cluster.dir.with_name(f"earlier{round_number}"))
            # A file may be deleted meanwhile, and is then of no interest.
            subprocess.run(["cp", "-a", "--sparse=always", cluster.dir, self.earlier[-1]], stderr=subprocess.DEVNULL)
            self.write(f"{round_number}b")
            if round_number < 4:
                self.seal()
        wait_until("compaction has finished", lambda: all(self.is_compacted(topic) for topic in ("compacted", "both")))
        wait_until("the bucket is swept", self.is_swept)

    def end(self, topic: str) -> int:
        return max(self.records[topic]) + 1

    def write(self, name: str) -> None:
        """Writes plain records, then an aborted and a committed transaction, and then plain records again."""
        plain, transactional = Writer(self.cluster), Writer(self.cluster, {"transactional.id": "fixture"})
        transactional.producer.init_transactions(TIMEOUT_S)

        def send(writer: Writer, kind: str, key: str = "") -> dict[str, list[bytes]]:
            values = {topic: [f"<{topic}:{kind}-{name}-{index}>".encode().ljust(150) for index in range(4)] for topic in TOPICS}
            for index in range(4):
                for topic in TOPICS:
                    writer.send(topic, key or values[topic][index].decode(), values[topic][index])
                require(writer.is_done(TIMEOUT_S), "the fixture's records are not acknowledged")
            return values

        # Compaction removes these, so they are not expected.
        send(plain, "superseded", key="one key")
        transactional.producer.begin_transaction()
        send(transactional, "aborted")
        transactional.producer.abort_transaction(TIMEOUT_S)
        transactional.producer.begin_transaction()
        committed = send(transactional, "committed")
        transactional.producer.commit_transaction(TIMEOUT_S)
        with Reader(self.cluster, TOPICS) as reader:
            wait_until("the markers are written",
                       lambda: reader.has_seen({values[-1] for values in committed.values()}))
        last = send(plain, "plain")
        for topic, records in self.records.items():
            marker = plain.offsets[last[topic][0]] - 1
            records |= {(at := transactional.offsets[it]): Record(it, range(at, marker + 1)) for it in committed[topic]}
            records |= {(at := plain.offsets[it]): Record(it, range(at, at + 1)) for it in last[topic]}

    def seal(self) -> None:
        cluster = self.cluster
        cluster.alter({topic: {"segment.ms": 100} for topic in TOPICS})
        for topic in TOPICS:
            wait_until(f"{topic} is sealed", lambda: open_base(cluster, topic) >= self.end(topic))
        cluster.alter({topic: {"segment.ms": NEVER_MS} for topic in TOPICS})
        for topic in ("tiered", "both"):
            wait_until(f"{topic} is offloaded", lambda: cluster.remote(topic, "next_offset") >= self.end(topic))

    def is_compacted(self, topic: str) -> bool:
        files = self.cluster.nodes()[0].data.glob("segments/*.seg")
        return not any(f"<{topic}:superseded-3b-0".encode() in read(path) for path in files)

    def is_swept(self) -> bool:
        objects = [read(path) for path in self.cluster.bucket.glob("*/*/*.seg")]
        is_current = not any(b"<both:superseded-3b-0" in data for data in objects)
        return is_current and len(list(self.cluster.bucket.glob("*/*/*.manifest"))) == 2


def read(path: Path) -> bytes:
    """Returns no bytes if the file does not exist."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""


def open_base(cluster: Cluster, topic: str) -> int:
    return cluster.state(topic)["last_sealed_entry_offset"]
