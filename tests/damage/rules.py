"""Runs one cell: damages the fixture, starts it, and checks the four rules of docs/damage.md."""

import json
import random
import re
import shutil
import time
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

from scripts.local_cluster import wait_until
from tests.damage.fixture import TOPICS, Fixture, batches, copy, open_base, read
from tests.damage.kinds import Kind, damage, files_of
from tests.damage.nodes import Reader, Writer
from tests.support import require

# A request must fail for five seconds before it counts as a problem.
BLOCKED_AFTER_S = 3
# The sweeper deletes within two of the nodes' `--remote-delete-delay-ms`.
SWEEPS_S = 2.5
# Only the loss of a file or a disk leaves so long a gap.
UNBOUNDED_GAP = 1 << 29


@dataclass(frozen=True)
class Outcome:
    """`remedy` is what an operator had to do, and `gap` whether the cluster has reported one."""

    remedy: str = ""
    gap: bool = False
    lost: int = 0


class Cell:
    def __init__(self, fixture: Fixture, kind: Kind, how: str, seed: int):
        self.fixture, self.cluster, self.kind, self.how = fixture, fixture.cluster, kind, how
        self.rng = random.Random(f"{seed} {kind.name}")
        self.victim = self.cluster.nodes()[0]
        self.paths: list[Path] = []
        self.remedy = ""
        # The gaps that an operator has accepted, as topics and offsets.
        self.accepted: set[tuple[str, int]] = set()

    def run(self) -> Outcome | None:
        """Returns None if there is nothing to damage. Raises `Problem` if a rule is."""
        shutil.rmtree(self.cluster.dir)
        copy(self.fixture.pristine, self.cluster.dir)
        self.paths = [path for path in files_of(self.kind, self.fixture) if damage(path, self.how, self.fixture, self.rng)]
        if not self.paths:
            return None
        destroyed = self.destroyed_offsets()
        try:
            self.check_offline_report()
            self.start()
            served = self.write_and_read()
            gap, lost = self.check_records(served, destroyed)
            self.check_background_work(destroyed)
        finally:
            self.cluster.stop()
        return Outcome(self.remedy, gap, lost)

    def destroyed_offsets(self) -> dict[str, set[int]]:
        """Returns the offsets of which no file or object has an intact batch left."""
        existed, intact = defaultdict(set), defaultdict(set)
        for original in self.fixture.pristine.rglob("*.seg"):
            path = original.relative_to(self.fixture.pristine)
            now = read(original if self.how == "unreadable" else self.cluster.dir / path)
            for batch in batches(read(original)):
                existed[batch.topic].update(batch.offsets)
                if now[batch.position:batch.position + len(batch.data)] == batch.data:
                    intact[batch.topic].update(batch.offsets)
        return {topic: existed[topic] - intact[topic] for topic in TOPICS}

    def check_offline_report(self) -> None:
        done = self.cluster.check_bucket() if self.kind.in_bucket else self.cluster.verify(self.victim)
        require("panicked" not in done.stderr, f"the check has crashed: {done.stderr}")
        if done.returncode == 0 and not self.kind.is_dispensable:
            require(self.may_look_intact(), f"the check exits with 0: {done.stdout.strip()}")

    def may_look_intact(self) -> bool:
        """Returns true if no check can see the damage. The other rules then show that nothing is lost."""
        if self.fixture.crashes and self.kind.pattern.endswith(r"\.seg") and not self.kind.in_bucket:
            # The check reads a segment as the next start will, with the journal's copies of its batches.
            return self.has_all_batches(read(self.victim.data / "journal"))
        # No checksum covers the padding of an object, or most of store.json.
        is_unchecked = self.how == "one bit" and self.kind.name.startswith(("object", "store.json"))
        return (self.how == "older" or is_unchecked) and self.has_all_batches()

    def has_all_batches(self, copies: bytes = b"") -> bool:
        return all(batch.data in read(self.cluster.dir / path) or batch.data in copies
                   for path in self.paths if path.suffix == ".seg" for batch in batches(read(self.fixture.pristine / path)))

    def put_back(self) -> None:
        self.remedy = "put back"
        for path in self.paths:
            file, original = self.cluster.dir / path, self.fixture.pristine / path
            if self.how != "unreadable":
                shutil.copy2(original, file)
            elif file.exists():
                shutil.copymode(original, file)

    def start(self) -> None:
        """Starts the nodes. If the damaged one refuses, follows "Data directory" in docs/operating.md."""
        cluster, victim = self.cluster, self.victim
        for node in cluster.nodes():
            cluster.start(node)

        def starts() -> bool:
            wait_until("the node serves or exits",
                       lambda: not cluster.is_running(victim) or "ready" in victim.log.read_text())
            return cluster.is_running(victim)

        if starts():
            return
        error = victim.log.read_text().splitlines()[-1]
        file = cluster.dir / self.paths[0]
        # The word "data" alone would match almost any error.
        folder = f"{victim.dir.name}/data" if file.parent == victim.data else file.parent.name
        require("panicked" not in error and (file.name in error or folder in error),
                f"the node exits without naming the file: {error}")
        for remedy in self.remedies():
            remedy()
            victim.log.unlink()
            cluster.start(victim)
            if starts():
                return
        require(False, f"no remedy starts the node: {victim.log.read_text()[-300:]}")

    def remedies(self) -> list:
        def rejoin() -> None:
            self.remedy = "rejoin"
            shutil.rmtree(self.victim.data / "metadata" if "metadata" in self.kind.name else self.victim.data)

        def remove_stamp() -> None:
            self.remedy = "remove stamp"
            record = json.loads((file := self.victim.data / "store.json").read_text())
            file.write_text(json.dumps({name: value for name, value in record.items() if name != "stamp"}))

        if self.how == "unreadable":
            return [self.put_back]
        if len(self.cluster.nodes()) > 1:
            return [rejoin]
        return [remove_stamp if "remove `stamp`" in self.victim.log.read_text() and "metadata" not in self.kind.name
                and self.kind.name != "store.json" else self.put_back]

    def until(self, what: str, is_done) -> None:
        """Waits for something that must go on, or else for `cluster status` to name a problem that has a remedy."""
        started = time.monotonic()

        def is_done_or_helped() -> bool:
            if is_done():
                return True
            if not self.remedy and time.monotonic() > started + BLOCKED_AFTER_S:
                self.follow_runbook(self.cluster.run_cli("cluster", "status"))
            return False

        wait_until(what, is_done_or_helped)

    def follow_runbook(self, status) -> None:
        if status.returncode == 0:
            return
        if named := re.search(r"create the empty object \S+/(\w+/owner/[0-9a-f-]+)", status.stdout):
            self.remedy = "create token"
            token = self.cluster.bucket / named[1]
            for other in token.parent.glob("*"):
                other.unlink()
            token.parent.mkdir(exist_ok=True)
            token.touch()
        elif self.how == "unreadable":
            # Other replicas must make this unnecessary.
            is_only_copy = self.kind.in_bucket or len(self.cluster.nodes()) == 1
            if is_only_copy and re.search("cannot|failed|unavailable", status.stdout):
                self.put_back()
        elif self.kind.name == "object of an evicted segment" and "cannot read tiered/0" in status.stdout:
            require(self.cluster.run_cli("topic", "repair", "tiered").returncode == 1,
                    "`topic repair` hides the damage")
            self.remedy = "accept loss"
            done = self.cluster.run_cli("topic", "repair", "tiered", "--accept-loss")
            require(done.returncode == 0, f"`topic repair --accept-loss` fails: {done.stderr}")
            self.accepted |= {gap for gap in self.lost_offsets() if gap[0] == "tiered"}

    def lost_offsets(self) -> set[tuple[str, int]]:
        """Returns the topic and the first offset of each gap at which readers must stop."""
        gaps = {topic: self.cluster.state(topic)["possible_loss"] for topic in TOPICS}
        return {(topic, gap["from"]) for topic in TOPICS for gap in gaps[topic]
                if gap["exact"] or gap["next"] - gap["from"] >= UNBOUNDED_GAP}

    def require_stopped(self, reader: Reader) -> bool:
        """Fails if the reader has passed a loss that is not accepted. Returns true if there is such a loss."""
        losses = self.lost_offsets() - self.accepted
        for topic, offset in losses:
            require(max(reader.records[topic], default=-1) < offset, f"a consumer passes the lost {offset} of {topic}")
        return bool(losses)

    def accept_loss(self, reader: Reader) -> None:
        if self.require_stopped(reader):
            status = self.cluster.run_cli("cluster", "status")
            require(status.returncode != 0 and "accept-loss" in status.stdout, "`cluster status` hides a loss")
        self.cluster.accept_loss()
        self.accepted |= self.lost_offsets()

    def write_and_read(self) -> dict[str, dict[int, bytes]]:
        writer = Writer(self.cluster)
        values = {topic: f"<{topic}:new>".encode() for topic in TOPICS}
        for topic, value in values.items():
            writer.send(topic, "one key", value)
        self.until("new records are acknowledged", writer.is_done)
        self.new_offsets = {topic: writer.offsets[value] for topic, value in values.items()}
        for topic, offset in self.new_offsets.items():
            require(offset >= self.fixture.end(topic), f"offset {offset} of {topic} is used again")
        with Reader(self.cluster, TOPICS, lambda: self.accept_loss(reader)) as reader:
            self.until("a consumer reaches the new records", lambda: reader.has_seen(set(values.values())))
            self.require_stopped(reader)
            return reader.records

    def missing_from(self, topic: str, found: dict[int, bytes], destroyed: set[int], where: str) -> list[int]:
        """Returns the offsets of the expected records that are absent. Fails unless damage has destroyed them."""
        expected = self.fixture.records[topic]
        require(not any(b"aborted" in value for value in found.values()), f"{where} returns aborted records of {topic}")
        changed = [offset for offset, record in expected.items() if found.get(offset, record.value) != record.value]
        require(not changed, f"{where} returns other records at the offsets {changed} of {topic}")
        missing = [offset for offset in expected if offset not in found]
        intact = [offset for offset in missing if destroyed.isdisjoint(expected[offset].depends_on)]
        require(not intact, f"{where} lacks the intact records at the offsets {intact} of {topic}")
        return missing

    def check_records(self, served: dict[str, dict[int, bytes]], destroyed: dict[str, set[int]]) -> tuple[bool, int]:
        has_gap, lost = False, 0
        for topic in TOPICS:
            missing = self.missing_from(topic, served[topic], destroyed[topic], "the cluster")
            gaps = self.cluster.state(topic)["possible_loss"]
            for offset in missing:
                needed = self.fixture.records[topic][offset].depends_on
                is_reported = any(gap["from"] < needed.stop and needed.start < gap["next"] for gap in gaps)
                require(is_reported, f"offset {offset} of {topic} is lost without a gap")
            has_gap, lost = has_gap or bool(gaps), lost + len(missing)
        if has_gap and not self.accepted:
            require(self.cluster.run_cli("cluster", "status").returncode != 0, "`cluster status` hides a gap")
        return has_gap, lost

    def check_background_work(self, destroyed: dict[str, set[int]]) -> None:
        cluster = self.cluster
        cluster.alter({topic: {"segment.ms": 100} for topic in TOPICS})
        for topic in ("tiered", "both"):
            self.until(f"{topic} is offloaded", lambda: cluster.remote(topic, "next_offset") > self.new_offsets[topic])
        if self.kind.name == "object of a segment on disk" or self.how == "unreadable" and self.kind.in_bucket:
            # No node reads these objects by itself.
            if self.how == "unreadable":
                self.put_back()
            for topic in ("tiered", "both"):
                done = cluster.run_cli("topic", "repair", topic)
                require(done.returncode == 0, f"`topic repair` fails: {done.stderr}")
                self.remedy = self.remedy or "repair" * ("replaced it" in done.stderr)
        time.sleep(SWEEPS_S if self.kind.in_bucket or "segment" in self.kind.name else 0)
        for topic in ("tiered", "both"):
            def read_bucket() -> list[str]:
                done = cluster.run_cli("--json", "consume", topic, "--remote", cluster.url)
                return done.stdout.splitlines() if done.returncode in (0, 6) else []

            rows = map(json.loads, wait_until(f"the bucket returns {topic}", read_bucket))
            self.missing_from(topic, {row["offset"]: row["value"].encode() for row in rows}, destroyed[topic], "the bucket")

        def is_compacted() -> bool:
            with Reader(cluster, ["compacted"]) as reader:
                wait_until("the compacted topic is read", lambda: reader.has_seen({b"<compacted:new>"}))
                return not any(b"superseded" in value for value in reader.records["compacted"].values())

        self.until("compaction goes on", lambda: open_base(cluster, "compacted") > self.new_offsets["compacted"] and is_compacted())
        cluster.alter({"plain": {"retention.ms": 1}, "tiered": {"local.retention.ms": 1, "retention.ms": 1}})
        for topic in ("plain", "tiered"):
            self.until(f"retention trims {topic}", lambda: cluster.state(topic)["first_offset"] > self.new_offsets[topic])
        for node in cluster.nodes():
            require(cluster.is_running(node) and "panicked" not in node.log.read_text(),
                    f"node {node.number} has crashed")
