"""Measures how the costs of a cluster grow, with real processes on this machine. Use `make cluster-scale`.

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
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import experiments
from confluent_kafka import KafkaException
from systems import RACKS, Failure, Kafka, System, Walrus

EXPERIMENTS = ["nodes", "partitions", "rack", "resize"]
SYSTEMS = ["walrus", "kafka"]
# The experiments without a Kafka counterpart.
SCENARIOS = {"rack": experiments.rack_failure, "resize": experiments.resize}


def names_from(known: list[str]):
    def names(text: str) -> list[str]:
        if unknown := set(text.split(",")) - set(known):
            raise argparse.ArgumentTypeError(f"{min(unknown)!r} is unknown; choose from {','.join(known)}")
        return text.split(",")

    return names


def sizes(text: str) -> list[int]:
    if not all(word.isdigit() and int(word) >= RACKS for word in text.split(",")):
        raise argparse.ArgumentTypeError(f"expected numbers of at least {RACKS}, separated by commas")
    return [int(word) for word in text.split(",")]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("cluster_scale", description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--walrus", type=Path, required=True, help="the broker")
    add("--baseline", type=Path, help="another build of the broker, to measure beside it")
    add("--harness", type=Path, help="the benchmark harness, which draws the charts")
    add("--kafka", type=Path, default=max(Path.home().glob(".cache/walrus/kafka-libs-*"), default=None),
        help="the directory of Kafka's jars (default: the one that the benchmark downloads)")
    add("--only", type=names_from(EXPERIMENTS), default=EXPERIMENTS, help="the experiments, separated by commas")
    add("--systems", type=names_from(SYSTEMS), default="walrus,kafka", help="default: %(default)s")
    add("--nodes", type=sizes, default="3,9,21,45", help="default: %(default)s")
    add("--partitions", type=sizes, default="1000,10000,100000", help="default: %(default)s")
    add("--scenario-nodes", type=sizes, default="21", help="the nodes of rack and resize (default: %(default)s)")
    add("--bench-dir", type=Path, default="/var/tmp", help="where the nodes keep their data (default: %(default)s)")
    add("--out", type=Path, default=time.strftime("results/%Y-%m-%dT%H%M%SZ-scale", time.gmtime()),
        help="where costs.csv, the charts and the logs of failed experiments go (default: a new folder in results)")
    options = parser.parse_args()
    for path in (options.walrus, options.baseline, options.harness, options.kafka, options.bench_dir):
        if path and not path.exists():
            parser.error(f"{path} does not exist")
    if not shutil.which("ss"):
        parser.error("the program ss is missing; install iproute2")
    return options


def contenders(options: argparse.Namespace) -> list[tuple[str, type[System], Path]]:
    found = [("Walrus", Walrus, options.walrus.resolve())] if "walrus" in options.systems else []
    if options.baseline:
        found.append(("Baseline", Walrus, options.baseline.resolve()))
    if "kafka" in options.systems:
        if options.kafka and shutil.which("java"):
            found.append(("Kafka", Kafka, options.kafka))
        else:
            print("Kafka is skipped, because Java or its jars are missing; `make setup` installs Java and Maven")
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
        except (Failure, KafkaException, OSError, statistics.StatisticsError, subprocess.CalledProcessError) as error:
            logs = options.out / f"{experiment}-{size}-{name.lower()}"
            shutil.copytree(directory, logs, ignore=shutil.ignore_patterns("data"), dirs_exist_ok=True)
            print(f"  FAILED: {error}. The nodes' logs are in {logs}")
            return None
    return lines


def main() -> int:
    options = parse_options()
    sys.stdout.reconfigure(line_buffering=True)
    # Exiting by an exception stops the nodes and deletes their data.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit(130))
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
    if options.harness:
        subprocess.run([options.harness, "scale-report", options.out], check=True)
    print(f"{failures} of {len(plan)} experiments FAILED" if failures else "Every acknowledged record was read back.")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
