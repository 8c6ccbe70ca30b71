"""Breaks one node of a cluster permanently, or slows most of its disks, and measures how long the clients pause.

docs/partial-failures.md has the method and the table. The exit code is 1 if Walrus breaks a rule in some case, and
otherwise 2 if one of its cases has no result. Kafka's results do not affect it.
"""

import argparse
import json
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from tests import install
from tests.partial_failures import results, table
from tests.partial_failures.faults import FAULTS
from tests.partial_failures.results import Result
from tests.partial_failures.roles import PARTITION_LEADER, RAFT_LEADER, ROLES
from tests.partial_failures.sandbox import ISOLATED
from tests.partial_failures.slow_majority import SLOW_CASES, SLOW_MAJORITY
from tests.support import option_parser, run_main

# The roles that matter most come first, in case the run is interrupted.
CASES = [f"{role}: {fault}" for role in dict.fromkeys([RAFT_LEADER, PARTITION_LEADER, *ROLES]) for fault in FAULTS]
CASES += [f"{SLOW_MAJORITY}: {name}" for name in SLOW_CASES]
QUICK = "Raft leader: dropping inbound|another voter: refusing inbound|partition's leader: dead|coordinator: paused"
# Every wait within a case is shorter than this, so only a worker that hangs is killed.
CASE_TIMEOUT_S = 600


class Worker:
    """A process that runs cases on one cluster. It must be used and closed by the thread that created it."""

    def __init__(self, options: argparse.Namespace, system: str, first_case: str):
        self.logs = options.work / "logs" / re.sub(r"\W+", "-", f"{system} {first_case}")
        shutil.rmtree(self.logs, ignore_errors=True)
        self.logs.mkdir(parents=True)
        program = options.walrus if system == "walrus" else options.work / "kafka"
        scratch = tempfile.mkdtemp(prefix="cluster-", dir=options.work)
        with open(self.logs / "worker.log", "wb") as log:
            self._process = subprocess.Popen(
                [*ISOLATED, sys.executable, "-m", f"{__package__}.worker", system, program, scratch, self.logs,
                 options.work / "debug/slow-fsync"],
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, bufsize=0)

    def run(self, name: str) -> Result:
        watchdog = threading.Timer(CASE_TIMEOUT_S, self._process.kill)
        watchdog.start()
        try:
            self._process.stdin.write(f"{name}\n".encode())
            return Result.parse(json.loads(self._process.stdout.readline()))
        except (OSError, ValueError):
            return Result(cannot_tell=f"the worker has crashed or hung; see {self.logs}")
        finally:
            watchdog.cancel()

    def close(self) -> None:
        self._process.stdin.close()
        self._process.wait()


def run_system(options: argparse.Namespace, system: str, names: list[str], jobs: int) -> dict[str, Result]:
    """Runs the cases, `jobs` at a time. Kafka starts slowly, so its clusters are repaired and used again."""
    waiting = list(names)
    done: dict[str, Result] = {}
    lock = threading.Lock()

    def take() -> str | None:
        with lock:
            return waiting.pop(0) if waiting else None

    def run_cases() -> None:
        worker = None
        while name := take():
            started = time.monotonic()
            # The first case of a cluster decides whether its fsyncs can be delayed.
            if worker and name.startswith(SLOW_MAJORITY):
                worker.close()
                worker = None
            worker = worker or Worker(options, system, name)
            result = worker.run(name)
            remarks = result.failures() if system == "walrus" else result.violations
            with lock:
                done[name] = result
                results.save(options.work, system, name, result)
                print(f"[{len(done)}/{len(names)}] {system}: {name}: {table.describe(result)}"
                      f"{': BREAKS A RULE: ' * bool(remarks)}{'; '.join(remarks)} ({time.monotonic() - started:.0f} s)", flush=True)
            if system == "walrus" or result.cannot_tell or result.violations:
                worker.close()
                worker = None
        if worker:
            worker.close()

    with ThreadPoolExecutor(jobs) as pool:
        for job in [pool.submit(run_cases) for _ in range(jobs)]:
            job.result()
    return done


def summarize(walrus: dict[str, Result]) -> int:
    """Prints the cases that have not passed, and returns the exit code."""
    broken = {name: "; ".join(result.failures()) for name, result in walrus.items() if result.failures()}
    doubtful = {name: f"cannot tell: {result.doubt()}" for name, result in walrus.items() if result.doubt()}
    print(f"\n{len(walrus)} cases of Walrus ran, {len(broken)} break a rule, and {len(doubtful)} have no result.")
    for name, reason in (broken | doubtful).items():
        print(f"  {name}: {reason}")
    return 1 if broken else 2 if doubtful else 0


def main() -> int:
    parser = option_parser(__doc__)
    parser.add_argument("--systems", default="walrus",
                        help="walrus, kafka, both with a comma, or none to only update docs")
    selection = parser.add_mutually_exclusive_group()
    selection.add_argument("--only", default="", help="run only the cases whose names match this regular expression")
    selection.add_argument("--quick", action="store_const", const=QUICK, dest="only", help="run four cases")
    parser.add_argument("--jobs", type=int, default=4, help="how many clusters run at once; at most two of Kafka")
    parser.add_argument("--again", action="store_true", help="also run the cases of Kafka that have a result in --work")
    parser.add_argument("--update-docs", action="store_true", help="write the results in --work to the page in docs/")
    options = parser.parse_args()
    systems = set(options.systems.split(",")) - {"none"}
    names = [name for name in CASES if re.search(options.only, name)]
    if systems - {"walrus", "kafka"}:
        parser.error("--systems accepts walrus, kafka and none")
    if not names:
        parser.error("--only matches no case; their names are like `Raft leader: dropping inbound`")
    if "kafka" in systems:
        install.jars(options.work / "kafka", "drivers/kafka/pom.xml")
    if systems and any(name.startswith(SLOW_MAJORITY) for name in names):
        install.build("cargo", "build", "--package=walrus-faults", "--features=launcher", "--target-dir", options.work)
    # A signal ends this process at once. The workers die with it, and their janitors clean up.
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, signal.SIG_DFL)

    walrus = run_system(options, "walrus", names, options.jobs) if "walrus" in systems else {}
    if "kafka" in systems:
        known = {name for name, result in results.read(options.work, "kafka").items() if not result.cannot_tell}
        run_system(options, "kafka", [name for name in names if options.again or name not in known], min(options.jobs, 2))
    if options.update_docs:
        table.write(install.ROOT / "docs/partial-failures.md",
                    results.read(options.work, "walrus"), results.read(options.work, "kafka"))
    return summarize(walrus) if walrus else 0


if __name__ == "__main__":
    run_main(main, keeps_settings=True)
