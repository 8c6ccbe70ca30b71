//! A data directory written by an earlier version opens and stays usable.
//!
//! `data/written-before-partitions.tar.gz` comes from revision 3861fd3, which had no partitions, Kafka batches or
//! metadata compression. The process was killed after these requests:
//!
//! ```text
//! REGISTER small segment_entries=10        PUT small 0 … 24       GET small (3 times)    GET small readers (12 times)
//! REGISTER synced tier=synced …            APPEND synced "record 0" … "record 99"        SEEK synced readers 42
//! REGISTER gone                            PUT gone x             DELETE gone
//! ```

use std::path::Path;
use std::process::Command;

use serde_json::Value;
use tokio::runtime::Runtime;
use walrus_common::platform::disk::{Disk, RealDisk};
use walrus_config::Config;
use walrus_engine::node::Node;
use walrus_testkit::text::RawClient;

use crate::support::config;

const ARCHIVE: &str = "tests/broker/storage/data/written-before-partitions.tar.gz";
/// The boot id recorded in the archive.
const BOOT_ID: &str = "025624cc-2e8a-4648-b43a-5c622600d294";

#[test]
fn a_directory_written_before_partitions_existed_stays_usable() {
    let dir = tempfile::tempdir().expect("temp dir");
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(ARCHIVE);
    let unpacked = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(dir.path()).status().expect("tar runs");
    assert!(unpacked.success());
    let data = dir.path().join("data");
    // Substitute the current boot and mount ids, so that the node sees a process crash and not a power failure.
    let state = data.join("store.json");
    let text = std::fs::read_to_string(&state).expect("the store's state is there");
    let mut store: Value = serde_json::from_str(&text.replace(BOOT_ID, &RealDisk.boot_id())).expect("JSON");
    store["mount_id"] = RealDisk.mount_id(&data).into();
    std::fs::write(&state, store.to_string()).expect("it can be changed");

    with_node(&data, |client| {
        assert_eq!(values(client, "small"), (0..25).map(|n| n.to_string()).collect::<Vec<_>>());
        assert_eq!(values(client, "synced"), (0..100).map(|n| format!("record {n}")).collect::<Vec<_>>());
        assert!(client.call("PUT gone x").starts_with("ERR UnknownTopic"));
        assert_eq!(client.call("GET small"), "OK 3");
        assert_eq!(client.call("GET small readers"), "OK 12");
        assert_eq!(client.call("GET synced readers"), "OK record 42");
        assert_eq!(client.call("PUT small 25"), "OK");
        assert_eq!(client.call("REGISTER new partitions=3"), "OK");
        assert_eq!(client.call("PUT new/2 x"), "OK");
    });
    // Restart on the mix of old and new data.
    with_node(&data, |client| {
        assert_eq!(values(client, "small").last().map(String::as_str), Some("25"));
        assert_eq!(client.call("GET small readers"), "OK 13");
        assert_eq!(values(client, "new/2"), ["x"]);
    });
}

fn with_node(data: &Path, work: impl FnOnce(&mut RawClient)) {
    let runtime = Runtime::new().expect("runtime");
    // The directory is at level 1. The code that decodes it must stay, because raising the level converts no file.
    let config = Config { levels: "1-4".parse().expect("a range"), ..config(data) };
    let node = runtime.block_on(Node::start(config)).expect("the directory opens");
    work(&mut RawClient::connect(node.client_address()));
    runtime.block_on(node.stop());
}

fn values(client: &mut RawClient, topic: &str) -> Vec<String> {
    let text = |(_, record)| String::from_utf8(record).expect("text");
    client.fetch_all(topic, 0).into_iter().map(text).collect()
}
