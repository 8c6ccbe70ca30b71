"""Renders the results as the tables in docs/partial-failures.md."""

from pathlib import Path

from tests.partial_failures.faults import FAULTS
from tests.partial_failures.load import Pause
from tests.partial_failures.results import Result
from tests.partial_failures.roles import ROLES
from tests.partial_failures.slow_majority import SLOW_CASES, SLOW_MAJORITY

MARKER = "<!-- `make check SUITE=partial-failures UPDATE_DOCS=1` writes the rest of this page. -->"
COLUMNS = ["Fault", "Walrus", "Kafka", "Rack consumer, Walrus", "Rack consumer, Kafka"]


def seconds(pause: Pause) -> str:
    return f"over {int(pause.seconds)} s" if pause.is_unfinished else f"{pause.seconds:.1f} s"


def describe(result: Result) -> str:
    if result.cannot_tell:
        return f"CANNOT TELL: {result.cannot_tell}"
    return f"{seconds(result.longest)} ({result.longest.client}), rack consumer {seconds(result.rack)}"


def cells(result: Result) -> list[str]:
    """Returns the cells for the longest pause and for the rack consumer."""
    if result.cannot_tell:
        return ["cannot tell"] * 2
    violations = "".join(f"; **{violation}**" for violation in result.violations)
    return [f"{seconds(result.longest)} ({result.longest.client}){violations}", seconds(result.rack)]


def heading(role: str) -> str:
    return f"### {role[0].upper()}{role[1:]}"


def published_rows(tables: str) -> dict[tuple[str, str], list[str]]:
    """Returns the cells of each row, by heading and fault."""
    rows = {}
    section = ""
    for line in tables.splitlines():
        if line.startswith("#"):
            section = line
        elif line.startswith("| "):
            fault, *rest = line[2:-2].split(" | ")
            rows[section, fault.lower()] = rest
    return rows


def write(page: Path, walrus: dict[str, Result], kafka: dict[str, Result]) -> None:
    """Replaces the cells that have a result. The others keep their text, so Kafka need not be measured again."""
    text, _, tables = page.read_text().partition(MARKER)
    published = published_rows(tables)
    lines = [text + MARKER]
    for role, faults in (dict.fromkeys(ROLES, FAULTS) | {SLOW_MAJORITY: SLOW_CASES}).items():
        lines += ["", heading(role), "", f"| {' | '.join(COLUMNS)} |", "|---" * len(COLUMNS) + "|"]
        for fault in faults:
            row = published.get((heading(role), fault), ["not run"] * 4)
            for column, results in enumerate([walrus, kafka]):
                if result := results.get(f"{role}: {fault}"):
                    row[column::2] = cells(result)
            lines.append(f"| {fault.capitalize()} | {' | '.join(row)} |")
    page.write_text("\n".join(lines) + "\n")
