//! How the replication throttles are set and reported. `tests/cluster/replication/throttles.rs` tests their effect.

use kafka_protocol::messages::alter_configs_request::{AlterConfigsResource, AlterableConfig};
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::{AlterConfigsRequest, DescribeConfigsRequest};
use walrus_testkit::frames::{alter_broker_request, alter_request};

use super::client::Client;
use crate::support::TestBroker;

const BROKER: i8 = 4;
const LEADER: &str = "leader.replication.throttled.rate";
const FOLLOWER: &str = "follower.replication.throttled.rate";
const LOG_DIRS: &str = "replica.alter.log.dirs.io.max.bytes.per.second";
const INVALID_CONFIG: i16 = 40;
const INVALID_REQUEST: i16 = 42;

/// Makes all changes in one request, and returns its error code.
fn alter(client: &mut Client, id: &str, changes: &[(&str, Option<&str>)]) -> i16 {
    let mut request = alter_broker_request(id, "", None);
    let configs = changes.iter().flat_map(|(name, value)| alter_request("", name, *value).resources.remove(0).configs);
    request.resources[0].configs = configs.collect();
    client.call(&request, 1).responses[0].error_code
}

/// Returns a setting's values in order of precedence, each as `value@source`.
fn reported(client: &mut Client, id: &'static str, name: &str) -> String {
    let resource = DescribeConfigsResource::default().with_resource_type(BROKER).with_resource_name(id.into());
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]).with_include_synonyms(true);
    let configs = client.call(&request, 4).results.remove(0).configs;
    let values = configs.into_iter().filter(|it| it.name.as_str() == name).flat_map(|it| it.synonyms);
    values.map(|it| format!("{}@{}", it.value.unwrap_or_default().as_str(), it.source)).collect::<Vec<_>>().join(" ")
}

#[test]
fn throttles_survive_a_restart_and_are_reported_in_order_of_precedence() {
    let mut broker = TestBroker::start();
    assert_eq!(alter(&mut Client::connect(&broker), "", &[(LEADER, Some("10")), ("log.retention.ms", Some("9"))]), 0);
    assert_eq!(alter(&mut Client::connect(&broker), "1", &[(LEADER, Some("20"))]), 0);
    broker.restart();
    let client = &mut Client::connect(&broker);
    assert_eq!(reported(client, "1", LEADER), "20@2 10@3");
    assert_eq!(reported(client, "", LEADER), "10@3");
    assert_eq!(reported(client, "", "log.retention.ms"), "9@3 -1@5");
}

#[test]
fn the_reassignment_tool_can_set_and_remove_its_throttles() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let client = &mut Client::connect(&broker);
    for (side, replicas) in [("leader", "0:1"), ("follower", "")] {
        let request = alter_request("t", &format!("{side}.replication.throttled.replicas"), Some(replicas));
        assert_eq!(client.call(&request, 1).responses[0].error_code, 0);
    }
    assert_eq!(alter(client, "1", &[(LEADER, Some("5")), (FOLLOWER, Some("0"))]), 0);
    assert_eq!([LEADER, FOLLOWER].map(|name| reported(client, "1", name)), ["5@2", "0@2"]);
    assert_eq!(alter(client, "1", &[(LEADER, None), (FOLLOWER, None), (LOG_DIRS, None)]), 0);
    assert_eq!([LEADER, FOLLOWER].map(|name| reported(client, "1", name)), ["", ""]);
}

#[test]
fn alter_configs_removes_the_throttle_that_it_omits() {
    let broker = TestBroker::start();
    let client = &mut Client::connect(&broker);
    assert_eq!(alter(client, "1", &[(LEADER, Some("5"))]), 0);
    let rate = AlterableConfig::default().with_name(FOLLOWER.into()).with_value(Some("7".into()));
    let node = AlterConfigsResource::default().with_resource_type(BROKER).with_resource_name("1".into());
    let request = AlterConfigsRequest::default().with_resources(vec![node.with_configs(vec![rate])]);
    assert_eq!(client.call(&request, 1).responses[0].error_code, 0);
    assert_eq!([LEADER, FOLLOWER].map(|name| reported(client, "1", name)), ["", "7@2"]);
}

#[test]
fn a_request_that_is_invalid_or_only_validated_sets_no_throttle() {
    let broker = TestBroker::start();
    let client = &mut Client::connect(&broker);
    for (id, name, value, code) in [
        ("1", FOLLOWER, "-1", INVALID_CONFIG),
        ("1", LEADER, "6", INVALID_REQUEST),
        ("1", LOG_DIRS, "6", INVALID_REQUEST),
        ("2", FOLLOWER, "6", INVALID_REQUEST),
        ("one", FOLLOWER, "6", INVALID_REQUEST),
        ("", "log.retention.ms", "soon", INVALID_CONFIG),
    ] {
        assert_eq!(alter(client, id, &[(LEADER, Some("5")), (name, Some(value))]), code, "{id}: {name}");
    }
    let trial = alter_broker_request("1", LEADER, Some("5")).with_validate_only(true);
    assert_eq!(client.call(&trial, 1).responses[0].error_code, 0);
    assert_eq!(reported(client, "1", LEADER), "");
}
