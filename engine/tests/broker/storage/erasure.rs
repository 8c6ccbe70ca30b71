//! The records that a user deletes leave the data directory without waiting for the journal's checkpoint.

use std::fs;
use std::path::Path;

use kafka_protocol::messages::DeleteRecordsRequest;
use kafka_protocol::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
use walrus_testkit::eventually;
use walrus_testkit::frames::name;

use crate::kafka::client::Client;
use crate::support::TestBroker;

const SECRET: &str = "a-secret-record";

fn has_secret(path: &Path) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| has_secret(&entry.path())),
        Err(_) => fs::read(path).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(SECRET)),
    }
}

/// The journal would keep the record for longer than `eventually` waits.
fn is_erased_by(delete: impl Fn(&TestBroker)) {
    let broker = TestBroker::start();
    let mut client = broker.client();
    for request in ["REGISTER t segment_entries=1 durability=synced", &format!("PUT t {SECRET}"), "PUT t kept"] {
        assert_eq!(client.call(request), "OK");
    }
    assert!(has_secret(&broker.dir.path().join("journal")));
    delete(&broker);
    eventually("no file has the record", || !has_secret(broker.dir.path()));
}

#[test]
fn the_records_of_a_deleted_topic_are_erased() {
    is_erased_by(|broker| assert_eq!(broker.client().call("DELETE t"), "OK"));
}

#[test]
fn the_records_of_a_trimmed_segment_are_erased() {
    is_erased_by(|broker| {
        let partition = DeleteRecordsPartition::default().with_offset(1);
        let topic = DeleteRecordsTopic::default().with_name(name("t")).with_partitions(vec![partition]);
        let deleted = Client::connect(broker).call(&DeleteRecordsRequest::default().with_topics(vec![topic]), 1);
        assert_eq!(deleted.topics[0].partitions[0].error_code, 0);
    });
}
