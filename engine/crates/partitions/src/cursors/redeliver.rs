//! Puts records back whose reader has died before it read them.
//!
//! The cursor goes back to the first of them, and remembers which later offsets it has delivered:
//!
//! ```text
//! before      0 1 2 3 4 5 6 7 │ 8 9      2 and 5 come back
//! after       0 1 │ 2 · · 5 · · 8 9      it skips 3..5 and 6..8
//! ```
//!
//! *Invariant:* every offset below a cursor, or in a range that it skips, has been handed out and has not come back.
//! Forgetting such a range therefore repeats records, and never loses one.

use std::cmp::Reverse;
use std::ops::Range;
use std::sync::Arc;

use walrus_common::collections::SortCold;
use walrus_common::types::Offset;

use super::NodeCursors;
use super::get::{CursorError, owns, set};
use crate::partition::Partition;

/// Maximum number of ranges that a cursor skips. They are part of the metadata.
const RANGES_MAX: usize = 2048;

/// Makes a group deliver the `unread` offsets again, which must be ordered by their starts. Returns once that is
/// committed. Offsets that the group is going to deliver anyway are ignored.
pub async fn redeliver(
    node: &NodeCursors,
    partition: &Arc<Partition>,
    group: &str,
    unread: &[Range<Offset>],
) -> Result<(), CursorError> {
    let cursors = partition.cursors();
    let Some(cursor) = cursors.find(group) else {
        // The group was deleted, or never committed. Either way it starts from the beginning.
        return if owns(node, partition, &cursors) { Ok(()) } else { Err(CursorError::NotHere) };
    };
    let mut position = cursor.position.lock().await;
    if !owns(node, partition, &cursors) {
        return Err(CursorError::NotHere);
    }

    let (offset, delivered) = rewind(position.at.offset, &position.delivered, unread);
    if offset == position.at.offset && delivered == position.delivered {
        return Ok(());
    }
    set(node, partition, group, &mut position, offset, delivered).await
}

/// Returns the offset of a cursor and the ranges that it skips, after `unread` has come back.
fn rewind(offset: Offset, delivered: &[Range<Offset>], unread: &[Range<Offset>]) -> (Offset, Vec<Range<Offset>>) {
    let mut unread = unread.iter().peekable();
    let mut kept = Vec::new();
    for Range { mut start, end } in std::iter::once(Offset(0)..offset).chain(delivered.iter().cloned()) {
        while start < end {
            while unread.next_if(|range| range.end <= start).is_some() {}
            let hole = unread.peek().map_or(end..end, |&range| range.clone());
            if hole.start > start {
                kept.push(start..hole.start.min(end));
            }
            start = hole.end;
        }
    }

    let has_prefix = kept.first().is_some_and(|first| first.start == Offset(0));
    let offset = if has_prefix { kept.remove(0).end } else { Offset(0) };
    if kept.len() > RANGES_MAX {
        kept.sort_cold_by_key(|range| Reverse(range.end - range.start));
        kept.truncate(RANGES_MAX);
        kept.sort_cold_by_key(|range| range.start);
    }
    (offset, kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the runs of set bits.
    fn ranges(bits: u32) -> Vec<Range<Offset>> {
        let offsets: Vec<u64> = (0..32).filter(|bit| bits >> bit & 1 == 1).collect();
        offsets.chunk_by(|a, b| a + 1 == *b).map(|run| Offset(run[0])..Offset(run[run.len() - 1] + 1)).collect()
    }

    fn cursor(delivered: u32) -> (Offset, Vec<Range<Offset>>) {
        (Offset(delivered.trailing_ones().into()), ranges(delivered & (delivered + 1)))
    }

    #[test]
    fn exactly_the_unread_offsets_are_delivered_again() {
        for delivered in 0..128 {
            let (offset, skipped) = cursor(delivered);
            for unread in 0..128 {
                assert_eq!(rewind(offset, &skipped, &ranges(unread)), cursor(delivered & !unread));
            }
        }
    }

    #[test]
    fn with_too_many_ranges_the_shortest_are_repeated() {
        let unread: Vec<_> = (0..3000).map(|number| Offset(2 * number)..Offset(2 * number + 1)).collect();
        let (offset, skipped) = rewind(Offset(1_000_000), &[], &unread);
        assert_eq!((offset, skipped.len()), (Offset(0), RANGES_MAX));
        assert_eq!(skipped.last(), Some(&(Offset(5999)..Offset(1_000_000))));
    }
}
