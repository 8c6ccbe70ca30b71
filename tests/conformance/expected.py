"""Reads and writes the expected results: one file per suite in expected/, with its tests in groups.

A group has an `outcome` and its `tests`. Unless they pass, it also has a `reason`. With `error`, a regular expression,
a test must fail with a message that matches it.
"""

import json
import re
import tomllib
from dataclasses import dataclass
from pathlib import Path

DIRECTORY = Path(__file__).resolve().parent / "expected"
# The verdicts that each outcome accepts, in the order of the groups in a file.
OUTCOMES = {
    "fault": {"fail"},
    "design": {"fail"},
    "internals": {"fail", "skip"},
    "not-run": {"fail", "skip"},
    "unstable": {"pass", "fail"},
    "passed": {"pass"},
}
HEADER = """\
# The expected results of `make check SUITE=conformance`; docs/conformance.md explains the outcomes. `UPDATE=1` rewrites
# this file without its comments. After a change by hand, run `python3 -m tests.conformance.page`.
"""
UNEXAMINED = "Not yet examined."


@dataclass(frozen=True)
class Result:
    """The verdict of one test: `pass`, `fail` or `skip`. `ignored` has the broker settings that had no effect."""

    test: str
    verdict: str
    reason: str = ""
    ignored: str = ""


@dataclass(frozen=True)
class Expectation:
    """`docs` is the place, relative to docs/, that names a difference by design."""

    outcome: str
    reason: str = ""
    docs: str = ""
    error: str = ""

    def accepts(self, result: Result) -> bool:
        # A broker that crashes makes any test fail, and is never the expected reason.
        if re.search(r"node \d+ exited", result.reason):
            return False
        return result.verdict in OUTCOMES[self.outcome] and bool(re.search(self.error, result.reason))

    def accepts_from_kafka(self, result: Result) -> bool:
        """Kafka must pass every test that Walrus is measured by."""
        return result.verdict == "pass" or self.outcome in ("not-run", "unstable")


def load(suite: str) -> dict[str, Expectation]:
    """Returns the expectation of each test. Raises ValueError if the file is inconsistent."""
    expectations = {}
    for group in tomllib.loads((DIRECTORY / f"{suite}.toml").read_text()).get("group", []):
        tests = group.pop("tests")
        expectation = Expectation(**group)
        if expectation.outcome not in OUTCOMES:
            raise ValueError(f"{suite}.toml: there is no outcome {expectation.outcome}")
        if expectation.outcome != "passed" and not expectation.reason:
            raise ValueError(f"{suite}.toml: {tests[0]} needs a reason")
        if expectation.outcome == "design" and not expectation.docs:
            raise ValueError(f"{suite}.toml: {tests[0]} needs `docs`, the place that names the difference")
        for test in tests:
            if test in expectations:
                raise ValueError(f"{suite}.toml lists {test} twice")
            expectations[test] = expectation
    return expectations


def groups(expectations: dict[str, Expectation]) -> list[tuple[Expectation, list[str]]]:
    """Returns the tests of each expectation, in a stable order."""
    tests = {}
    for test, expectation in sorted(expectations.items()):
        tests.setdefault(expectation, []).append(test)
    return sorted(tests.items(), key=lambda group: (list(OUTCOMES).index(group[0].outcome), group[0].reason))


def save(suite: str, expectations: dict[str, Expectation]) -> None:
    lines = [HEADER]
    for expectation, tests in groups(expectations):
        fields = [f"{name} = {json.dumps(value)}" for name, value in vars(expectation).items() if value]
        lines += ["[[group]]", *fields, "tests = [", *(f"    {json.dumps(test)}," for test in tests), "]\n"]
    (DIRECTORY / f"{suite}.toml").write_text("\n".join(lines))


def expectation_of(result: Result) -> Expectation:
    """Returns what to expect of a test from now on. A failure is a fault until a person has examined it."""
    if result.verdict == "pass":
        return Expectation("passed")
    if result.verdict == "fail":
        return Expectation("fault", UNEXAMINED)
    if "uses Kafka's internals" in result.reason:
        return Expectation("internals", "The test calls into the broker's process, or loads a class into it.")
    return Expectation("not-run", "The suite or the fixture skips the test.")
