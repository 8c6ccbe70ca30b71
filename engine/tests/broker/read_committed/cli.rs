//! `walrus-cli` reads committed records, and shows and aborts open transactions.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use walrus_testkit::eventually;

use super::{start, write_mixed};
use crate::support::TestBroker;

pub fn command(broker: &TestBroker, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_walrus-cli"));
    command.args(["--addr", &broker.address().to_string()]).args(line.split(' ')).stdin(Stdio::null());
    command
}

/// Returns the stdout and stderr of a command that must succeed.
#[track_caller]
pub fn run(broker: &TestBroker, line: &str) -> (String, String) {
    let output = command(broker, line).output().expect("walrus-cli runs");
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).expect("text"));
    assert!(output.status.success(), "`{line}` failed: {stderr}");
    (stdout, stderr)
}

#[track_caller]
pub fn json(broker: &TestBroker, line: &str) -> Value {
    serde_json::from_str(&run(broker, &format!("--json {line}")).0).expect("one JSON value")
}

#[test]
fn consume_fetch_and_backup_take_only_committed_records() {
    let (broker, dir) = (start(4), tempfile::tempdir().expect("a directory"));
    let mut open = write_mixed(&broker);
    let committed = "before\nb1\nb2\na1\n";
    assert_eq!(run(&broker, "consume t").0, committed);
    assert_eq!(run(&broker, "consume t --last 3").0, "b1\nb2\na1\n");
    let (fetched, notes) = run(&broker, "fetch t");
    assert_eq!((fetched.as_str(), notes.as_str()), (committed, ""), "skipped offsets are no loss");
    open.abort();
    run(&broker, &format!("topic backup t --to {}", dir.path().display()));
    run(&broker, &format!("topic restore t --from {} --as copy", dir.path().display()));
    assert_eq!(run(&broker, "consume copy").0, format!("{committed}after\n"));
    assert_eq!(run(&broker, "fetch copy --json"), run(&broker, "fetch t --json"), "the offsets are the same");
    assert_eq!(json(&broker, "state copy")["next_offset"], 13, "the last marker is a hole");
}

#[test]
fn a_backup_waits_for_the_transactions_that_were_open_at_its_start() {
    let broker = start(1000);
    let dir = tempfile::tempdir().expect("a directory");
    let mut open = write_mixed(&broker);
    let mut backup = command(&broker, &format!("topic backup t --to {}", dir.path().display()));
    let mut backup = backup.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("walrus-cli runs");
    let mut notes = BufReader::new(backup.stderr.take().expect("a pipe")).lines().map_while(Result::ok);
    let note = notes.next();
    open.commit();
    assert!(backup.wait().expect("it ends").success());
    run(&broker, &format!("topic restore t --from {} --as copy", dir.path().display()));
    assert_eq!(run(&broker, "consume copy").0, "before\nb1\nb2\na1\nopen\nafter\n");
    assert!(note.as_ref().is_some_and(|note| note.contains("waiting for")), "{note:?}");
}

#[test]
fn a_backup_that_stops_waiting_names_the_transaction_and_can_be_resumed() {
    let broker = start(1000);
    let dir = tempfile::tempdir().expect("a directory");
    let mut open = write_mixed(&broker);
    let backup = format!("topic backup t --to {} --max-wait 100ms", dir.path().display());
    let failed = command(&broker, &backup).output().expect("walrus-cli runs");
    let error = String::from_utf8_lossy(&failed.stderr);
    assert!(failed.status.code() == Some(1) && error.contains("`b` in t/0"), "{error}");
    open.commit();
    // The backup does not wait for a transaction that began later.
    open.send(&["later"]);
    run(&broker, &backup);
    run(&broker, &format!("topic restore t --from {} --as copy", dir.path().display()));
    assert_eq!(run(&broker, "consume copy").0, "before\nb1\nb2\na1\nopen\nafter\n");
}

#[test]
fn an_open_transaction_is_shown_and_can_be_aborted() {
    let broker = start(1000);
    let mut open = write_mixed(&broker);
    let listed = json(&broker, "transaction list");
    assert_eq!(listed, json!({ "transactions": [json(&broker, "transaction describe b")], "orphans": [] }));
    assert_eq!(listed["transactions"][0]["partitions"], json!(["t/0"]));
    assert_eq!(json(&broker, "transaction list --all")["transactions"][0]["state"], "CompleteCommit");
    let described = eventually("the report is current", || {
        Some(json(&broker, "topic describe t")).filter(|it| it["partition_details"][0]["last_stable_offset"] == 10)
    });
    assert_eq!(described["open_transactions"][0]["producer_id"], open.id);
    assert_eq!(json(&broker, "transaction abort --orphans t")["aborted"], json!([]), "it has a coordinator");

    run(&broker, "transaction abort b");
    assert_eq!(open.try_end(true), 90, "PRODUCER_FENCED");
    assert_eq!(run(&broker, "consume t --offset 9").0, "after\n");
}
