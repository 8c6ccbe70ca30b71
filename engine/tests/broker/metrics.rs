//! The metrics of requests, topics and storage, and the reference that is generated from them.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::time::Duration;

use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::{FindCoordinatorRequest, GroupId, OffsetCommitRequest};
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records::Compression;
use walrus_store::format::DATA_START;
use walrus_testkit::eventually;
use walrus_testkit::frames::{batch, name, produce_request};
use walrus_testkit::text::{append_body, frame};

use crate::admin::get;
use crate::kafka::client::{Client, fetch_request};
use crate::support::TestBroker;

fn broker() -> TestBroker {
    let broker = TestBroker::start_with(|config| config.admin_port = Some(0));
    assert_eq!(broker.client().call("REGISTER t"), "OK");
    broker
}

pub fn scrape(broker: &TestBroker) -> String {
    get(broker.admin_address().expect("an admin port"), "/metrics").2
}

/// Returns the value of a series, which is given without the prefix `walrus_` and without quotes.
pub fn value(scrape: &str, series: &str) -> Option<f64> {
    let start = format!("walrus_{series} ");
    scrape.replace('"', "").lines().find_map(|line| line.strip_prefix(&start)?.parse().ok())
}

#[track_caller]
fn assert_values(broker: &TestBroker, expected: &[(&str, usize)]) {
    let scrape = scrape(broker);
    for (series, count) in expected {
        assert_eq!(value(&scrape, series), Some(*count as f64), "{series}");
    }
}

#[test]
fn text_requests_are_counted_by_verb_code_and_topic() {
    let broker = broker();
    let mut client = broker.client();
    // One read, in which some records fail.
    let puts = ["PUT t ab", "PUT missing x", "PUT t cd", "PUT missing y"];
    client.send_bytes(&puts.map(|put| frame(put.as_bytes())).concat());
    assert_eq!(puts.map(|_| client.receive_text() == "OK"), [true, false, true, false]);
    client.call(append_body("t", &[b"ef", b"gh"]));
    client.call(append_body("missing", &[b"x", b"y"]));
    for request in ["GET t", "GET t", "FETCH t 1 3", "FETCH t 99 1", "NONSENSE", "PING"] {
        client.send(request);
        client.receive();
    }
    let expected = [
        ("requests_total{protocol=text,api=PUT}", 4),
        ("requests_total{protocol=text,api=APPEND}", 2),
        ("requests_total{protocol=text,api=GET}", 2),
        ("requests_total{protocol=text,api=PING}", 1),
        ("request_errors_total{protocol=text,api=PUT,code=UnknownTopic}", 2),
        ("request_errors_total{protocol=text,api=APPEND,code=UnknownTopic}", 1),
        ("request_errors_total{protocol=text,api=FETCH,code=OffsetOutOfRange}", 1),
        ("request_errors_total{protocol=text,api=invalid,code=BadRequest}", 1),
        ("produce_duration_seconds_count{protocol=text}", 6),
        ("produce_duration_seconds_bucket{protocol=text,le=+Inf}", 6),
        ("fetch_duration_seconds_count{protocol=text}", 2),
        ("topic_records_in_total{topic=t}", 4),
        ("topic_bytes_in_total{topic=t}", 8),
        ("topic_records_out_total{topic=t}", 5),
        ("topic_bytes_out_total{topic=t}", 10),
        ("leaderless_partitions", 0),
    ];
    assert_values(&broker, &expected);
    let counts = client.json("METRICS")["walrus"]["produce_latency"]["counts"].take();
    assert_eq!(counts.as_array().expect("counts").iter().filter_map(serde_json::Value::as_u64).sum::<u64>(), 6);
}

#[test]
fn kafka_requests_are_counted_by_api_code_and_topic() {
    let broker = broker();
    let (mut client, records) = (Client::connect(&broker), batch(&["a", "b", "c"], Compression::None));
    client.send(&produce_request("t", records.clone(), 0), 7);
    client.produce("t", records.clone());
    client.produce("missing", records.clone());
    client.fetch("t", 0, 0);
    let mut two_errors = fetch_request("missing", 0, 0);
    two_errors.topics.extend(fetch_request("absent", 0, 0).topics);
    client.call(&two_errors, 11);
    let expected = [
        ("requests_total{protocol=kafka,api=Produce}", 3),
        ("requests_total{protocol=kafka,api=Fetch}", 2),
        ("request_errors_total{protocol=kafka,api=Produce,code=UNKNOWN_TOPIC_OR_PARTITION}", 1),
        ("request_errors_total{protocol=kafka,api=Fetch,code=UNKNOWN_TOPIC_OR_PARTITION}", 1),
        ("produce_duration_seconds_count{protocol=kafka}", 3),
        ("topic_records_in_total{topic=t}", 6),
        ("topic_bytes_in_total{topic=t}", 2 * records.len()),
        ("topic_records_out_total{topic=t}", 6),
        ("topic_bytes_out_total{topic=t}", 2 * records.len()),
    ];
    assert_values(&broker, &expected);
}

#[test]
fn a_long_poll_counts_as_waiting_and_not_as_work() {
    const WAIT: Duration = Duration::from_secs(1);
    let broker = broker();
    let mut text = broker.client();
    text.send(format!("FETCH t 0 1 1000 {}", WAIT.as_millis()));
    Client::connect(&broker).fetch("t", 0, WAIT.as_millis() as i32);
    text.receive();
    let scrape = scrape(&broker);
    for protocol in ["kafka", "text"] {
        let sum = |name| value(&scrape, &format!("fetch_{name}_seconds_sum{{protocol={protocol}}}")).expect("a sum");
        assert!(sum("duration") < sum("wait") && sum("wait") > WAIT.as_secs_f64() / 2.0, "{scrape}");
    }
}

#[test]
fn fsyncs_and_rollovers_are_timed() {
    let broker = broker();
    let mut client = broker.client();
    client.call("REGISTER s durability=synced");
    // A small batch goes to the journal, and a large one straight to its segment.
    for (count, bytes) in [(1, 1), (2, 2 << 20)] {
        assert_eq!(client.call(format!("PUT s {}", "x".repeat(bytes))), "OK");
        assert_values(&broker, &[("fsync_duration_seconds_count{kind=write}", count)]);
    }
    client.call("REGISTER r segment_entries=2");
    (0..5).for_each(|_| assert_eq!(client.call("PUT r x"), "OK"));
    assert_values(&broker, &[("rollover_duration_seconds_count", 2)]);
    // `STATE` includes the headers of the three files.
    let size = client.json("STATE r")["bytes"].as_u64().expect("a size") - 3 * DATA_START;
    assert_values(&broker, &[("topic_size_bytes{topic=r}", size as usize)]);
    eventually("a sealed segment is fsynced", || {
        value(&scrape(&broker), "fsync_duration_seconds_count{kind=background}") > Some(0.0)
    });
}

#[test]
fn the_series_of_a_topic_are_deleted_with_it() {
    let broker = broker();
    let mut client = broker.client();
    client.call("PUT t x");
    assert_eq!(client.call("DELETE t"), "OK");
    assert!(!scrape(&broker).contains("topic=\"t\""));
    client.call("REGISTER t");
    assert_values(&broker, &[("topic_records_in_total{topic=t}", 0)]);
}

#[test]
#[ignore = "slow"]
fn only_the_thousand_busiest_topics_have_series() {
    let broker = broker();
    let mut client = broker.client();
    (0..1001).for_each(|number| assert_eq!(client.call(format!("REGISTER a{number}")), "OK"));
    client.call("PUT t x");
    assert_values(&broker, &[("topics_omitted", 2), ("topic_records_in_total{topic=t}", 1)]);
    assert_eq!(scrape(&broker).matches("\nwalrus_topic_size_bytes{").count(), 1000);
}

/// The sections of the reference, each with its first metric.
const SECTIONS: &[(&str, &str)] = &[
    ("walrus_problems", "Node"),
    ("walrus_requests_total", "Requests"),
    ("walrus_records_in_total", "Connections"),
    ("walrus_topic_records_in_total", "Topics and groups"),
    ("walrus_topics", "Partitions and replication"),
    ("walrus_disk_size_bytes", "Storage"),
    ("walrus_compaction_dirty_bytes", "Compaction"),
    ("walrus_offload_pending_bytes", "Tiered storage"),
    ("walrus_raft_term", "Raft"),
    ("walrus_pressure_ratio", "Balancing"),
    ("walrus_connection_buffer_bytes", "Memory and process"),
];

/// Returns the Markdown tables that describe the metrics of a scrape.
fn reference(scrape: &str) -> String {
    let mut tables = String::new();
    // Each metric has a line of help, a line with its type, and then its samples.
    for metric in scrape.split("# HELP ").skip(1) {
        let mut lines = metric.lines();
        let (name, help) = lines.next().and_then(|line| line.split_once(' ')).expect("a name and a help text");
        let kind = lines.next().and_then(|line| line.rsplit(' ').next()).expect("a type");
        let pairs = lines.next().and_then(|sample| sample.split_once('{')).map_or("", |(_, pairs)| pairs);
        let labels: BTreeSet<_> = pairs.split(',').filter_map(|pair| Some(pair.split_once('=')?.0)).collect();
        let labels: Vec<_> = labels.iter().filter(|label| **label != "le").map(|label| format!("`{label}`")).collect();
        if let Some((_, title)) = SECTIONS.iter().find(|(first, _)| *first == name) {
            write!(tables, "\n### {title}\n\n| Metric | Type | Labels | Meaning |\n|---|---|---|---|\n").expect("fits");
        }
        writeln!(tables, "| `{name}` | {kind} | {} | {} |", labels.join(", "), help.trim_end_matches('.'))
            .expect("fits");
    }
    tables
}

/// The process metrics exist only on Linux.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn the_metrics_reference_is_up_to_date() {
    const MARKER: &str = "<!-- Generated. Run: UPDATE_DOCS=1 cargo test --test broker metrics_reference -->\n";
    // Give every metric with labels a series.
    let broker = broker();
    broker.client().call("TAKE t workers 1");
    broker.client().call("STATE missing");
    let partition = OffsetCommitRequestPartition::default();
    let topic = OffsetCommitRequestTopic::default().with_name(name("t")).with_partitions(vec![partition]);
    let group = GroupId(StrBytes::from_static_str("g"));
    let commit = OffsetCommitRequest::default().with_group_id(group.clone()).with_topics(vec![topic]);
    let mut client = Client::connect(&broker);
    let scrape = eventually("the group has a lag", || {
        client.call(&FindCoordinatorRequest::default().with_key(group.0.clone()), 2);
        client.call(&commit, 7);
        Some(scrape(&broker)).filter(|scrape| scrape.contains("walrus_group_lag{"))
    });

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/metrics.md");
    let page = std::fs::read_to_string(path).expect("the page exists");
    let (prose, tables) = page.split_once(MARKER).expect("the page has the marker");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, format!("{prose}{MARKER}{}", reference(&scrape))).expect("the page is written");
    } else {
        assert_eq!(tables, reference(&scrape), "{MARKER}");
    }
}
