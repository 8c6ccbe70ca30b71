#!/usr/bin/env python3
"""Is the ready-made RocksDB as fast as one that is compiled here? Two harnesses write bursts in turn.

A harness is linked with one RocksDB, so that the pairs cannot be rows of one run. `make bench-rocksdb` builds both.
"""

import argparse
import csv
import pathlib
import statistics
import subprocess
import sys
import tempfile


def burst(harness):
    """Records a second of one burst, all of them read back after SIGKILL."""
    with tempfile.TemporaryDirectory() as scratch:
        out = pathlib.Path(scratch, "run")
        words = ["run", "--yes", "--systems", "rocksdb", "--workload", "writes-burst", "--repeats", "1", "--out", out]
        ran = subprocess.run([harness, *words], capture_output=True, text=True)
        if ran.returncode != 0:
            sys.exit(f"{harness} failed:\n{ran.stderr}")
        [row] = csv.DictReader((out / "summary.csv").read_text().splitlines())
        return float(row["records_per_s"])


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("ready_made", help="the harness with the ready-made RocksDB")
    parser.add_argument("built", help="the one with a RocksDB that was compiled here")
    parser.add_argument("--pairs", type=int, default=7)
    arguments = parser.parse_args()
    both, ratios = [arguments.ready_made, arguments.built], []
    for pair in range(arguments.pairs):
        rates = {harness: burst(harness) for harness in (both[::-1] if pair % 2 else both)}
        ready_made, built = (rates[harness] for harness in both)
        ratios.append(ready_made / built)
        print(f"ready-made {ready_made:,.0f}, built {built:,.0f} records/s", flush=True)
    print(f"ready-made ÷ built: {statistics.median(ratios):.2f} ({min(ratios):.2f}–{max(ratios):.2f})")


if __name__ == "__main__":
    main()
