//! Reads the JSON events that earlier versions stored in records without a key.

use serde::{Deserialize, Serialize};
use walrus_common::types::PartitionId;
use walrus_metadata::state::State;

use super::{Assignment, Committed, Event, StoredOffset, TopicPartition};

#[derive(Serialize, Deserialize)]
pub(in crate::groups) enum LegacyEvent {
    Committed { group: String, offsets: Vec<(PartitionId, Committed)> },
    Assigned { group: String, assignment: Assignment },
    Deleted { group: String },
}

impl LegacyEvent {
    /// Converts an event that was appended at `time_ms`. Drops the offsets of partitions that no longer exist.
    pub(in crate::groups) fn convert(self, time_ms: u64, metadata: &State) -> Vec<Event> {
        match self {
            LegacyEvent::Committed { group, offsets } => {
                let convert = |(partition_id, committed): (PartitionId, Committed)| {
                    let partition = TopicPartition::of(metadata, partition_id)?;
                    let offset = StoredOffset::new(partition_id, committed, time_ms);
                    Some(Event::Offset { group: group.clone(), partition, offset })
                };
                offsets.into_iter().filter_map(convert).collect()
            }
            LegacyEvent::Assigned { group, assignment } => {
                vec![Event::Assigned { group, assignment: Assignment { time_ms, ..assignment } }]
            }
            LegacyEvent::Deleted { group } => vec![Event::Deleted { group }],
        }
    }
}
