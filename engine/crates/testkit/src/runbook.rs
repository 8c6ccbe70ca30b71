//! Runs the offline tools, with the command lines that `docs/runbooks.md` gives.

use std::collections::{BTreeMap, VecDeque};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::process::binary;

const RUNBOOKS: &str = include_str!("../../../../docs/runbooks.md");
/// The data directory of the example deployment.
const DATA_DIR: &str = "/var/lib/walrus";

/// The `walrus` commands of one runbook, in order.
pub struct Runbook(VecDeque<&'static str>);

impl Runbook {
    pub fn named(heading: &str) -> Self {
        let (_, rest) = RUNBOOKS.split_once(&format!("\n### {heading}\n")).expect("the runbook exists");
        let steps = rest.split("\n#").next().unwrap_or(rest);
        Runbook(steps.split('`').skip(1).step_by(2).filter_map(|code| code.strip_prefix("walrus ")).collect())
    }

    /// Runs the next command with `path` in place of the data directory or of `FILE`, and types `input`.
    pub fn next_step(&mut self, path: &Path, input: &str) -> Ended {
        self.next_step_on(&[path], &[], input).remove(0)
    }

    /// Like [`Runbook::next_step`], once for each path, and with `values` in place of further words.
    pub fn next_step_on(&mut self, paths: &[&Path], values: &[(&str, &str)], input: &str) -> Vec<Ended> {
        let words = self.0.pop_front().expect("the runbook has another command").split(' ');
        let run_on = |path: &&Path| {
            let path = path.to_str().expect("the path is UTF-8");
            let values = [values, &[(DATA_DIR, path), ("FILE", path)]].concat();
            let fill = |word| values.iter().find(|(name, _)| *name == word).map_or(word, |(_, value)| *value);
            run(Command::new(binary()).args(words.clone().map(fill)), input)
        };
        paths.iter().map(run_on).collect()
    }

    /// Asserts that the test has run every command.
    pub fn finish(self) {
        assert!(self.0.is_empty(), "these steps were not followed: {:?}", self.0);
    }
}

/// The result of a tool.
#[derive(Debug)]
pub struct Ended {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl Ended {
    /// Asserts the exit code.
    #[must_use]
    #[track_caller]
    pub fn with_code(self, code: i32) -> Self {
        assert_eq!(self.code, code, "{self:#?}");
        self
    }

    /// Parses each line of stdout.
    pub fn json_lines(&self) -> Vec<Value> {
        self.stdout.lines().map(|line| serde_json::from_str(line).expect("a line of JSON")).collect()
    }
}

/// Runs `walrus` with `arguments` and then `path`.
pub fn tool(arguments: &[&str], path: &Path) -> Ended {
    run(Command::new(binary()).args(arguments).arg(path), "")
}

fn run(command: &mut Command, input: &str) -> Ended {
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = piped.spawn().expect("the tool starts");
    // The tool may exit without reading its input.
    let _ = child.stdin.take().expect("a pipe").write_all(input.as_bytes());
    let output = child.wait_with_output().expect("the tool ends");
    let text = |bytes| String::from_utf8(bytes).expect("the output is UTF-8");
    Ended { code: output.status.code().unwrap_or(-1), stdout: text(output.stdout), stderr: text(output.stderr) }
}

/// Returns the contents of every file below `dir`.
pub fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            files.extend(contents(&path));
        } else {
            files.insert(path.clone(), std::fs::read(path).expect("the file is readable"));
        }
    }
    files
}
