"""The scenarios `backlog` and `holder`: a consumer reads segments that its partition's leader does not have."""

import argparse
import signal
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass
from functools import partial

import confluent_kafka

from scripts.local_cluster import Cluster, wait_until
from tests.moves.harm import Harm, describe, harm_to_consumer, without
from tests.moves.processes import Consumer
from tests.moves.stops import TOLERATED
from tests.moves.trial import TIMEOUT_S, SteadyCluster, StillCluster, Trial, running, total, wait_unless_stalled
from tests.support import LOG_LEVEL, create_topic, require, state_of

RECORD_BYTES = 1 << 17
# More than the leader returns before a referral, and much less than a segment.
RECORDS_BEFORE_KILL = 100
SLOWDOWN_MAX = 2
SLACK_S = 1
# The leader has a replica of less than half of each moved backlog, so a relay is far above this share.
REFERRED_RELAY_MAX = 0.25
REFERRALS = "walrus_referrals_total"
# A referral can cost a long poll, so the leader makes one only if the relay would take longer than that. With the
# default settings, the speed of the machine decides. With these, it refers a consumer for every large segment.
SHORT_POLLS = ["FETCH_WAIT_MS=10"]


@dataclass(frozen=True)
class Backlog:
    segment_mib: int
    segments: int

    @property
    def records_per_segment(self) -> int:
        return (self.segment_mib << 20) // RECORD_BYTES

    @property
    def bytes(self) -> int:
        return self.segments * (self.segment_mib << 20)

    def topic(self, rotation: str) -> str:
        return f"{rotation}-{self.segment_mib}"

    def create(self, cluster: Cluster, rotation: str) -> None:
        """Writes the sealed segments, and one record of the open one."""
        topic = self.topic(rotation)
        create_topic(cluster, topic, f"replicas=2 rotate={rotation} segment_entries={self.records_per_segment}")
        append(cluster, topic, self.segments * self.records_per_segment + 1)


SMALL = Backlog(segment_mib=8, segments=8)
LARGE = Backlog(segment_mib=256, segments=3)


def append(cluster: Cluster, topic: str, count: int) -> int:
    """Appends records whose keys are their offsets, and returns the partition's end."""
    start = state_of(cluster.nodes(), topic)["next_offset"]
    producer = confluent_kafka.Producer({"bootstrap.servers": cluster.addresses(), "enable.idempotence": True,
                                         "log_level": LOG_LEVEL})
    for offset in range(start, start + count):
        producer.produce(topic, bytes(RECORD_BYTES), str(offset), partition=0)
    producer.flush(TIMEOUT_S)

    end = state_of(cluster.nodes(), topic)["next_offset"]
    require(end == start + count, f"failed to fill {topic}")
    return end


def wait_for_key(consumer: Consumer, key: int) -> bool:
    """Returns false if the consumer ends or stalls before the key. A slow one may take as long as it needs."""
    while key not in consumer.arrivals:
        progress = len(consumer.arrivals)
        wait_unless_stalled(lambda: key in consumer.arrivals or len(consumer.arrivals) > progress or consumer.has_ended)
        if len(consumer.arrivals) == progress:
            break
    return key in consumer.arrivals


def read_to_end(consumer: Consumer, cluster: Cluster, topic: str, end: int) -> Counter[Harm]:
    """Waits for the backlog, and then for a new record, for which a referred consumer has to return to the leader."""
    if wait_for_key(consumer, end - 1):
        end = append(cluster, topic, 1)
        wait_for_key(consumer, end - 1)
    return harm_to_consumer(consumer, end)


def seconds_to_read(trial: Trial, cluster: Cluster, topic: str, variables: Collection[str] = ()) -> float:
    """Returns the time from the first record to the last. That leaves out the program's start and its join."""
    end = state_of(cluster.nodes(), topic)["next_offset"]
    with trial.consumer(cluster, topic, variables) as consumer:
        harm = read_to_end(consumer, cluster, topic, end)

    require(not harm, f"in {topic}, {describe(harm)}")
    return consumer.arrivals[end - 1] - consumer.arrivals[0]


def read_moved(trial: Trial, cluster: Cluster, backlog: Backlog, variables: Collection[str] = ()) -> tuple[float, str]:
    """Returns the time that the moved backlog has taken, and how the broker has treated the consumer."""
    relayed_bytes = partial(total, cluster.nodes(), "walrus_fetch_bytes_total", 'hop="replica"')
    referrals = partial(total, cluster.nodes(), REFERRALS)

    relayed_before = relayed_bytes()
    referrals_before = referrals()
    seconds = seconds_to_read(trial, cluster, backlog.topic("always"), variables)

    if relayed_bytes() - relayed_before <= REFERRED_RELAY_MAX * backlog.bytes:
        return seconds, "referred"
    return seconds, "partly referred" if referrals() > referrals_before else "relayed"


def compare(trial: Trial, cluster: Cluster, backlog: Backlog) -> None:
    unmoved_s = seconds_to_read(trial, cluster, backlog.topic("never"))
    moved_s, treatment = read_moved(trial, cluster, backlog)

    size = f"{backlog.segment_mib} MiB segments"
    trial.cells[f"Moved / unmoved backlog, {size}"] = f"{moved_s:.1f} / {unmoved_s:.1f} s, {treatment}"
    trial.check(moved_s <= SLOWDOWN_MAX * unmoved_s + SLACK_S, f"{size} took {moved_s:.1f} s, not {unmoved_s:.1f} s")
    trial.check(treatment == "relayed" or trial.client.gets_referrals,
                f"{size} are {treatment}, but clients.py expects no referrals")


def check_referrals(trial: Trial, cluster: Cluster) -> None:
    """Checks that the client gets referrals where they pay off, and that it follows them."""
    _, treatment = read_moved(trial, cluster, LARGE, SHORT_POLLS)
    trial.check(treatment == "referred", f"with short polls it is {treatment}, but clients.py expects referrals")


def backlogs(trials: list[Trial], options: argparse.Namespace) -> None:
    """Lets all clients read the same topics, because those take long to write."""
    with running(SteadyCluster, options, options.work / "logs/backlog") as cluster:
        for size in SMALL, LARGE:
            for rotation in "never", "always":
                size.create(cluster, rotation)

        for trial in trials:
            with trial.attempt():
                compare(trial, cluster, SMALL)
                compare(trial, cluster, LARGE)
                if trial.client.gets_referrals:
                    check_referrals(trial, cluster)


def holder(trial: Trial, options: argparse.Namespace) -> None:
    """Kills the node from which the consumer, or the leader on its behalf, reads the first segment."""
    with running(StillCluster, options, trial.logs) as cluster:
        LARGE.create(cluster, "always")
        topic = LARGE.topic("always")
        state = state_of(cluster.nodes(), topic)
        victim = cluster.node(state["segment_leaders"]["1"])

        with trial.consumer(cluster, topic, SHORT_POLLS) as consumer:
            wait_until("the consumer reads", lambda: len(consumer.keys) > RECORDS_BEFORE_KILL, TIMEOUT_S, poll_s=0.001)
            require(len(consumer.keys) < LARGE.records_per_segment, "the consumer has already left the segment")
            victim.signal(signal.SIGKILL)
            harm = without(read_to_end(consumer, cluster, topic, state["next_offset"]), TOLERATED["consumer"])
        was_referred = total([cluster.node(state["leader_node"])], REFERRALS) > 0

    trial.check(was_referred == trial.client.gets_referrals, "clients.py is wrong about its referrals")
    trial.report_harm("Harm by a holder's death", harm, trial.client.harm_by_stops)
