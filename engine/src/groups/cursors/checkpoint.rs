//! Commits of positions: all that have moved together, at most five times a second.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;
use tokio::time::Instant;
use walrus_common::platform::clock::now_ms;
use walrus_common::platform::lock::lock;
use walrus_metadata::state::{Command, CursorCommit, CursorMove, Outcome, SegmentAt};

use super::MOVES_MAX;
use crate::groups::Groups;
use crate::log::partition::Partition;
use crate::log::partition::cursors::{COMMIT_INTERVAL, Cursor, Position, in_metadata};
use crate::log::partition::read_ahead::ReadAhead;

/// A position on its way into metadata.
struct PendingMove {
    cursor: Arc<Cursor>,
    /// What is being committed.
    position: CursorMove,
}

/// Takes the positions of a topic that no commit holds yet. Hand them to [`settle`] afterwards.
async fn take_pending(topic: &Partition) -> Vec<PendingMove> {
    let mut pending = Vec::new();
    for cursor in topic.cursors().all() {
        let mut position = cursor.position.lock().await;
        if position.unsent_since.take().is_some() {
            position.at.used_ms = now_ms();
            let position = CursorMove { group: cursor.group.to_string(), cursor: position.at };
            pending.push(PendingMove { cursor: Arc::clone(&cursor), position });
        }
    }
    pending
}

/// Says what became of positions that were taken: committed, or to be tried again.
async fn settle(groups: &Groups, topic: &Partition, pending: Vec<PendingMove>, committed: bool) {
    let mut again = false;
    for PendingMove { cursor, position: sent } in pending {
        let mut position = cursor.position.lock().await;
        if position.at.generation != sent.cursor.generation {
            continue;
        }
        if committed {
            position.uncommitted_since = position.unsent_since;
            if position.unsent_since.is_none() {
                // It has stood still meanwhile, and may do so for long.
                position.ahead = ReadAhead::default();
            }
        } else {
            position.unsent_since = position.uncommitted_since;
            // The command may have been applied all the same; a newer generation tells.
            position.reload(in_metadata(&groups.log.metadata, topic.id, &cursor.group));
            if topic.chain().cursors_here {
                again |= position.unsent_since.is_some();
            } else {
                position.ahead = ReadAhead::default();
            }
        }
    }
    if again && let Some(topic) = groups.log.partitions.get(&topic.name).filter(|found| found.id == topic.id) {
        groups.committer.enqueue(&topic);
    }
}

/// Collects moved cursors and commits them in batches.
#[derive(Default)]
pub struct Committer {
    moved: Mutex<HashMap<u64, Arc<Partition>>>,
    wanted: Notify,
    /// Rings once positions were committed.
    pub(crate) committed: Notify,
}

impl Committer {
    /// A cursor of the topic has moved: it is committed soon.
    pub(crate) fn note_move(&self, topic: &Arc<Partition>, position: &mut Position) {
        if position.moved() {
            self.enqueue(topic);
        }
    }

    pub(crate) fn enqueue(&self, topic: &Arc<Partition>) {
        let mut moved = lock(&self.moved);
        if moved.is_empty() {
            self.wanted.notify_one();
        }
        moved.entry(topic.id).or_insert_with(|| Arc::clone(topic));
    }

    /// Commits as moves come, until the broker stops.
    pub async fn run(groups: Arc<Groups>) {
        let stopping = groups.log.shutdown.stopping();
        tokio::pin!(stopping);
        loop {
            tokio::select! {
                () = groups.committer.wanted.notified() => {}
                () = &mut stopping => return,
            }
            let next = Instant::now() + COMMIT_INTERVAL;
            commit_moved(&groups).await;
            tokio::time::sleep_until(next).await;
        }
    }
}

/// A topic, and the segment that was open when its moves were taken.
type Place = (Arc<Partition>, SegmentAt);

/// Commits everything that has moved, in as many commands as it takes.
pub async fn commit_moved(groups: &Arc<Groups>) {
    let topics = std::mem::take(&mut *lock(&groups.committer.moved));
    let mut moved = Vec::with_capacity(topics.len());
    for topic in topics.into_values() {
        let segment = topic.last_at();
        if topic.chain().cursors_here {
            let pending = take_pending(&topic).await;
            moved.push(((topic, segment), pending));
        } else {
            // The positions went into metadata together with the end of the segment.
            topic.cursors().drop_read_ahead();
        }
    }
    for list in cut(moved, MOVES_MAX) {
        commit(groups, list).await;
        groups.committer.committed.notify_waiters();
    }
    groups.committer.committed.notify_waiters();
}

/// Cuts lists into portions of at most `most` items each, in the order given.
fn cut<P: Clone, T>(lists: Vec<(P, Vec<T>)>, most: usize) -> Vec<Vec<(P, Vec<T>)>> {
    let mut portions = Vec::new();
    let (mut portion, mut room) = (Vec::new(), most);
    for (place, mut items) in lists {
        while !items.is_empty() {
            let rest = items.split_off(items.len().min(room));
            room -= items.len();
            portion.push((place.clone(), items));
            items = rest;
            if room == 0 {
                portions.push(std::mem::take(&mut portion));
                room = most;
            }
        }
    }
    if !portion.is_empty() {
        portions.push(portion);
    }
    portions
}

async fn commit(groups: &Arc<Groups>, list: Vec<(Place, Vec<PendingMove>)>) {
    let moves = |pending: &[PendingMove]| pending.iter().map(|pending| pending.position.clone()).collect();
    let commits =
        list.iter().map(|((_, segment), pending)| CursorCommit { segment: *segment, moves: moves(pending) }).collect();
    let outcome = groups.log.metadata.propose(Command::CommitCursors { commits }).await;
    let applied = match outcome {
        Ok(Outcome::Applied(applied)) => applied,
        Ok(_) => Vec::new(),
        Err(error) => {
            tracing::error!(%error, "reader positions could not be made durable");
            Vec::new()
        }
    };
    for (index, ((topic, _), pending)) in list.into_iter().enumerate() {
        settle(groups, &topic, pending, applied.get(index).copied().unwrap_or(false)).await;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use walrus_common::types::{Offset, SegmentUid};
    use walrus_metadata::state::CursorInfo;

    use super::*;

    #[test]
    fn lists_are_cut_into_portions_and_nothing_is_lost() {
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
        let segment = SegmentAt { uid: SegmentUid { partition_id: u64::MAX, number: u64::MAX }, epoch: u64::MAX };
        // The most that metadata take is 1 MiB; each move of a topic of its own is the worst case.
        let commits = vec![CursorCommit { segment, moves: vec![long] }; MOVES_MAX];
        let bytes = serde_json::to_vec(&Command::CommitCursors { commits }).unwrap().len();
        assert!(bytes < 1 << 19, "{bytes} bytes");
    }
}
