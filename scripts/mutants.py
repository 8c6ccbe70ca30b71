#!/usr/bin/env python3
"""Runs cargo-mutants on a random sample of the engine's lines that changed since a revision. Use `make mutants`.

A mutant is a small deliberate bug. It is caught if the quick tests of its crate fail. The time limit starts once the
unchanged code has been built and has passed. The exit code is 1 if a mutant survived, and 2 if none could be tested.
"""

import argparse
import filecmp
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
# Code that only tests or the simulation compile. No quick test could notice a change to it.
EXCLUDED = ["**/tests/**", "**/tests.rs", "**/golden/**", "**/sim/**", "**/sim.rs", "**/testkit/**", "**/probe.rs",
            "**/injected_bugs.rs", "**/test_nodes.rs", "**/fixtures.rs"]


def git(*arguments: str) -> str:
    done = subprocess.run(["git", *arguments], cwd=ROOT, text=True, stdout=subprocess.PIPE)
    if done.returncode:
        sys.exit(2)
    return done.stdout


def update_copy(copy: Path) -> None:
    """Mirrors the tracked files. Unchanged ones keep their times, so that Cargo compiles only what changed."""
    tracked = {name for name in git("ls-files", "-z").split("\0") if (ROOT / name).is_file()}
    for path in copy.rglob("*"):
        if path.is_file() and str(path.relative_to(copy)) not in tracked:
            path.unlink()
    for name in tracked:
        if not (copy / name).exists() or not filecmp.cmp(ROOT / name, copy / name, shallow=False):
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, copy / name)


def lines(path: Path) -> list[str]:
    return path.read_text().splitlines() if path.exists() else []


def run(work: Path, minutes: float, more: list[str]) -> None:
    """Runs cargo-mutants until it has tried every mutant or the time is up."""
    # The mutants are made in a copy, so that an interruption cannot leave one in the working tree.
    command = ["cargo", "mutants", "--in-place", "--dir", work / "tree", "--output", work, "--workspace",
               "--in-diff", work / "changes.diff", "--shuffle", "--caught", "--unviable", "--timeout-multiplier", "2",
               *(f"--exclude={pattern}" for pattern in EXCLUDED), *more]
    environment = {**os.environ, "CARGO_TARGET_DIR": str(work / "target"), "CARGO_PROFILE_DEV_DEBUG": "0"}
    with subprocess.Popen(command, env=environment) as process:
        while process.poll() is None and not (work / "mutants.out/outcomes.json").exists():
            time.sleep(1)
        try:
            process.wait(60 * minutes)
        except subprocess.TimeoutExpired:
            print("The time is up.", flush=True)
            process.send_signal(signal.SIGINT)


def report(output: Path) -> int:
    caught, hung, survived = (lines(output / f"{name}.txt") for name in ("caught", "timeout", "missed"))
    total = len(json.loads("".join(lines(output / "mutants.json")) or "[]"))
    tested = len(caught) + len(hung) + len(survived)
    print(f"\nTested {tested} of {total} mutants: {len(caught)} caught, {len(hung)} timed out, {len(survived)} survived.")
    for mutant in survived:
        print(f"  survived: {mutant}")
    print(f"The diffs and logs are in {output}.")
    return 1 if survived else 2 if total and not tested else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--since", required=True, help="the revision to compare the working tree with")
    parser.add_argument("--minutes", type=float, default=20, help="how long to test mutants")
    parser.add_argument("--work", type=Path, required=True, help="where the build and the latest logs are kept")
    parser.add_argument("more", nargs="*", help="further arguments of cargo-mutants, after --")
    options = parser.parse_args()
    if subprocess.run(["cargo", "mutants", "--version"], capture_output=True).returncode:
        print("make mutants needs cargo-mutants. Run: cargo install --locked cargo-mutants", file=sys.stderr)
        return 2
    changes = git("diff", "--no-ext-diff", "--no-color", "--src-prefix=a/",
                  "--dst-prefix=b/", options.since, "--", "engine/*.rs")
    if not changes:
        print(f"No Rust file in engine/ has changed since {options.since}.")
        return 0
    work = options.work.resolve()
    shutil.rmtree(work / "mutants.out", ignore_errors=True)
    update_copy(work / "tree")
    (work / "changes.diff").write_text(changes)
    run(work, options.minutes, options.more)
    return report(work / "mutants.out")


if __name__ == "__main__":
    sys.exit(main())
