"""Fails if a Rust test measures real time in a way that could bound it from above. A busy machine breaks such a bound.

A test may assert that at least some time has passed, and may keep a load running for a while. It may do anything with
a paused or simulated clock.
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

from scripts.check_python import ROOT, files_in_git

# These have a simulated clock, or exist to measure.
EXEMPT = re.compile(r"engine/(benches|tests/(sim|cluster/(measurements|power_cuts|soak)))/")
TEST_FILE = re.compile(r"(^|/)tests/|tests\.rs$")
TEST_MODULE = re.compile(r"^#\[cfg\((all\()?test\b.*\n(pub\S* )?mod \w+ \{", re.MULTILINE)
# A reading of the clock, unless it is the larger side of a comparison, the condition of a loop, or the date.
READING = re.compile(r"(?<!UNIX_EPOCH)\.elapsed\(\)(?!(\.\w+\(\))?( \+ [^<>]+)? >)|assert!\(.*Instant::now\(\) <")
HARMLESS_LINE = re.compile(r"\s*(//|while )|.*assert!\(.*\.elapsed\(\)(\.\w+\(\))?( \+ [^<>]+)? >[^<]*$")
ADVICE = 'see "Tests and time" in CONTRIBUTING.md'


def upper_bounds(path: Path, text: str) -> Iterator[int]:
    """Yields the numbers of the lines that break the rule."""
    if EXEMPT.match(path.as_posix()):
        return
    if TEST_FILE.search(path.as_posix()):
        start = 0
    elif module := TEST_MODULE.search(text):
        start = module.start()
    else:
        return

    # A helper outside a test serves the tests of its file.
    file_is_paused = "start_paused" in text
    is_paused = file_is_paused
    for number, line in enumerate(text[start:].splitlines(), start=1 + text.count("\n", 0, start)):
        if re.match(r"\s*#\[(tokio::)?test\b", line):
            is_paused = "start_paused" in line
        elif line == "}":
            is_paused = file_is_paused
        elif not is_paused and READING.search(line) and not HARMLESS_LINE.match(line):
            yield number


def main() -> int:
    problems = [
        f"{path}:{number}: this can bound real time from above; {ADVICE}"
        for path in files_in_git(ROOT, "*.rs")
        for number in upper_bounds(path, (ROOT / path).read_text(encoding="utf-8"))
    ]
    for problem in problems:
        print(problem, file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
