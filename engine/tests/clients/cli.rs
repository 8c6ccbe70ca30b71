//! End-to-end tests of `walrus-cli` against a real broker: exit codes, stdout and stderr.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::fd::{FromRawFd, OwnedFd};
use std::process::{Command, Output, Stdio};
use std::ptr::null_mut;

use serde_json::Value;
use walrus_client::protocol::{Request, reply};
use walrus_testkit::eventually;
use walrus_testkit::process::Broker;

/// The exit code and output of one `walrus-cli` invocation.
pub struct Run {
    pub code: i32,
    pub stdout: Vec<u8>,
    pub stderr: String,
}

impl Run {
    pub fn of(output: Output) -> Self {
        Run {
            code: output.status.code().expect("an exit code"),
            stdout: output.stdout,
            stderr: String::from_utf8(output.stderr).expect("text"),
        }
    }

    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.stdout).expect("text")
    }

    #[track_caller]
    pub fn succeeded(self) -> Self {
        assert_eq!(self.code, 0, "{}", self.stderr);
        self
    }
}

pub fn command(addr: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_walrus-cli"));
    command.args(["--addr", addr]).args(arguments).stdin(Stdio::null());
    command
}

/// Returns a command that ignores the developer's settings. Clearing the whole environment would also hide the tests
/// from `make mutants`.
pub fn unconfigured_command() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_walrus-cli"));
    command.env_clear().envs(std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"MUTANT")));
    command
}

fn cli(broker: &Broker, arguments: &[&str]) -> Run {
    Run::of(command(&broker.address.to_string(), arguments).output().expect("walrus-cli runs"))
}

pub fn cli_with_input(broker: &Broker, arguments: &[&str], input: &[u8]) -> Run {
    let mut command = command(&broker.address.to_string(), arguments);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("walrus-cli runs");
    child.stdin.take().expect("a pipe").write_all(input).expect("the write succeeds");
    Run::of(child.wait_with_output().expect("it ends"))
}

/// Runs the client with a pseudo-terminal as its stdin, on which `typed` has been entered.
pub fn cli_on_terminal(broker: &Broker, arguments: &[&str], typed: &str) -> Run {
    let (mut keyboard, mut terminal) = (0, 0);
    // SAFETY: `openpty` accepts null for name, settings and size, and returns two new descriptors that we then own.
    let (mut keyboard, terminal) = unsafe {
        assert_eq!(libc::openpty(&raw mut keyboard, &raw mut terminal, null_mut(), null_mut(), null_mut()), 0);
        (File::from_raw_fd(keyboard), OwnedFd::from_raw_fd(terminal))
    };
    keyboard.write_all(typed.as_bytes()).expect("the terminal accepts input");
    Run::of(command(&broker.address.to_string(), arguments).stdin(terminal).output().expect("walrus-cli runs"))
}

#[test]
fn destructive_commands_ask_on_a_terminal_and_are_logged() {
    let broker = Broker::start();
    cli(&broker, &["create", "logs"]).succeeded();
    cli(&broker, &["seek", "logs", "billing", "first"]).succeeded();
    for arguments in
        [&["delete", "logs"][..], &["delete-group", "logs", "billing"], &["leave", "1"], &["cluster", "upgrade"]]
    {
        let run = cli_on_terminal(&broker, arguments, "\n");
        assert!(run.code == 1 && run.stderr.contains("[y/N]") && run.stderr.contains("cancelled"), "{}", run.stderr);
    }
    // With its output piped, the shell reads commands and their confirmations from the same terminal.
    cli_on_terminal(&broker, &[], "create other\ndelete-group logs billing\ny\nexit\n").succeeded();
    assert!(broker.logged("deleting a group").contains("billing"));
    cli_on_terminal(&broker, &["delete", "logs", "--yes"], "no\n").succeeded();
    assert!(broker.logged("deleting a topic").contains("logs"));
}

#[test]
fn a_typo_is_never_corrected_to_a_destructive_command() {
    let hint = |typo| Run::of(command("127.0.0.1:1", &[typo, "x"]).output().expect("it runs")).stderr;
    for typo in ["creat", "leav", "delet", "describe", "del-group"] {
        let hint = hint(typo);
        assert!(!hint.contains("'leave'") && !hint.contains("'delete"), "{hint}");
    }
    assert!(hint("fetc").contains("'fetch'"));
}

#[test]
fn a_record_is_written_and_read_back() {
    let broker = Broker::start();
    let run = cli(&broker, &["register", "logs"]).succeeded();
    assert_eq!((run.text(), run.stderr.as_str()), ("", "OK\n"), "only data goes to stdout");
    cli(&broker, &["register", "logs"]).succeeded();
    cli(&broker, &["put", "logs", "hello world"]).succeeded();
    cli(&broker, &["put", "logs", "two", "words"]).succeeded();
    assert_eq!(cli(&broker, &["get", "logs"]).succeeded().text(), "hello world\n");
    assert_eq!(cli(&broker, &["get", "logs", "auditors"]).succeeded().text(), "hello world\n");
    assert_eq!(cli(&broker, &["get", "logs"]).succeeded().text(), "two words\n");
    let nothing = cli(&broker, &["get", "logs"]);
    assert_eq!((nothing.code, nothing.text(), nothing.stderr.as_str()), (3, "", "no record\n"));
    cli(&broker, &["seek", "logs", "auditors", "last"]).succeeded();
    assert_eq!(cli(&broker, &["get", "logs", "auditors"]).code, 3);
}

#[test]
fn failures_have_an_exit_code_and_a_reason() {
    let broker = Broker::start();
    let run = cli(&broker, &["put", "nowhere", "x"]);
    assert_eq!((run.code, run.text()), (1, ""));
    assert!(run.stderr.starts_with("error: UnknownTopic"), "{}", run.stderr);
    let run = cli(&broker, &["--json", "get", "nowhere"]);
    let error: Value = serde_json::from_str(&run.stderr).expect("JSON");
    assert_eq!((run.code, &error["code"]), (1, &"UnknownTopic".into()));
    assert_eq!(cli(&broker, &["put"]).code, 2, "wrong usage");
    assert_eq!(cli(&broker, &["register", "logs", "color=red"]).code, 2);
    assert_eq!(cli(&broker, &["register", "a/b"]).code, 2);
    assert_eq!(cli_with_input(&broker, &["put", "no such name", "-"], b"x\n").code, 2);
    let huge = tempfile::NamedTempFile::new().expect("a file");
    huge.as_file().set_len(5 << 30).expect("a sparse file can be extended");
    let huge = cli(&broker, &["put", "logs", "--file", huge.path().to_str().expect("a path")]);
    assert!(huge.code == 2 && huge.stderr.contains("smaller than 4 GiB"), "{}", huge.stderr);
    let hyphen = cli(&broker, &["put", "logs", "-hello"]);
    assert_eq!((hyphen.code, hyphen.text()), (2, ""), "a record that starts with a hyphen must not be parsed as -h");
    let absent = Run::of(command("127.0.0.1:1", &["ping"]).output().expect("it runs"));
    assert_eq!(absent.code, 1);
    assert!(absent.stderr.contains("is `walrus --node-id 1` running?"), "{}", absent.stderr);
}

#[test]
fn json_output_is_one_value_per_command() {
    let broker = Broker::start();
    let json = |arguments: &[&str]| -> Value {
        let run = cli(&broker, &[&["--json"], arguments].concat()).succeeded();
        assert_eq!(run.stderr, "");
        serde_json::from_slice(&run.stdout).expect("one JSON value")
    };
    assert_eq!(json(&["register", "logs"])["ok"], true);
    let appended = json(&["append", "logs", "a", "b", "c"]);
    assert_eq!((&appended["first_offset"], &appended["count"]), (&0.into(), &3.into()));
    assert_eq!(json(&["get", "logs"])["value"], "a");
    assert_eq!(json(&["fetch", "logs", "2"])["offset"], 2);
    assert_eq!(json(&["state", "logs"])["next_offset"], 3);
    assert_eq!(json(&["topics"])[0]["topic"], "logs");
    assert_eq!(json(&["metrics"])["id"], 1);
    assert_eq!(json(&["balance"])[0]["node"], 1);
    assert!(json(&["ping"])["round_trip_us"].as_u64().expect("a number") > 0);
    cli(&broker, &["delete", "logs"]).succeeded();
    assert_eq!(json(&["topics"]), Value::Array(Vec::new()));
}

#[test]
fn an_idle_pipe_reconnects_to_the_same_partition() {
    let broker = Broker::start_with(&["--idle-timeout-ms", "500"]);
    let json = |arguments: &[&str]| -> Value {
        let run = cli(&broker, &[&["--json"], arguments].concat()).succeeded();
        serde_json::from_slice(&run.stdout).expect("one JSON value")
    };
    cli(&broker, &["register", "logs", "partitions=3"]).succeeded();
    let ends = || {
        ["logs/0", "logs/1", "logs/2"].map(|name| json(&["state", name])["next_offset"].as_u64().expect("an offset"))
    };
    let mut command = command(&broker.address.to_string(), &["put", "logs", "-"]);
    let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("walrus-cli runs");
    let mut input = child.stdin.take().expect("a pipe");
    for line in 0..3 {
        writeln!(input, "{line}").expect("the write succeeds");
        let is_stored = || ends().iter().sum::<u64>() == line + 1;
        // The one remaining connection is that of the metrics request.
        let is_closed = || json(&["metrics"])["walrus"]["connections"] == 1;
        eventually(&format!("line {line} is stored"), || is_stored() && is_closed());
    }
    drop(input);
    let run = Run::of(child.wait_with_output().expect("it ends")).succeeded();
    assert!(run.stderr.starts_with("OK 3 records in"), "{}", run.stderr);
    assert!(ends().contains(&3), "{:?}", ends());
}

#[cfg(target_os = "linux")]
#[test]
fn get_gives_back_a_record_that_it_cannot_print() {
    let broker = Broker::start();
    cli(&broker, &["register", "logs"]).succeeded();
    cli(&broker, &["put", "logs", "x"]).succeeded();
    let full = File::options().write(true).open("/dev/full").expect("it opens");
    let run = command(&broker.address.to_string(), &["get", "logs"]).stdout(full).output().expect("it runs");
    assert!(!run.status.success());
    eventually("the record comes back", || cli(&broker, &["get", "logs"]).stdout == b"x\n");
}

#[test]
fn lines_of_stdin_become_records() {
    const LINES: usize = 30_000;
    let broker = Broker::start();
    let mut input: Vec<u8> = (0..LINES).flat_map(|n| format!("line {n}\n").into_bytes()).collect();
    input.extend_from_slice(b"\nthe last one has no newline");
    for (verb, topic) in [("put", "one-by-one"), ("append", "in-batches")] {
        cli(&broker, &["register", topic]).succeeded();
        let run = cli_with_input(&broker, &[verb, topic, "-"], &input).succeeded();
        assert!(run.stderr.starts_with("OK 30,002 records in"), "{}", run.stderr);
        let back = cli(&broker, &["fetch", topic]).succeeded();
        assert!(back.stdout == [&input, b"\n".as_slice()].concat(), "{topic}: what went in comes out");
        let some = cli(&broker, &["fetch", topic, "29999", "1"]).succeeded();
        assert_eq!(some.text(), "line 29999\n");
    }
    cli(&broker, &["register", "parts", "partitions=2"]).succeeded();
    cli_with_input(&broker, &["append", "parts/1", "-"], b"a\nb\n").succeeded();
    assert_eq!(cli(&broker, &["fetch", "parts/1"]).succeeded().text(), "a\nb\n");
    assert!(cli_with_input(&broker, &["put", "one-by-one", "-"], b"").stderr.starts_with("OK 0 records"));
    let run = cli_with_input(&broker, &["put", "nowhere", "-"], b"a\nb\n");
    assert_eq!(run.code, 1);
    assert!(run.stderr.starts_with("error: line 1: UnknownTopic"), "{}", run.stderr);
}

/// The broker closes the connection while the line is still being sent.
#[test]
fn an_oversized_line_is_reported_as_frame_too_large() {
    let broker = Broker::start();
    cli(&broker, &["register", "t"]).succeeded();
    let large = vec![b'x'; 32 << 20];
    for input in [large.clone(), [b"1\n2\n".as_slice(), &large].concat()] {
        for verb in ["put", "append"] {
            let run = cli_with_input(&broker, &[verb, "t", "-"], &input);
            assert_eq!(run.code, 1);
            assert!(run.stderr.contains("FrameTooLarge"), "{verb}: {}", run.stderr);
        }
    }
}

#[test]
fn binary_records_round_trip() {
    let broker = Broker::start();
    let every_byte: Vec<u8> = (0..=255).collect();
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), &every_byte).expect("written");
    let path = file.path().to_str().expect("a path");
    cli(&broker, &["register", "bytes"]).succeeded();
    cli(&broker, &["put", "bytes", "--file", path]).succeeded();
    assert_eq!(cli(&broker, &["--raw", "fetch", "bytes"]).succeeded().stdout, every_byte);
    let json: Value = serde_json::from_slice(&cli(&broker, &["--json", "get", "bytes"]).stdout).expect("JSON");
    assert!(json["value_base64"].as_str().expect("base64").starts_with("AAECAwQFBgc"));
}

#[test]
fn follow_prints_records_as_they_arrive() {
    let broker = Broker::start();
    cli(&broker, &["register", "logs"]).succeeded();
    cli(&broker, &["put", "logs", "before"]).succeeded();
    let mut follower = command(&broker.address.to_string(), &["fetch", "logs", "--follow"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("it runs");
    let mut lines = BufReader::new(follower.stdout.take().expect("a pipe")).lines();
    assert_eq!(lines.next().expect("a line").expect("text"), "before");
    cli(&broker, &["put", "logs", "after"]).succeeded();
    assert_eq!(lines.next().expect("a line").expect("text"), "after");
    follower.kill().expect("the child is running");
    follower.wait().expect("it ends");
}

#[test]
fn fetching_a_partitioned_topic_needs_the_name_of_a_partition() {
    let broker = Broker::start();
    cli(&broker, &["register", "orders", "partitions=2"]).succeeded();
    for offset in ["0", "first", "last"] {
        let run = cli(&broker, &["fetch", "orders", offset]);
        assert!(run.code != 0 && run.stderr.contains("orders/0 to orders/1"), "{offset}: {}", run.stderr);
    }
    assert_eq!(cli(&broker, &["fetch", "orders/1", "0"]).succeeded().stderr, "");
}

/// A fake node first answers `STATE` without knowing the leader, and then with the leader's offset.
#[test]
fn fetch_last_uses_the_end_offset_from_the_leader() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let addr = listener.local_addr().expect("an address").to_string();
    let (asked, offsets) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut states =
            [r#"{"from_leader":false,"next_offset":0}"#, r#"{"from_leader":true,"next_offset":10}"#].iter();
        // The command uses one connection for `STATE` and another for `FETCH`.
        for stream in listener.incoming().take(2) {
            let mut stream = stream.expect("the command");
            let mut prefix = [0; 4];
            while stream.read_exact(&mut prefix).is_ok() {
                let mut body = vec![0; u32::from_le_bytes(prefix) as usize];
                stream.read_exact(&mut body).expect("a complete frame");
                let mut out = Vec::new();
                match Request::parse(&body).expect("a request") {
                    Request::State { .. } => reply::put_json(&mut out, states.next().expect("asked twice").as_bytes()),
                    Request::Fetch { offset, .. } => {
                        asked.send(offset).expect("the test waits");
                        reply::put_fetched_head(&mut out, offset, 0, 0);
                    }
                    other => panic!("{other}"),
                }
                stream.write_all(&out).expect("it listens");
                if states.len() == 0 {
                    break;
                }
            }
        }
    });
    Run::of(command(&addr, &["fetch", "logs", "last"]).output().expect("it runs")).succeeded();
    assert_eq!(offsets.recv(), Ok(10));
}

#[test]
fn without_a_subcommand_stdin_is_a_script() {
    let broker = Broker::start();
    let script = b"# quotes work as in a shell\nREGISTER logs\nPUT logs \"hello  world\"\nput logs -\n\nGET logs\nget logs\nget logs\n";
    let run = cli_with_input(&broker, &[], script).succeeded();
    assert_eq!(run.text(), "hello  world\n-\n");
    let run = cli_with_input(&broker, &[], b"PING\nPUT nowhere x\nPING\n");
    assert_eq!(run.code, 1);
    assert!(run.stderr.contains("line 2 failed"), "{}", run.stderr);
}

#[test]
fn help_is_complete() {
    let run = Run::of(command("127.0.0.1:1", &["--help"]).output().expect("it runs")).succeeded();
    for word in ["consume", "verbs", "WALRUS_ADDR", "Exit codes", "--json"] {
        assert!(run.text().contains(word), "{word}");
    }
    let verbs = Run::of(command("127.0.0.1:1", &["verbs"]).output().expect("it runs")).succeeded();
    assert!(verbs.text().contains("register") && !run.text().contains("register"));
}

#[test]
fn cluster_upgrade_raises_the_feature_level_after_a_newer_release_has_started() {
    let dir = tempfile::tempdir().expect("a directory");
    drop(Broker::start_in(dir.path(), &["--test-levels", "6"]));
    let broker = Broker::start_in(dir.path(), &["--test-levels", "6-8"]);
    let said = |arguments: &[&str], code, text: &str| {
        let run = cli(&broker, &[&["cluster"], arguments].concat());
        assert!(run.code == code && (run.stderr.clone() + run.text()).contains(text), "{}{}", run.stderr, run.text());
    };
    said(&["status"], 0, "feature level 6\n");
    said(&["upgrade", "9"], 1, "level 9 is not supported by node 1");
    said(&["upgrade", "7"], 0, "from 6 to 7");
    said(&["upgrade", "6"], 1, "cannot be lowered");
    said(&["upgrade"], 0, "from 7 to 8");
    said(&["upgrade"], 0, "already at feature level 8");
    said(&["status", "--json"], 0, r#""level":8"#);
}
