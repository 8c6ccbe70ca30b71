//! Admin APIs: topic configs, `CreatePartitions`, `DeleteRecords` and `DescribeLogDirs`.

use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
use kafka_protocol::messages::{
    CreatePartitionsRequest, DeleteRecordsRequest, DescribeConfigsRequest, DescribeLogDirsRequest,
    IncrementalAlterConfigsRequest,
};
use kafka_protocol::protocol::StrBytes;
use walrus_testkit::eventually;
use walrus_testkit::frames::{idempotent_batch, name};

use super::client::Client;
use crate::support::TestBroker;

fn setting(client: &mut Client, wanted: &'static str) -> String {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(2)
        .with_resource_name(StrBytes::from_static_str("t"))
        .with_configuration_keys(Some(vec![StrBytes::from_static_str(wanted)]));
    let described = client.call(&DescribeConfigsRequest::default().with_resources(vec![resource]), 2);
    described.results[0].configs[0].value.as_deref().unwrap_or_default().to_owned()
}

fn alter(client: &mut Client, key: &'static str, operation: i8, value: Option<&'static str>) -> i16 {
    let config = AlterableConfig::default()
        .with_name(StrBytes::from_static_str(key))
        .with_config_operation(operation)
        .with_value(value.map(StrBytes::from_static_str));
    let resource = AlterConfigsResource::default()
        .with_resource_type(2)
        .with_resource_name(StrBytes::from_static_str("t"))
        .with_configs(vec![config]);
    client.call(&IncrementalAlterConfigsRequest::default().with_resources(vec![resource]), 0).responses[0].error_code
}

#[test]
fn settings_are_described_and_changed() {
    let mut broker = TestBroker::start();
    broker.client().call("REGISTER t partitions=2");
    let client = &mut Client::connect(&broker);
    assert_eq!((setting(client, "retention.ms"), setting(client, "cleanup.policy")), ("-1".into(), "delete".into()));
    assert_eq!(alter(client, "retention.ms", 0, Some("60000")), 0);
    assert_eq!(alter(client, "cleanup.policy", 0, Some("compact")), 0);
    assert_eq!(alter(client, "retention.ms", 0, Some("soon")), 40, "INVALID_CONFIG");
    assert_eq!(alter(client, "retention.m", 0, Some("1")), 40, "misspelt");
    assert_eq!(alter(client, "of.a.newer.kafka", 1, None), 0, "resetting an unknown config succeeds");
    assert_eq!(alter(client, "flush.ms", 0, Some("1")), 0, "a known config without effect is accepted");
    broker.restart();
    let client = &mut Client::connect(&broker);
    assert_eq!(
        (setting(client, "retention.ms"), setting(client, "cleanup.policy")),
        ("60000".into(), "compact".into())
    );
    assert_eq!(
        broker.client().json("STATE t/1")["settings"]["retention_ms"],
        60000,
        "the change applies to all partitions"
    );
    assert_eq!(alter(client, "cleanup.policy", 3, Some("delete")), 0, "subtracting an absent value succeeds");
    assert_eq!(setting(client, "cleanup.policy"), "compact");
    assert_eq!(
        alter(client, "cleanup.policy", 3, Some("compact,delete")),
        40,
        "only one value can be subtracted at a time"
    );
    assert_eq!(
        (alter(client, "cleanup.policy", 0, Some("compact, delete")), setting(client, "cleanup.policy")),
        (0, "delete".into())
    );
    assert_eq!(
        (alter(client, "cleanup.policy", 3, Some("delete")), setting(client, "cleanup.policy")),
        (0, "compact".into())
    );
    assert_eq!(
        (alter(client, "cleanup.policy", 2, Some("delete")), setting(client, "cleanup.policy")),
        (0, "delete".into())
    );
    assert_eq!(alter(client, "cleanup.policy", 0, Some("all")), 40);
    assert_eq!((alter(client, "retention.ms", 1, None), setting(client, "retention.ms")), (0, "-1".into()));
}

#[test]
fn partitions_are_added() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let client = &mut Client::connect(&broker);
    let mut add = |count| {
        let topic = CreatePartitionsTopic::default().with_name(name("t")).with_count(count).with_assignments(None);
        client.call(&CreatePartitionsRequest::default().with_topics(vec![topic]), 1).results[0].error_code
    };
    assert_eq!((add(3), add(3), add(2)), (0, 37, 37), "INVALID_PARTITIONS");
    assert_eq!(broker.client().call("PUT t/2 x"), "OK");
    assert_eq!(broker.client().call("REGISTER t partitions=3"), "OK");
}

#[test]
fn records_are_deleted_up_to_an_offset() {
    let mut broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let client = &mut Client::connect(&broker);
    client.produce("t", idempotent_batch(&["a", "b", "c", "d"], (7, 0, 0)));
    let delete = |client: &mut Client, offset| {
        let partition = DeleteRecordsPartition::default().with_partition_index(0).with_offset(offset);
        let topic = DeleteRecordsTopic::default().with_name(name("t")).with_partitions(vec![partition]);
        let deleted = client.call(&DeleteRecordsRequest::default().with_topics(vec![topic]), 1);
        let partition = &deleted.topics[0].partitions[0];
        (partition.error_code, partition.low_watermark)
    };
    assert_eq!(delete(client, 3), (0, 3));
    assert_eq!(delete(client, 9), (1, -1), "OFFSET_OUT_OF_RANGE");
    assert_eq!(client.fetch("t", 2, 0).error_code, 1);
    broker.restart();
    assert!(broker.client().call("FETCH t 2 1").starts_with("ERR OffsetOutOfRange 3 "));
    assert_eq!(broker.client().call("GET t"), "OK d");
    let client = &mut Client::connect(&broker);
    let more = client.produce("t", idempotent_batch(&["e"], (7, 0, 4)));
    assert_eq!((more.error_code, more.base_offset), (0, 4), "producer state is rebuilt from the remaining records");
    assert_eq!(delete(client, -1), (0, 5), "-1 deletes all records");

    let large = "x".repeat(1 << 20);
    (0..17).for_each(|_| assert_eq!(broker.client().call(format!("PUT t {large}")), "OK"));
    assert_eq!(delete(client, -1), (0, 22));
    eventually("the disk space is released", || broker.client().json("STATE t")["bytes"].as_u64() < Some(1 << 20));
}

#[test]
fn describe_log_dirs_reports_partition_sizes() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    broker.client().call("PUT t x");
    let found = Client::connect(&broker).call(&DescribeLogDirsRequest::default().with_topics(None), 4);
    let directory = &found.results[0];
    assert!(directory.topics[0].partitions[0].partition_size > 0);
    assert!((1..=directory.total_bytes).contains(&directory.usable_bytes));
}

#[test]
fn retention_does_not_apply_to_a_compacted_topic() {
    let broker = TestBroker::start();
    let text = &mut broker.client();
    for topic in ["t", "u"] {
        assert_eq!(text.call(format!("REGISTER {topic} retention_ms=100")), "OK");
    }
    assert_eq!(alter(&mut Client::connect(&broker), "cleanup.policy", 0, Some("compact")), 0);
    assert_eq!(text.call("PUT t kept"), "OK");
    // After two rounds, the retention check has visited every topic.
    for first_offset in 1..=2 {
        assert_eq!(text.call("PUT u soon gone"), "OK");
        eventually("the record is removed", || text.json("STATE u")["first_offset"] == first_offset);
    }
    assert_eq!(text.call("GET t"), "OK kept");
}
