"""The checks of `make lint` find what they are meant to find."""

import contextlib
import os
import subprocess
import tempfile
import unittest
from pathlib import Path

from scripts import check_clocks, check_python
from scripts.local_cluster import Problem

UNTYPED = "def double(x):\n    return 2 * x\n"
UNUSED_IMPORT = "import os\n"


class Python(unittest.TestCase):
    def passes(self, files, unchecked=""):
        with tempfile.TemporaryDirectory() as directory:
            root = Path(directory)
            subprocess.run(["git", "init", "-q"], cwd=root, check=True)
            for name, text in (files | {check_python.UNCHECKED: unchecked}).items():
                (root / name).parent.mkdir(parents=True, exist_ok=True)
                (root / name).write_text(text, encoding="utf-8", newline="")
            with tempfile.TemporaryFile("w") as findings, contextlib.redirect_stdout(findings):
                return check_python.check(root, Path(os.environ["LINT_TOOLS"]))

    def test_new_source_is_linted_and_type_checked(self):
        self.assertTrue(self.passes({"new.py": "def double(x: int) -> int:\n    return 2 * x\n"}))
        for text in UNTYPED, UNUSED_IMPORT, 'x: int = "one"\n', "x=1\n":
            self.assertFalse(self.passes({"new.py": text}), text)

    def test_a_new_test_is_only_linted(self):
        self.assertTrue(self.passes({"tests/new.py": UNTYPED, "test_new.py": UNTYPED}))
        self.assertFalse(self.passes({"tests/new.py": UNUSED_IMPORT}))

    def test_a_listed_file_is_exempt_even_if_new_source_imports_it(self):
        files = {"old.py": UNUSED_IMPORT + UNTYPED, "new.py": "from old import double\n\ndouble(1)\n"}
        self.assertTrue(self.passes(files, unchecked="\ufeff# A comment\r\n\r\nold.py \r\n"))

    def test_a_listed_file_must_exist(self):
        with self.assertRaisesRegex(Problem, "gone.py no longer exists"):
            self.passes({}, unchecked="gone.py\n")


class Clocks(unittest.TestCase):
    def found(self, text, path="engine/tests/broker/a.rs"):
        return list(check_clocks.upper_bounds(Path(path), text))

    def test_an_upper_bound_is_found(self):
        for line in [
            "assert!(began.elapsed() < LIMIT);",
            "assert!(began.elapsed().as_secs() < 5);",
            "assert!(LIMIT > began.elapsed());",
            "assert!(began.elapsed() > MIN && began.elapsed() < MAX);",
            "assert!((MIN..MAX).contains(&began.elapsed()));",
            "let took = began.elapsed();",
            "assert!(Instant::now() < deadline);",
        ]:
            self.assertEqual(self.found(line), [1], line)

    def test_a_lower_bound_a_loop_and_the_date_pass(self):
        for line in [
            'assert!(began.elapsed() >= DELAY, "{:?}", began.elapsed());',
            "while began.elapsed() < LOAD_TIME {",
            "let now = UNIX_EPOCH.elapsed();",
        ]:
            self.assertEqual(self.found(line), [], line)

    def test_only_tests_with_the_real_clock_are_checked(self):
        body = "fn a() {\n    let took = began.elapsed();\n}\n"
        self.assertEqual(self.found(f"#[tokio::test(start_paused = true)]\n{body}#[test]\n{body}"), [7])
        self.assertEqual(self.found(f"{body}#[cfg(test)]\nmod tests {{\n{body}", "engine/src/a.rs"), [7])
        self.assertEqual(self.found(body, "engine/tests/sim/a.rs"), [])
