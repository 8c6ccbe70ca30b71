//! `consume` finishes only the records that the reader of its output has taken, and leaves no record waiting.

use std::io::Read;
use std::time::Duration;

use walrus_client::{AckType, Client};
use walrus_testkit::eventually;
use walrus_testkit::process::Broker;

use super::Cli;

const LINE_BYTES: usize = 6;

fn lines(numbers: std::ops::Range<usize>) -> String {
    numbers.map(|number| format!("{number:05}\n")).collect()
}

/// Runs `consume` into a reader that exits once it has `wanted` bytes, and asks for up to `buffer` bytes at a time.
fn read_and_exit(cli: &Cli, flags: &str, wanted: usize, buffer: usize) {
    let mut child = cli.spawn(&format!("consume t {flags}"));
    let mut pipe = child.stdout.take().expect("a pipe");
    let mut read = 0;
    while read < wanted {
        let bytes = pipe.read(&mut vec![0; buffer]).expect("the pipe is read");
        assert!(bytes > 0, "the command has ended early");
        read += bytes;
    }
    drop(pipe);
    child.wait().expect("the command ends");
}

#[test]
fn head_finishes_only_the_lines_that_it_prints() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    cli.feed("produce t", lines(0..200));
    for flags in ["--group g", "--share s"] {
        read_and_exit(&cli, flags, 100 * LINE_BYTES, 8192);
        let mut rest: Vec<String> = Vec::new();
        eventually("the other records arrive", || {
            rest.extend(cli.run(&format!("consume t {flags}")).lines().map(|line| format!("{line}\n")));
            rest.len() >= 100
        });
        rest.sort();
        assert_eq!(rest.concat(), lines(100..200), "{flags}");
    }
}

#[test]
#[ignore = "slow"]
fn a_reader_that_dies_leaves_the_records_in_the_pipe_unfinished() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    // The reader gets past the records that enter the pipe one at a time.
    cli.feed("produce t", lines(0..10_200));
    for flags in ["--group g", "--share s"] {
        read_and_exit(&cli, flags, 10_050 * LINE_BYTES, LINE_BYTES);
        let mut rest = String::new();
        eventually("no unread record is skipped", || {
            rest += &cli.run(&format!("consume t {flags}"));
            lines(10_050..10_200).lines().all(|line| rest.contains(line))
        });
        assert!(!rest.contains("00000"), "{flags}");
    }
}

#[test]
fn a_worker_waits_for_a_record_in_its_backoff_but_not_for_one_that_another_holds() {
    let broker = Broker::start();
    let cli = Cli::of(&broker);
    cli.feed("produce t", "released\nheld\n");
    cli.run("group alter s -c share.redelivery.backoff.ms=2s -c share.record.lock.duration.ms=1h");
    let mut other = Client::connect(&cli.0).unwrap();
    assert_eq!(other.take("t", "s", 2, Duration::from_secs(60)).unwrap().len(), 2);
    other.ack("t", 0, "s", AckType::Release, [0]).unwrap();
    assert_eq!(cli.run("consume t --share s"), "released\n");
}
