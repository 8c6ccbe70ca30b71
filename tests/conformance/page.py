"""Renders the expected results as the tables in docs/conformance.md. With --check, fails if they are out of date."""

import re
import sys
import textwrap
from collections import Counter
from pathlib import Path

from tests.conformance import expected
from tests.conformance.suites import SUITES, Kafka

HERE = Path(__file__).resolve().parent
DOCS = HERE.parents[1] / "docs"
PAGE = DOCS / "conformance.md"
GENERATED = re.compile(r"(<!-- tests/conformance/page.py writes the (\w+)\. -->\n).*?(<!-- End of the \2\. -->)",
                       re.DOTALL)
COLUMNS = {"passed": "Passed", "design": "Different by design", "internals": "Dependent on Kafka's internals",
           "not-run": "Not run", "fault": "Open faults"}


def column(outcome: str) -> str:
    return "not-run" if outcome == "unstable" else outcome


def counts() -> list[str]:
    totals = {name: Counter(column(test.outcome) for test in expected.load(name).values()) for name in SUITES}
    shown = [key for key in COLUMNS if key != "fault" or any(total[key] for total in totals.values())]
    lines = [f"| Suite | Version | {' | '.join(COLUMNS[key] for key in shown)} |", "|---|---|" + "--:|" * len(shown)]
    for name, suite in SUITES.items():
        cells = " | ".join(f"{totals[name][key]:,}" for key in shown)
        lines.append(f"| [{suite.title}](../tests/conformance/expected/{name}.toml) | {suite.version} | {cells} |")
    kafka = Kafka(Path(), None)
    listed = {kafka.unit_of(test) for test in expected.load(kafka.name)}
    if missing := [f"`{unit}`" for unit in kafka.units() if unit not in listed]:
        lines += ["", textwrap.fill("**These classes of Kafka's have not run yet, and are in no column:** "
                                    f"{', '.join(missing)}.", 120)]
    return lines


def reasons() -> list[str]:
    groups = [(suite, *group) for name, suite in SUITES.items() for group in expected.groups(expected.load(name))]
    lines = []
    for key in ("fault", "design", "internals", "not-run"):
        rows = [f"| {suite.title} | {len(tests)} | {expectation.reason}{link(expectation.docs)} |"
                for suite, expectation, tests in groups if column(expectation.outcome) == key]
        if rows:
            lines += [f"### {COLUMNS[key]}", "", "| Suite | Tests | Reason |", "|---|--:|---|", *rows, ""]
    return lines[:-1]


def link(place: str) -> str:
    """Returns a link to a heading in docs/. Raises ValueError if there is no such heading."""
    if not place:
        return ""
    name, _, anchor = place.partition("#")
    for heading in re.findall(r"^#+ (.*)", (DOCS / name).read_text(), re.MULTILINE):
        if re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") == anchor:
            return f" See [{heading}]({place})."
    raise ValueError(f"docs/{name} has no heading #{anchor}")


def render() -> str:
    parts = {"counts": counts(), "reasons": reasons()}
    return GENERATED.sub(lambda match: "\n".join([match[1], *parts[match[2]], "", match[3]]), PAGE.read_text())


def write() -> None:
    PAGE.write_text(render())


if __name__ == "__main__":
    if sys.argv[1:] == []:
        write()
    elif sys.argv[1:] != ["--check"]:
        sys.exit(__doc__)
    elif render() != PAGE.read_text():
        sys.exit("docs/conformance.md is out of date; run python3 -m tests.conformance.page")
