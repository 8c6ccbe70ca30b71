//! The light Kafka client against Walrus (skipped unless `cargo build` has built it). `kafka.rs` runs it against Kafka.
#![cfg(feature = "kafka")]
#![allow(clippy::unwrap_used)]

mod common;

use std::path::Path;
use std::time::Duration;

use walrus_client::Client;
use walrus_client::protocol::TopicSettings;
use walrus_drivers::kafka::WalrusKafka;
use walrus_drivers::walrus::Walrus;
use walrus_drivers::{Server, Setup, System};
use walrus_wait::eventually;

/// Starts Walrus with `flags`, and returns a setup whose batches hold only a few records.
fn start(dir: &Path, nodes: u32, flags: &str) -> (Setup, Box<dyn Server>) {
    let mut setup = common::setup(dir, &["light"]);
    setup.tools.walrus_bin = Some(common::walrus_bin());
    setup.nodes = nodes;
    setup.replicas = nodes;
    setup.settings = format!("server = {{ {flags} }}\nproducer.batch.size = 4000").parse().unwrap();
    let server = WalrusKafka.start(&setup).unwrap().unwrap();
    setup.endpoint = Some(server.endpoint().to_owned());
    (setup, server)
}

#[test]
fn records_are_stored_once_and_in_order_while_leaders_rotate_and_one_is_killed() {
    let dir = tempfile::tempdir().unwrap();
    let (setup, mut server) = start(dir.path(), 3, "max_segment_entries = 500");
    // Only topics that the text protocol creates change their leader with each segment.
    Walrus.open(&Setup { settings: toml::Table::new(), ..setup.clone() }).unwrap().create_topics().unwrap();
    let session = WalrusKafka.open(&setup).unwrap();
    let mut consumer = session.consumer(0, false).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| common::produce_all(&*session, &setup));
        assert!(consumer.fetch(Duration::from_mins(1), &mut |_| ()).unwrap() > 0);
        server.kill_leader_of(&setup.topics).unwrap();
    });
    common::read_back(&*session, &setup);
}

#[test]
fn a_consumer_that_retention_overtakes_continues_at_the_start_of_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let flags = "max_segment_entries = 500, monitor_check_ms = 50";
    let (setup, server) = start(dir.path(), 1, flags);
    let session = WalrusKafka.open(&setup).unwrap();
    let retained = TopicSettings { retention_bytes: Some(100_000), ..TopicSettings::default() };
    Client::connect(server.endpoint()).unwrap().register(&setup.topics[0], retained).unwrap();
    session.create_topics().unwrap();
    let mut overtaken = session.consumer(0, false).unwrap();
    common::produce(&mut *session.producer(0).unwrap(), 0, &setup);
    let is_at_first_record = |consumer: &mut dyn walrus_drivers::Consumer| {
        let mut found = false;
        let count = consumer.fetch(Duration::from_mins(1), &mut |record| found |= record == common::record(0, 0));
        assert!(count.unwrap() > 0);
        found
    };
    eventually("retention deletes a segment", || !is_at_first_record(&mut *session.consumer(0, false).unwrap()));
    assert!(!is_at_first_record(&mut *overtaken));
}
