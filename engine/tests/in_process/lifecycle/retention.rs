//! Rollovers by age and the passes of compaction and offloading do not starve each other.

use std::sync::Arc;

use tempfile::tempdir;
use walrus_bucket::Bucket;
use walrus_bucket::memory::MemoryObjects;
use walrus_common::types::TopicSettings;
use walrus_metadata::state::{Command, ConfigChange, PartitionInfo, TopicInfo};

use crate::nodes::{RECORDS, Running, eventually};

fn info(node: &Running, topic: &str) -> PartitionInfo {
    node.context().metadata.view(|state| state.named(topic).clone())
}

fn set(node: &Running, topic: &str, settings: &[(&str, &str)]) {
    let TopicInfo { id, configured, mut config, .. } =
        node.context().metadata.view(|state| state.topics[topic].clone());
    settings.iter().for_each(|(name, value)| config.set(name, Some(value)));
    let changes = vec![ConfigChange::Replace(Box::new(config))];
    let command = Command::ConfigureTopic { name: topic.into(), id, configured, changes };
    node.context().metadata.propose_blocking(command).expect("is committed");
    node.runtime.block_on(node.log().wait_reconciled());
}

/// Lets the open segment reach its age limit while the pass that `settings` cause cannot list the producers.
fn check_that_a_rollover_waits_for_the_listing(settings: &[(&str, &str)]) {
    let dir = tempdir().expect("a directory");
    let node = Running::start_tiered(dir.path(), Bucket::new("memory:", Arc::new(MemoryObjects::default())));
    let mut client = node.client();
    for topic in ["t", "control"] {
        // Tiering would lower the default size, and that alone rolls the segment over.
        client
            .register(topic, TopicSettings { segment_bytes: Some(1 << 20), ..TopicSettings::default() })
            .expect("is registered");
        (0..=RECORDS).for_each(|_| client.put(topic, b"value").expect("is stored"));
    }
    let has_rolled_over = |topic| info(&node, topic).last().base_offset.0 > RECORDS;

    let partition = node.log().partitions().get("t").expect("exists");
    let stall = partition.stall_producer_replay();
    set(&node, "t", settings);
    eventually("a pass has the claim", || info(&node, "t").compaction.claim.is_some());
    set(&node, "t", &[("segment.ms", "1")]);
    set(&node, "control", &[("segment.ms", "1")]);
    eventually("retention has seen the age limits", || has_rolled_over("control"));
    assert!(!has_rolled_over("t"));

    drop(stall);
    eventually("the segment rolls over", || has_rolled_over("t"));
}

#[test]
fn a_rollover_by_age_waits_until_compaction_has_listed_the_producers() {
    check_that_a_rollover_waits_for_the_listing(&[("cleanup.policy", "compact")]);
}

#[test]
fn a_rollover_by_age_waits_until_an_eviction_has_listed_the_producers() {
    check_that_a_rollover_waits_for_the_listing(&[("remote.storage.enable", "true"), ("local.retention.bytes", "0")]);
}
