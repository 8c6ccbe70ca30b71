//! A queue that shares a stream's bytes equally among the segments that have something to send.
//!
//! The algorithm is self-clocked fair queueing (Golestani, "A Self-Clocked Fair Queueing Scheme for Broadband
//! Applications", INFOCOM 1994). Each item gets a tag: its size, plus the tag of its segment's previous item, or of the
//! item that left last if there is none. Items leave in the order of their tags. A segment's items thus stay in order,
//! and a small item of a quiet segment passes the backlog of a loud one.

use std::cmp::Ordering;
use std::collections::{BinaryHeap, HashMap};

use walrus_common::types::SegmentUid;

/// The segment that an item belongs to, or `None` for the messages that concern the whole stream.
pub(super) type Flow = Option<SegmentUid>;

#[derive(Debug)]
pub(super) struct FairQueue<T> {
    entries: BinaryHeap<Entry<T>>,
    /// The tag of the last item of each flow that has any.
    last_tags: HashMap<Flow, u64>,
    /// The tag of the item that left last.
    clock: u64,
    pushed: u64,
}

#[derive(Debug)]
struct Entry<T> {
    tag: u64,
    /// Orders equal tags by arrival.
    number: u64,
    flow: Flow,
    item: T,
}

impl<T> Ord for Entry<T> {
    /// Reverses the order, because the heap yields its greatest entry.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.tag, other.number).cmp(&(self.tag, self.number))
    }
}

impl<T> PartialOrd for Entry<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> PartialEq for Entry<T> {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl<T> Eq for Entry<T> {}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        FairQueue { entries: BinaryHeap::new(), last_tags: HashMap::new(), clock: 0, pushed: 0 }
    }
}

impl<T> FairQueue<T> {
    /// Adds an item that will take `bytes` on the stream.
    pub(super) fn push(&mut self, flow: Flow, bytes: usize, item: T) {
        assert!(bytes > 0, "the tags of a flow must rise");
        let tag = self.last_tags.entry(flow).or_insert(self.clock);
        *tag += bytes as u64;

        self.pushed += 1;
        self.entries.push(Entry { tag: *tag, number: self.pushed, flow, item });
    }

    /// Takes the item whose turn it is.
    pub(super) fn pop(&mut self) -> Option<T> {
        let Entry { tag, flow, item, .. } = self.entries.pop()?;
        self.clock = tag;
        if self.last_tags.get(&flow) == Some(&tag) {
            self.last_tags.remove(&flow);
        }
        Some(item)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns about how many bytes a segment has queued, or `None` if it has no item.
    pub(super) fn bytes_of(&self, uid: SegmentUid) -> Option<usize> {
        self.last_tags.get(&Some(uid)).map(|tag| (tag - self.clock) as usize)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use walrus_common::types::PartitionId;

    use super::*;

    fn uid(partition: u64) -> SegmentUid {
        SegmentUid { partition_id: PartitionId(partition), number: 1 }
    }

    #[test]
    fn a_quiet_segment_passes_the_backlog_of_a_loud_one() {
        let mut queue = FairQueue::default();
        (0..4).for_each(|_| queue.push(Some(uid(1)), 1000, "loud"));
        assert_eq!(queue.pop(), Some("loud"));

        queue.push(Some(uid(2)), 10, "quiet");
        assert_eq!([uid(1), uid(2), uid(3)].map(|uid| queue.bytes_of(uid)), [Some(3000), Some(10), None]);
        assert_eq!(queue.pop(), Some("quiet"));
        assert_eq!(queue.bytes_of(uid(2)), None);
    }

    #[test]
    fn small_items_do_not_starve_a_large_one() {
        let mut queue = FairQueue::default();
        queue.push(Some(uid(1)), 1000, true);
        let is_large_next = |_: &u32| {
            queue.push(Some(uid(2)), 10, false);
            queue.pop() == Some(true)
        };
        assert_eq!((0..1000).find(is_large_next), Some(99));
    }

    proptest! {
        #[test]
        fn each_segment_keeps_its_order(steps in proptest::collection::vec((0u64..4, 1usize..50, any::<bool>()), 0..99)) {
            let mut queue = FairQueue::default();
            let mut taken = Vec::new();
            for (number, (partition, bytes, pops)) in steps.iter().enumerate() {
                queue.push(Some(uid(*partition)), *bytes, (*partition, number));
                if *pops {
                    taken.extend(queue.pop());
                }
            }
            taken.extend(std::iter::from_fn(|| queue.pop()));

            prop_assert_eq!(taken.len(), steps.len());
            prop_assert!(queue.last_tags.is_empty());
            for partition in 0..4 {
                prop_assert!(taken.iter().filter(|(of, _)| *of == partition).is_sorted());
            }
        }
    }
}
