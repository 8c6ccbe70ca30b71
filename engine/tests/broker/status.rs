//! The fields of `STATE`, `METRICS`, `TOPICS`, `GROUPS` and `CLUSTER status` that clients rely on.

use std::net::TcpStream;

use kafka_protocol::records::Compression;
use serde_json::json;
use walrus_common::platform::clock::now_ms;
use walrus_testkit::eventually;
use walrus_testkit::frames::{alter_request, call, produce_request, timed_batch};

use crate::support::TestBroker;

const HOUR_MS: i64 = 3_600_000;

#[test]
fn state_has_the_fields_of_the_original_walrus_and_the_new_ones() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t");
    client.call("PUT t x");
    let state = client.json("STATE t");
    assert_eq!(state["current_segment"], 1);
    assert_eq!(state["leader_node"], 1);
    assert_eq!(state["last_sealed_entry_offset"], 0);
    assert!(state["sealed_segments"].is_object() && state["segment_leaders"].is_object());
    assert_eq!((&state["first_offset"], &state["next_offset"]), (&0.into(), &1.into()));
    assert_eq!(state["possible_loss"], json!([]));
    assert_eq!(state["settings"]["segment_entries"], 1_000_000);
}

#[test]
fn metrics_have_the_format_of_openraft_metrics() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t");
    let metrics = client.json("METRICS");
    assert_eq!(metrics["id"], 1);
    assert_eq!(metrics["state"], "Leader");
    assert_eq!(metrics["current_leader"], 1);
    assert_eq!(metrics["last_applied"]["index"], metrics["last_log_index"]);
    assert_eq!(metrics["membership_config"]["membership"]["configs"], json!([[1]]));
    assert_eq!(metrics["walrus"]["topics"], 1);
    assert_eq!(metrics["walrus"]["data_loss_events"], 0);
}

#[test]
fn topics_are_listed_by_name_with_their_offsets() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    assert_eq!(client.call("TOPICS"), "[]");
    client.call("REGISTER b");
    client.call("REGISTER a");
    client.call("PUT b x");
    let topics = client.json("TOPICS");
    assert_eq!((&topics[0]["topic"], &topics[1]["topic"]), (&"a".into(), &"b".into()));
    assert_eq!((&topics[1]["first_offset"], &topics[1]["next_offset"]), (&0.into(), &1.into()));
    assert_eq!(topics[1]["leader_node"], 1);
}

#[test]
fn a_lag_has_the_age_of_its_oldest_record_also_inside_a_compressed_batch() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t");
    let times_ms = [3, 2, 1].map(|hours| now_ms() as i64 - hours * HOUR_MS);
    let request = produce_request("t", timed_batch(&times_ms, Compression::Gzip), -1);
    call(&mut TcpStream::connect(broker.address()).expect("connects"), &request, 7).expect("is stored");
    for (offset, behind) in [(0, 3), (1, 2), (2, 1), (3, 0)] {
        assert_eq!(client.call(format!("SEEK t g {offset}")), "OK");
        for request in ["GROUPS", "GROUPS t"] {
            let row = &client.json(request)[0];
            let hours = row["lag_ms"].as_i64().map(|lag_ms| lag_ms / HOUR_MS);
            assert_eq!((row["lag"].as_i64(), hours), (Some(behind), Some(behind)), "{request}: {row}");
        }
    }
}

#[test]
fn a_healthy_node_reports_no_problem_and_has_no_loss_to_accept() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t");
    let status = client.json("CLUSTER status");
    assert_eq!((&status["problems"], &status["stale"]), (&json!([]), &json!(false)));
    assert_eq!(status["nodes"][0]["contact"]["reported"]["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(client.json("CLUSTER accept-loss"), json!([]));
}

#[test]
fn counts_and_ages_leave_out_what_compaction_has_removed() {
    let broker = TestBroker::start_with(|config| config.monitor_check_ms = 20);
    let mut client = broker.client();
    client.call("REGISTER t segment_entries=1");
    let stream = &mut TcpStream::connect(broker.address()).expect("connects");
    // Both records have the same key.
    for hours in [3, 1] {
        let batch = timed_batch(&[now_ms() as i64 - hours * HOUR_MS], Compression::None);
        call(stream, &produce_request("t", batch, -1), 7).expect("is stored");
    }
    client.call("SEEK t g first");
    let mut figures = || {
        let (records, group) = (client.json("TOPICS")[0]["records"].as_i64(), client.json("GROUPS")[0].take());
        [records, group["lag"].as_i64(), group["lag_ms"].as_i64().map(|lag_ms| lag_ms / HOUR_MS)]
    };
    eventually("both records count", || figures() == [2, 2, 3].map(Some));
    call(stream, &alter_request("t", "cleanup.policy", Some("compact")), 0).expect("is altered");
    eventually("only the newer record counts", || figures() == [Some(1); 3]);
}
