//! A whole rollover as a client sees it, on three broker processes that share this machine and its disk.
//!
//! With one record per segment, every append waits until the previous segment is sealed through Raft and the next
//! leader has opened the new one. The same append to a segment that never fills is the control.

use std::path::Path;

use serde_json::Value;
use walrus_client::{Client, Durability, Rotation, TopicSettings};
use walrus_drivers::walrus::Walrus;
use walrus_drivers::{Setup, System, Tools};

use crate::{RECORD, Table};

const NODES: u32 = 3;

/// Times an append without and with a rollover.
pub fn measure(table: &mut Table, broker: &Path) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let tools = Tools { walrus_bin: Some(broker.to_owned()), ..Tools::default() };
    let setup = Setup { data_dir: dir.path().to_owned(), nodes: NODES, tools, ..Setup::default() };
    let cluster = Walrus.start(&setup).expect("the cluster forms").expect("Walrus has a server");
    let (first_node, _) = cluster.endpoint().split_once(',').expect("several addresses");
    let mut client = Client::connect(first_node).expect("a connection");

    for (topic, segment_entries, how) in [("steady", 1_000_000, "without"), ("rolling", 1, "with")] {
        let settings = TopicSettings {
            rotation: Some(Rotation::Always),
            replicas: Some(NODES),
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
