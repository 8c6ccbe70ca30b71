"""Builds the broker, and installs the packages that the suites need. A repeated call does little work."""

import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from scripts.local_cluster import Problem

ROOT = Path(__file__).resolve().parents[1]
# The arguments of `cargo build`, by the directory into which it puts the binaries.
BUILDS = {
    "debug": "--bin walrus --bin walrus-cli --features walrus-engine/remote-storage",
    "release": "--release --features walrus-engine/remote-storage",
}


def build(*command: str | Path, where: Path = ROOT, **more) -> str:
    """Runs a step of an installation, and returns its standard output. Raises Problem if it fails."""
    if "/" not in str(command[0]) and not shutil.which(command[0]):
        raise Problem(f"this needs {command[0]}; install it, and put it on the PATH")
    done = subprocess.run(command, cwd=where, text=True, capture_output=True, **more)
    if done.returncode:
        raise Problem(f"{' '.join(map(str, command))} failed:\n{(done.stdout + done.stderr)[-4000:]}")
    return done.stdout


def digest(files: list[Path]) -> str:
    total = hashlib.sha256()
    for path in files:
        total.update(hashlib.sha256(path.read_bytes()).digest())
    return total.hexdigest()[:16]


@contextmanager
def unless_installed(directory: Path, version: str) -> Iterator[bool]:
    """Yields true if the caller must fill `directory`, which is then absent.

    `version` is recorded only after the block, so that an interrupted installation starts again. The directory is
    deleted first, because Maven and pip would leave the packages of an older version in it.
    """
    record = directory / ".installed"
    if record.exists() and record.read_text() == version:
        yield False
        return
    print(f"installing {directory}", flush=True)
    shutil.rmtree(directory, ignore_errors=True)
    directory.parent.mkdir(parents=True, exist_ok=True)
    yield True
    record.write_text(version)


def broker(kind: str, target: Path) -> Path:
    """Builds the broker, and returns the directory of the binaries."""
    command = ["cargo", "build", *BUILDS[kind].split()]
    if subprocess.run(command, cwd=ROOT, env=os.environ | {"CARGO_TARGET_DIR": str(target)}).returncode:
        raise Problem("failed to build the broker")
    return target / kind


def python(directory: Path) -> Path:
    """Creates a virtual environment with requirements.txt, and returns the directory of its programs."""
    files = [ROOT / "tests/requirements.txt", ROOT / "examples/pytest/requirements.txt"]
    with unless_installed(directory, f"{sys.executable} {sys.version} {digest(files)}") as is_needed:
        if is_needed:
            build(sys.executable, "-m", "venv", directory)
            build(directory / "bin/pip", "install", "-q", "--no-compile", "-r", files[0])
    return directory / "bin"


def wheel(directory: Path, requirement: str, interpreter: Path) -> Path:
    """Installs a package for another Python, and returns the directory to put on its PYTHONPATH."""
    with unless_installed(directory, f"{interpreter} {requirement}") as is_needed:
        if is_needed:
            build(interpreter, "-m", "pip", "install", "-q", "--only-binary=:all:", "-t", directory, requirement)
    return directory


def npm(directory: Path, package: Path) -> Path:
    """Installs the locked dependencies of the directory `package`, and returns the directory to put on NODE_PATH."""
    files = [package / "package.json", package / "package-lock.json"]
    with unless_installed(directory, digest(files)) as is_needed:
        if is_needed:
            directory.mkdir()
            for file in files:
                shutil.copy(file, directory)
            build("npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", where=directory)
    return directory / "node_modules"


def conda(directory: Path, packages: list[str]) -> Path:
    """Installs packages from conda-forge, and returns the directory of their programs."""
    with unless_installed(directory, " ".join(packages)) as is_needed:
        if is_needed:
            build("micromamba", "create", "-q", "-y", "-p", directory, "-c", "conda-forge", *packages)
    return directory / "bin"


def jars(directory: Path, pom: str, *options: str) -> Path:
    """Downloads the dependencies of `pom`, a path in the repository, into `directory`, and returns that."""
    with unless_installed(directory, " ".join([digest([ROOT / pom]), *options])) as is_needed:
        if is_needed:
            build("mvn", "-q", "-B", "-f", pom, *options, "dependency:copy-dependencies",
                  f"-DoutputDirectory={directory}")
    return directory


def archive(directory: Path, artifact: str) -> Path:
    """Unpacks a Maven artifact of the type tar.gz into `directory`, and returns that."""
    with unless_installed(directory, artifact) as is_needed, tempfile.TemporaryDirectory() as download:
        if is_needed:
            build("mvn", "-q", "-B", "dependency:copy", f"-DoutputDirectory={download}", f"-Dartifact={artifact}",
                  where=Path(download))
            directory.mkdir()
            # Older versions of Maven's own `unpack` truncate long paths.
            build("tar", "-xzf", next(Path(download).glob("*.tar.gz")), "-C", directory)
    return directory


def go(program: Path, package: str) -> None:
    """Builds a package of the Go module in tests/."""
    build("go", "build", "-buildvcs=false", "-o", program, f"./{package}", where=ROOT / "tests")


def seaweedfs() -> Path:
    """Installs SeaweedFS where the Rust tests look for it too, and returns the directory of its program."""
    build(ROOT / "scripts/install-seaweedfs.sh")
    return Path.home() / ".cache/walrus/seaweedfs/bin"
