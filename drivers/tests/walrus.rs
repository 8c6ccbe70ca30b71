//! Tests of the Walrus driver (skipped unless `cargo build` has built the binary) and of the raw server.
#![allow(clippy::unwrap_used)]

mod common;

use std::time::Duration;

use common::walrus_bin;
use walrus_drivers::walrus::{Baseline, Walrus};
use walrus_drivers::{Durability, System};

#[test]
fn acknowledged_records_survive_a_kill() {
    for variant in ["put", "append"] {
        for durability in [Durability::PageCache, Durability::Synced] {
            let dir = tempfile::tempdir().unwrap();
            let mut setup = common::setup(dir.path(), &[variant]);
            setup.tools.walrus_bin = Some(walrus_bin());
            setup.durability = durability;
            setup.settings = "append_bytes = 20_000\nserver = { max_segment_entries = 1000 }".parse().unwrap();
            common::networked_round_trip(&Walrus, &mut setup).stop().unwrap();
        }
    }
}

#[test]
fn a_cluster_keeps_what_a_majority_has() {
    for variant in ["put", "put-direct"] {
        let dir = tempfile::tempdir().unwrap();
        let mut setup = common::setup(dir.path(), &variant.split('-').collect::<Vec<_>>());
        setup.tools.walrus_bin = Some(walrus_bin());
        setup.nodes = 3;
        setup.replicas = 3;
        let mut server = common::networked_round_trip(&Walrus, &mut setup);
        assert_eq!(server.pids().len(), 3);
        server.kill_leader_of(&setup.topics).unwrap();
        assert_eq!(server.pids().len(), 2);
        let session = Walrus.open(&setup).unwrap();
        common::read_back(&*session, &setup);
        server.stop().unwrap();
    }
}

#[test]
fn a_baseline_that_does_not_know_a_flag_says_which_and_what_to_do() {
    let dir = tempfile::tempdir().unwrap();
    let mut setup = common::setup(dir.path(), &["put"]);
    setup.tools.baseline_bin = Some(walrus_bin());
    Baseline.check(&setup.tools).unwrap();
    setup.settings = "server = { flag_of_tomorrow = 1 }".parse().unwrap();
    let error = Baseline.start(&setup).err().unwrap().to_string();
    assert!(error.contains("--flag-of-tomorrow") && error.contains("--settings"), "{error}");
}

#[test]
fn a_consumer_at_the_end_sees_what_comes_after() {
    let dir = tempfile::tempdir().unwrap();
    let mut setup = common::setup(dir.path(), &["put"]);
    setup.tools.walrus_bin = Some(walrus_bin());
    let server = Walrus.start(&setup).unwrap().unwrap();
    setup.endpoint = Some(server.endpoint().to_owned());
    let session = Walrus.open(&setup).unwrap();
    session.create_topics().unwrap();
    let mut producer = session.producer(0).unwrap();
    let mut send_and_wait = |sequence_number: u64, record: &[u8]| {
        producer.send(0, sequence_number, record).unwrap();
        let mut acks = Vec::new();
        while acks.is_empty() {
            producer.poll(Duration::from_secs(1), &mut acks).unwrap();
        }
    };
    send_and_wait(0, b"before");
    let mut consumer = session.consumer(0, true).unwrap();
    send_and_wait(1, b"after");
    let mut seen = Vec::new();
    consumer
        .fetch(Duration::from_secs(5), &mut |record| {
            seen.push(record.to_vec());
        })
        .unwrap();
    assert_eq!(seen, [b"after"]);
}

#[cfg(target_os = "linux")]
#[test]
fn the_raw_server_answers_every_frame() {
    for synced in [false, true] {
        raw_server_answers_every_frame(synced);
    }
}

#[cfg(target_os = "linux")]
fn raw_server_answers_every_frame(synced: bool) {
    use walrus_drivers::raw::server::{RawNetworked, RawServerConfig, run};

    let dir = tempfile::tempdir().unwrap();
    let port = walrus_drivers::ports::free_port().unwrap();
    let config = RawServerConfig { data_dir: dir.path().to_owned(), port, synced, read_bytes: 1 << 20 };
    std::thread::spawn(move || run(&config));
    let mut setup = common::setup(dir.path(), &["put"]);
    setup.endpoint = Some(format!("127.0.0.1:{port}"));
    while std::net::TcpStream::connect(("127.0.0.1", port)).is_err() {
        std::thread::yield_now();
    }
    common::produce_all(&*RawNetworked.open(&setup).unwrap(), &setup);
    assert!(walrus_drivers::dir_bytes(dir.path()) > 5_000_000);
}
