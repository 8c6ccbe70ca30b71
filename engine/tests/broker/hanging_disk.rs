//! A disk that hangs: no error comes, and the node still talks.

use std::sync::Arc;
use std::time::Instant;

use walrus_common::platform::Platform;
use walrus_common::platform::disk::Disk;
use walrus_store::disk::faulty::FaultDisk;

use crate::support::{TestBroker, eventually};

/// Nodes 1 to 3, each on a disk of its own.
fn cluster() -> Vec<(Arc<FaultDisk>, TestBroker)> {
    let mut nodes: Vec<(Arc<FaultDisk>, TestBroker)> = Vec::new();
    for node_id in 1..=3 {
        let join = nodes.iter().map(|(_, broker)| broker.peer_address()).collect();
        let disk = Arc::new(FaultDisk::default());
        let machine = Platform { disk: Arc::clone(&disk) as Arc<dyn Disk>, ..Platform::default() };
        let change = |config: &mut walrus_engine::config::Config| (config.node_id, config.join) = (node_id, join);
        nodes.push((disk, TestBroker::start_as(change, machine)));
    }
    let counted = |broker: &TestBroker| {
        broker.client().json("METRICS")["membership_config"]["membership"]["configs"][0].as_array().map_or(0, Vec::len)
    };
    eventually("all nodes vote", || nodes.iter().all(|(_, broker)| counted(broker) == 3));
    nodes
}

#[test]
fn what_a_node_with_a_hanging_disk_leads_is_writable_elsewhere_and_the_node_comes_back() {
    let nodes = cluster();
    let mut clients: Vec<_> = nodes.iter().map(|(_, broker)| broker.client()).collect();
    for durability in ["page-cache", "synced"] {
        // Also that of the Raft leader.
        for node_id in 1..=3 {
            let asked = node_id % 3;
            let leader = |topic: &str, client: &mut crate::support::Raw| {
                client.json(&format!("STATE {topic}"))["leader_node"].as_u64()
            };
            let topic = (0..100).map(|n| format!("{durability}-{node_id}-{n}")).find(|topic| {
                eventually("it is registered", || {
                    clients[asked].call(format!("REGISTER {topic} tier={durability}")) == "OK"
                });
                leader(topic, &mut clients[asked]) == Some(node_id as u64)
            });
            let topic = topic.expect("leaders take turns");
            let put = format!("PUT {topic} x");
            eventually("it takes records", || clients[asked].call(&put) == "OK");
            let (began, hanging) = (Instant::now(), nodes[node_id - 1].0.hang());
            // Those on their way need not wait for the first one that is stored.
            eventually("others take over", || {
                clients[asked].call(&put) == "OK" && leader(&topic, &mut clients[asked]) != Some(node_id as u64)
            });
            println!("{durability}, node {node_id}: writable elsewhere after {} ms", began.elapsed().as_millis());
            drop(hanging);
            eventually("the node is ready again", || {
                nodes[node_id - 1].1.client().json("METRICS")["walrus"]["ready"] == true
            });
        }
    }
}
