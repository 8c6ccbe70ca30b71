//! The cursors of the text protocol's groups, and the commands that move them.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use walrus_common::types::Offset;

use super::{CursorCommit, CursorMove, Outcome, PartitionInfo, Phase, SegmentAt, State};

/// The committed position of a consumer group in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CursorInfo {
    /// Next offset to deliver.
    pub offset: Offset,
    /// Incremented by every `Seek`. Within a generation the offset only advances.
    pub generation: u64,
    /// When the group was last seen in use, in milliseconds since the Unix epoch by the partition leader's clock. 0 if
    /// unknown.
    pub used_ms: u64,
}

impl State {
    pub(super) fn commit_cursors(&mut self, commit: &CursorCommit) -> bool {
        let Some(partition) = self.last_at(commit.segment) else { return false };
        if partition.last().phase != Phase::Open {
            return false;
        }
        // Only the leader knows where the open segment ends, so no upper bound can be checked here.
        move_cursors(partition, &commit.moves, Offset(u64::MAX));
        // Report failure if a `Seek` has changed a cursor's generation, so that the leader reloads it.
        commit.moves.iter().all(|moved| partition.cursor(&moved.group).generation == moved.cursor.generation)
    }

    pub(super) fn delete_groups(&mut self, segment: SegmentAt, groups: &[CursorMove]) -> Outcome {
        let Some(partition) = self.last_at(segment).filter(|partition| partition.last().phase == Phase::Open) else {
            return Outcome::Stale;
        };
        let delete = |CursorMove { group, cursor }: &CursorMove| {
            let meant = partition.cursors.get(group) == Some(cursor);
            if meant {
                partition.cursors.remove(group);
                partition.delivered.remove(group);
                partition.first_generation = partition.first_generation.max(cursor.generation + 1);
            }
            meant
        };
        Outcome::Applied(groups.iter().map(delete).collect())
    }

    pub(super) fn seek(
        &mut self,
        segment: SegmentAt,
        group: &str,
        generation: u64,
        offset: Offset,
        delivered: &[Range<Offset>],
    ) -> Outcome {
        let Some(partition) = self.last_at(segment) else { return Outcome::Stale };
        let current = partition.cursor(group);
        if partition.last().phase != Phase::Open || current.generation != generation {
            return Outcome::Stale;
        }
        partition.cursors.insert(group.to_owned(), CursorInfo { offset, generation: generation + 1, ..current });
        if delivered.is_empty() {
            partition.delivered.remove(group);
        } else {
            partition.delivered.insert(group.to_owned(), delivered.to_vec());
        }
        Outcome::Applied(vec![true])
    }
}

/// Applies cursor updates. Within its generation a cursor only advances, and never beyond `limit`. An update with an
/// unchanged offset still refreshes `used_ms`.
pub(super) fn move_cursors(partition: &mut PartitionInfo, moves: &[CursorMove], limit: Offset) {
    for CursorMove { group, cursor } in moves {
        let current = partition.cursor(group);
        let advances = cursor.offset > current.offset && cursor.offset <= limit;
        let stays = cursor.offset == current.offset && partition.cursors.contains_key(group);
        if cursor.generation == current.generation && (advances || stays) {
            partition.cursors.insert(group.clone(), *cursor);
            if partition.delivered.get(group).is_some_and(|ranges| ranges.iter().all(|it| it.end <= cursor.offset)) {
                partition.delivered.remove(group);
            }
        }
    }
}
