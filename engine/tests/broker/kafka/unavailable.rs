//! A partition without a leader must not delay the other partitions of a request or a connection.

use std::sync::Arc;

use kafka_protocol::messages::ListOffsetsRequest;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::records::Compression;
use walrus_common::platform::Platform;
use walrus_common::platform::disk::Disk;
use walrus_common::types::NodeId;
use walrus_config::Config;
use walrus_store::disk::faulty::FaultDisk;
use walrus_testkit::eventually;
use walrus_testkit::frames::{batch, name, produce_request};
use walrus_testkit::timing::NEVER_MS;

use super::client::{Client, fetch_request, records};
use crate::support::{TestBroker, allow_failover};

const NOT_LEADER_OR_FOLLOWER: i16 = 6;

#[test]
#[ignore = "slow"]
fn a_partition_in_recovery_fails_at_once_and_the_others_are_served() {
    let disk = Arc::new(FaultDisk::default());
    let mut nodes: Vec<TestBroker> = Vec::new();
    for node_id in 1..=5 {
        let join = nodes.iter().map(TestBroker::peer_address).collect();
        let change = |config: &mut Config| {
            allow_failover(config);
            config.node_id = NodeId(node_id);
            config.join = join;
            // A request that waited for a leader would get no response.
            config.request_timeout_ms = NEVER_MS.into();
        };
        let faulty = Platform { disk: Arc::clone(&disk) as Arc<dyn Disk>, ..Platform::default() };
        nodes.push(TestBroker::start_as(change, if node_id >= 4 { faulty } else { Platform::default() }));
    }
    let mut admin = nodes[0].client();
    eventually("all nodes vote", || {
        admin.json("METRICS")["membership_config"]["membership"]["configs"][0].as_array().map_or(0, Vec::len) == 5
    });
    let mut led_by = |node_id: u64| {
        let mut names = (0..100).map(|n| format!("t{node_id}-{n}"));
        let found = names.find(|topic| {
            eventually("the topic is created", || admin.call(format!("REGISTER {topic}")) == "OK");
            eventually("it accepts records", || admin.call(format!("PUT {topic} x")) == "OK");
            admin.json(&format!("STATE {topic}"))["leader_node"] == node_id
        });
        found.expect("leaders are assigned round-robin")
    };
    let (healthy, leaderless) = (led_by(1), led_by(4));
    // Two of its three replicas are on the stalled disk, so the recovery cannot finish.
    let _stalled = disk.hang();
    nodes[3].client().send(format!("PUT {leaderless} x"));
    eventually("the partition is in recovery", || {
        nodes[0].client().call(format!("STATE {leaderless}")).contains("sealing")
    });

    let mut client = Client::connect(&nodes[0]);
    let produce = |topic| produce_request(topic, batch(&["x"], Compression::None), -1);
    let mut both = produce(&leaderless);
    both.topic_data.extend(produce(&healthy).topic_data);
    let reply = client.call(&both, 7).responses;
    assert_eq!([0, 1].map(|at| reply[at].partition_responses[0].error_code), [NOT_LEADER_OR_FOLLOWER, 0]);

    let latest = |topic: &str| {
        let partition = ListOffsetsPartition::default().with_timestamp(-1);
        ListOffsetsTopic::default().with_name(name(topic)).with_partitions(vec![partition])
    };
    let reply = client.call(&ListOffsetsRequest::default().with_topics(vec![latest(&leaderless), latest(&healthy)]), 5);
    assert_eq!(reply.topics[0].partitions[0].error_code, NOT_LEADER_OR_FOLLOWER);

    let mut both = fetch_request(&leaderless, 1, 0);
    both.topics.extend(fetch_request(&healthy, 0, 0).topics);
    let reply = client.call(&both, 11).responses;
    assert_eq!(reply[0].partitions[0].error_code, NOT_LEADER_OR_FOLLOWER);
    assert!(!records(&reply[1].partitions[0]).is_empty());
}
