#!/usr/bin/env python3
"""Generates the scorecard in README.md from results/reference/summary.csv.

Each figure is the median of a benchmark's repeats, rounded to three significant digits. Each ratio is the quotient of
the two rounded figures, so that a reader can check it.
"""

import argparse
import csv
import re
import statistics
import sys
from pathlib import Path
from typing import Callable, NamedTuple

ROOT = Path(__file__).resolve().parent.parent
README = ROOT / "README.md"
SUMMARY = ROOT / "results/reference/summary.csv"
TABLE = re.compile(r"(?<=<!-- scorecard -->\n).*?(?=<!-- /scorecard -->)", re.DOTALL)


class Metric(NamedTuple):
    """A unit, and the function that reads a value in that unit from a row of summary.csv."""

    unit: str
    read: Callable[[dict], float]


THROUGHPUT = Metric("records/s", lambda run: float(run["records_per_s"]))
P99_LATENCY = Metric("ms", lambda run: float(run["p99_us"]) / 1000)
MEMORY = Metric("MB", lambda run: float(run["peak_rss_mb"]))
WRITE_PAUSE = Metric("s", lambda run: float(re.search(r"gap_ms=(\d+)", run["marks"])[1]) / 1000)


class Row(NamedTuple):
    """A row of the scorecard. The matching run ids are `<case>.<walrus>.r<repeat>` and `<case>.<kafka>.r<repeat>`."""

    label: str
    metric: Metric
    case: str
    walrus: str
    kafka: str = "kafka-n.tuned"


BURST = "writes-burst.p10-t10-b1024"
LIBRDKAFKA = "walrus-kafka-n.tuned"
PUT = "walrus-n.put-tuned"
ROWS = [
    Row("Write burst, same client", THROUGHPUT, BURST, LIBRDKAFKA),
    Row("Write burst, same client, 3 nodes", THROUGHPUT, "cluster.p10-t10-b1024-n3", LIBRDKAFKA),
    Row("Write burst", THROUGHPUT, BURST, PUT),
    Row("Writes with fsync", THROUGHPUT, "writes-synced.p10-t10-b1024", PUT),
    Row("Reads from the page cache", THROUGHPUT, "read.p10-t10-b1024-warm", "walrus-n.append-tuned"),
    Row("p99 write latency at 100,000 records/s", P99_LATENCY, "latency.p10-t10-b1024-100000ps", PUT),
    Row("Peak memory, same client, Kafka untuned", MEMORY, BURST, LIBRDKAFKA, "kafka-n.vanilla"),
    # The slower of Walrus's two failover cases: the killed node is also the Raft leader.
    Row(
        "Failover, 1 s lease or session",
        WRITE_PAUSE,
        "failover.p10-t10-b1024-n3-10000ps",
        "walrus-n.put-raft-tuned",
        "kafka-n.tuned-session",
    ),
]


def repeats(runs: list[dict], name: str, metric: Metric) -> list[float]:
    """Returns the metric for each repeat of a benchmark. Exits if there is none, or if one is not verified."""
    matching = [run for run in runs if run["run_id"].rpartition(".")[0] == name]
    if not matching or any(run["verified"] != "true" for run in matching):
        sys.exit(f"{name} is missing or unverified in {SUMMARY}. Rerun it, or change ROWS in {__file__}.")
    return [metric.read(run) for run in matching]


def rounded_median(values: list[float]) -> float:
    return float(f"{statistics.median(values):.3g}")


def figure(value: float, metric: Metric) -> str:
    return f"{value:,.10g} {metric.unit}"


def table(runs: list[dict]) -> str:
    lines = ["| Benchmark | Walrus | Kafka | Walrus ÷ Kafka |", "|---|--:|--:|--:|"]
    for row in ROWS:
        walrus = repeats(runs, f"{row.case}.{row.walrus}", row.metric)
        kafka = repeats(runs, f"{row.case}.{row.kafka}", row.metric)
        ranges_overlap = min(walrus) <= max(kafka) and min(kafka) <= max(walrus)
        ours, theirs = rounded_median(walrus), rounded_median(kafka)
        ratio = f"{ours / theirs:.2f}" + (" †" if ranges_overlap else "")
        lines.append(f"| {row.label} | {figure(ours, row.metric)} | {figure(theirs, row.metric)} | {ratio} |")
    return "\n".join(lines) + "\n"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="change nothing, and fail if README.md is out of date")
    arguments = parser.parse_args()

    with SUMMARY.open(newline="", encoding="utf-8") as file:
        scorecard = table(list(csv.DictReader(file)))
    current = README.read_text(encoding="utf-8")
    updated, count = TABLE.subn(lambda _: scorecard, current)
    if count != 1:
        sys.exit("README.md needs exactly one pair of the lines <!-- scorecard --> and <!-- /scorecard -->.")
    if updated == current:
        return
    if arguments.check:
        sys.exit("The scorecard in README.md does not match results/reference. Run: python3 scripts/scorecard.py")
    README.write_text(updated, encoding="utf-8")


if __name__ == "__main__":
    main()
