//! A malformed request closes its own connection and affects no other.

use std::io::Read;
use std::time::Duration;

use kafka_protocol::messages::{ApiVersionsRequest, MetadataRequest};

use super::client::{Client, raw_request};
use crate::support::TestBroker;

fn request(key: i16, version: i16, body: &[u8]) -> Vec<u8> {
    raw_request(key, version, 1, body)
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
        client.raw.stream.set_read_timeout(Some(Duration::from_secs(20))).expect("a timeout can be set");
        assert!(matches!(client.raw.stream.read(&mut [0]), Ok(0)), "it is closed after {bytes} bytes");
    }
}
