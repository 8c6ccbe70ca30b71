"""Builds the quick tests once with many mutants in them, of which an environment variable activates one.

A build per mutant would take most of a run's time. So each mutant becomes a changed copy of its function's body, placed
before the original: `if mutant_is_active(7) { return { <copy> }; }`. Copies that the compiler rejects are removed.
"""

import hashlib
import json
import re
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
BUILD = ["cargo", "test", "--no-run", "--tests", "--workspace", "--exclude", "walrus-benches", "--exclude",
         "walrus-drivers", "--exclude", "walrus-harness", "--exclude", "walrus-worker", "--message-format=json"]
SWITCH_FILE = "engine/crates/common/src/lib.rs"
MAX_MUTANTS = 10_000
SWITCH = """
extern crate self as walrus_common;
/// Returns true if MUTANT is `number`. Appends `number` to the file MUTANTS_REACHED, once per process.
pub fn mutant_is_active(number: usize) -> bool {
    use std::{env, fs::File, io::Write, sync::OnceLock};
    static ACTIVE: [OnceLock<bool>; %d] = [const { OnceLock::new() }; _];
    *ACTIVE[number].get_or_init(|| {
        if let Ok(path) = env::var("MUTANTS_REACHED") && let Ok(mut file) = File::options().append(true).open(path) {
            let _ = file.write_all(format!("{number}\\n").as_bytes());
        }
        env::var("MUTANT") == Ok(number.to_string())
    })
}
""" % MAX_MUTANTS


@dataclass
class Mutant:
    name: str
    file: str
    position: int  # Just after the function's opening brace.
    body: str
    digest: str
    number: int = 0
    lines: range = range(0)  # Of its copy in the tree.
    untried: list = field(default_factory=list)  # The tests that call its function and have not run with it yet.
    outcome: str = "not tried"


def output(*command) -> str:
    done = subprocess.run(command, cwd=ROOT, text=True, stdout=subprocess.PIPE)
    if done.returncode:
        sys.exit(2)
    return done.stdout


def parse(entry: dict) -> Mutant | None:
    """Converts an entry of `cargo mutants --list --json`, unless the mutant cannot be activated at run time."""
    if not entry["function"] or "impl " in entry["function"]["return_type"]:
        return None
    # cargo-mutants does not recognise `#[cfg(all(test, ...))]`.
    if entry["function"]["function_name"].startswith("tests::"):
        return None
    text = (ROOT / entry["file"]).read_text()
    lines = text.split("\n")

    def offsets(span: dict) -> list[int]:
        return [sum(len(line) + 1 for line in lines[:at["line"] - 1]) + at["column"] - 1
                for at in (span["start"], span["end"])]

    function_start, function_end = offsets(entry["function"]["span"])
    start, end = offsets(entry["span"])
    signature = re.compile(r"\b(const )?fn \w+[^{]*\{").search(text, function_start)
    if signature[1] or start < signature.end():
        return None
    body = "{" + text[signature.end():start] + entry["replacement"] + text[end:function_end]
    digest = hashlib.sha256((entry["name"] + signature[0] + body).encode()).hexdigest()
    return Mutant(entry["name"], entry["file"], signature.end(), body, digest)


def insert(text: str, mutants: list[Mutant]) -> str:
    result = ""
    copied = 0
    for mutant in sorted(mutants, key=lambda mutant: mutant.position):
        result += text[copied:mutant.position] + "\n"
        copied = mutant.position
        first_line = result.count("\n") + 1
        result += f"if ::walrus_common::mutant_is_active({mutant.number}) {{ return {mutant.body}; }}\n"
        mutant.lines = range(first_line, result.count("\n") + 1)
    return result + text[copied:]


def write_tree(tree: Path, files: dict[str, bytes], mutants: list[Mutant]) -> None:
    """Writes `files` with the mutants. Unchanged ones keep their times, so that Cargo compiles only what changed."""
    for path in tree.rglob("*"):
        if path.is_file() and str(path.relative_to(tree)) not in files:
            path.unlink()
    for name, content in files.items():
        if in_file := [mutant for mutant in mutants if mutant.file == name]:
            content = insert(content.decode(), in_file).encode()
        path = tree / name
        if not path.exists() or path.read_bytes() != content:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
            path.chmod((ROOT / name).stat().st_mode)


def blame(error: dict, mutants: list[Mutant]) -> str | None:
    """Returns the digest of the mutant that a compiler error points to."""
    spans = sorted(error["spans"], key=lambda span: not span["is_primary"])
    for span in spans + [span for note in error["children"] for span in note["spans"]]:
        while span["expansion"]:
            span = span["expansion"]["span"]
        for mutant in mutants:
            if mutant.file == span["file_name"] and span["line_start"] in mutant.lines:
                return mutant.digest
    return None


def build(work: Path, mutants: list[Mutant]) -> tuple[list[Mutant], list[dict]]:
    """Returns the mutants that compile, and Cargo's descriptions of the test programs."""
    names = output("git", "ls-files", "-z").split("\0")
    files = {name: (ROOT / name).read_bytes() for name in names if (ROOT / name).is_file()}
    files[SWITCH_FILE] += SWITCH.encode()
    for number, mutant in enumerate(mutants):
        mutant.number = number
    # Remembering the rejected mutants saves a repeated run from compiling every crate again.
    cache = work / "unviable.txt"
    unviable = set(cache.read_text().split()) if cache.exists() else set()
    while True:
        mutants = [mutant for mutant in mutants if mutant.digest not in unviable]
        print(f"Building with {len(mutants)} mutants.", flush=True)
        write_tree(work / "tree", files, mutants)
        done = subprocess.run([*BUILD, "--target-dir", work / "target"], cwd=work / "tree", stdout=subprocess.PIPE)
        events = [json.loads(line) for line in done.stdout.splitlines()]
        if not done.returncode:
            return mutants, [event for event in events if event.get("executable") and event["profile"]["test"]]
        errors = [event["message"] for event in events if event.get("message", {}).get("level") == "error"]
        rejected = {blame(error, mutants) for error in errors} - {None}
        if not rejected:
            print(*(error["rendered"] for error in errors), file=sys.stderr)
            sys.exit(2)
        unviable |= rejected
        cache.write_text("\n".join(unviable))
