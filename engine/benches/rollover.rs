//! A whole rollover as a client sees it, on three broker processes that share this machine and its disk.
//!
//! With one record per segment, every append waits until the previous segment is sealed through Raft and the next
//! leader has opened the new one. The same append to a segment that never fills is the control.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;
use walrus_client::{Client, Durability, Rotation, TopicSettings};

use crate::{RECORD, Table};

const NODES: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A broker process. Dropping it kills the process.
struct Node {
    process: Child,
    client_address: String,
    peer_address: String,
}

impl Node {
    fn start(broker: &Path, dir: &Path, id: usize, seed: Option<&Node>) -> Node {
        let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
        let [client, peer, admin] = listeners.map(|listener| listener.local_addr().expect("an address"));

        let mut command = Command::new(broker);
        command.arg("--log=error");
        command.arg(format!("--node-id={id}"));
        command.arg("--data-dir").arg(dir.join(id.to_string()));
        command.arg(format!("--client-port={}", client.port()));
        command.arg(format!("--raft-port={}", peer.port()));
        command.arg(format!("--admin-port={}", admin.port()));
        if let Some(seed) = seed {
            command.args(["--join", &seed.peer_address]);
        }

        let process = command.spawn().expect("the broker starts");
        Node { process, client_address: client.to_string(), peer_address: peer.to_string() }
    }

    /// Returns the number of Raft voters that the node knows, or `None` if it is not ready.
    fn voters(&self) -> Option<usize> {
        let mut client = Client::connect(&self.client_address).ok()?;
        let metrics: Value = serde_json::from_str(client.metrics().ok()?).ok()?;
        let voters = metrics.pointer("/membership_config/membership/configs/0")?.as_array()?;
        (metrics["walrus"]["ready"] == true).then_some(voters.len())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn start_cluster(broker: &Path, dir: &Path) -> Vec<Node> {
    let mut nodes = Vec::new();
    for id in 1..=NODES {
        nodes.push(Node::start(broker, dir, id, nodes.first()));
    }

    let began = Instant::now();
    while !nodes.iter().all(|node| node.voters() == Some(NODES)) {
        assert!(began.elapsed() < START_TIMEOUT, "the cluster did not form");
        thread::sleep(Duration::from_millis(50));
    }
    nodes
}

/// Times an append without and with a rollover.
pub fn measure(table: &mut Table, broker: &Path) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let nodes = start_cluster(broker, dir.path());
    let mut client = Client::connect(&nodes[0].client_address).expect("a connection");

    for (topic, segment_entries, how) in [("steady", 1_000_000, "without"), ("rolling", 1, "with")] {
        let settings = TopicSettings {
            rotation: Some(Rotation::Always),
            replicas: Some(NODES as u32),
            durability: Some(Durability::PageCache),
            segment_entries: Some(segment_entries),
            ..TopicSettings::default()
        };
        client.register(topic, settings).expect("the topic is created");

        let mut appends = 0;
        let step = format!("Append {} bytes to {NODES} replicas {how} a rollover", RECORD.len());
        table.measure(&step, |bencher| {
            bencher.iter(|| {
                client.put(topic, RECORD).expect("the record is committed");
                appends += 1;
            });
        });

        let state: Value = serde_json::from_str(client.state(topic).expect("a state")).expect("the state is JSON");
        let segments = state["current_segment"].as_u64().expect("a segment number");
        assert!(segments >= appends / segment_entries, "{appends} appends filled only {segments} segments");
    }
}
