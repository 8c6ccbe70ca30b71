//! A partition for the unit tests of this crate and of the crates above it.

use std::sync::Arc;

use walrus_metadata::state::{PartitionInfo, fixtures};

use super::Partition;
use super::activity::Activities;

/// Returns a partition with id 1 and one open segment, which no node has started to lead.
pub fn partition_named(name: &str) -> Arc<Partition> {
    Arc::new(Partition::new(
        &PartitionInfo { topic: name.into(), ..fixtures::partition() },
        &fixtures::topic_config(3),
        &Activities::default(),
    ))
}
