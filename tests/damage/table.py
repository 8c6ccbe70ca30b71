"""Renders the results as the table in docs/damage.md."""

from dataclasses import dataclass
from pathlib import Path

from scripts.local_cluster import Problem
from tests.damage.kinds import DAMAGES, KINDS

MARKER = "<!-- `make check SUITE=damage UPDATE_DOCS=1` writes the rest of this page. -->"


@dataclass(frozen=True)
class Setup:
    name: str
    nodes: int
    crashes: bool


SETUPS = [Setup("one node, clean stop", 1, False), Setup("one node, crash", 1, True),
          Setup("three nodes, clean stop", 3, False), Setup("three nodes, crash", 3, True)]


def describe(result) -> str:
    if isinstance(result, Problem):
        return f"BREAKS A RULE: {result}"
    if result is None:
        return "–"
    return ", ".join(filter(None, [result.remedy, "loss" if result.lost else "gap" * result.gap])) or "ok"


def write(page: Path, results: dict) -> None:
    lines = [page.read_text().partition(MARKER)[0] + MARKER]
    for setup in SETUPS:
        lines += ["", f"### {setup.name.capitalize()}", "", f"| | {' | '.join(DAMAGES)} |", "|---" * (len(DAMAGES) + 1) + "|"]
        for kind in KINDS:
            if "" not in kind.left_out:
                cells = (describe(results.get((setup, kind.name, how))) for how in DAMAGES)
                lines.append(f"| {title(kind.name)} | {' | '.join(cells)} |")
    lines += ["", "### What is left out", "", "| File | Damage | Reason |", "|---|---|---|"]
    for kind in KINDS:
        for reason in dict.fromkeys(kind.left_out.values()):
            damages = ", ".join(how or "any" for how, its in kind.left_out.items() if its == reason)
            lines.append(f"| {title(kind.name)} | {damages} | {reason} |")
    page.write_text("\n".join(lines) + "\n")


def title(name: str) -> str:
    is_description = name.split()[0] in ("open", "sealed", "compacted", "segment", "manifest", "object", "owner")
    return name.capitalize() if is_description else f"`{name}`"
