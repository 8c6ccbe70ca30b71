"""Runs the fuzz targets under libFuzzer, starting from the corpus. The runner has built the program.

A file in `corpus/` holds one input per line, in base64: first the seeds, which are valid messages and past failures,
then an empty line, then a minimised set of the inputs that libFuzzer has found.
"""

import base64
import os
import re
import subprocess
import tempfile
from pathlib import Path

from tests.support import add_selection, option_parser, run_main

CORPUS = Path(__file__).resolve().parent / "corpus"
LIMITS = ["-max_len=4096", "-timeout=20", "-rss_limit_mb=2048"]
# Longer inputs are not saved, which keeps the corpus small.
SAVED_BYTES_MAX = 400


def read(name):
    """Returns the seeds and the found inputs of a target."""
    seeds, _, found = (CORPUS / f"{name}.base64").read_text().partition("\n\n")
    return [[base64.b64decode(line) for line in part.split()] for part in (seeds, found)]


def unpack(inputs, folder):
    folder.mkdir(parents=True, exist_ok=True)
    for number, data in enumerate(inputs):
        (folder / str(number)).write_bytes(data)
    return folder


def libfuzzer(program, name, work, *arguments):
    """Returns libFuzzer's log, or None after it has printed a failure."""
    with tempfile.TemporaryDirectory() as scratch:
        done = subprocess.run(
            [program, *LIMITS, f"-artifact_prefix={work}/{name}-", *arguments],
            env={**os.environ, "FUZZ_TARGET": name, "TMPDIR": scratch, "RUST_BACKTRACE": "0"},
            # Keeps SIGPIPE ignored, as it is in a program that Rust's own `main` starts.
            restore_signals=False,
            stderr=subprocess.PIPE, text=True, errors="replace", check=False)
    if done.returncode == 0:
        return done.stderr
    print(f"{name} FAILED", *done.stderr.splitlines()[-25:], sep="\n", flush=True)
    return None


def may_save(name, data):
    """Leaves out mutated SCRAM messages, which the targets check before the library sees them."""
    is_scram = name == "sasl_scram" or (name == "kafka_login" and (b"SCRAM" in data or b"=" in data or b"," in data))
    return 0 < len(data) <= SAVED_BYTES_MAX and not is_scram


def save(program, name, work):
    """Replaces the found inputs with a small set that reaches the same edges."""
    seeds, _ = read(name)
    candidates = [data for path in (work / name).iterdir() if may_save(name, data := path.read_bytes())]
    with tempfile.TemporaryDirectory() as scratch:
        kept, new = unpack(seeds, Path(scratch, "kept")), unpack(candidates, Path(scratch, "new"))
        if libfuzzer(program, name, work, "-merge=1", "-use_counters=0", kept, new) is None:
            return False
        found = sorted({path.read_bytes() for path in kept.iterdir()} - set(seeds))
    lines = [base64.b64encode(data) for data in (*seeds, b"", *found)]
    (CORPUS / f"{name}.base64").write_bytes(b"\n".join(lines).rstrip() + b"\n")
    return True


def fuzz(program, name, work, seconds):
    seeds, found = read(name)
    log = libfuzzer(program, name, work, f"-max_total_time={seconds}", unpack(seeds + found, work / name))
    if log is not None:
        first = re.search(r"INITED cov: (\d+)", log)[1]
        runs, last = re.search(r"#(\d+)\s+DONE +cov: (\d+)", log).groups()
        print(f"{name:15} {int(runs):10,} executions, edges {first} -> {last}", flush=True)
    return log is not None


def main():
    names = sorted(path.stem for path in CORPUS.iterdir())
    parser = option_parser(__doc__)
    parser.add_argument("--seconds", type=int, default=60, help="the time per target")
    add_selection(parser, "--only", names)
    parser.add_argument("--save", action="store_true", help="update the corpus")
    args = parser.parse_args()
    program = args.work / "debug/walrus-fuzz"
    # It gets the new inputs, and those that fail.
    inputs = args.work / "inputs"
    passed = [
        fuzz(program, name, inputs, args.seconds) and (not args.save or save(program, name, inputs))
        for name in args.only
    ]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    run_main(main)
