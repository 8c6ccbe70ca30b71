//! The rotation that each way of creating a topic gives it.

use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{CreateTopicsRequest, MetadataRequest};
use walrus_testkit::frames::{alter_defaults_request, name};

use super::client::Client;
use crate::support::TestBroker;

#[test]
fn only_kafkas_requests_default_to_never_for_one_replica() {
    let broker = TestBroker::start();
    let rotation = |topic: &str| broker.client().json(&format!("STATE {topic}"))["settings"]["rotation"].clone();
    let created = |topic: &str, factor| {
        let wanted = CreatableTopic::default().with_name(name(topic)).with_num_partitions(1);
        let request = CreateTopicsRequest::default().with_topics(vec![wanted.with_replication_factor(factor)]);
        assert_eq!(Client::connect(&broker).call(&request, 7).topics[0].error_code, 0);
        rotation(topic)
    };
    let auto_created = |topic: &str| {
        let wanted = MetadataRequestTopic::default().with_name(Some(name(topic)));
        Client::connect(&broker).call(&MetadataRequest::default().with_topics(Some(vec![wanted])), 12);
        rotation(topic)
    };
    assert_eq!(created("one", 1), "never");
    // These gain replicas when the cluster grows.
    assert_eq!([created("default", -1), auto_created("asked")], ["load", "load"]);

    let lowered = alter_defaults_request("default.replication.factor", Some("1"));
    assert_eq!(Client::connect(&broker).call(&lowered, 1).responses[0].error_code, 0);
    assert_eq!([created("default-one", -1), auto_created("asked-one")], ["never", "never"]);

    assert_eq!(broker.client().call("REGISTER text replicas=1 partitions=2"), "OK");
    assert_eq!(rotation("text"), "load");
}
