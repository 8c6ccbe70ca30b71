//! The reads that the [relay](super::relay) has started before their consumers asked.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use tokio::sync::oneshot;
use walrus_common::types::{Offset, PartitionId};
use walrus_store::RecordBytes;

type Position = (PartitionId, Offset);

#[derive(Default)]
pub(crate) struct RelayedReads {
    started: Mutex<BTreeMap<Position, Started>>,
    /// The partitions that get no read-ahead for now.
    paused: Mutex<BTreeSet<PartitionId>>,
}

pub(super) struct Started {
    pub(super) max_bytes: usize,
    /// The number of swaps in the chain when the read started.
    pub(super) swaps: u64,
    /// The offset after the records, their number, and their batches.
    pub(super) records: oneshot::Receiver<(Offset, u64, Vec<RecordBytes>)>,
    /// Dropping this releases the memory.
    pub(super) _wanted: oneshot::Sender<()>,
}

impl RelayedReads {
    /// Returns false if the partition is paused, or the position has a read already.
    pub(super) fn insert(&self, position: Position, read: Started) -> bool {
        let mut started = self.started.lock();
        match started.entry(position) {
            Entry::Vacant(entry) if !self.paused.lock().contains(&position.0) => entry.insert(read),
            _ => return false,
        };
        true
    }

    pub(super) fn remove(&self, position: Position) -> Option<Started> {
        self.started.lock().remove(&position)
    }

    /// Returns false if the partition is paused already.
    pub(super) fn pause(&self, partition_id: PartitionId) -> bool {
        self.paused.lock().insert(partition_id)
    }

    pub(super) fn resume(&self, partition_id: PartitionId) {
        self.paused.lock().remove(&partition_id);
    }
}
