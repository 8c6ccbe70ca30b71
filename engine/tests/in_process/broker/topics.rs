//! Tests of `walrus_broker::topics`.

use std::path::Path;
use std::time::Duration;

use walrus_common::types::TopicSettings;

use crate::nodes::Running;

/// Node 3 is stalled, so it still sees the topic after its deletion.
#[test]
fn register_does_not_trust_stale_metadata() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("temp dir"));
    let nodes = Running::start_failover_cluster(&dirs.each_ref().map(|dir| dir.path() as &Path));
    let one = || TopicSettings { replicas: Some(1), ..TopicSettings::default() };
    nodes[0].client().register("t", one()).expect("is registered");
    nodes[2].client().state("t").expect("node 3 knows the topic");
    let (mut deleting, mut registering) = (nodes[0].client(), nodes[2].client());
    let held = nodes[2].stall_metadata();
    deleting.delete("t").expect("is deleted");
    let registered = std::thread::spawn(move || registering.register("t", one()));
    // A response based on stale metadata would arrive within this time.
    std::thread::sleep(Duration::from_millis(100));
    drop(held);
    registered.join().expect("no panic").expect("is registered");
    nodes[0].client().put("t", b"new").expect("the topic exists");
}

/// The partition's leader is stalled, so it does not apply the deletion.
#[test]
fn no_node_accepts_a_write_after_delete_has_returned() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("temp dir"));
    let nodes = Running::start_failover_cluster(&dirs.each_ref().map(|dir| dir.path() as &Path));
    nodes[0]
        .client()
        .register("t", TopicSettings { replicas: Some(1), ..TopicSettings::default() })
        .expect("is registered");
    let leader = nodes[0].broker().context.metadata.view(|state| state.named("t").last().leader).0 as usize - 1;
    let (mut deleting, mut writing) = (nodes[(leader + 1) % 3].client(), nodes[leader].client());
    writing.put("t", b"old").expect("is stored");
    let held = nodes[leader].stall_metadata();
    deleting.delete("t").expect("is deleted");
    let written = std::thread::spawn(move || writing.put("t", b"late"));
    std::thread::sleep(Duration::from_millis(100));
    drop(held);
    written.join().expect("no panic").expect_err("the topic is gone");
}
