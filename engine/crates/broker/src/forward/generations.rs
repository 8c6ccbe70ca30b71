//! Fences forwarded writes that the sender has abandoned but that may still arrive.
//!
//! **Invariant:** an abandoned write is never stored after a newer write from the same sender, even if the newer one
//! overtook it on another connection.
//!
//! Each write carries a *generation*, which the sender increments whenever it abandons a write to that node. Once the
//! receiver has seen a generation, it rejects all older ones. If the sender is still waiting for a write that is
//! rejected for this reason, it retries the write.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use walrus_common::types::NodeId;

/// The sender's side: the current generation of the writes to each node.
#[derive(Default)]
pub(crate) struct Generations {
    by_node: Mutex<HashMap<NodeId, u64>>,
}

/// A write in flight. Dropping it before [`PendingWrite::answered`] abandons the write.
pub(crate) struct PendingWrite<'a> {
    generations: &'a Generations,
    node_id: NodeId,
    /// The generation to send with the write.
    pub generation: u64,
    answered: bool,
}

impl Generations {
    /// Begins a write to a node.
    pub(crate) fn begin(&self, node_id: NodeId) -> PendingWrite<'_> {
        let generation = self.by_node.lock().get(&node_id).copied().unwrap_or(0);
        PendingWrite { generations: self, node_id, generation, answered: false }
    }
}

impl PendingWrite<'_> {
    /// Marks the write as complete: its response has arrived, so it is no longer in flight.
    pub(crate) fn answered(mut self) {
        self.answered = true;
    }
}

impl Drop for PendingWrite<'_> {
    fn drop(&mut self) {
        if !self.answered {
            let mut by_node = self.generations.by_node.lock();
            let current = by_node.entry(self.node_id).or_default();
            // Another abandoned write may have ended this generation already.
            *current = (*current).max(self.generation + 1);
        }
    }
}

/// The receiver's side: the newest generation seen from each incarnation of each node.
#[derive(Default)]
pub struct Senders {
    by_incarnation: Mutex<HashMap<(NodeId, u64), Arc<Sender>>>,
}

/// One incarnation of another node.
#[derive(Default)]
pub struct Sender {
    newest: RwLock<u64>,
}

impl Senders {
    /// Returns the entry that all connections of this incarnation share.
    pub fn get(&self, node_id: NodeId, incarnation_id: u64) -> Arc<Sender> {
        Arc::clone(self.by_incarnation.lock().entry((node_id, incarnation_id)).or_default())
    }
}

impl Sender {
    /// Admits a write of this generation. No newer generation is admitted while the guard is held. Returns `None` if a
    /// newer generation has been seen, so that the write may have been abandoned.
    pub fn enter(&self, generation: u64) -> Option<RwLockReadGuard<'_, u64>> {
        loop {
            let newest = self.newest.read();
            if *newest >= generation {
                return (*newest == generation).then_some(newest);
            }
            drop(newest);
            let mut newest = self.newest.write();
            *newest = (*newest).max(generation);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_abandoned_write_ends_the_generation_for_its_node() {
        let generations = Generations::default();
        generations.begin(NodeId(1)).answered();
        assert_eq!(generations.begin(NodeId(1)).generation, 0, "the first write got its response");
        // The write in the assertion above was abandoned.
        let (one, other) = (generations.begin(NodeId(1)), generations.begin(NodeId(1)));
        assert_eq!((one.generation, other.generation), (1, 1));
        drop(one);
        let after = generations.begin(NodeId(1));
        assert_eq!(after.generation, 2);
        drop(other);
        assert_eq!(generations.begin(NodeId(1)).generation, 2, "both were of the same generation");
        assert_eq!(generations.begin(NodeId(2)).generation, 0, "other nodes are unaffected");
        after.answered();
    }

    #[test]
    fn writes_of_an_older_generation_are_rejected() {
        let senders = Senders::default();
        assert!(senders.get(NodeId(1), 7).enter(0).is_some());
        assert!(senders.get(NodeId(1), 7).enter(2).is_some());
        assert!(senders.get(NodeId(1), 7).enter(1).is_none(), "an older generation must not follow a newer one");
        assert!(senders.get(NodeId(1), 7).enter(2).is_some());
        assert!(senders.get(NodeId(1), 8).enter(0).is_some(), "a new incarnation starts from 0");
    }
}
