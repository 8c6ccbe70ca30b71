//! A topic on this node: its chain of segments, and which of them takes appends.

pub mod cursors;
pub mod producer_budget;
pub mod producer_state;
pub mod read_ahead;
pub mod reader;
pub mod registry;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use tokio::sync::{Mutex as AsyncMutex, Notify};
use walrus_common::platform::lock;
use walrus_common::types::{Offset, SegmentUid};
use walrus_metadata::state::{PartitionInfo, SegmentAt, TopicConfig};
use walrus_store::Segment;

use self::cursors::Cursors;
use self::producer_state::{Opened, Producers};
use crate::error::BrokerError;

/// One segment of the chain.
#[derive(Clone)]
pub struct SegmentEntry {
    /// Position in the chain.
    pub number: u64,
    /// The newest epoch that this node's metadata show.
    pub epoch: u64,
    /// Offset of its first record.
    pub base_offset: Offset,
    /// Its final number of records; `None` for the last one.
    pub sealed_count: Option<u64>,
    /// This node's copy, if it has one.
    pub segment: Option<Segment>,
}

impl SegmentEntry {
    /// First offset past the committed records that this node knows of.
    pub fn end_offset(&self) -> Offset {
        let open_end = || self.segment.as_ref().map_or(0, Segment::readable_end);
        self.base_offset + self.sealed_count.unwrap_or_else(open_end)
    }
}

/// What an append meets.
#[derive(Debug, Clone)]
pub enum AppendState {
    /// This node leads, and the last segment takes it.
    Open,
    /// The next segment is being opened, or the last one recovered; wait.
    RollingOver,
    /// That node leads: pass it on.
    Elsewhere(u64),
    /// Refused until the cause is gone (a full disk).
    Refusing(BrokerError),
    /// The topic was deleted.
    Deleted,
}

/// The node that serves a topic now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// This node.
    Here,
    /// None yet; wait for a change.
    Wait,
    /// Another node.
    Node(u64),
    /// None: the topic was deleted.
    Deleted,
}

/// The chain as this node has it, in step with the metadata.
pub struct Chain {
    /// Never empty; all but the last are sealed. A link that begins past the end of the one before it
    /// has a gap before it: records were lost there.
    pub segments: VecDeque<SegmentEntry>,
    /// First offset that retention has left.
    pub first_offset: Offset,
    /// What an append meets.
    pub writing: AppendState,
    /// This node moves the topic's cursors. Not any more once their positions are on their way
    /// into metadata together with the end of the segment.
    pub cursors_here: bool,
    /// This node's disk takes no records: so `writing` refuses them, until it does (`log/lifecycle/space.rs`).
    pub waits_for_disk: bool,
}

impl Chain {
    /// The last link.
    pub fn last(&self) -> &SegmentEntry {
        // A chain is built with one segment and only loses those before the last.
        &self.segments[self.segments.len() - 1]
    }

    /// Where a reader gets who reads everything below `tail`, the first offset that is not committed. After a loss that is
    /// less: the next record comes behind a gap ([`walrus_metadata::state::gaps`]), and nobody gets there before it does.
    pub fn end_of_records(&self, tail: Offset) -> Offset {
        if tail > self.last().base_offset {
            return tail;
        }
        let before = self.segments.len().checked_sub(2).map(|index| self.segments[index].end_offset());
        before.unwrap_or(self.first_offset).max(self.first_offset).min(tail)
    }

    /// The last segment, for those who remember the one before.
    pub fn opened(&self) -> Opened {
        self.opened_at(self.segments.len() - 1)
    }

    fn opened_at(&self, index: usize) -> Opened {
        let link = &self.segments[index];
        let before = index.checked_sub(1).map(|before| self.segments[before].end_offset());
        let after_loss = before.is_some_and(|end| end < link.base_offset);
        Opened { number: link.number, base_offset: link.base_offset, after_loss }
    }

    /// The link with the first record at or after `offset`, and that record's offset: what was lost is
    /// skipped. For offsets at and past the tail it is the last link. `None`: retention has passed it.
    pub fn locate(&self, offset: Offset) -> Option<(&SegmentEntry, Offset)> {
        if offset < self.first_offset {
            return None;
        }
        let next = self.segments.partition_point(|link| link.base_offset <= offset);
        let over = next.checked_sub(1).map(|index| &self.segments[index]).filter(|link| {
            let ended = link.sealed_count.is_some() && link.end_offset() <= offset;
            !ended || next == self.segments.len()
        });
        let link = over.unwrap_or_else(|| &self.segments[next]);
        Some((link, offset.max(link.base_offset)))
    }

    /// Does this node take the topic's records, or would if its disk did?
    pub fn is_led(&self) -> bool {
        match self.writing {
            AppendState::Open => true,
            AppendState::Refusing(_) => self.waits_for_disk,
            _ => false,
        }
    }

    /// Who does the work now.
    pub fn route(&self) -> Route {
        match self.writing {
            AppendState::Open | AppendState::Refusing(_) => Route::Here,
            AppendState::RollingOver => Route::Wait,
            AppendState::Elsewhere(node_id) => Route::Node(node_id),
            AppendState::Deleted => Route::Deleted,
        }
    }
}

/// A topic on this node. An idle one costs its chain and a few hundred bytes: no task, no timer.
pub struct Partition {
    /// Id; a topic that is deleted and registered again has another one.
    pub id: u64,
    /// Name.
    pub name: Arc<str>,
    config: RwLock<Arc<TopicConfig>>,
    /// Of the topic, as in the settings: each `GET` asks for it, and takes no lock.
    partitions: AtomicU32,
    cursors: RwLock<Arc<Cursors>>,
    producers: Mutex<Producers>,
    /// Held by the task that reads in the log what `producers` has to hold.
    pub learning: AsyncMutex<()>,
    chain: RwLock<Chain>,
    changed: Notify,
}

impl Partition {
    /// A topic that metadata have, without any segment handle yet.
    pub fn new(name: &str, info: &PartitionInfo) -> Self {
        let first = &info.segments[0];
        let link = SegmentEntry {
            number: first.number,
            epoch: 0,
            base_offset: first.base_offset,
            sealed_count: None,
            segment: None,
        };
        Partition {
            id: info.id,
            name: name.into(),
            config: RwLock::new(Arc::new(info.config.clone())),
            partitions: AtomicU32::new(info.config.partitions),
            cursors: RwLock::new(Arc::new(Cursors::new(&info.cursors))),
            producers: Mutex::default(),
            learning: AsyncMutex::default(),
            chain: RwLock::new(Chain {
                segments: VecDeque::from([link]),
                first_offset: info.first_offset(),
                writing: AppendState::RollingOver,
                cursors_here: false,
                waits_for_disk: false,
            }),
            changed: Notify::new(),
        }
    }

    /// Its settings now.
    pub fn config(&self) -> Arc<TopicConfig> {
        Arc::clone(&lock::read(&self.config))
    }

    /// Takes the settings that the metadata have.
    pub fn configure(&self, config: &TopicConfig) {
        if *self.config() != *config {
            *lock::write(&self.config) = Arc::new(config.clone());
            self.partitions.store(config.partitions, Ordering::Relaxed);
        }
    }

    /// Partitions of the topic to which this one belongs.
    pub fn partitions(&self) -> u32 {
        self.partitions.load(Ordering::Relaxed)
    }

    /// The chain, for a short look. Never take it twice at a time, not even within one expression: a
    /// writer that waits in between would make the second one wait for the first, for ever.
    pub fn chain(&self) -> RwLockReadGuard<'_, Chain> {
        lock::read(&self.chain)
    }

    /// Changes the chain and wakes all tasks that wait for a change.
    pub fn change<R>(&self, change: impl FnOnce(&mut Chain) -> R) -> R {
        let result = change(&mut self.chain_mut());
        self.changed.notify_waiters();
        result
    }

    /// Waits until `check` finds something in the chain.
    pub async fn wait_for<R>(&self, check: impl Fn(&Chain) -> Option<R>) -> R {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // Listening begins before the look, so that no change falls in between.
            changed.as_mut().enable();
            if let Some(found) = check(&self.chain()) {
                return found;
            }
            changed.await;
        }
    }

    /// Waits until an append may be tried again, or for the refusal that it would meet.
    pub async fn wait_writable(&self) {
        self.wait_for(|chain| (!matches!(chain.writing, AppendState::RollingOver)).then_some(())).await;
    }

    /// Does this node take the topic's records, or would if its disk did?
    pub fn is_led_here(&self) -> bool {
        self.chain().is_led()
    }

    /// Reader positions, which count while this node leads.
    pub fn cursors(&self) -> Arc<Cursors> {
        Arc::clone(&lock::read(&self.cursors))
    }

    /// What this node remembers of producers that number their batches. Whoever appends such a batch holds it meanwhile.
    pub fn producers(&self) -> MutexGuard<'_, Producers> {
        lock::lock(&self.producers)
    }

    /// Prepares the producer table for reading the log, and returns the offset at which to continue. Clears the table
    /// and returns `None` if it ends before `recent`, or if records that it covers were truncated or lost.
    pub fn resume_producers(&self, recent: Offset) -> Option<Offset> {
        let mut producers = self.producers();
        let chain = self.chain();
        let next = (0..chain.segments.len()).map(|index| chain.opened_at(index)).find(|next| producers.reaches(*next));
        drop(chain);
        let offset = next.map(|next| next.base_offset).filter(|offset| *offset >= recent);
        if offset.is_none() {
            *producers = Producers::default();
        }
        producers.begin_reading();
        offset
    }

    /// This node becomes the leader: the positions start from what metadata have.
    pub fn take_cursors(&self, info: &PartitionInfo) {
        *lock::write(&self.cursors) = Arc::new(Cursors::new(&info.cursors));
    }

    /// The last segment as metadata names it, for compare-and-set.
    pub fn last_at(&self) -> SegmentAt {
        self.route_and_last().1
    }

    /// The last segment.
    pub fn segment_uid(&self) -> SegmentUid {
        self.last_at().uid
    }

    /// The node that serves the topic now, and the last segment.
    pub fn route_and_last(&self) -> (Route, SegmentAt) {
        self.look_at(&self.chain())
    }

    /// Completes once [`Partition::route_and_last`] is something else than `seen`, also if it is already.
    pub async fn changed_since(&self, seen: (Route, SegmentAt)) {
        self.wait_for(|chain| (self.look_at(chain) != seen).then_some(())).await;
    }

    fn look_at(&self, chain: &Chain) -> (Route, SegmentAt) {
        let last = chain.last();
        let at = SegmentAt { uid: SegmentUid { partition_id: self.id, number: last.number }, epoch: last.epoch };
        (chain.route(), at)
    }

    /// First offset that is kept, and the first that is not committed yet, as far as this node knows.
    pub fn bounds(&self) -> (Offset, Offset) {
        let chain = self.chain();
        (chain.first_offset, chain.last().end_offset())
    }

    /// The same, but the second one counts what is acknowledged although this node's own disk does not have it yet.
    pub fn acknowledged_bounds(&self) -> (Offset, Offset) {
        let chain = self.chain();
        let last = chain.last();
        let committed = last.segment.as_ref().map_or(0, Segment::committed);
        (chain.first_offset, last.end_offset().max(last.base_offset + committed))
    }

    /// First offset that is not committed yet, as far as this node knows.
    pub fn tail(&self) -> Offset {
        self.chain().last().end_offset()
    }

    /// The last segment, if this node leads it.
    pub fn led_segment(&self) -> Option<Segment> {
        let chain = self.chain();
        chain.last().segment.clone().filter(|_| chain.is_led())
    }

    /// This node's copy of a segment of the chain.
    pub fn segment(&self, number: u64) -> Option<Segment> {
        self.chain().segments.iter().find(|link| link.number == number)?.segment.clone()
    }

    fn chain_mut(&self) -> RwLockWriteGuard<'_, Chain> {
        lock::write(&self.chain)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use walrus_common::types::{AckPolicy, Durability, Rotation};
    use walrus_metadata::state::{Phase, SegmentInfo};

    use super::*;

    /// Topic 1 with an open segment that no node leads yet.
    pub fn partition_named(name: &str) -> Arc<Partition> {
        let config = TopicConfig {
            partitions: 1,
            rotation: Rotation::Always,
            compact: false,
            replicas: 3,
            durability: Durability::PageCache,
            acks: AckPolicy::default(),
            segment_entries: 10,
            segment_bytes: 1 << 20,
            retention_bytes: None,
            retention_ms: None,
        };
        let segment = SegmentInfo {
            number: 1,
            base_offset: Offset::default(),
            epoch: 1,
            leader: 1,
            leader_incarnation: 1,
            replicas: Vec::new(),
            write_quorum: 2,
            phase: Phase::Open,
            opened_at_ms: 0,
            ahead_ms: None,
            short: Vec::new(),
        };
        let info = PartitionInfo {
            id: 1,
            config,
            segments: vec![segment],
            cursors: BTreeMap::new(),
            first_generation: 0,
            configured: 0,
            log_start_offset: Offset::default(),
            lost: Vec::new(),
            losses: 0,
            changed: 0,
        };
        Arc::new(Partition::new(name, &info))
    }

    #[test]
    fn behind_a_loss_the_records_end_where_a_reader_can_come() {
        let topic = partition_named("t");
        let end = || {
            let chain = topic.chain();
            chain.end_of_records(chain.last().end_offset())
        };
        assert_eq!(end(), Offset(0));
        let next = |number, base_offset, sealed_count| SegmentEntry {
            number,
            epoch: 1,
            base_offset: Offset(base_offset),
            sealed_count,
            segment: None,
        };
        topic.change(|chain| chain.segments = VecDeque::from([next(1, 0, Some(500)), next(2, 500, None)]));
        assert_eq!(end(), Offset(500));
        topic.change(|chain| chain.segments[1] = next(2, 1 << 31, None));
        assert_eq!(end(), Offset(500), "nobody would ever be at the tail");
        topic.change(|chain| drop(chain.segments.pop_front()));
        assert_eq!(end(), Offset(0), "everything is lost");
        topic.change(|chain| chain.segments[0].sealed_count = Some(7));
        assert_eq!(end(), Offset((1 << 31) + 7));
    }
}
