"""Measures what tiered storage costs, with SeaweedFS as the S3 server. Run it on a quiet machine.

The sides of a comparison take turns, and each figure is the median of its rounds. Every record is verified. The exit
code is 1 if a measurement fails, but not if it misses its target.
"""

import argparse
import itertools
import os
import shutil
import statistics
import sys
import threading
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import cached_property, partial

from scripts.local_cluster import wait_until
from tests.measure_tiering.servers import Nodes, Store
from tests.measure_tiering.topics import ALL_REMOTE, Topic, p99_ms
from tests.support import add_selection, option_parser, require, run_main

# Where offloading only prepares a measurement, the default limit would waste time. For memory it is the worst case.
UNTHROTTLED = ("--offload-bytes-per-second=10GB", "--repair-bytes-per-second=10GB")
WARM_UP_S = 1.5
Sides = dict[str, list[float]]


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def show(sides: Sides, unit: str) -> None:
    for name, values in sides.items():
        rounds = f" ({', '.join(map(number, values))})" * (len(values) > 1)
        print(f"  {name}: {number(statistics.median(values))} {unit}{rounds}", flush=True)


class Measurements:
    def __init__(self, options: argparse.Namespace, cleanup: ExitStack):
        self.options, self.cleanup = options, cleanup
        self.store = Store(options, options.work / "run", cleanup)
        self.names = (f"topic-{ordinal}" for ordinal in itertools.count())
        self.summary = []

    def interleave(self, sides: dict[str, Callable[[], float]], unit: str, rounds: int | None = None) -> Sides:
        """Measures each side once per round. Each round starts with the next side."""
        names = list(sides)
        results = {name: [] for name in names}
        for turn in range(rounds or self.options.rounds):
            for name in names[turn % len(names):] + names[:turn % len(names)]:
                # Otherwise this side would pay for the writeback of the previous one.
                os.sync()
                results[name].append(sides[name]())
        show(results, unit)
        return results

    def conclude(self, text: str, value: float, at_most: float | None = None, at_least: float | None = None) -> None:
        if at_most is not None:
            text += f"; at most {at_most}: {'met' if value <= at_most else 'MISSED'}"
        if at_least is not None:
            text += f"; at least {at_least}: {'met' if value >= at_least else 'MISSED'}"
        print(f"  => {text}", flush=True)
        self.summary.append(text)

    def ratio(self, what: str, sides: Sides, above: str, below: str, unit: str, **target: float) -> None:
        top, bottom = statistics.median(sides[above]), statistics.median(sides[below])
        figures = f"{number(top)} ÷ {number(bottom)} {unit} = {top / bottom:.2f}"
        self.conclude(f"{what}, {above} ÷ {below}: {figures}", top / bottom, **target)

    def p99_of(self, write: Callable[[int, float], tuple[list[float], list[float]]], per_s: int) -> float:
        sent, done = write(per_s, WARM_UP_S + self.options.seconds)
        return p99_ms([end - start for start, end in zip(sent, done)][int(per_s * WARM_UP_S):])

    def records(self, share: float = 1) -> int:
        """Returns the number of records of 10 kB in this share of `--megabytes`."""
        return int(self.options.megabytes * 100 * share)

    @cached_property
    def backlogs(self) -> tuple[Topic, Topic]:
        """Returns two equal topics on one node: one only in the bucket, and one in the page cache."""
        nodes = Nodes(self.options, self.cleanup, "backlog", True, flags=UNTHROTTLED)
        remote, local = (Topic(nodes, next(self.names), settings={"segment.bytes": 64 << 20}) for _ in range(2))
        remote.fill(self.records())
        remote.alter(ALL_REMOTE)
        local.fill(self.records())
        remote.wait_evicted(remote.count)
        remote.verify()
        return remote, local

    def producers(self, cleanup: ExitStack) -> None:
        """p99 until the acknowledgement, for records of 10 kB at a fixed rate to 4 partitions."""
        clusters = {is_tiered: Nodes(self.options, cleanup, "producers", is_tiered) for is_tiered in (True, False)}
        per_s = self.options.rate
        # Each partition ends a segment about once per second, so that uploads and evictions go on throughout.
        segment_bytes = max(per_s * 10_000 // 4, 1 << 20)
        shares = []
        # The first upload also waits for the node's check of the bucket, and for SeaweedFS to create its volumes.
        first = Topic(clusters[True], "first", settings=ALL_REMOTE)
        first.fill(100)
        first.wait_evicted(first.count)

        def measure(is_tiered: bool) -> float:
            tiering = {"remote.storage.enable": "true", "local.retention.bytes": 1} if is_tiered else {}
            topic = Topic(clusters[is_tiered], next(self.names), settings={"segment.bytes": segment_bytes} | tiering)
            p99 = self.p99_of(topic.write_at, per_s)
            if is_tiered:
                shares.append(100 * topic.evicted() / topic.count)
                # The next side must not run beside the rest of this one's uploads.
                topic.alter(ALL_REMOTE)
                topic.wait_evicted(topic.count)
            topic.verify()
            return p99

        sides = self.interleave({"offloading": partial(measure, True), "without tiering": partial(measure, False)},
                                "ms")
        show({f"evicted by the end of the writes at {per_s / 100:g} MB/s": shares}, "%")
        require(statistics.median(shares) > 0, "nothing was evicted during the writes; raise --seconds or --rate")
        self.ratio("producers' p99", sides, "offloading", "without tiering", "ms", at_most=1.25)

    def tail(self, _: ExitStack) -> None:
        """p99 from the producer to a consumer, for 1,000 records of 1 kB per second, while kcat reads another topic."""
        remote, local = self.backlogs
        speeds = {remote: [], local: []}

        def measure(backlog: Topic | None) -> float:
            topic = Topic(remote.nodes, next(self.names), partitions=1, record_bytes=1000)
            stopped = threading.Event()

            def catch_up() -> None:
                while backlog and not stopped.is_set():
                    speeds[backlog].append(backlog.catch_up(self.options.nice))

            with ThreadPoolExecutor() as pool:
                reader = pool.submit(catch_up)
                try:
                    p99 = self.p99_of(topic.write_and_follow, 1000)
                finally:
                    stopped.set()
                reader.result()
            return p99

        backlogs = {"beside the bucket": remote, "alone": None, "beside the page cache": local}
        sides = self.interleave({name: partial(measure, backlog) for name, backlog in backlogs.items()}, "ms")
        show({"kcat from the bucket": [statistics.median(speeds[remote])],
              "kcat from the page cache": [statistics.median(speeds[local])]}, "MB/s")
        self.ratio("tail p99", sides, "beside the bucket", "alone", "ms", at_most=1.5)
        self.ratio("tail p99", sides, "beside the bucket", "beside the page cache", "ms")

    def catch_up(self, _: ExitStack) -> None:
        """kcat reads 4 partitions. The range reads are of 4 MiB. The page cache shows the limit of kcat itself."""
        remote, local = self.backlogs
        objects = self.store.segments(remote.nodes.name)
        one, four = "range reads on 1 connection", "range reads on 4 connections"
        sides = self.interleave({"from the bucket": remote.catch_up, one: partial(self.store.read_ranges, objects, 1),
                                 four: partial(self.store.read_ranges, objects, 4),
                                 "from the page cache": local.catch_up}, "MB/s")
        faster = max(one, four, key=lambda name: statistics.median(sides[name]))
        self.ratio("catching up", sides, "from the bucket", faster, "MB/s", at_least=0.7)

    def metadata(self, cleanup: ExitStack) -> None:
        """The size of the metadata snapshot, and the time from the start of the process until it is ready."""
        topics = {}
        sizes = {}
        for count in (self.options.segments, self.options.segments // 100):
            nodes = Nodes(self.options, cleanup, "metadata", True, flags=("--max-segment-entries=1",))
            topic = Topic(nodes, "segments", record_bytes=100, settings=ALL_REMOTE)
            started = time.monotonic()
            topic.fill(count, batch_records=1)
            topic.wait_evicted(count)
            show({f"writing and evicting {count:,} segments": [time.monotonic() - started]}, "s")
            objects = len(self.store.segments(nodes.name))
            require(objects >= count, f"the bucket has {objects} segments instead of {count}")
            # A node takes a snapshot only when its Raft log has grown. Without a new one on both sides, the size
            # would be that of some earlier state, and the restarts would replay logs of different lengths.
            filler = Topic(nodes, "filler", partitions=1)
            outdated = nodes.snapshot_header()
            changes = ({"retention.ms": str(ms)} for ms in itertools.count(10**9))
            wait_until("there is a new snapshot",
                       lambda: filler.alter(next(changes)) or nodes.snapshot_header() != outdated,
                       self.options.timeout, poll_s=0)
            name = f"{count:,} remote segments"
            topics[name] = topic
            sizes[name] = [int.from_bytes(nodes.snapshot_header()[16:], "little")]
        show(sizes, "bytes")
        restarts = {name: lambda nodes=topic.nodes: 1000 * nodes.restart(nodes.node(1))
                    for name, topic in topics.items()}
        times = self.interleave(restarts, "ms", rounds=3 * self.options.rounds)
        for topic in topics.values():
            topic.verify()
        self.ratio("metadata size", sizes, *topics, "bytes", at_most=1.2)
        self.ratio("restart time", times, *topics, "ms", at_most=1.2)

    def replacement(self, _: ExitStack) -> None:
        """The segment files that one of three nodes has when it is ready again after the loss of its disk."""
        def measure(is_tiered: bool) -> float:
            with ExitStack() as cleanup:
                nodes = Nodes(self.options, cleanup, "replacement", is_tiered, count=3, flags=UNTHROTTLED)
                topic = Topic(nodes, "replaced", partitions=1, settings={"segment.bytes": 1 << 20})
                topic.fill(self.records(1 / 4))
                if is_tiered:
                    local_bytes = int(topic.mb * 1e6 * 0.05)
                    topic.alter({"remote.storage.enable": "true", "local.retention.bytes": str(local_bytes)})
                    # Only whole segments are evicted, and a segment can exceed its size by a batch.
                    topic.wait_evicted((topic.mb * 0.95 - 1.4) / topic.mb * topic.count)
                    show({"remote": [100 * topic.evicted() / topic.count]}, "%")
                node = nodes.node(3)
                nodes.restart(node, wipe=True)
                wait_until("all segments are repaired", lambda: nodes.metric("walrus_under_replicated_segments") == 0,
                           self.options.timeout)
                copied = sum(file.stat().st_size for file in (node.dir / "data").rglob("*.seg"))
                require(is_tiered or copied >= 0.95e6 * topic.mb, f"the new node has only {copied} bytes")
                topic.verify()
                return copied / 1e6

        sides = self.interleave({"tiered": partial(measure, True), "without tiering": partial(measure, False)}, "MB",
                                rounds=1)
        self.ratio("bytes copied", sides, "tiered", "without tiering", "MB", at_most=0.1)

    def memory(self, _: ExitStack) -> None:
        """A new node's peak resident memory, while 16 partitions are offloaded and 4 consumers read 16 others."""
        def measure(is_tiered: bool) -> float:
            with ExitStack() as cleanup:
                nodes = Nodes(self.options, cleanup, "memory", is_tiered, flags=UNTHROTTLED)
                topics = [Topic(nodes, name, partitions=16) for name in ("read", "offloaded")]
                for topic in topics:
                    topic.fill(self.records(1 / 4))
                if is_tiered:
                    topics[0].alter(ALL_REMOTE)
                    topics[0].wait_evicted(topics[0].count)
                    topics[1].alter(ALL_REMOTE)
                with ThreadPoolExecutor() as pool:
                    list(pool.map(lambda _: topics[0].catch_up(), range(4)))
                topics[1].wait_evicted(topics[1].count * is_tiered)
                for topic in topics:
                    topic.verify()
                return nodes.peak_mb()

        sides = {"tiered": partial(measure, True), "without tiering": partial(measure, False)}
        tiered, plain = map(statistics.median,
                            self.interleave(sides, "MB", rounds=(self.options.rounds + 1) // 2).values())
        self.conclude(f"memory added: {tiered:.0f} − {plain:.0f} = {tiered - plain:.0f} MB", tiered - plain,
                      at_most=128)


NAMES = ["producers", "catch-up", "tail", "replacement", "memory", "metadata"]


def parse_options() -> argparse.Namespace:
    parser = option_parser(__doc__)
    parser.formatter_class = argparse.ArgumentDefaultsHelpFormatter
    add_selection(parser, "--only", NAMES)
    parser.add_argument("--port", type=int, default=17000, help="the first of the ports; about 200 are used")
    parser.add_argument("--rounds", type=int, default=3,
                        help="repeats; three times as many restarts, half as many for memory")
    parser.add_argument("--seconds", type=float, default=4, help="length of a measurement of latency")
    parser.add_argument("--rate", type=int, default=2000, help="records per second in `producers`")
    parser.add_argument("--megabytes", type=int, default=1000, help="size of the backlog; other topics get a quarter")
    parser.add_argument("--segments", type=int, default=10_000,
                        help="remote segments in `metadata`, compared with a hundredth")
    # In production they have machines of their own. On a busy machine, 19 starves them.
    parser.add_argument("--nice", type=int, default=19, help="the nice value of SeaweedFS, and of kcat in `tail`")
    parser.add_argument("--timeout", type=float, default=60,
                        help="seconds without progress after which a measurement fails")
    return parser.parse_args()


def main() -> int:
    options = parse_options()
    # The thread of a consumer must not wait 5 ms, Python's default, for that of the producer.
    sys.setswitchinterval(0.0002)
    shutil.rmtree(options.work / "run", ignore_errors=True)
    (options.work / "run").mkdir(parents=True)
    failed = []
    with ExitStack() as cleanup:
        measurements = Measurements(options, cleanup)
        for name in options.only:
            measure = getattr(measurements, name.replace("-", "_"))
            print(f"{name}: {measure.__doc__}", flush=True)
            started = time.monotonic()
            try:
                with ExitStack() as own_cleanup:
                    measure(own_cleanup)
            except Exception:
                traceback.print_exc()
                failed.append(f"FAILED: {name}; the logs are in {options.work / 'run'}")
            print(f"  took {time.monotonic() - started:.0f} s", flush=True)
    print("", *measurements.summary, *failed, sep="\n")
    return 1 if failed else 0


if __name__ == "__main__":
    run_main(main, keeps_settings=True)
