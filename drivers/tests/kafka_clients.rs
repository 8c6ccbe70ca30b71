//! Tests librdkafka and the Java client against Walrus: each produces, consumes in a group, and resumes from the
//! group's committed offsets. `make check SUITE=kafka-clients` has the long runs with leader failures.
#![cfg(feature = "kafka")]
#![allow(clippy::unwrap_used)]

mod common;

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::message::Message;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use walrus_client::Client;
use walrus_drivers::kafka::{WalrusKafka, default_libs_dir};
use walrus_drivers::walrus::Walrus;
use walrus_drivers::{Codec, Server, System};
use walrus_wait::eventually;

const TIMEOUT: Duration = Duration::from_mins(1);
const RECORDS: u32 = 1_000;

/// Starts the broker that was built next to this test.
fn start(data_dir: &Path) -> Box<dyn Server> {
    let mut setup = common::setup(data_dir, &["put"]);
    setup.tools.walrus_bin = Some(common::walrus_bin());
    Walrus.start(&setup).unwrap().unwrap()
}

#[test]
fn librdkafka_produces_and_a_group_resumes() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = start(dir.path());
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", server.endpoint());

    let mut text = Client::connect(server.endpoint()).unwrap();
    assert_eq!(text.call_raw(b"REGISTER c partitions=3").unwrap(), b"OK");

    let producer: BaseProducer = config.clone().set("enable.idempotence", "true").create().unwrap();
    for value in 0..RECORDS {
        let bytes = value.to_le_bytes();
        producer.send(BaseRecord::to("c").key(&bytes).payload(&bytes)).unwrap();
    }
    producer.flush(TIMEOUT).unwrap();

    config.set("group.id", "readers").set("auto.offset.reset", "earliest").set("enable.auto.commit", "false");
    let mut seen = BTreeSet::new();
    read(&config, &mut seen, RECORDS / 3);
    read(&config, &mut seen, RECORDS);
    assert!(seen.into_iter().eq(0..RECORDS));
    server.stop().unwrap();
}

#[test]
fn a_member_commits_after_a_poll_if_the_setup_asks_for_that() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = start(dir.path());
    let mut setup = common::setup(dir.path(), &[]);
    setup.endpoint = Some(server.endpoint().to_owned());
    setup.commits_each_poll = true;
    setup.settings.insert("member.auto.commit.interval.ms".into(), 3_600_000.into());
    let session = WalrusKafka.open(&setup).unwrap();
    session.create_topics().unwrap();
    common::produce_all(session.as_ref(), &setup);

    let mut config = ClientConfig::new();
    let observer: BaseConsumer =
        config.set("bootstrap.servers", server.endpoint()).set("group.id", "g").create().unwrap();
    let mut asked = TopicPartitionList::new();
    asked.add_partition(&setup.topics[0], 0);
    let committed = || observer.committed_offsets(asked.clone(), TIMEOUT).unwrap().elements()[0].offset();

    let mut member = session.join("g").unwrap();
    eventually("the member commits", || {
        member.fetch(Duration::from_millis(100), &mut |_, _| {}).unwrap();
        committed() != Offset::Invalid
    });
    drop((member, observer));
    server.stop().unwrap();
}

/// Reads as a new member of the group until `seen` has `enough` records.
fn read(config: &ClientConfig, seen: &mut BTreeSet<u32>, enough: u32) {
    let consumer: BaseConsumer = config.create().unwrap();
    consumer.subscribe(&["c"]).unwrap();
    while seen.len() < enough as usize {
        let message = eventually("a record arrives", || consumer.poll(Duration::from_secs(1)));
        let value = u32::from_le_bytes(message.unwrap().payload().unwrap().try_into().unwrap());
        assert!(seen.insert(value), "{value} came twice");
    }
    consumer.commit_consumer_state(CommitMode::Sync).unwrap();
}

#[test]
fn librdkafka_writes_and_reads_every_codec_and_its_batches_have_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = start(dir.path());
    for written in Codec::ALL.map(Some).into_iter().chain([None]) {
        let mut setup = common::setup(dir.path(), &["tuned"]);
        setup.topics = vec![written.map_or("none", Codec::name).to_owned()];
        setup.endpoint = Some(server.endpoint().to_owned());
        setup.codec = written;
        // A retry would otherwise reorder the records.
        setup.settings.insert("producer.max.in.flight.requests.per.connection".into(), 1.into());
        let session = WalrusKafka.open(&setup).unwrap();
        common::produce_all(&*session, &setup);
        common::read_back(&*session, &setup);
        let records = u64::from(setup.producers) * common::RECORDS_PER_PRODUCER;
        for codec in Codec::ALL {
            // librdkafka does not compress a batch that would grow, as one with a single record may.
            let expected = if written == Some(codec) { records * 9 / 10..=records } else { 0..=0 };
            let count = session.count_compressed(0, codec).unwrap();
            assert!(expected.contains(&count), "wrote {written:?}, and found {count} records with {codec:?}");
        }
    }
    server.stop().unwrap();
}

#[test]
fn the_java_client_produces_and_a_group_resumes() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = start(dir.path());
    let libs = default_libs_dir();
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("kafka/GroupResumes.java");
    let mut java = Command::new("java");
    java.arg("-cp").arg(libs.join("*")).arg(program).arg(server.endpoint());
    let ended = java.output().unwrap();
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
    server.stop().unwrap();
}
