//! End-to-end tests of the commands that move records: `produce`, `consume`, `topic backup` and `topic restore`.

mod backup;
mod backup_readers;
#[cfg(target_os = "linux")]
mod failover;
mod mirror;
mod pipes;
#[cfg(target_os = "linux")]
mod power_cuts;
mod queues;
mod schemas;
mod search;
mod streams;

use std::io::{BufRead, BufReader, Seek, Write};
use std::process::{Child, Command, Output, Stdio};

use serde_json::Value;
use walrus_testkit::process::Broker;

/// Runs `walrus-cli` against an address. Arguments are separated by spaces.
struct Cli(String);

impl Cli {
    fn of(broker: &Broker) -> Self {
        Cli(broker.address.to_string())
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_walrus-cli"));
        command.args(["--addr", &self.0]).args(arguments.split(' ')).stdin(Stdio::null());
        command
    }

    fn spawn(&self, arguments: &str) -> Child {
        self.command(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("walrus-cli runs")
    }

    /// Returns the stdout of a command that must succeed.
    #[track_caller]
    fn feed(&self, arguments: &str, input: impl AsRef<[u8]>) -> String {
        stdout_of(output_of(&mut self.command(arguments), input.as_ref()))
    }

    #[track_caller]
    fn run(&self, arguments: &str) -> String {
        self.feed(arguments, "")
    }

    /// Asserts that the command fails with an error that contains `text`.
    #[track_caller]
    fn fails(&self, arguments: &str, input: &str, text: &str) {
        let output = output_of(&mut self.command(arguments), input.as_bytes());
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(matches!(output.status.code(), Some(1 | 2)) && stderr.contains(text), "{}: {stderr}", output.status);
    }

    /// Returns the records of `consume`, without their topic, by partition and offset.
    #[track_caller]
    fn records(&self, arguments: &str) -> Vec<Value> {
        let text = self.run(&format!("consume --json {arguments}"));
        let mut records: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
        records.iter_mut().for_each(|record| record["topic"] = Value::Null);
        records.sort_by_key(|record| (record["partition"].as_u64(), record["offset"].as_u64()));
        records
    }
}

fn output_of(command: &mut Command, input: &[u8]) -> Output {
    let mut file = tempfile::tempfile().expect("a temporary file");
    file.write_all(input).and_then(|()| file.rewind()).expect("the write succeeds");
    command.stdin(file).output().expect("the program runs")
}

#[track_caller]
fn stdout_of(output: Output) -> String {
    assert!(output.status.success(), "{}: {}", output.status, String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

fn lines_of(child: &mut Child) -> impl Iterator<Item = String> + use<> {
    BufReader::new(child.stdout.take().expect("a pipe")).lines().map(|line| line.expect("text"))
}

/// Returns `count` distinct lines of the form `key:value`, each with about `bytes` bytes.
fn keyed_lines(count: usize, bytes: usize) -> String {
    (0..count).map(|index| format!("key{index}:{index:0bytes$}\n")).collect()
}
