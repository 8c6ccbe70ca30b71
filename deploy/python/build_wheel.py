#!/usr/bin/env python3
"""Usage: build_wheel.py PREFIX VERSION OUT

Packs `walrus_broker` and the files that deploy/stage.sh has put in PREFIX into a wheel (PEP 427). Nothing is compiled,
so this needs neither a build backend nor a network. deploy/dist.sh checks that the binaries are static, which the
platform tags rely on, and sets SOURCE_DATE_EPOCH.
"""

import base64
import hashlib
import os
import platform
import re
import stat
import sys
import time
import zipfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
PLATFORMS = [f"{name}_{platform.machine()}" for name in ("manylinux2014", "manylinux_2_17", "musllinux_1_1")]
METADATA = """\
Metadata-Version: 2.4
Name: walrus-broker
Version: {version}
Summary: A Kafka-compatible broker and its pytest fixtures, without Docker or Java
Keywords: kafka,pytest,testing
License: Apache-2.0. The binaries include glibc (LGPL-2.1-or-later) and other libraries; see THIRD-PARTY-NOTICES.
License-File: LICENSE
License-File: THIRD-PARTY-NOTICES
Classifier: Framework :: Pytest
Classifier: Operating System :: POSIX :: Linux
Classifier: Typing :: Typed
Requires-Python: >=3.15
Description-Content-Type: text/markdown

"""


def python_version(version: str) -> str:
    """Converts Cargo's spelling of a version to that of PEP 440."""
    match = re.fullmatch(r"(\d+\.\d+\.\d+)(?:-(alpha|beta|rc|dev)\.?(\d*))?", version)
    if not match:
        sys.exit(f"Python has no equivalent of the version {version}. Use a form such as 1.2.3 or 1.2.3-rc.1.")
    release, kind, number = match.groups()
    return release + {"alpha": "a", "beta": "b", "rc": "rc", "dev": ".dev"}[kind] + (number or "0") if kind else release


def record_line(path: str, content: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
    return f"{path},sha256={digest},{len(content)}\n"


def build(prefix: Path, version: str, out: Path) -> None:
    name = f"walrus_broker-{version}"
    info = f"{name}.dist-info"
    scripts = f"{name}.data/scripts"
    package = HERE / "walrus_broker"
    sources = [*sorted(package.glob("*.py")), package / "py.typed"]
    files = {f"walrus_broker/{path.name}": path.read_bytes() for path in sources}
    for binary in ("walrus", "walrus-cli"):
        files[f"{scripts}/{binary}"] = (prefix / "bin" / binary).read_bytes()
    for licence in ("LICENSE", "THIRD-PARTY-NOTICES"):
        files[f"{info}/licenses/{licence}"] = (prefix / "share/doc/walrus" / licence).read_bytes()
    tags = "".join(f"Tag: py3-none-{tag}\n" for tag in PLATFORMS)
    files[f"{info}/WHEEL"] = f"Wheel-Version: 1.0\nGenerator: walrus\nRoot-Is-Purelib: false\n{tags}".encode()
    files[f"{info}/METADATA"] = METADATA.format(version=version).encode() + (HERE / "README.md").read_bytes()
    files[f"{info}/entry_points.txt"] = b"[pytest11]\nwalrus = walrus_broker.pytest_plugin\n"
    files[f"{info}/RECORD"] = ("".join(record_line(*file) for file in files.items()) + f"{info}/RECORD,,\n").encode()

    # The dates of a ZIP file start in 1980.
    modified = max(time.gmtime(int(os.environ["SOURCE_DATE_EPOCH"]))[:6], (1980, 1, 1, 0, 0, 0))
    with zipfile.ZipFile(out / f"{name}-py3-none-{'.'.join(PLATFORMS)}.whl", "w") as wheel:
        for path, content in files.items():
            entry = zipfile.ZipInfo(path, modified)
            entry.external_attr = (stat.S_IFREG | (0o755 if path.startswith(scripts) else 0o644)) << 16
            wheel.writestr(entry, content, zipfile.ZIP_DEFLATED)


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    build(Path(sys.argv[1]), python_version(sys.argv[2]), Path(sys.argv[3]))
