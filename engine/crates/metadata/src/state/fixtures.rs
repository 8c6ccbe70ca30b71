//! Metadata for the tests of this crate and of the crates above it. A test overrides the fields that it depends on.

use walrus_common::types::{AckPolicy, Durability, Rotation, split_partition};

use super::{Command, PartitionInfo, Placement, State, TopicConfig};

/// Returns the settings of a topic with one partition, segments of 10 records or 1,000 bytes, and no retention limit.
pub fn topic_config(replicas: u32) -> TopicConfig {
    TopicConfig {
        partitions: 1,
        rotation: Rotation::Always,
        compact: false,
        replicas,
        durability: Durability::PageCache,
        acks: AckPolicy::Quorum,
        segment_entries: 10,
        segment_bytes: 1000,
        retention_bytes: None,
        retention_ms: None,
    }
}

/// Returns the command that creates a topic with [`topic_config`], before the Raft leader has placed it.
pub fn create_topic(name: &str, replicas: u32) -> Command {
    let (config, placement) = (topic_config(replicas), Placement::default());
    Command::CreateTopic { name: name.into(), config, placement, others: Vec::new(), at_ms: 0 }
}

/// Returns a new partition with id 1 and three replicas. Its only segment is open and has not been placed.
pub fn partition() -> PartitionInfo {
    let mut state = State::default();
    state.apply(&create_topic("t", 3));
    state.named("t").clone()
}

impl State {
    /// Returns the partition with a name such as `orders` or `orders/3`. For tests: panics if there is none.
    #[track_caller]
    pub fn named(&self, name: &str) -> &PartitionInfo {
        let (topic, index) = split_partition(name);
        self.partition(topic, index).expect("the partition exists")
    }
}
