//! `mirror`, with another Walrus as the source. `make check SUITE=migration` uses a real Kafka.

mod promotion;
mod verify;

use serde_json::{Value, json};
use walrus_testkit::eventually;
use walrus_testkit::process::{Broker, Process};

use super::{Cli, keyed_lines, output_of};

struct Pair {
    old: Cli,
    new: Cli,
    _brokers: [Broker; 2],
}

impl Pair {
    /// Starts two brokers. The old one has 100 records in `orders`.
    fn start() -> Self {
        Self::start_with(&[])
    }

    /// Like [`Pair::start`], with flags for the new broker.
    fn start_with(flags: &[&str]) -> Self {
        let brokers = [Broker::start_with(&["--topic-default", "retention.ms=7d"]), Broker::start_with(flags)];
        let old = Cli::of(&brokers[0]);
        old.run("topic create orders --partitions 2");
        old.feed("produce orders -K : -H a=b", keyed_lines(100, 10));
        Pair { old, new: Cli::of(&brokers[1]), _brokers: brokers }
    }

    fn arguments(&self, command: &str) -> String {
        format!("mirror {command} --json --from {}", self.old.0)
    }

    /// Returns the last line of the command's output.
    #[track_caller]
    fn mirror(&self, command: &str) -> Value {
        serde_json::from_str(self.new.run(&self.arguments(command)).lines().last().expect("a line")).expect("JSON")
    }

    /// Returns the exit code and the output of a command that prints its result even if it fails.
    #[track_caller]
    fn attempt(&self, command: &str) -> (i32, Value) {
        let output = output_of(&mut self.new.command(&self.arguments(command)), b"");
        let result = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        (output.status.code().expect("it has exited"), result)
    }

    #[track_caller]
    fn refuses(&self, command: &str, text: &str) {
        self.new.fails(&self.arguments(command), "", text);
    }
}

#[test]
fn records_settings_and_groups_move_with_their_offsets() {
    let pair = Pair::start();
    let Pair { old, new, .. } = &pair;
    old.run("topic trim orders/0 --before 7");
    old.run("consume orders --group g --count 40");
    pair.refuses("promote orders", "have not been mirrored: orders;");
    pair.mirror("run orders --once");
    new.fails("produce orders", "early\n", "INVALID_RECORD");
    old.feed("produce orders -K :", keyed_lines(5, 10));
    assert_eq!(pair.mirror("status orders")[0]["lag"], 5);

    assert_eq!(pair.mirror("promote orders --idle-for 0s")["groups"], json!(["g"]));
    assert_eq!(new.records("orders"), old.records("orders"));
    assert_eq!(new.records("orders --group g"), old.records("orders --group g"));
    assert!(new.run("topic describe orders --json").contains("604800000"));
    new.feed("produce orders", "late\n");
}

#[test]
fn a_run_follows_the_source_until_the_promotion() {
    let pair = Pair::start();
    let Pair { old, new, .. } = &pair;
    let mut run = Process::spawn(
        new.command(&pair.arguments("run orders.* --exclude .*-not --interval 100ms"))
            .stdout(std::process::Stdio::null()),
    );
    eventually("the first records are copied", || pair.mirror("status orders")[0]["lag"] == 0);
    old.run("topic create orders-not");
    old.run("topic create orders-new");
    old.feed("produce orders-new", "one\n");
    old.run("topic alter orders --partitions 5 --retention 1234567s");
    old.feed("produce orders -K :", keyed_lines(100, 10));
    old.run("topic trim orders/0 --before 20");
    eventually("the new topic is copied", || pair.mirror("status orders-new")[0]["lag"] == 0);
    eventually("the copy is equal", || new.records("orders") == old.records("orders"));
    eventually("the setting is copied", || new.run("topic describe orders --json").contains("1234567000"));
    assert_eq!(pair.mirror("status orders-not")[0]["state"], "missing");
    pair.mirror("promote orders orders-new --idle-for 0s");
    assert!(run.wait().success());
}

#[test]
fn a_partial_promotion_is_finished_without_moving_a_group_back() {
    let pair = Pair::start();
    let Pair { old, new, .. } = &pair;
    old.run("topic create users");
    old.feed("produce users -K :", keyed_lines(10, 10));
    pair.mirror("run .* --once");
    for topic in ["orders", "users"] {
        old.run(&format!("consume {topic} --group g --count 4"));
    }
    pair.mirror("promote orders --idle-for 0s");
    new.feed("produce orders", "late\n");
    assert_eq!(new.records("orders --group g").len(), 97);
    new.run("consume users --group g --count 7");
    let promoted = pair.mirror("promote .* --idle-for 0s");
    assert_eq!(promoted["topics"], json!(["users"]));
    assert!(promoted["warnings"].to_string().contains("keeps its offset 7"), "{promoted}");
    assert_eq!(["orders", "users"].map(|topic| new.records(&format!("{topic} --group g")).len()), [0, 3]);
}

#[test]
fn a_run_copies_nothing_from_a_topic_that_is_replaced_between_two_fetches() {
    let pair = Pair::start();
    let Pair { old, new, .. } = &pair;
    let mut run = Process::spawn(&mut new.command(&pair.arguments("run orders --interval 1h")));
    eventually("the records are copied", || pair.mirror("status orders")[0]["lag"] == 0);

    run.signal(libc::SIGSTOP);
    // These records end the pending fetches, which would otherwise report the deletion.
    old.feed("produce orders -K :", keyed_lines(10, 10));
    let written = old.records("orders");
    old.run("topic delete orders");
    old.run("topic create orders --partitions 2");
    old.feed("produce orders -K :", keyed_lines(400, 20));
    run.signal(libc::SIGCONT);

    assert!(!run.wait().success());
    let stored = new.records("orders");
    assert!(stored.iter().all(|record| written.contains(record)), "{stored:?}");
}

#[test]
fn a_copy_never_mixes_the_records_of_two_topics() {
    let pair = Pair::start();
    let Pair { old, new, .. } = &pair;
    pair.refuses("run order", "no topic of the source matches `order`");
    new.run("topic create orders");
    pair.refuses("run orders", "already exists in Walrus");
    new.run("topic delete orders");
    pair.mirror("run orders --once");
    old.run("topic delete orders");
    pair.refuses("status orders", "the source does not have `orders`");
    old.run("topic create orders --partitions 2");
    old.feed("produce orders -K :", keyed_lines(200, 10));
    for command in ["run orders", "status orders", "promote orders"] {
        pair.refuses(command, "deleted and created again");
    }
    new.run("mirror promote orders --without-source");
    new.feed("produce orders", "late\n");
    assert_eq!(new.records("orders").len(), 101);
}

#[test]
fn the_status_shows_a_write_to_the_source_after_the_promotion() {
    let pair = Pair::start();
    let Pair { old, new, .. } = &pair;
    old.run("put orders/1 text");
    pair.mirror("run orders --once");
    pair.mirror("promote orders --idle-for 0s");
    new.run("produce orders --partition 1 moved");
    assert_eq!(pair.mirror("status orders")[0]["state"], "promoted");
    old.run("produce orders --partition 0 forgotten");
    pair.refuses("status orders", "last records of orders/0");
    // Now the ends no longer show it.
    new.feed("produce orders --partition 0", "one\ntwo\n");
    pair.refuses("status orders", "last records of orders/0");
}

#[test]
fn a_closed_pipe_does_not_make_a_failed_status_succeed() {
    let pair = Pair::start();
    pair.mirror("run orders --once");
    pair.mirror("promote orders --idle-for 0s");
    pair.old.run("produce orders forgotten");
    for format in ["", " --json"] {
        let (_, writer) = std::io::pipe().expect("a pipe");
        let mut command = pair.new.command(&format!("mirror status orders --from {}{format}", pair.old.0));
        assert_eq!(command.stdout(writer).output().expect("it runs").status.code(), Some(1));
    }
}

#[test]
fn the_status_does_not_tell_anyone_to_delete_a_promoted_topic() {
    let pair = Pair::start();
    pair.mirror("run orders --once");
    pair.mirror("promote orders --idle-for 0s");
    pair.old.run("topic delete orders");
    pair.old.run("topic create orders");
    pair.refuses("status orders", "created again, perhaps by a forgotten client");
}

#[test]
fn the_status_shows_a_late_write_that_the_source_has_deleted() {
    let pair = Pair::start();
    pair.mirror("run orders --once");
    pair.mirror("promote orders --idle-for 0s");
    assert_eq!(pair.mirror("status orders")[0]["state"], "promoted");
    pair.old.run("produce orders --partition 0 forgotten");
    pair.old.run("topic trim orders/0 --before last");
    pair.new.feed("produce orders --partition 0", "one\ntwo\n");
    let (code, topics) = pair.attempt("status orders");
    assert_eq!((code, &topics[0]["state"]), (1, &json!("failed")), "{topics}");
}

#[test]
fn a_promotion_does_not_let_unread_records_expire() {
    let pair = Pair::start();
    let old = &pair.old;
    // The source keeps its only segment, but the copy gets one for each batch.
    old.run("topic create small --partitions 1");
    for _ in 0..4 {
        old.feed("produce small", "x".repeat(100_000));
    }
    old.run("topic alter small --config retention.bytes=150000");
    old.run("consume small --group slow --count 1");
    old.run("consume small --group fast --count 3");
    pair.mirror("run small --once");
    pair.refuses("promote small --idle-for 0s", "have not read: slow in small;");
    pair.mirror("promote small --idle-for 0s --allow-expiry");
}
