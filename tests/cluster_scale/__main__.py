"""Measures how the costs of a cluster grow, with real processes on this machine.

  nodes       idle, under load and in a failover, with more and more nodes
  partitions  the same on three nodes, with more and more idle partitions
  rack        one of three racks is killed under load (Walrus only)
  resize      three nodes grow to many and shrink again under load (Walrus only)

Every experiment reads all acknowledged records back. The exit code is 1 if one failed. See docs/scale.md.
"""

import argparse
import csv
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from confluent_kafka import KafkaException

from scripts.local_cluster import Problem
from tests import install
from tests.cluster_scale import experiments
from tests.cluster_scale.systems import RACKS, Kafka, System, Walrus
from tests.support import add_selection, option_parser, run_main

EXPERIMENTS = ["nodes", "partitions", "rack", "resize"]
SYSTEMS = ["walrus", "kafka"]
# The experiments without a Kafka counterpart.
SCENARIOS = {"rack": experiments.rack_failure, "resize": experiments.resize}


def sizes(text: str) -> list[int]:
    if not all(word.isdigit() and int(word) >= RACKS for word in text.split(",")):
        raise argparse.ArgumentTypeError(f"expected numbers of at least {RACKS}, separated by commas")
    return [int(word) for word in text.split(",")]


def parse_options() -> argparse.Namespace:
    parser = option_parser(__doc__)
    add = parser.add_argument
    add("--baseline", type=Path, help="another build of the broker, to measure beside it")
    add("--kafka", type=Path, help="the directory of Kafka's jars (default: download those of the benchmark)")
    add_selection(parser, "--only", EXPERIMENTS)
    add_selection(parser, "--systems", SYSTEMS)
    add("--nodes", type=sizes, default="3,9,21,45", help="default: %(default)s")
    add("--partitions", type=sizes, default="1000,10000,100000", help="default: %(default)s")
    add("--scenario-nodes", type=sizes, default="21", help="the nodes of rack and resize (default: %(default)s)")
    add("--bench-dir", type=Path, default="/var/tmp", help="where the nodes keep their data (default: %(default)s)")
    add("--out", type=Path, default=time.strftime("results/%Y-%m-%dT%H%M%SZ-scale", time.gmtime()),
        help="where costs.csv, the charts and the logs of failed experiments go (default: a new folder in results)")
    options = parser.parse_args()
    for path in (options.baseline, options.kafka, options.bench_dir):
        if path and not path.exists():
            parser.error(f"{path} does not exist")
    return options


def contenders(options: argparse.Namespace) -> list[tuple[str, type[System], Path]]:
    found = [("Walrus", Walrus, options.walrus)] if "walrus" in options.systems else []
    if options.baseline:
        found.append(("Baseline", Walrus, options.baseline.resolve()))
    if "kafka" in options.systems:
        if shutil.which("java") and (options.kafka or shutil.which("mvn")):
            jars = options.kafka or install.jars(options.work / "kafka", "drivers/kafka/pom.xml")
            found.append(("Kafka", Kafka, jars))
        else:
            print("Kafka is skipped, because Java or Maven is missing; `make setup` installs them")
    return found


def run(options: argparse.Namespace, experiment: str, size: int, contender: tuple) -> list[list] | None:
    """Runs one experiment on a new cluster. Returns its lines for costs.csv, or None if it failed."""
    name, kind, program = contender
    nodes, partitions = (RACKS, size) if experiment == "partitions" else (size, 0)
    if reason := kind.why_too_large(nodes, partitions):
        print(f"  skipped, because {reason}")
        return []
    lines = []
    with tempfile.TemporaryDirectory(prefix="walrus-scale-", dir=options.bench_dir) as directory:
        try:
            with kind(program, Path(directory)) as system:
                scenario = SCENARIOS.get(experiment)
                measured = scenario(system, nodes) if scenario else experiments.costs(system, nodes, partitions)
                for measure, value in measured:
                    print(f"  {measure:<42}{value:>12,.2f}")
                    lines.append([experiment, name, size, measure, round(value, 3)])
        except (Problem, KafkaException, OSError, statistics.StatisticsError, subprocess.CalledProcessError) as error:
            logs = options.out / f"{experiment}-{size}-{name.lower()}"
            shutil.copytree(directory, logs, ignore=shutil.ignore_patterns("data"), dirs_exist_ok=True)
            print(f"  FAILED: {error}. The nodes' logs are in {logs}")
            return None
    return lines


def main() -> int:
    options = parse_options()
    sys.stdout.reconfigure(line_buffering=True)
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    sizes_of = {"nodes": options.nodes, "partitions": options.partitions}
    systems = contenders(options)
    plan = [(experiment, size, contender)
            for experiment in options.only for size in sizes_of.get(experiment, options.scenario_nodes)
            for contender in systems if experiment not in SCENARIOS or contender[1] is Walrus]
    options.out.mkdir(parents=True, exist_ok=True)
    failures = 0
    with open(options.out / "costs.csv", "w", buffering=1) as file:
        table = csv.writer(file, lineterminator="\n")
        table.writerow(["experiment", "system", "size", "measure", "value"])
        for number, (experiment, size, contender) in enumerate(plan, 1):
            print(f"{time.strftime('%H:%M:%S')} [{number}/{len(plan)}] {contender[0]}, {experiment}: {size:,}")
            lines = run(options, experiment, size, contender)
            failures += lines is None
            table.writerows(lines or [])
    print(options.out / "costs.csv")
    if (harness := options.walrus.with_name("harness")).exists():
        subprocess.run([harness, "scale-report", options.out], check=True)
    else:
        print(f"There are no charts, because {harness} does not exist.")
    print(f"{failures} of {len(plan)} experiments FAILED" if failures else "Every acknowledged record was read back.")
    return 1 if failures else 0


if __name__ == "__main__":
    run_main(main, keeps_settings=True)
