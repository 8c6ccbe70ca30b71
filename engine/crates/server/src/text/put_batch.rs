//! Groups the `PUT`s of one socket read by topic, so that each topic needs only one append.
//!
//! ```text
//! requests   a1 b1 a2 c1 a3            in arrival order
//! groups     a: 3, b: 1, c: 1          counted while parsing
//! slices     a1 a2 a3 │ b1 │ c1        one append each
//! ```
//! `orders` and `orders/0` may be the same partition, whose records two groups would reorder. So a batch never has a
//! topic's name together with that of one of its partitions.
//!
//! All buffers are reused across reads, so there is no allocation per record.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Weak};

use walrus_coordinators::internal_topic::is_internal;
use walrus_partitions::partition::registry::PartitionRegistry;
use walrus_partitions::partition::{Partition, Route};

/// Maximum input that is read before replies are processed again.
const GATHER_BYTES_MAX: usize = 4 << 20;
/// Average append size above which reading more input first gains little. A page-cache write costs a few microseconds
/// regardless of its size, plus a cost for each new page.
const APPEND_BYTES_SMALL: usize = 32 << 10;

/// The input that was read since replies were last processed. Processing replies writes the pending appends with one
/// system call per partition, so it pays to gather more input first if the appends are small.
#[derive(Default)]
pub(super) struct Gathered {
    pub(super) bytes: usize,
    pub(super) appends: usize,
}

impl Gathered {
    /// Returns true if the appends so far are too small to be written efficiently.
    pub(super) fn wants_more(&self) -> bool {
        self.bytes < GATHER_BYTES_MAX && self.bytes < self.appends * APPEND_BYTES_SMALL
    }
}

/// Maximum number of topics in a connection's cache. A larger cache is cleared.
const CACHED_TOPICS_MAX: usize = 8192;
/// Cache size at which the first sweep for deleted topics runs.
const SWEEP_MIN: usize = 8;
/// Maximum record capacity that an idle connection keeps.
const IDLE_RECORDS_MAX: usize = 8;
/// Maximum topic cache capacity that an idle connection keeps.
const IDLE_CACHED_TOPICS_MAX: usize = 1024;

/// A topic that this connection has written to. An unknown topic has no partition and is cached only for one read.
struct CachedTopic {
    name: Arc<str>,
    partition: Option<Arc<Partition>>,
    /// Index of the topic's group. Valid only if `read` is the current read.
    group: u32,
    read: u64,
    /// For the name of a partition: the index of its topic's entry.
    topic: Option<usize>,
    /// For the name of a topic: the last read that has named one of its partitions.
    partition_read: u64,
}

/// The records for one topic in one read.
pub(crate) struct PutGroup {
    cached: usize,
    /// Number of records.
    pub count: u32,
    /// End of the group's range in the slice list. [`PutBatch::slices`] uses it as a cursor while it fills the list.
    end: u32,
}

/// One record: its group and its byte range in the read buffer.
struct Entry {
    group: u32,
    start: u32,
    end: u32,
}

/// The `PUT`s of the current read, and a cache that maps topic names to partitions.
#[derive(Default)]
pub(crate) struct PutBatch {
    /// Selects this connection's partition in topics that have several.
    pub turn: usize,
    /// The partition that this connection writes to in each topic.
    chosen: HashMap<Arc<str>, Weak<Partition>>,
    cached: Vec<CachedTopic>,
    by_name: HashMap<Arc<str>, usize>,
    /// Cache size at which the next sweep for deleted topics runs.
    sweep_at: usize,
    last: usize,
    read: u64,
    groups: Vec<PutGroup>,
    entries: Vec<Entry>,
    slices: Vec<&'static [u8]>,
}

impl PutBatch {
    /// Creates an empty batch. `turn` selects the partition in topics that have several.
    pub(crate) fn new(turn: usize) -> Self {
        PutBatch { turn, ..PutBatch::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the number of records.
    pub(crate) fn len(&self) -> u64 {
        self.entries.len() as u64
    }

    /// Returns the number of groups, one per topic.
    pub(crate) fn groups(&self) -> usize {
        self.groups.len()
    }

    /// Returns the partition that this connection writes to for `name`. The choice is sticky across leader changes, so
    /// that the connection's records stay in order. Returns `None` for unknown and internal topics; `find_or_create`
    /// returns the error for those.
    pub(crate) fn pick(&mut self, partitions: &PartitionRegistry, name: &str) -> Option<Arc<Partition>> {
        if let Some(chosen) = self.chosen.get(name).and_then(Weak::upgrade)
            && chosen.route() != Route::Deleted
        {
            return Some(chosen);
        }
        // A choice that cannot be remembered must be the same each time.
        let has_room = self.chosen.len() < CACHED_TOPICS_MAX || self.chosen.contains_key(name);
        let picked = if has_room { partitions.pick(name, self.turn) } else { partitions.get(name) };
        let picked = picked.filter(|_| !is_internal(name))?;
        // Remember the choice even if the topic has only one partition. If more are added, the connection must stay
        // with this one to keep its records in order.
        if has_room && !name.contains('/') {
            self.chosen.insert(name.into(), Arc::downgrade(&picked));
        }
        Some(picked)
    }

    /// Adds one record, whose payload is at `payload` in the read buffer. Returns false instead if the earlier records
    /// must be stored first.
    pub(crate) fn add(&mut self, partitions: &PartitionRegistry, name: &str, payload: Range<usize>) -> bool {
        let cached = self.find(partitions, name);
        let Some(group) = self.group_of(cached) else { return false };
        self.groups[group as usize].count += 1;
        self.entries.push(Entry { group, start: payload.start as u32, end: payload.end as u32 });
        true
    }

    /// Returns the topic or partition that a group's requests name.
    pub(crate) fn name(&self, group: usize) -> &str {
        &self.cached[self.groups[group].cached].name
    }

    /// Returns a group's partition, or the topic name if the topic is unknown.
    pub(crate) fn partition(&self, group: usize) -> Result<&Arc<Partition>, &str> {
        let cached = &self.cached[self.groups[group].cached];
        cached.partition.as_ref().ok_or(&cached.name)
    }

    /// Resolves a group's partition again after its topic was deleted or created.
    pub(crate) fn look_up_again(&mut self, partitions: &PartitionRegistry, group: usize) {
        let cached = self.groups[group].cached;
        let name = Arc::clone(&self.cached[cached].name);
        self.cached[cached].partition = self.pick(partitions, &name);
    }

    /// Returns the payloads ordered by group, and within a group by request. Pass the list to [`PutBatch::finish`]
    /// afterwards, so that it is reused.
    pub(crate) fn slices<'a>(&mut self, buffer: &'a [u8]) -> Vec<&'a [u8]> {
        let mut slices = recycle(std::mem::take(&mut self.slices));
        if let [_] = self.groups.as_slice() {
            slices.extend(self.entries.iter().map(|entry| &buffer[entry.start as usize..entry.end as usize]));
            self.groups[0].end = slices.len() as u32;
            return slices;
        }
        let mut end = 0;
        for group in &mut self.groups {
            // Start at the group's first slot. Each record that is placed advances the cursor.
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

    /// Returns the range of a group's records in [`PutBatch::slices`].
    pub(crate) fn range(&self, group: usize) -> Range<usize> {
        let PutGroup { count, end, .. } = self.groups[group];
        (end - count) as usize..end as usize
    }

    /// Returns the group of each record, in request order.
    pub(crate) fn order(&self) -> impl Iterator<Item = u32> + '_ {
        self.entries.iter().map(|entry| entry.group)
    }

    /// Clears the batch for the next read and keeps its allocations.
    pub(crate) fn finish(&mut self, slices: Vec<&[u8]>) {
        self.slices = recycle(slices);
        // Do not cache unknown topics: a client can send any number of names.
        let has_unknown_topic = self.groups.iter().any(|group| self.cached[group.cached].partition.is_none());
        if self.cached.len() > CACHED_TOPICS_MAX || has_unknown_topic || self.has_deleted_topic() {
            self.cached.clear();
            self.by_name.clear();
            self.sweep_at = 0;
        }
        self.groups.clear();
        self.entries.clear();
        self.read += 1;
    }

    /// Returns true if the cache holds a deleted topic, which would keep its segments in memory. Checks only when the
    /// cache has doubled in size, so the amortized cost is constant.
    fn has_deleted_topic(&mut self) -> bool {
        if self.cached.len() < self.sweep_at.max(SWEEP_MIN) {
            return false;
        }
        self.sweep_at = 2 * self.cached.len();
        self.cached
            .iter()
            .filter_map(|cached| cached.partition.as_ref())
            .any(|partition| partition.route() == Route::Deleted)
    }

    /// Returns the number of records in each group.
    pub(crate) fn counts(&self) -> impl ExactSizeIterator<Item = u32> + '_ {
        self.groups.iter().map(|group| group.count)
    }

    /// Frees large buffers while the connection is idle.
    pub(crate) fn release_memory(&mut self) {
        if self.entries.is_empty() {
            // Under light load a connection goes idle after every record, so keep small buffers.
            if self.entries.capacity() > IDLE_RECORDS_MAX {
                self.entries = Vec::new();
                self.slices = Vec::new();
                self.groups = Vec::new();
            }
            if self.cached.capacity() > IDLE_CACHED_TOPICS_MAX {
                self.cached = Vec::new();
                self.by_name = HashMap::new();
                self.sweep_at = 0;
            }
        }
    }

    fn find(&mut self, partitions: &PartitionRegistry, name: &str) -> usize {
        // Try the previous record's topic first, because producers tend to stay with one topic.
        if self.cached.get(self.last).is_some_and(|cached| &*cached.name == name && cached.partition.is_some()) {
            return self.last;
        }
        self.last = self.index_of(name);
        if self.cached[self.last].partition.is_none() {
            self.cached[self.last].partition = self.pick(partitions, name);
        }
        self.last
    }

    /// Returns the index of a name's entry, which it adds if necessary.
    fn index_of(&mut self, name: &str) -> usize {
        if let Some(&cached) = self.by_name.get(name) {
            return cached;
        }
        let topic = name.split_once('/').map(|(topic, _)| self.index_of(topic));
        let name: Arc<str> = name.into();
        self.by_name.insert(Arc::clone(&name), self.cached.len());
        self.cached.push(CachedTopic {
            name,
            partition: None,
            group: 0,
            read: u64::MAX,
            topic,
            partition_read: u64::MAX,
        });
        self.cached.len() - 1
    }

    /// Returns an entry's group, or `None` if another group may have the same partition.
    fn group_of(&mut self, cached: usize) -> Option<u32> {
        if self.cached[cached].read != self.read {
            match self.cached[cached].topic {
                Some(topic) if self.cached[topic].read == self.read => return None,
                Some(topic) => self.cached[topic].partition_read = self.read,
                None if self.cached[cached].partition_read == self.read => return None,
                None => {}
            }
            self.cached[cached].read = self.read;
            self.cached[cached].group = self.groups.len() as u32;
            self.groups.push(PutGroup { cached, count: 0, end: 0 });
        }
        Some(self.cached[cached].group)
    }
}

/// Empties the list and changes its lifetime, so that it can hold slices of another buffer. The in-place `collect`
/// keeps the allocation.
fn recycle<'b>(mut slices: Vec<&[u8]>) -> Vec<&'b [u8]> {
    slices.clear();
    let nothing: &'b [u8] = &[];
    slices.into_iter().map(|_| nothing).collect()
}

#[cfg(test)]
mod tests {
    use walrus_partitions::partition::AppendState;
    use walrus_partitions::partition::fixtures::partition_named;

    use super::*;

    #[test]
    fn records_are_grouped_by_topic_in_the_order_of_the_requests() {
        let partitions = PartitionRegistry::default();
        let mut writes = PutBatch::default();
        let buffer = b"a1b1a2c1a3";
        for _ in 0..2 {
            for (index, name) in ["a", "b", "a", "c", "a"].into_iter().enumerate() {
                writes.add(&partitions, name, 2 * index..2 * index + 2);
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
            assert_eq!(writes.partition(1).err(), Some("b"));
            writes.finish(slices);
        }
    }

    #[test]
    fn unknown_topics_are_evicted_from_the_cache() {
        let partitions = PartitionRegistry::default();
        let mut writes = PutBatch::default();
        writes.add(&partitions, "invented", 0..1);
        let slices = writes.slices(b"x");
        assert_eq!(writes.partition(0).err(), Some("invented"));
        writes.finish(slices);
        assert!(writes.cached.is_empty() && writes.by_name.is_empty());
    }

    #[test]
    fn deleted_topics_are_evicted_from_the_cache() {
        let partitions = PartitionRegistry::default();
        let mut writes = PutBatch::default();
        for number in 0..1000 {
            let partition = partition_named(&format!("t{number}"));
            partitions.insert(&partition);
            writes.add(&partitions, &partition.name, 0..1);
            let slices = writes.slices(b"x");
            writes.finish(slices);
            partitions.remove(&partition);
            partition.set_append_state(AppendState::Deleted);
            assert!(writes.cached.len() <= SWEEP_MIN, "{} topics are cached", writes.cached.len());
        }
    }

    #[test]
    fn the_list_of_slices_keeps_its_memory() {
        let list: Vec<&[u8]> = Vec::with_capacity(100);
        assert!(recycle(list).capacity() >= 100);
    }

    #[test]
    fn only_small_appends_wait_for_more_input_and_only_up_to_a_limit() {
        let gathered = |bytes, appends| Gathered { bytes, appends };
        assert!(!gathered(0, 0).wants_more(), "without input, replies come first");
        assert!(gathered(256 << 10, 1000).wants_more(), "a few records for each of many topics");
        assert!(gathered(256 << 10, 10).wants_more(), "a few dozen records for each of some topics");
        assert!(!gathered(256 << 10, 8).wants_more(), "each append is worth a write");
        assert!(!gathered(GATHER_BYTES_MAX, 1_000_000).wants_more(), "the delay of replies is bounded");
    }
}
