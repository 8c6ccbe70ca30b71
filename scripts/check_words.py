#!/usr/bin/env python3
"""Fails if a tracked file uses a word that the project has replaced with a standard term (see docs/glossary.md)."""

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent

# Each pattern, and what to write instead.
REPLACED = {
    "whoever|nobody|somebody|anybody|everybody": "the name of the actor",
    "anew": "again",
    "for ever": "forever",
    "in vain": "unsuccessfully",
    "under way": "in flight, in progress",
    "any more": "no longer",
    "mend|mends|mended|mending": "repair",
    "swear|swears": "guarantee",
    "stands? still|stood still": "stall",
    "as shipped": "with default settings",
    "in doubt": "suspect",
    r"in step(?!\.items|\})": "caught up",
    "laggards?": "lagging follower",
    "patience": "timeout",
    "(?:is|are|was|were) told": "receives",
    "(?:records|writes|requests|bytes) a second": "per second",
    "lets? go|given away": "step down, reassign",
    "on record": "persisted",
}
PATTERNS = [(re.compile(rf"\b(?:{words})\b", re.IGNORECASE), advice) for words, advice in REPLACED.items()]

CHECKED = ["*.rs", "*.md", "*.py", "*.tla", "*.html", "*.toml", "*.java", "Makefile"]
# Published results are generated, and the other two files have to quote the old words.
EXCLUDED = [":!results/*.html", ":!docs/glossary.md", ":!scripts/check_words.py"]


def main():
    listing = subprocess.check_output(["git", "ls-files", "--", *CHECKED, *EXCLUDED], cwd=ROOT, text=True)
    problems = [
        f'{name}:{number}: "{match[0]}": write {advice}'
        for name in listing.splitlines()
        if (ROOT / name).exists()
        for number, line in enumerate((ROOT / name).read_text(encoding="utf-8").splitlines(), start=1)
        for pattern, advice in PATTERNS
        if (match := pattern.search(line))
    ]
    for problem in problems:
        print(problem, file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
