#!/usr/bin/env python3
"""Tests a sample of the mutants in the engine's lines that changed since a revision. Use `make mutants`.

A mutant is a small deliberate bug, proposed by cargo-mutants. Each quick test first runs without one, which shows the
functions that it calls. Then the time limit starts, and each mutant gets the tests that call its function, until one
fails. The exit code is 1 if a mutant survived or no test reached it, and 2 if none could be tested.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from mutant_tree import MAX_MUTANTS, Mutant, build, output, parse

# Code that only tests or the simulation compile. No quick test could notice a change to it.
EXCLUDED = ["**/tests/**", "**/tests.rs", "**/golden/**", "**/sim/**", "**/sim.rs", "**/testkit/**", "**/probe.rs",
            "**/injected_bugs.rs", "**/fixtures.rs"]
# Outside the simulation, no injected bug is on.
EQUIVALENT = r"match guard injected_bugs::is_on\(\S+\) with false"
# Mutants take turns. Otherwise a few survivors in functions that every test calls would use up the time.
TESTS_PER_TURN = 8
BASELINE_TIMEOUT_SECONDS = 120
DETECTED = ("caught", "timed out")


@dataclass(eq=False)
class Test:
    program: dict
    name: str
    is_new: bool
    seconds: float = 0
    reached: set[int] = field(default_factory=set)
    caught_in: Counter = field(default_factory=Counter)

    def run(self, timeout: float, **variables: str) -> tuple[int | None, bytes]:
        """Returns the exit code, which is None after a timeout, and the output."""
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch, tempfile.TemporaryFile() as log:
            # The copies of a function's body enlarge its stack frame.
            variables.update(TMPDIR=scratch, RUST_BACKTRACE="0", RUST_MIN_STACK=str(16 << 20),
                             PROPTEST_MAX_SHRINK_ITERS="0", PROPTEST_DISABLE_FAILURE_PERSISTENCE="1")
            with subprocess.Popen([self.program["executable"], "--exact", "--nocapture", self.name],
                                  cwd=Path(self.program["manifest_path"]).parent, env=os.environ | variables,
                                  stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0) as process:
                code = None
                with contextlib.suppress(subprocess.TimeoutExpired):
                    code = process.wait(timeout)
                # The group includes the brokers that the test has started.
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
            log.seek(0)
            return code, log.read(1 << 20)

    def run_baseline(self, logs: Path) -> None:
        with tempfile.NamedTemporaryFile() as reached:
            started = time.monotonic()
            code, log = self.run(BASELINE_TIMEOUT_SECONDS, MUTANTS_REACHED=reached.name)
            self.seconds = time.monotonic() - started
            if code == 0:
                self.reached = {int(number) for number in reached}
            else:
                self.report_unreliable(logs, log)

    def report_unreliable(self, logs: Path, log: bytes) -> None:
        print(f"failed without a mutant: {self.name}", flush=True)
        (logs / f"{self.name}.log").write_bytes(log)

    def cost(self, mutant: Mutant) -> float:
        """Ranks a test early if it is quick, new, named like the mutant, or has caught others in the same file."""
        shared_words = len(words(self.name) & words(mutant.name))
        return (self.seconds + 0.5) / (1 + 5 * self.is_new + 10 * shared_words**2 + 10 * self.caught_in[mutant.file])


def words(name: str) -> set[str]:
    """Returns the stems of the longer words, so that `session` matches `sessions`."""
    return set(re.findall(r"([a-z]{5})[a-z]*", name.lower()))


def list_tests(program: dict, changes: str) -> list[Test]:
    def names(*flags: str) -> set[str]:
        return set(re.findall(r"(?m)^(\S+): test$", output(program["executable"], "--list", *flags)))

    quick = sorted(names() - names("--ignored"))
    return [Test(program, name, f"fn {name.split('::')[-1]}(" in changes) for name in quick]


def take_turn(mutant: Mutant, deadline: float, logs: Path) -> None:
    for test in sorted(mutant.untried, key=lambda test: test.cost(mutant))[:TESTS_PER_TURN]:
        if time.monotonic() > deadline:
            return
        mutant.untried.remove(test)
        mutant.outcome = "undecided" if mutant.untried else "survived"
        timeout = 5 + 3 * test.seconds
        code, log = test.run(timeout, MUTANT=str(mutant.number))
        if code == 0:
            continue
        # On a busy machine, the failure may have nothing to do with the mutant.
        control_code, control_log = test.run(timeout)
        if control_code != 0:
            test.report_unreliable(logs, control_log)
            continue
        mutant.outcome = "timed out" if code is None else "caught"
        mutant.untried.clear()
        test.caught_in[mutant.file] += 1
        (logs / f"{mutant.number}.log").write_bytes(log)
        print(f"{mutant.outcome}: {mutant.name} ({test.name}, {mutant.number}.log)", flush=True)
        return
    print(f"{mutant.outcome}: {mutant.name} ({len(mutant.untried)} tests left)", flush=True)


def run(mutants: list[Mutant], tests: list[Test], options: argparse.Namespace, logs: Path) -> None:
    with ThreadPoolExecutor(options.jobs) as pool, contextlib.suppress(KeyboardInterrupt):
        print(f"Running {len(tests)} tests without a mutant.", flush=True)
        list(pool.map(lambda test: test.run_baseline(logs), tests))
        for mutant in mutants:
            mutant.untried = [test for test in tests if mutant.number in test.reached]
            if not mutant.untried:
                mutant.outcome = "not reached"
                print(f"not reached: {mutant.name}", flush=True)
        deadline = time.monotonic() + 60 * options.minutes
        while time.monotonic() < deadline and (waiting := [mutant for mutant in mutants if mutant.untried]):
            list(pool.map(lambda mutant: take_turn(mutant, deadline, logs), waiting))


def report(outcomes: dict[str, str]) -> int:
    counts = Counter(outcomes.values())
    print(f"\n{len(outcomes)} mutants:", ", ".join(f"{count} {outcome}" for outcome, count in counts.most_common()))
    for name, outcome in sorted(outcomes.items()):
        if outcome not in (*DETECTED, "not tried"):
            print(f"  {outcome}: {name}")
    if counts["survived"] or counts["not reached"]:
        return 1
    return 2 if counts and not any(counts[outcome] for outcome in DETECTED) else 0


def sample(diff: Path, options: argparse.Namespace) -> list[Mutant]:
    """Samples by digest, so that a run with more tests gets the same mutants and can reuse the build."""
    entries = json.loads(output("cargo", "mutants", "--list", "--json", "--workspace", "--in-diff", diff,
                                *(f"--exclude={pattern}" for pattern in EXCLUDED), f"--exclude-re={EQUIVALENT}",
                                *options.more) or "[]")
    mutants = sorted(filter(None, map(parse, entries)), key=lambda mutant: mutant.digest)
    print(f"Found {len(entries)} mutants, of which {len(mutants)} can be activated at run time.", flush=True)
    return mutants[:min(options.sample, MAX_MUTANTS)]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--since", required=True, help="the revision to compare the working tree with")
    parser.add_argument("--minutes", type=float, default=20, help="how long to test mutants")
    parser.add_argument("--work", type=Path, required=True, help="where the build and the latest logs are kept")
    parser.add_argument("--sample", type=int, default=400, help="how many mutants to build")
    parser.add_argument("--jobs", type=int, default=2 * os.cpu_count(), help="how many tests to run at once")
    parser.add_argument("--tests", default="", help="run only the tests whose names match this regular expression")
    parser.add_argument("--again", action="store_true", help="skip the mutants that the previous run detected")
    parser.add_argument("more", nargs="*", help="filters of cargo-mutants, after --")
    options = parser.parse_args()
    if subprocess.run(["cargo", "mutants", "--version"], capture_output=True).returncode:
        print("make mutants needs cargo-mutants. Run: cargo install --locked cargo-mutants", file=sys.stderr)
        return 2
    changes = output("git", "diff", "--no-ext-diff", "--no-color", "--src-prefix=a/",
                     "--dst-prefix=b/", options.since, "--", "engine/*.rs")
    if not changes:
        print(f"No Rust file in engine/ has changed since {options.since}.")
        return 0
    work = options.work.resolve()
    logs = work / "logs"
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    (work / "changes.diff").write_text(changes)
    saved = work / "outcomes.json"
    previous = json.loads(saved.read_text()) if options.again else {}
    mutants, programs = build(work, sample(work / "changes.diff", options))
    for mutant in mutants:
        if previous.get(mutant.name) in DETECTED:
            mutant.outcome = previous[mutant.name]
    tests = [test for each in programs for test in list_tests(each, changes) if re.search(options.tests, test.name)]
    run([mutant for mutant in mutants if mutant.outcome not in DETECTED], tests, options, logs)
    outcomes = {mutant.name: mutant.outcome for mutant in mutants}
    saved.write_text(json.dumps(outcomes, indent=1))
    print(f"The logs are in {logs}.")
    return report(outcomes)


if __name__ == "__main__":
    sys.exit(main())
