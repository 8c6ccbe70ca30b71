//! A malformed request closes its own connection and affects no other.

use std::io::Read;

use kafka_protocol::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
use kafka_protocol::messages::update_features_request::FeatureUpdateKey;
use kafka_protocol::messages::{
    ApiVersionsRequest, DeleteGroupsRequest, DeleteRecordsRequest, ElectLeadersRequest, GroupId, InitProducerIdRequest,
    MetadataRequest, UpdateFeaturesRequest,
};
use kafka_protocol::records::Compression;
use walrus_testkit::frames::{at_offset, batch, name};

use super::client::{Client, raw_request};
use crate::support::TestBroker;

fn request(key: i16, version: i16, body: &[u8]) -> Vec<u8> {
    raw_request(key, version, 1, body)
}

#[test]
fn a_request_with_an_impossible_field_is_not_carried_out() {
    let broker = TestBroker::start();
    assert_eq!(broker.client().call("REGISTER t"), "OK");
    let client = &mut Client::connect(&broker);
    let init = InitProducerIdRequest::default().with_transactional_id(None);
    let half_known = [init.clone().with_producer_id(7.into()), init.with_producer_epoch(7)];
    assert_eq!(half_known.map(|request| client.call(&request, 4).error_code), [42; 2], "INVALID_REQUEST");
    let elections = [0, 1, 7].map(|kind| ElectLeadersRequest::default().with_election_type(kind));
    assert_eq!(elections.map(|request| client.call(&request, 2).error_code), [0, 0, 42]);
    let updates = [0, 1, 3, 4].map(|kind| {
        let update = FeatureUpdateKey::default().with_feature("unknown".into()).with_upgrade_type(kind);
        client.call(&UpdateFeaturesRequest::default().with_feature_updates(vec![update]), 2).error_code
    });
    assert_eq!(updates, [95, 0, 0, 95], "INVALID_UPDATE_VERSION");
    let record = batch(&["x"], Compression::None);
    let produced = [5, 0].map(|offset| client.produce("t", at_offset(&record, offset).into()).error_code);
    assert_eq!(produced, [87, 0], "INVALID_RECORD");
    let before = |offset| DeleteRecordsPartition::default().with_offset(offset);
    let topic = DeleteRecordsTopic::default().with_name(name("t")).with_partitions(vec![before(1), before(0)]);
    let deleted = client.call(&DeleteRecordsRequest::default().with_topics(vec![topic]), 2).topics.remove(0);
    assert!(deleted.partitions.iter().all(|partition| partition.error_code == 42), "{deleted:?}");
    assert_eq!(broker.client().call("GET t"), "OK x");
    let groups = DeleteGroupsRequest::default().with_groups_names(vec![GroupId("g".into()); 2]);
    assert_eq!(client.call(&groups, 2).results.len(), 1);
}

#[test]
fn a_malformed_request_closes_its_connection() {
    let broker = TestBroker::start();
    for (what, bytes) in [
        ("an unknown API key", request(200, 0, &[])),
        ("an unsupported version", request(3, 99, &[])),
        ("an array without its elements", request(3, 1, &i32::MAX.to_be_bytes())),
        ("a negative array length", request(3, 1, &(-2i32).to_be_bytes())),
        ("a header without a body", request(1, 11, &[])),
        ("half a million names", request(3, 1, &[&500_000i32.to_be_bytes()[..], &vec![0; 1_100_000]].concat())),
    ] {
        let mut client = Client::connect(&broker);
        client.send_raw(&bytes);
        client.expect_closed();
        assert_eq!(Client::connect(&broker).call(&MetadataRequest::default(), 8).brokers.len(), 1, "after {what}");
    }
}

#[test]
fn a_connection_beyond_the_limit_is_closed_without_a_response() {
    let broker = TestBroker::start_with(|config| config.max_connections = 1);
    let mut first = Client::connect(&broker);
    first.call(&ApiVersionsRequest::default(), 0);
    let mut second = Client::connect(&broker);
    second.send(&ApiVersionsRequest::default(), 0);
    second.expect_closed();
}

#[test]
fn a_client_that_stalls_mid_request_is_disconnected() {
    let broker = TestBroker::start_with(|config| config.frame_timeout_ms = 200);
    for bytes in [3, 7, 9] {
        let mut client = Client::connect(&broker);
        client.send_raw(&request(18, 0, &[])[..bytes]);
        assert!(matches!(client.raw.stream.read(&mut [0]), Ok(0)), "it is closed after {bytes} bytes");
    }
}
