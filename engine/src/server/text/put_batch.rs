//! The `PUT`s of one read, grouped by topic, so that each topic gets one append.
//!
//! ```text
//! requests   a1 b1 a2 c1 a3            as they came
//! groups     a: 3, b: 1, c: 1          counted while parsing
//! slices     a1 a2 a3 │ b1 │ c1        one append each
//! ```
//! Everything here is reused from read to read; nothing is allocated for a record.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Weak};

use crate::groups::kafka;
use crate::log::partition::registry::PartitionRegistry;
use crate::log::partition::{Partition, Route};

/// Bytes that are read before replies are looked at again, if they are for many topics.
const GATHER_BYTES_MAX: usize = 4 << 20;
/// Appends that are larger than this on average gain little from waiting for more. (A write into the page
/// cache costs some microseconds, whatever its size, and more for each page that it begins.)
const APPEND_BYTES_SMALL: usize = 32 << 10;

/// What was read since replies were last looked at. Looking at replies writes what is pending, with one system call for
/// each topic, so small appends to many topics wait for more.
#[derive(Default)]
pub(super) struct Gathered {
    pub(super) bytes: usize,
    pub(super) appends: usize,
}

impl Gathered {
    /// Would the appends so far be written in pieces too small?
    pub(super) fn wants_more(&self) -> bool {
        self.bytes < GATHER_BYTES_MAX && self.bytes < self.appends * APPEND_BYTES_SMALL
    }
}

/// Topics that a connection remembers; when there are more, it starts anew.
const KNOWN_MAX: usize = 8192;
/// With so many it looks for the first time whether some were deleted.
const REVIEW_MIN: usize = 8;
/// Records for which a connection keeps memory while it is idle.
const KEPT_IDLE_MAX: usize = 8;
/// Topics that it remembers while it is idle.
const KNOWN_IDLE_MAX: usize = 1024;

/// A topic that this connection wrote to; or, for the time of a read, a name that nobody registered.
struct Known {
    name: Arc<str>,
    topic: Option<Arc<Partition>>,
    /// Its group in the current read, if `read` is the current read.
    group: u32,
    read: u64,
}

/// The records for one topic in one read.
pub struct Group {
    known: usize,
    /// How many records.
    pub count: u32,
    /// End of its slices, while they are being placed; afterwards the end for good.
    end: u32,
}

/// One record: its group, and where it lies in the read buffer.
struct Entry {
    group: u32,
    start: u32,
    end: u32,
}

/// Collects and groups.
#[derive(Default)]
pub struct Writes {
    /// Whose turn this connection is, in topics with several partitions.
    pub turn: usize,
    /// In topics with several partitions, the one that this connection writes to.
    chosen: HashMap<Arc<str>, Weak<Partition>>,
    known: Vec<Known>,
    by_name: HashMap<Arc<str>, usize>,
    /// With so many known topics it is time to look for deleted ones.
    review_at: usize,
    last: usize,
    read: u64,
    groups: Vec<Group>,
    entries: Vec<Entry>,
    slices: Vec<&'static [u8]>,
}

impl Writes {
    /// Of a connection whose `turn` it is, in topics with several partitions.
    pub fn new(turn: usize) -> Self {
        Writes { turn, ..Writes::default() }
    }

    /// Nothing was collected.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// How many records were collected.
    pub fn len(&self) -> u64 {
        self.entries.len() as u64
    }

    /// How many topics they are for.
    pub fn groups(&self) -> usize {
        self.groups.len()
    }

    /// The topic, or one of its partitions: always the same one, whoever leads it, so that the records of this connection
    /// keep their order. Returns `None` for unknown and internal topics; `find_or_create` has the error for those.
    pub fn pick(&mut self, topics: &PartitionRegistry, name: &str) -> Option<Arc<Partition>> {
        if let Some(chosen) = self.chosen.get(name).and_then(Weak::upgrade)
            && chosen.chain().route() != Route::Deleted
        {
            return Some(chosen);
        }
        let picked = topics.pick(name, self.turn).filter(|_| !kafka::is_internal(name))?;
        // Also in a topic with one partition: it may get more.
        if !name.contains('/') {
            if self.chosen.len() >= KNOWN_MAX {
                self.chosen.clear();
            }
            self.chosen.insert(name.into(), Arc::downgrade(&picked));
        }
        Some(picked)
    }

    /// Adds one record, which lies at `payload` in the read buffer.
    pub fn add(&mut self, topics: &PartitionRegistry, topic: &str, payload: Range<usize>) {
        let known = self.find(topics, topic);
        let group = self.group_of(known);
        self.groups[group as usize].count += 1;
        self.entries.push(Entry { group, start: payload.start as u32, end: payload.end as u32 });
    }

    /// The topic of a group, or the name that nobody registered.
    pub fn topic(&self, group: usize) -> Result<&Arc<Partition>, &str> {
        let known = &self.known[self.groups[group].known];
        known.topic.as_ref().ok_or(&known.name)
    }

    /// Looks a group's topic up again: it was deleted, or created just now.
    pub fn look_up_again(&mut self, topics: &PartitionRegistry, group: usize) {
        let known = self.groups[group].known;
        let name = Arc::clone(&self.known[known].name);
        self.known[known].topic = self.pick(topics, &name);
    }

    /// The records, those of one group side by side in the order of the requests.
    /// Give the list back with [`Writes::finish`].
    pub fn slices<'a>(&mut self, buffer: &'a [u8]) -> Vec<&'a [u8]> {
        let mut slices = recycle(std::mem::take(&mut self.slices));
        if let [_] = self.groups.as_slice() {
            slices.extend(self.entries.iter().map(|entry| &buffer[entry.start as usize..entry.end as usize]));
            self.groups[0].end = slices.len() as u32;
            return slices;
        }
        let mut end = 0;
        for group in &mut self.groups {
            // For now where it begins; each record that is placed moves it on.
            group.end = end;
            end += group.count;
        }
        slices.resize(self.entries.len(), &[]);
        for entry in &self.entries {
            let end = &mut self.groups[entry.group as usize].end;
            slices[*end as usize] = &buffer[entry.start as usize..entry.end as usize];
            *end += 1;
        }
        slices
    }

    /// Where a group's records lie in [`Writes::slices`].
    pub fn range(&self, group: usize) -> Range<usize> {
        let Group { count, end, .. } = self.groups[group];
        (end - count) as usize..end as usize
    }

    /// The group of each record in the order of the requests.
    pub fn order(&self) -> impl Iterator<Item = u32> + '_ {
        self.entries.iter().map(|entry| entry.group)
    }

    /// Forgets the records, keeps the memory.
    pub fn finish(&mut self, slices: Vec<&[u8]>) {
        self.slices = recycle(slices);
        // A client may invent names without end.
        let invented = self.groups.iter().any(|group| self.known[group.known].topic.is_none());
        if self.known.len() > KNOWN_MAX || invented || self.knows_deleted() {
            self.known.clear();
            self.by_name.clear();
            self.review_at = 0;
        }
        self.groups.clear();
        self.entries.clear();
        self.read += 1;
    }

    /// Is a deleted topic among the known ones? It would keep its segments in memory. Looks only each time that
    /// their number has doubled, and so costs no write anything.
    fn knows_deleted(&mut self) -> bool {
        if self.known.len() < self.review_at.max(REVIEW_MIN) {
            return false;
        }
        self.review_at = 2 * self.known.len();
        self.known.iter().filter_map(|known| known.topic.as_ref()).any(|topic| topic.chain().route() == Route::Deleted)
    }

    /// How many records each group has.
    pub fn counts(&self) -> impl ExactSizeIterator<Item = u32> + '_ {
        self.groups.iter().map(|group| group.count)
    }

    /// Gives memory back while the connection is idle.
    pub fn park(&mut self) {
        if self.entries.is_empty() {
            // At everyday load a connection is idle after each record: what a few of them take is kept.
            if self.entries.capacity() > KEPT_IDLE_MAX {
                self.entries = Vec::new();
                self.slices = Vec::new();
                self.groups = Vec::new();
            }
            if self.known.capacity() > KNOWN_IDLE_MAX {
                self.known = Vec::new();
                self.by_name = HashMap::new();
                self.review_at = 0;
            }
        }
    }

    fn find(&mut self, topics: &PartitionRegistry, name: &str) -> usize {
        // Producers tend to stay with one topic.
        if self.known.get(self.last).is_some_and(|known| &*known.name == name && known.topic.is_some()) {
            return self.last;
        }
        self.last = match self.by_name.get(name) {
            Some(&known) => known,
            None => self.remember(name),
        };
        if self.known[self.last].topic.is_none() {
            self.known[self.last].topic = self.pick(topics, name);
        }
        self.last
    }

    fn remember(&mut self, name: &str) -> usize {
        let name: Arc<str> = name.into();
        self.by_name.insert(Arc::clone(&name), self.known.len());
        self.known.push(Known { name, topic: None, group: 0, read: u64::MAX });
        self.known.len() - 1
    }

    fn group_of(&mut self, known: usize) -> u32 {
        let next = self.groups.len() as u32;
        let topic = &mut self.known[known];
        if topic.read != self.read {
            topic.read = self.read;
            topic.group = next;
            self.groups.push(Group { known, count: 0, end: 0 });
        }
        topic.group
    }
}

/// The same memory for slices of another buffer. The list is emptied, so nothing is converted;
/// collecting in place keeps the allocation.
fn recycle<'b>(mut slices: Vec<&[u8]>) -> Vec<&'b [u8]> {
    slices.clear();
    let nothing: &'b [u8] = &[];
    slices.into_iter().map(|_| nothing).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::partition::AppendState;
    use crate::log::partition::tests::partition_named;

    #[test]
    fn records_are_grouped_by_topic_in_the_order_of_the_requests() {
        let topics = PartitionRegistry::default();
        let mut writes = Writes::default();
        let buffer = b"a1b1a2c1a3";
        for _ in 0..2 {
            for (index, topic) in ["a", "b", "a", "c", "a"].into_iter().enumerate() {
                writes.add(&topics, topic, 2 * index..2 * index + 2);
            }
            let slices = writes.slices(buffer);
            let grouped: Vec<Vec<&[u8]>> =
                (0..writes.groups()).map(|group| slices[writes.range(group)].to_vec()).collect();
            assert_eq!(
                grouped,
                [vec![b"a1", b"a2", b"a3"], vec![b"b1"], vec![b"c1"]]
                    .map(|group| group.into_iter().map(|r| &r[..]).collect::<Vec<_>>())
            );
            assert_eq!(writes.order().collect::<Vec<_>>(), [0, 1, 0, 2, 0]);
            assert_eq!(writes.topic(1).err(), Some("b"));
            writes.finish(slices);
        }
    }

    #[test]
    fn names_that_nobody_registered_are_forgotten() {
        let topics = PartitionRegistry::default();
        let mut writes = Writes::default();
        writes.add(&topics, "invented", 0..1);
        let slices = writes.slices(b"x");
        assert_eq!(writes.topic(0).err(), Some("invented"));
        writes.finish(slices);
        assert!(writes.known.is_empty() && writes.by_name.is_empty());
    }

    #[test]
    fn deleted_topics_are_forgotten() {
        let topics = PartitionRegistry::default();
        let mut writes = Writes::default();
        for number in 0..1000 {
            let topic = partition_named(&format!("t{number}"));
            topics.insert(&topic);
            writes.add(&topics, &topic.name, 0..1);
            let slices = writes.slices(b"x");
            writes.finish(slices);
            topics.remove(&topic);
            topic.change(|chain| chain.writing = AppendState::Deleted);
            assert!(writes.known.len() <= REVIEW_MIN, "{} are known", writes.known.len());
        }
    }

    #[test]
    fn the_list_of_slices_keeps_its_memory() {
        let list: Vec<&[u8]> = Vec::with_capacity(100);
        assert!(recycle(list).capacity() >= 100);
    }

    #[test]
    fn only_small_appends_wait_for_more_and_not_for_ever() {
        let gathered = |bytes, appends| Gathered { bytes, appends };
        assert!(!gathered(0, 0).wants_more(), "nothing was read: replies come first");
        assert!(gathered(256 << 10, 1000).wants_more(), "a few records for each of many topics");
        assert!(gathered(256 << 10, 10).wants_more(), "a few dozen records for each of some topics");
        assert!(!gathered(256 << 10, 8).wants_more(), "each append is worth a write");
        assert!(!gathered(GATHER_BYTES_MAX, 1_000_000).wants_more(), "replies may not wait for ever");
    }
}
