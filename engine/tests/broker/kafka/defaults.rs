//! The cluster's defaults for topic settings: `--topic-default` and Kafka's configs for all brokers.

use std::process::Command;

use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::{
    AlterConfigsRequest, DescribeConfigsRequest, FindCoordinatorRequest, alter_configs_request,
};
use walrus_testkit::eventually;
use walrus_testkit::frames::{alter_defaults_request, alter_request};
use walrus_testkit::process::{Broker, binary};
use walrus_testkit::text::RawClient;

use super::client::Client;

const TOPIC: i8 = 2;
const BROKER: i8 = 4;

fn connect(broker: &Broker) -> Client {
    Client::over(RawClient::connect(broker.address))
}

/// Returns a setting's value and then its synonyms, each as `value@source`.
fn reported(client: &mut Client, kind: i8, resource: &'static str, name: &'static str) -> String {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(kind)
        .with_resource_name(resource.into())
        .with_configuration_keys(Some(vec![name.into()]));
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]).with_include_synonyms(true);
    let entry = client.call(&request, 4).results.remove(0).configs.remove(0);
    assert!(!entry.read_only);
    let synonyms = entry.synonyms.into_iter().map(|it| (it.value, it.source));
    let all = std::iter::once((entry.value, entry.config_source)).chain(synonyms);
    all.map(|(value, source)| format!("{}@{source}", value.unwrap_or_default().as_str())).collect::<Vec<_>>().join(" ")
}

fn alter_default(client: &mut Client, name: &str, value: Option<&str>) -> i16 {
    client.call(&alter_defaults_request(name, value), 0).responses[0].error_code
}

#[test]
fn a_default_retention_deletes_the_records_of_existing_topics_that_have_none() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let broker = Broker::start_in(dir.path(), &[]);
    let mut text = RawClient::connect(broker.address);
    for request in ["REGISTER own retention_ms=3600000", "REGISTER t", "PUT own x", "PUT t x"] {
        assert_eq!(text.call(request), "OK");
    }
    drop(broker);
    let broker = Broker::start_in(dir.path(), &["--topic-default", "retention.ms=50ms", "--retention-check-ms", "20"]);
    let mut text = RawClient::connect(broker.address);
    eventually("the record is deleted", || text.call("FETCH t 0 1").starts_with("ERR OffsetOutOfRange"));
    assert_eq!(text.call("GET own"), "OK x");
    let client = &mut connect(&broker);
    eventually("there is a coordinator", || client.call(&FindCoordinatorRequest::default(), 2).error_code == 0);
    assert_eq!(reported(client, TOPIC, "__consumer_offsets", "retention.ms"), "-1@5 -1@5");
}

#[test]
fn defaults_are_reported_with_their_sources_in_order_of_precedence() {
    let broker = Broker::start_with(&["--topic-default=retention.ms=7d", "--topic-default=replication.factor=2"]);
    let mut text = RawClient::connect(broker.address);
    let client = &mut connect(&broker);
    text.call("REGISTER t");
    let retention = |client: &mut Client| reported(client, TOPIC, "t", "retention.ms");
    assert_eq!(retention(client), "604800000@4 604800000@4 -1@5");
    assert_eq!(alter_default(client, "log.retention.ms", Some("9000")), 0);
    assert_eq!(retention(client), "9000@3 9000@3 604800000@4 -1@5");
    assert_eq!(reported(client, BROKER, "1", "log.retention.ms"), retention(client));
    client.call(&alter_request("t", "retention.ms", Some("-1")), 0);
    assert_eq!(retention(client), "-1@1 -1@1 9000@3 604800000@4 -1@5");
    client.call(&alter_request("t", "retention.ms", None), 0);
    assert_eq!(text.json("STATE t")["settings"]["retention_ms"], 9000);

    assert_eq!(alter_default(client, "default.replication.factor", Some("5")), 0);
    assert_eq!(reported(client, BROKER, "", "default.replication.factor"), "1@3 5@3 2@4 3@5", "there is one node");
    text.call("REGISTER u");
    let replicas = ["t", "u"].map(|topic| text.json(&format!("STATE {topic}"))["settings"]["replicas"].as_u64());
    assert_eq!(replicas, [Some(2), Some(5)]);

    let trial = alter_defaults_request("log.retention.ms", None).with_validate_only(true);
    assert_eq!(client.call(&trial, 0).responses[0].error_code, 0);
    assert!(retention(client).starts_with("9000@3"));
    let all = alter_configs_request::AlterConfigsResource::default().with_resource_type(BROKER);
    assert_eq!(client.call(&AlterConfigsRequest::default().with_resources(vec![all]), 1).responses[0].error_code, 0);
    assert!(retention(client).starts_with("604800000@4"), "AlterConfigs resets what it omits");
}

#[test]
fn a_topic_that_asks_for_page_cache_is_not_synced_by_default() {
    let broker = Broker::start_with(&["--topic-default=flush.messages=1"]);
    let mut text = RawClient::connect(broker.address);
    for (topic, settings, expected) in [("t", "", "synced"), ("u", " durability=page-cache", "page-cache")] {
        assert_eq!(text.call(format!("REGISTER {topic}{settings}")), "OK");
        assert_eq!(text.call(format!("REGISTER {topic} durability={expected}")), "OK");
    }
}

#[test]
fn a_default_that_is_invalid_or_has_no_effect_is_rejected() {
    for flags in [
        "retention.ms",
        "retention.ms=soon",
        "retention.ms=-2",
        "retention.m=1",
        "preallocate=true",
        "replication.factor=0",
        "retention.ms=1 log.retention.ms=2",
        "min.compaction.lag.ms=2s max.compaction.lag.ms=1s",
    ] {
        let arguments = flags.split(' ').map(|flag| format!("--topic-default={flag}"));
        let output = Command::new(binary()).args(arguments).arg("--check-config").output().expect("walrus runs");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && error.starts_with("walrus: --topic-default: "), "{flags}: {error}");
    }
    let broker = Broker::start();
    let client = &mut connect(&broker);
    let codes = [Some("true"), None].map(|value| alter_default(client, "log.preallocate", value));
    assert_eq!(codes, [40, 0], "INVALID_CONFIG, except for a reset");
}
