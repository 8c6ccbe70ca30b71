"""Damages every kind of file and object in every way, and checks what a cluster makes of it. Use `make damage`.

docs/damage.md has the rules and the table. The exit code is 1 if a cell breaks a rule, or if a file is of no known kind.
"""

import argparse
import re
import shutil
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import table
from fixture import Fixture
from kinds import DAMAGES, KINDS, unknown_files
from nodes import Broken, Cluster
from rules import Cell
from table import SETUPS, Setup

# One cell for each way in which a cluster deals with damage.
QUICK = (r"one node, clean stop: (open segment: empty|sealed segment: (one bit|missing)|compacted segment: one bit"
         r"|manifest: missing|object of an evicted segment: truncated|fences: missing|metadata/log: older)"
         r"|three nodes, crash: (open segment: zeroed|sealed segment: truncated|manifest: older|metadata/log: older)")


def name_of(setup: Setup, kind, how: str) -> str:
    return f"{setup.name}: {kind.name}: {how}"


def run_cells(options: argparse.Namespace, setup: Setup, cells: list, results: dict, total: int) -> None:
    """Builds one fixture, and runs `cells` on it one after the other."""
    with tempfile.TemporaryDirectory(prefix="walrus-damage-") as scratch:
        cluster = Cluster(options.walrus.resolve(), Path(scratch) / "cluster", setup.nodes)
        fixture = Fixture(cluster, setup.crashes)
        if unknown := unknown_files(fixture.pristine):
            raise Broken(f"scripts/damage/kinds.py has no rows for {', '.join(unknown)}")
        while cells:
            kind, how = cells.pop(0)
            name, started = name_of(setup, kind, how), time.monotonic()
            try:
                result = Cell(fixture, kind, how, options.seed).run()
            except Broken as broken:
                result = broken
                if options.logs:
                    kept = options.logs / re.sub(r"\W+", "-", name)
                    kept.mkdir(parents=True, exist_ok=True)
                    for log in cluster.root.glob("*.log"):
                        shutil.copy(log, kept)
            results[setup, kind.name, how] = result
            print(f"[{len(results)}/{total}] {name}: {table.describe(result)} ({time.monotonic() - started:.0f} s)", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--walrus", type=Path, required=True, help="the broker, with walrus-cli beside it")
    parser.add_argument("--only", default="", help="run only the cells whose names match this regular expression")
    parser.add_argument("--quick", action="store_const", const=QUICK, dest="only", help="run the cells that CI runs")
    parser.add_argument("--seed", type=int, default=1, help="chooses the bits to change")
    parser.add_argument("--jobs", type=int, default=1, help="how many clusters of each setup run at once")
    parser.add_argument("--logs", type=Path, help="where to keep the nodes' logs of each cell that breaks a rule")
    parser.add_argument("--page", type=Path, help="the page whose table to replace; needs all cells")
    options = parser.parse_args()
    if options.page and options.only:
        parser.error("--page needs all cells")
    combinations = [(kind, how) for kind in KINDS for how in DAMAGES if not {"", how} & kind.left_out.keys()]
    cells = {setup: [cell for cell in combinations if re.search(options.only, name_of(setup, *cell))] for setup in SETUPS}
    results, total = {}, sum(map(len, cells.values()))
    if not total:
        parser.error("--only matches no cell; their names are like `one node, crash: journal: one bit`")
    with ThreadPoolExecutor(len(SETUPS) * options.jobs) as pool:
        runs = [pool.submit(run_cells, options, setup, cells[setup], results, total)
                for setup in SETUPS for _ in range(min(options.jobs, len(cells[setup])))]
    for run in runs:
        run.result()
    broken = [key for key, result in results.items() if isinstance(result, Broken)]
    print(f"\n{sum(result is not None for result in results.values())} cells ran, and {len(broken)} break a rule.")
    for setup, kind, how in broken:
        print(f"  {setup.name}: {kind}: {how}: {results[setup, kind, how]}")
    if options.page:
        table.write(options.page, results)
    return bool(broken)


if __name__ == "__main__":
    sys.exit(main())
