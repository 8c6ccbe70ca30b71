//! A node's disk stalls: its I/O blocks without an error while its network keeps working.

use std::sync::Arc;

use walrus_common::platform::Platform;
use walrus_common::platform::disk::Disk;
use walrus_common::types::NodeId;
use walrus_store::disk::faulty::FaultDisk;
use walrus_testkit::eventually;

use crate::support::{TestBroker, allow_failover};

/// Starts nodes 1 to 3, each with its own fault-injecting disk.
fn cluster() -> Vec<(Arc<FaultDisk>, TestBroker)> {
    let mut nodes: Vec<(Arc<FaultDisk>, TestBroker)> = Vec::new();
    for node_id in 1..=3 {
        let join = nodes.iter().map(|(_, broker)| broker.peer_address()).collect();
        let disk = Arc::new(FaultDisk::default());
        let platform = Platform { disk: Arc::clone(&disk) as Arc<dyn Disk>, ..Platform::default() };
        let change = |config: &mut walrus_config::Config| {
            allow_failover(config);
            config.node_id = NodeId(node_id);
            config.join = join;
        };
        nodes.push((disk, TestBroker::start_as(change, platform)));
    }
    let counted = |broker: &TestBroker| {
        broker.client().json("METRICS")["membership_config"]["membership"]["configs"][0].as_array().map_or(0, Vec::len)
    };
    eventually("all nodes vote", || nodes.iter().all(|(_, broker)| counted(broker) == 3));
    nodes
}

#[test]
#[ignore = "slow"]
fn partitions_fail_over_from_a_stalled_disk_and_the_node_recovers() {
    let nodes = cluster();
    let mut clients: Vec<_> = nodes.iter().map(|(_, broker)| broker.client()).collect();
    for durability in ["page-cache", "synced"] {
        // Stall every node in turn, so that the Raft leader is covered too.
        for node_id in 1..=3 {
            let asked = node_id % 3;
            let leader = |topic: &str, client: &mut walrus_testkit::text::RawClient| {
                client.json(&format!("STATE {topic}"))["leader_node"].as_u64()
            };
            let topic = (0..100).map(|n| format!("{durability}-{node_id}-{n}")).find(|topic| {
                eventually("the topic is created", || {
                    clients[asked].call(format!("REGISTER {topic} durability={durability}")) == "OK"
                });
                leader(topic, &mut clients[asked]) == Some(node_id as u64)
            });
            let topic = topic.expect("leaders are assigned round-robin");
            let put = format!("PUT {topic} x");
            eventually("the topic accepts writes", || clients[asked].call(&put) == "OK");
            let stall = nodes[node_id - 1].0.hang();
            // Early writes may succeed before the leader changes, so wait for both.
            eventually("the partition fails over", || {
                clients[asked].call(&put) == "OK" && leader(&topic, &mut clients[asked]) != Some(node_id as u64)
            });
            drop(stall);
            eventually("the node is ready again", || {
                nodes[node_id - 1].1.client().json("METRICS")["walrus"]["ready"] == true
            });
        }
    }
}
