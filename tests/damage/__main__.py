"""Damages every kind of file and object in every way, and checks what a cluster makes of it.

docs/damage.md has the rules and the table. The exit code is 1 if a cell breaks a rule, or if a file is of no known kind.
"""

import argparse
import re
import shutil
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from scripts.local_cluster import Problem
from tests.damage import bad_disk, bad_sectors, table
from tests.damage.fixture import Fixture
from tests.damage.kinds import DAMAGES, KINDS, unknown_files
from tests.damage.nodes import Cluster
from tests.damage.rules import Cell
from tests.damage.table import SETUPS, Setup
from tests.install import ROOT
from tests.support import option_parser, run_main

# One cell for each way in which a cluster deals with damage.
QUICK = (r"one node, clean stop: (open segment: empty|sealed segment: (one bit|missing)|compacted segment: one bit"
         r"|manifest: missing|object of an evicted segment: truncated|fences: missing|metadata/log: older)"
         r"|three nodes, crash: (open segment: zeroed|sealed segment: truncated|manifest: older|metadata/log: older)")
# The number of nodes in each run with real bad sectors.
BAD_SECTORS = {"one node: bad sectors": 1, "three nodes: bad sectors": 3}


def name_of(setup: Setup, kind, how: str) -> str:
    return f"{setup.name}: {kind.name}: {how}"


def run_cells(options: argparse.Namespace, setup: Setup, cells: list, results: dict, total: int) -> None:
    """Builds one fixture, and runs `cells` on it one after the other."""
    with tempfile.TemporaryDirectory(prefix="walrus-damage-") as scratch:
        cluster = Cluster(options.walrus, Path(scratch) / "cluster", setup.nodes)
        fixture = Fixture(cluster, setup.crashes)
        if unknown := unknown_files(fixture.pristine):
            raise Problem(f"tests/damage/kinds.py has no rows for {', '.join(unknown)}")
        while cells:
            kind, how = cells.pop(0)
            name, started = name_of(setup, kind, how), time.monotonic()
            try:
                result = Cell(fixture, kind, how, options.seed).run()
            except Problem as broken:
                result = broken
                kept = options.work / "logs" / re.sub(r"\W+", "-", name)
                kept.mkdir(parents=True, exist_ok=True)
                for log in cluster.dir.glob("node*/log"):
                    shutil.copy(log, kept / f"{log.parent.name}.log")
            results[setup, kind.name, how] = result
            print(f"[{len(results)}/{total}] {name}: {table.describe(result)} ({time.monotonic() - started:.0f} s)", flush=True)


def run_bad_sectors(options: argparse.Namespace, name: str) -> bool:
    """Returns false if a rule is broken."""
    if not bad_disk.is_supported():
        print(f"SKIPPED: {name}: it needs root, FUSE and loop devices")
        return True
    try:
        bad_sectors.run(options.walrus, BAD_SECTORS[name], options.work / "logs" / re.sub(r"\W+", "-", name))
    except Problem as broken:
        print(f"{name}: BROKEN: {broken}", flush=True)
        return False
    print(f"{name}: ok in {len(bad_sectors.TOPICS)} places, and in a backlog", flush=True)
    return True


def main() -> int:
    parser = option_parser(__doc__)
    selection = parser.add_mutually_exclusive_group()
    selection.add_argument("--only", default="", help="run only the cells whose names match this regular expression")
    selection.add_argument("--quick", action="store_const", const=QUICK, dest="only", help="run the cells that CI runs")
    selection.add_argument("--update-docs", action="store_true", help="run all cells, and write docs/damage.md")
    parser.add_argument("--seed", type=int, default=1, help="chooses the bits to change")
    parser.add_argument("--jobs", type=int, default=1, help="how many clusters of each setup run at once")
    options = parser.parse_args()
    combinations = [(kind, how) for kind in KINDS for how in DAMAGES if not {"", how} & kind.left_out.keys()]
    cells = {setup: [cell for cell in combinations if re.search(options.only, name_of(setup, *cell))] for setup in SETUPS}
    results, total = {}, sum(map(len, cells.values()))
    sector_runs = [name for name in BAD_SECTORS if re.search(options.only, name)]
    if not total and not sector_runs:
        parser.error("--only matches no cell; their names are like `one node, crash: journal: one bit`")
    sectors_pass = all([run_bad_sectors(options, name) for name in sector_runs])
    with ThreadPoolExecutor(len(SETUPS) * options.jobs) as pool:
        runs = [pool.submit(run_cells, options, setup, cells[setup], results, total)
                for setup in SETUPS for _ in range(min(options.jobs, len(cells[setup])))]
    for run in runs:
        run.result()
    broken = [key for key, result in results.items() if isinstance(result, Problem)]
    print(f"\n{sum(result is not None for result in results.values())} cells ran, and {len(broken)} break a rule.")
    for setup, kind, how in broken:
        print(f"  {setup.name}: {kind}: {how}: {results[setup, kind, how]}")
    if options.update_docs:
        table.write(ROOT / "docs/damage.md", results)
    return bool(broken) or not sectors_pass


if __name__ == "__main__":
    run_main(main)
