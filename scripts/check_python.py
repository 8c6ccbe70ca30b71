"""Lints every Python file that `unchecked_python.txt` does not list, and type-checks those that are not tests.

`make lint` runs it with the directory in which it installs the tools.
"""

import os
import subprocess
import sys
from pathlib import Path

from scripts.local_cluster import Problem
from tests import install

ROOT = Path(__file__).resolve().parents[1]
UNCHECKED = Path("scripts/unchecked_python.txt")
REQUIREMENTS = ROOT / "scripts/lint-requirements.txt"
# New source may import and call the unchecked files, whose own errors are not reported.
MYPY = ["--strict", "--follow-imports=silent", "--allow-untyped-calls", "--explicit-package-bases"]


def files_in_git(root: Path, *patterns: str) -> list[Path]:
    """Returns the matching files that exist, including those that have not been added yet."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *patterns]
    names = subprocess.check_output(command, cwd=root, text=True).split("\0")
    return sorted({Path(name) for name in names if (root / name).is_file()})


def new_files(root: Path) -> list[Path]:
    lines = (root / UNCHECKED).read_text(encoding="utf-8-sig").splitlines()
    unchecked = {Path(line.strip()) for line in lines if line.strip() and not line.startswith("#")}
    present = files_in_git(root, "*.py", "*.pyi")
    # Otherwise a later file of that name would be exempt.
    if gone := sorted(unchecked.difference(present)):
        raise Problem(f"{gone[0]} no longer exists; remove it from {UNCHECKED}")
    return [path for path in present if path not in unchecked]


def is_test(path: Path) -> bool:
    return "tests" in path.parts or path.name.startswith("test_") or path.name == "conftest.py"


def install_tools(directory: Path) -> Path:
    """Returns the directory of the programs."""
    version = f"{sys.executable} {sys.version} {install.digest([REQUIREMENTS])}"
    with install.unless_installed(directory, version) as is_needed:
        if is_needed:
            install.build(sys.executable, "-m", "venv", directory)
            install.build(directory / "bin/pip", "install", "-q", "-r", REQUIREMENTS)
    return directory / "bin"


def check(root: Path, tools: Path) -> bool:
    """Runs all tools, and returns true if none has found anything."""
    files = new_files(root)
    source = [path for path in files if not is_test(path)]
    programs = install_tools(tools)
    ruff = ["--no-cache", f"--config={ROOT / 'ruff.toml'}"]
    checks = [
        ("ruff", ["check", *ruff], files),
        ("ruff", ["format", "--diff", *ruff], files),
        ("mypy", [*MYPY, f"--cache-dir={os.devnull}"], source),
    ]

    has_passed = True
    for program, flags, paths in checks:
        # Without a path, a tool would check every file.
        if paths:
            command: list[str | Path] = [programs / program, *flags, *paths]
            done = subprocess.run(command, cwd=root, stdout=sys.stdout, stderr=subprocess.STDOUT, check=False)
            has_passed &= done.returncode == 0
    return has_passed


if __name__ == "__main__":
    try:
        sys.exit(0 if check(ROOT, Path(sys.argv[1])) else 1)
    except Problem as problem:
        sys.exit(f"make lint: {problem}")
