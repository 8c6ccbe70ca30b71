//! Topic settings: how they are changed and reported, and their effects on one node.

use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult;
use kafka_protocol::messages::{AlterConfigsRequest, DescribeConfigsRequest, alter_configs_request};
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records::{Compression, TimestampType};
use walrus_common::platform::clock::now_ms;
use walrus_testkit::eventually;
use walrus_testkit::frames::{alter_request, batch, idempotent_batch, produce_request, timed_batch};
use walrus_testkit::process::Broker;
use walrus_testkit::text::{RawClient, append_body, frame};

use super::client::{Client, records};
use crate::support::TestBroker;

const HOUR_MS: i64 = 3_600_000;

/// Starts a broker with the topic `t`.
fn start() -> (TestBroker, Client) {
    let broker = TestBroker::start();
    assert_eq!(broker.client().call("REGISTER t partitions=2"), "OK");
    let client = Client::connect(&broker);
    (broker, client)
}

fn describe(client: &mut Client, name: &'static str) -> DescribeConfigsResourceResult {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(2)
        .with_resource_name(StrBytes::from_static_str("t"))
        .with_configuration_keys(Some(vec![StrBytes::from_static_str(name)]));
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]).with_include_synonyms(true);
    client.call(&request, 4).results.remove(0).configs.remove(0)
}

/// Returns a setting's value and source.
fn reported(client: &mut Client, name: &'static str) -> (String, i8) {
    let entry = describe(client, name);
    (entry.value.as_deref().unwrap_or_default().to_owned(), entry.config_source)
}

fn alter(client: &mut Client, name: &str, value: Option<&str>) -> i16 {
    client.call(&alter_request("t", name, value), 0).responses[0].error_code
}

#[track_caller]
fn set(client: &mut Client, name: &str, value: &str) {
    assert_eq!(alter(client, name, Some(value)), 0, "{name}={value}");
}

#[test]
fn settings_are_stored_reported_with_their_sources_and_removed() {
    let (mut broker, mut client) = start();
    assert_eq!(reported(&mut client, "retention.ms"), ("-1".into(), 5));
    set(&mut client, "retention.ms", "60000");
    set(&mut client, "preallocate", "true");
    assert_eq!(alter(&mut client, "retention.ms", Some("soon")), 40, "INVALID_CONFIG");
    assert_eq!(alter(&mut client, "retention.m", Some("1")), 40, "misspelt");
    assert_eq!(alter(&mut client, "of.a.newer.kafka", None), 0, "resetting an unknown config succeeds");
    let trial = alter_request("t", "retention.ms", Some("1")).with_validate_only(true);
    assert_eq!(client.call(&trial, 0).responses[0].error_code, 0);
    broker.restart();
    let client = &mut Client::connect(&broker);
    assert_eq!(reported(client, "preallocate"), ("true".into(), 1));
    assert_eq!(describe(client, "retention.ms").config_type, 5, "LONG");
    let synonyms = describe(client, "retention.ms").synonyms;
    let synonyms: Vec<_> = synonyms.iter().map(|it| (it.name.as_str(), it.value.as_deref(), it.source)).collect();
    assert_eq!(synonyms, [("retention.ms", Some("60000"), 1), ("log.retention.ms", Some("-1"), 5)]);
    assert_eq!(broker.client().json("STATE t/1")["settings"]["retention_ms"], 60000);
    assert_eq!((alter(client, "retention.ms", None), reported(client, "retention.ms")), (0, ("-1".into(), 5)));

    let resource = alter_configs_request::AlterConfigsResource::default()
        .with_resource_type(2)
        .with_resource_name(StrBytes::from_static_str("t"));
    assert_eq!(
        client.call(&AlterConfigsRequest::default().with_resources(vec![resource]), 1).responses[0].error_code,
        0
    );
    assert_eq!(reported(client, "preallocate"), ("false".into(), 5), "AlterConfigs resets what it omits");
}

#[test]
fn max_message_bytes_rejects_only_the_oversized_writes_of_both_protocols() {
    let (broker, mut client) = start();
    let fits = batch(&["x".repeat(100)], Compression::None);
    set(&mut client, "max.message.bytes", &fits.len().to_string());
    assert_eq!(client.produce("t", batch(&["x".repeat(101)], Compression::None)).error_code, 10, "MESSAGE_TOO_LARGE");
    assert_eq!(client.produce("t", fits).base_offset, 0);
    let (text, large) = (&mut broker.client(), "x".repeat(1000));
    let puts = ["a", large.as_str(), large.as_str(), "b"].map(|payload| format!("PUT t/1 {payload}"));
    text.send_bytes(&puts.each_ref().map(|put| frame(put.as_bytes())).concat());
    let replies = puts.map(|_| text.receive_text());
    assert_eq!(
        replies.each_ref().map(|reply| reply.starts_with("ERR BadRequest")),
        [false, true, true, false],
        "{replies:?}"
    );
    assert!(text.call(append_body("t/1", &[large.as_bytes()])).contains("max.message.bytes"));
    assert_eq!(text.fetch_all("t/1", 0), [(0, b"a".to_vec()), (1, b"b".to_vec())]);
}

#[test]
fn max_message_bytes_overrides_the_brokers_limit_as_far_as_the_memory_allows() {
    let broker = Broker::start_with(&["--max-frame-bytes=64KiB", "--memory-bytes=64MiB"]);
    let mut text = RawClient::connect(broker.address);
    text.call("REGISTER t");
    let client = &mut Client::over(RawClient::connect(broker.address));
    let value = vec![b'x'; 1_000_000];
    let large = batch(&[&value], Compression::None);
    assert_eq!(client.produce("t", large.clone()).error_code, 10, "MESSAGE_TOO_LARGE");
    assert_eq!(alter(client, "max.message.bytes", Some("2097153")), 40, "INVALID_CONFIG");
    set(client, "max.message.bytes", "2097152");
    set(client, "max.message.bytes", &large.len().to_string());
    assert_eq!(client.produce("t", large).error_code, 0);
    assert!(client.fetch_all("t", 0) == [(0, value.clone())] && text.fetch_all("t", 0) == [(0, value)]);
}

#[test]
fn a_stored_batch_that_a_smaller_node_cannot_send_is_reported_to_consumers_and_in_the_status() {
    let (mut broker, mut client) = start();
    for bytes in [100, 5 << 20] {
        assert_eq!(client.produce("t", batch(&[vec![b'x'; bytes]], Compression::None)).error_code, 0);
    }
    broker.config.max_frame_bytes = 256 << 10;
    broker.config.budgets.request_memory_bytes = 1 << 20;
    broker.restart();

    let mut client = Client::connect(&broker);
    assert_eq!(records(&client.fetch("t", 0, 0)).len(), 1);
    assert_eq!(client.fetch("t", 1, 0).error_code, 10, "MESSAGE_TOO_LARGE");
    let mut text = broker.client();
    assert!(text.call("FETCH t/0 1 1 1").contains("needs 21MiB of memory"));
    eventually("the status reports it, although no client tries again", || {
        text.call("CLUSTER status").contains("needs 21MiB of memory")
    });
}

#[test]
fn max_decompressed_message_bytes_limits_each_record_of_a_compressed_batch() {
    let (_broker, mut client) = start();
    set(&mut client, "max.decompressed.message.bytes", "1000");
    let mut code =
        |bytes, compression| client.produce("t", batch(&["x".repeat(bytes), "y".repeat(900)], compression)).error_code;
    assert_eq!(
        [code(900, Compression::Gzip), code(1001, Compression::Gzip), code(1001, Compression::None)],
        [0, 87, 0]
    );
}

#[test]
fn the_timestamp_limits_apply_to_every_record() {
    let (_broker, mut client) = start();
    let now = now_ms() as i64;
    let codes = |client: &mut Client, time_ms| {
        [Compression::None, Compression::Gzip]
            .map(|compression| client.produce("t", timed_batch(&[now, time_ms, now], compression)).error_code)
    };
    assert_eq!((codes(&mut client, now - 2 * HOUR_MS), codes(&mut client, now + 2 * HOUR_MS)), ([0; 2], [32; 2]));
    set(&mut client, "message.timestamp.before.max.ms", "3600000");
    set(&mut client, "message.timestamp.after.max.ms", "9223372036854775807");
    assert_eq!((codes(&mut client, now - 2 * HOUR_MS), codes(&mut client, now + 2 * HOUR_MS)), ([32; 2], [0; 2]));
    assert_eq!(client.produce("t", timed_batch(&[-1], Compression::None)).error_code, 0, "it has no timestamp");
}

#[test]
fn log_append_time_replaces_any_timestamp_and_keeps_retries_idempotent() {
    let (_broker, mut client) = start();
    assert_eq!(client.produce("t", batch(&["old"], Compression::None)).log_append_time_ms, -1);
    set(&mut client, "message.timestamp.type", "LogAppendTime");
    let before = now_ms() as i64;
    let future = client.produce("t", timed_batch(&[before + 9 * HOUR_MS], Compression::Gzip));
    assert!((before..=now_ms() as i64).contains(&future.log_append_time_ms), "{future:?}");
    for _ in 0..2 {
        assert_eq!(client.produce("t", idempotent_batch(&["a"], (7, 0, 0))).base_offset, 2);
    }
    let stored = records(&client.fetch("t", 0, 0));
    let types: Vec<TimestampType> = stored.iter().map(|record| record.timestamp_type).collect();
    assert_eq!(types, [TimestampType::Creation, TimestampType::LogAppend, TimestampType::LogAppend]);
    assert_eq!(stored[1].timestamp, future.log_append_time_ms);
}

#[test]
fn min_insync_replicas_rejects_the_writes_that_require_it() {
    let (broker, mut client) = start();
    assert_eq!(reported(&mut client, "min.insync.replicas"), ("1".into(), 5), "there is one node");
    set(&mut client, "min.insync.replicas", "2");
    let mut code = |acks| {
        let response = client.call(&produce_request("t", batch(&["a"], Compression::None), acks), 7);
        response.responses[0].partition_responses[0].error_code
    };
    assert_eq!((code(-1), code(1)), (19, 0), "NOT_ENOUGH_REPLICAS");
    assert!(broker.client().call("PUT t/0 b").starts_with("ERR NotReady"));
    assert_eq!(alter(&mut client, "min.insync.replicas", None), 0);
    assert_eq!(client.produce("t", batch(&["c"], Compression::None)).base_offset, 1);
}

#[test]
fn a_smaller_segment_size_applies_to_the_open_segment_and_is_not_capped_by_retention() {
    let (broker, mut client) = start();
    let text = &mut broker.client();
    let mut put = |count: u32| {
        (0..count).for_each(|_| assert_eq!(text.call(format!("PUT t/0 {}", "x".repeat(600_000))), "OK"));
        text.json("STATE t")["sealed_segments"].clone()
    };
    put(1);
    set(&mut client, "segment.bytes", "2000000");
    set(&mut client, "retention.bytes", "8000000");
    assert_eq!(put(5), serde_json::json!({ "1": 1, "2": 4 }));
}

#[test]
fn segment_ms_rolls_over_a_segment_that_has_records() {
    let (broker, mut client) = start();
    set(&mut client, "segment.ms", "1");
    let text = &mut broker.client();
    assert_eq!(text.call("PUT t/0 a"), "OK");
    eventually("the segment is sealed", || text.json("STATE t/0")["sealed_segments"]["1"] == 1);
    assert_eq!(text.json("STATE t/1")["current_segment"], 1);
}

#[test]
fn retention_follows_the_timestamps_of_the_records() {
    let (broker, mut client) = start();
    let text = &mut broker.client();
    assert_eq!(client.produce("t", timed_batch(&[now_ms() as i64 + HOUR_MS / 2], Compression::None)).error_code, 0);
    set(&mut client, "retention.ms", "1");
    // After two rounds, the retention check has visited both partitions with a sealed segment.
    for first_offset in 1..=2 {
        assert_eq!(text.call("PUT t/1 soon gone"), "OK");
        eventually("the record is removed", || text.json("STATE t/1")["first_offset"] == first_offset);
    }
    assert_eq!(text.json("STATE t/0")["first_offset"], 0, "its record is not old yet");
}

#[test]
fn retention_does_not_apply_to_a_compacted_topic() {
    let broker = TestBroker::start();
    let text = &mut broker.client();
    for topic in ["t", "u"] {
        assert_eq!(text.call(format!("REGISTER {topic} retention_ms=100")), "OK");
    }
    let client = &mut Client::connect(&broker);
    set(client, "cleanup.policy", "compact");
    assert_eq!(client.produce("t", batch(&["kept"], Compression::None)).error_code, 0);
    // After two rounds, the retention check has visited every topic.
    for first_offset in 1..=2 {
        assert_eq!(text.call("PUT u soon gone"), "OK");
        eventually("the record is removed", || text.json("STATE u")["first_offset"] == first_offset);
    }
    assert_eq!(text.call("GET t"), "OK kept");
}

#[test]
fn a_batch_that_was_stored_with_more_memory_stays_readable() {
    let mut broker = Broker::start();
    RawClient::connect(broker.address).call("REGISTER t");
    let value = vec![b'x'; 8_000_000];
    let stored = Client::over(RawClient::connect(broker.address)).produce("t", batch(&[&value], Compression::None));
    assert_eq!(stored.error_code, 0);

    broker.restart_with(&["--memory-bytes=64MiB"]);
    assert!(Client::over(RawClient::connect(broker.address)).fetch_all("t", 0) == [(0, value.clone())]);
    assert!(RawClient::connect(broker.address).fetch_all("t", 0) == [(0, value)]);
}
