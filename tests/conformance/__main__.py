"""Runs the tests of Apache Kafka and of four client libraries against Walrus; see docs/conformance.md.

The exit code is 1 if a test fails or passes unexpectedly, or has no verdict. A run continues where the last one with
the same binaries stopped. The suites come from the registries of Maven, Go and Rust, and are built once, below --work.
"""

import argparse
import json
import re
from collections import Counter
from pathlib import Path

from tests.conformance import expected, page
from tests.conformance.expected import Expectation, Result
from tests.conformance.suites import SUITES, NoVerdict, Suite
from tests.install import digest
from tests.support import conclude, option_parser, run_main

HERE = Path(__file__).resolve().parent

def parse_options() -> argparse.Namespace:
    parser = option_parser(__doc__)
    parser.add_argument("--project", choices=SUITES, help="run only the tests of this project")
    selection = parser.add_mutually_exclusive_group()
    selection.add_argument("--only", default="", metavar="REGEX", help="run only the tests whose names contain a match")
    selection.add_argument("--quick", action="store_true", help="run a fixed selection, for about two minutes")
    parser.add_argument("--again", action="store_true", help="repeat the tests that already have a verdict")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--control", action="store_true", help="test Kafka instead of Walrus")
    mode.add_argument("--update", action="store_true", help="expect these results from now on, and rewrite the page")
    return parser.parse_args()


class Run:
    """The selected tests of one suite. Their verdicts and logs are kept in `directory`."""

    def __init__(self, suite: Suite, only: str, directory: Path):
        self.suite, self.only, self.directory = suite, re.compile(only), directory
        directory.mkdir(parents=True, exist_ok=True)
        self.expectations = expected.load(suite.name)
        self.selected = [test for test in self.expectations if self.only.search(test)]
        self.results: dict[str, Result] = {}
        self.unfinished: list[str] = []

    def log(self, unit: str) -> Path:
        return self.directory / f"{unit}.log"

    def resume(self) -> None:
        path = self.directory / "results.jsonl"
        for line in path.read_text().splitlines() if path.exists() else []:
            result = Result(**json.loads(line))
            if self.only.search(result.test):
                self.results[result.test] = result
        if self.results:
            print(f"{self.suite.name}: {len(self.results)} tests already have a verdict; AGAIN=1 repeats them")

    def pending(self) -> dict[str, list[str] | None]:
        """Returns the units to run, each with its tests that have no verdict, or with None for all."""
        pending = {}
        for unit in self.suite.units():
            known = [test for test in self.expectations if self.suite.unit_of(test) == unit]
            missing = [test for test in known if self.only.search(test) and test not in self.results]
            if missing:
                pending[unit] = None if missing == known else missing
            elif not known and self.only.search(unit):
                pending[unit] = None
        return pending

    def execute(self) -> None:
        if not (pending := self.pending()):
            return
        with self.suite.running(), open(self.directory / "results.jsonl", "a", buffering=1) as file:
            for unit, tests in pending.items():
                count = 0
                try:
                    for count, result in enumerate(self.suite.run(unit, tests, self.log(unit)), start=1):
                        file.write(f"{json.dumps(vars(result))}\n")
                        self.results[result.test] = result
                        self.show_progress(result)
                except NoVerdict:
                    count = 0
                if count == 0:
                    self.unfinished.append(unit)

    def show_progress(self, result: Result) -> None:
        total = len(self.results.keys() | self.selected)
        remark = "" if self.is_expected(result) else " UNEXPECTED"
        print(f"{self.suite.name} {len(self.results)}/{total} {result.verdict} {result.test}{remark}", flush=True)

    def is_expected(self, result: Result) -> bool:
        if self.suite.walrus is None:
            return self.expectations.get(result.test, Expectation("passed")).accepts_from_kafka(result)
        return result.test in self.expectations and self.expectations[result.test].accepts(result)

    def update(self) -> None:
        """Changes the expectations that the results contradict. A test without a verdict keeps its own."""
        for result in self.results.values():
            # Some tests look into the broker only to explain their failure, and are then reported as skipped.
            has_regressed = result.verdict == "skip" and self.expectations.get(result.test) == Expectation("passed")
            if not self.is_expected(result) and not has_regressed:
                self.expectations[result.test] = expected.expectation_of(result)
                print(f"{result.test} is now listed as {self.expectations[result.test].outcome}")
        expected.save(self.suite.name, self.expectations)

    def problems(self) -> list[str]:
        problems = [f"{unit} did not finish; see {self.log(unit)}" for unit in self.unfinished]
        problems += [f"{test} has no verdict" for test in self.selected if test not in self.results]
        for test, result in self.results.items():
            if self.is_expected(result):
                continue
            listed = self.expectations[test].outcome if test in self.expectations else "nothing"
            lines = [f"{test}: {result.verdict}, but is listed as {listed}", result.reason[:600]]
            if result.verdict != "pass":
                lines += [result.ignored and f"broker settings without effect: {result.ignored}",
                          f"see {self.log(self.suite.unit_of(test))}"]
            problems.append("\n    ".join(filter(None, lines)))
        return [f"{self.suite.name}: {problem}" for problem in problems]


def main() -> int:
    options = parse_options()
    work = options.work
    walrus = None if options.control else options.walrus
    binaries = [walrus, walrus.with_name("walrus-cli")] if walrus else []
    # A verdict also depends on the fixture, and on the flags and versions that the suites name.
    key = digest([*binaries, HERE / "suites.py", HERE / "brokers.py", *sorted((HERE / "kafka").iterdir())])
    runs = []
    for name, kind in SUITES.items():
        only = kind.quick if options.quick else options.only
        if options.project not in (None, name) or only is None:
            continue
        run = Run(kind(work, walrus), only, work / "results" / key / name)
        # Do not install a suite merely to find that none of its tests is selected.
        if not run.selected and not options.project:
            continue
        if not options.again:
            run.resume()
        run.execute()
        if options.update:
            run.update()
            page.write()
        runs.append(run)
    for run in runs:
        counts = Counter(result.verdict for result in run.results.values())
        print(f"{run.suite.name}: {counts['pass']} passed, {counts['fail']} failed, {counts['skip']} skipped")
    problems = [problem for run in runs for problem in run.problems()]
    return conclude(problems if problems or any(run.results for run in runs) else ["no test is selected"])


if __name__ == "__main__":
    run_main(main)
