//! Commits cursor positions to the metadata in batches, at most five times per second.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use walrus_common::platform::clock::now_ms;
use walrus_common::types::PartitionId;
use walrus_metadata::state::{Command, CursorCommit, CursorMove, Outcome, SegmentAt};

use super::get::MOVES_MAX;
use crate::cursors::NodeCursors;
use crate::partition::Partition;
use crate::partition::cursors::{COMMIT_INTERVAL, Cursor, Position};
use crate::partition::read_ahead::ReadAhead;

/// A cursor position whose commit is in flight.
struct PendingMove {
    cursor: Arc<Cursor>,
    position: CursorMove,
}

/// Collects the partition's positions that have changed since they were last proposed. The caller must pass them to
/// [`complete_commit`] once the outcome is known.
async fn take_pending(partition: &Partition) -> Vec<PendingMove> {
    let mut pending = Vec::new();
    for cursor in partition.cursors().all() {
        let mut position = cursor.position.lock().await;
        if position.unsent_since.take().is_some() {
            position.at.used_ms = now_ms();
            let position = CursorMove { group: cursor.group.to_string(), cursor: position.at };
            pending.push(PendingMove { cursor: Arc::clone(&cursor), position });
        }
    }
    pending
}

/// Applies the outcome of a commit to its cursors, and schedules a retry if it failed.
async fn complete_commit(node: &NodeCursors, partition: &Partition, pending: Vec<PendingMove>, committed: bool) {
    let mut again = false;
    for PendingMove { cursor, position: sent } in pending {
        let mut position = cursor.position.lock().await;
        if position.at.generation != sent.cursor.generation {
            continue;
        }

        if committed {
            position.uncommitted_since = position.unsent_since;
            if position.unsent_since.is_none() {
                // The cursor was idle during the commit and may stay idle, so release its read-ahead memory.
                position.ahead = ReadAhead::default();
            }
        } else {
            position.unsent_since = position.uncommitted_since;
            // The command may have been applied despite the error. The metadata then has a newer generation.
            position.reload(&node.log.context().metadata, partition.id, &cursor.group);
            if partition.owns_cursors() {
                again |= position.unsent_since.is_some();
            } else {
                position.ahead = ReadAhead::default();
            }
        }
    }

    if again
        && let Some(partition) = node.log.partitions().get(&partition.name).filter(|found| found.id == partition.id)
    {
        node.committer.enqueue(&partition);
    }
}

/// Collects moved cursors and commits them in batches.
#[derive(Default)]
pub struct Committer {
    moved: Mutex<HashMap<PartitionId, Arc<Partition>>>,
    wanted: Notify,
    /// Notified after each commit attempt.
    pub(super) committed: Notify,
}

impl Committer {
    /// Records that a cursor has moved, and schedules a commit.
    pub(crate) fn record_move(&self, partition: &Arc<Partition>, position: &mut Position) {
        if position.moved() {
            self.enqueue(partition);
        }
    }

    pub(crate) fn enqueue(&self, partition: &Arc<Partition>) {
        let mut moved = self.moved.lock();
        if moved.is_empty() {
            self.wanted.notify_one();
        }
        moved.entry(partition.id).or_insert_with(|| Arc::clone(partition));
    }

    /// Commits moved cursors until the broker stops.
    pub async fn run(node: Arc<NodeCursors>) {
        let stopping = node.log.context().shutdown.stopping();
        tokio::pin!(stopping);
        loop {
            tokio::select! {
                () = node.committer.wanted.notified() => {}
                () = &mut stopping => return,
            }
            let next = Instant::now() + COMMIT_INTERVAL;
            commit_moved(&node).await;
            tokio::time::sleep_until(next).await;
        }
    }
}

/// A partition, and the segment that was open when its positions were collected.
type CommitTarget = (Arc<Partition>, SegmentAt);

/// Commits all moved cursors, at most [`MOVES_MAX`] per command.
pub async fn commit_moved(node: &Arc<NodeCursors>) {
    let partitions = std::mem::take(&mut *node.committer.moved.lock());
    let mut moved = Vec::with_capacity(partitions.len());
    for partition in partitions.into_values() {
        let segment = partition.last_at();
        if partition.owns_cursors() {
            let pending = take_pending(&partition).await;
            moved.push(((partition, segment), pending));
        } else {
            // The command that seals the segment carries these positions.
            partition.cursors().drop_read_ahead();
        }
    }
    for list in cut(moved, MOVES_MAX) {
        commit(node, list).await;
        node.committer.committed.notify_waiters();
    }
    node.committer.committed.notify_waiters();
}

/// Splits keyed lists into chunks of at most `most` items in total, preserving their order.
fn cut<P: Clone, T>(lists: Vec<(P, Vec<T>)>, most: usize) -> Vec<Vec<(P, Vec<T>)>> {
    let mut portions = Vec::new();
    let mut portion = Vec::new();
    let mut remaining = most;
    for (key, mut items) in lists {
        while !items.is_empty() {
            let rest = items.split_off(items.len().min(remaining));
            remaining -= items.len();
            portion.push((key.clone(), items));
            items = rest;
            if remaining == 0 {
                portions.push(std::mem::take(&mut portion));
                remaining = most;
            }
        }
    }

    if !portion.is_empty() {
        portions.push(portion);
    }
    portions
}

async fn commit(node: &Arc<NodeCursors>, list: Vec<(CommitTarget, Vec<PendingMove>)>) {
    let moves = |pending: &[PendingMove]| pending.iter().map(|pending| pending.position.clone()).collect();
    let commits =
        list.iter().map(|((_, segment), pending)| CursorCommit { segment: *segment, moves: moves(pending) }).collect();
    let outcome = node.log.context().metadata.propose(Command::CommitCursors { commits }).await;
    let applied = match outcome {
        Ok(Outcome::Applied(applied)) => applied,
        Ok(_) => Vec::new(),
        Err(error) => {
            tracing::error!(%error, "failed to commit cursor positions");
            Vec::new()
        }
    };
    for (index, ((partition, _), pending)) in list.into_iter().enumerate() {
        complete_commit(node, &partition, pending, applied.get(index).copied().unwrap_or(false)).await;
    }
}

#[cfg(test)]
mod tests {
    use walrus_common::types::{Epoch, Offset, SegmentUid};
    use walrus_metadata::state::CursorInfo;

    use super::*;

    #[test]
    fn lists_are_split_into_chunks_without_losing_items() {
        let lists = vec![("a", vec![1, 2]), ("b", vec![]), ("c", vec![3, 4, 5, 6, 7]), ("d", vec![8])];
        let cut = cut(lists, 3);
        assert_eq!(
            cut,
            [vec![("a", vec![1, 2]), ("c", vec![3])], vec![("c", vec![4, 5, 6])], vec![("c", vec![7]), ("d", vec![8])],]
        );
    }

    #[test]
    fn a_commit_is_small_enough_for_metadata() {
        let long = CursorMove {
            group: "g".repeat(249),
            cursor: CursorInfo { offset: Offset(u64::MAX), generation: u64::MAX, used_ms: u64::MAX },
        };
        let segment =
            SegmentAt { uid: SegmentUid { partition_id: PartitionId(u64::MAX), number: u64::MAX }, epoch: Epoch::MAX };
        // A metadata command is limited to 1 MiB. In the worst case, each move belongs to a different partition.
        let commits = vec![CursorCommit { segment, moves: vec![long] }; MOVES_MAX];
        let bytes = serde_json::to_vec(&Command::CommitCursors { commits }).unwrap().len();
        assert!(bytes < 1 << 19, "{bytes} bytes");
    }
}
