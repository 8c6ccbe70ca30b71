//! A partition as this node sees it: its chain of segments, its leader, its cursors and its producer state.

pub mod activity;
mod chain;
mod check;
mod claim_use;
pub mod cursors;
#[cfg(any(test, feature = "testing"))]
pub mod fixtures;
pub(crate) mod index_cache;
pub mod name_hash;
mod pass_start;
pub(crate) mod producer_budget;
pub mod producer_state;
pub(crate) mod read_ahead;
pub mod registry;
pub(crate) mod traffic;
pub mod transactions;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::{Mutex as AsyncMutex, Notify};
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::platform::exec;
use walrus_common::types::{Epoch, Offset, PartitionId, SegmentUid};
use walrus_metadata::state::{AppendRules, PartitionInfo, SegmentAt, TopicConfig};
use walrus_store::{Segment, Summary};

use self::activity::{Activities, Activity};
pub use self::chain::{AppendState, Chain, Evicted, History, LastSegment, Offsets, Route, SegmentEntry};
pub(crate) use self::claim_use::ClaimUse;
use self::cursors::Cursors;
pub use self::pass_start::PassStart;
use self::producer_state::Producers;
use self::traffic::Traffic;
use self::transactions::TransactionState;

/// A partition on this node. An idle one costs its chain plus a few hundred bytes, and has no task or timer.
pub struct Partition {
    /// Unique id. A partition that is deleted and recreated gets a new one.
    pub id: PartitionId,
    pub name: Arc<str>,
    config: RwLock<Arc<TopicConfig>>,
    /// The topic's partition count, cached from `config` so that `GET` can read it without a lock.
    partitions: AtomicU32,
    cursors: RwLock<Arc<Cursors>>,
    producers: Mutex<Producers>,
    /// Held while `producers` is rebuilt from the log.
    pub(crate) loading_producers: AsyncMutex<()>,
    transactions: OnceLock<Box<TransactionState>>,
    /// Number of passes and pins on this node that have the partition's compaction claim, or are about to take it.
    claim_uses: AtomicU32,
    /// Number of [`PassStart`] guards.
    starting_passes: AtomicU32,
    /// The records that this node has appended as the leader.
    pub produced: Traffic,
    /// The records that this node has delivered to consumers.
    pub consumed: Traffic,
    activity: Activity,
    chain: RwLock<Chain>,
    /// The number of calls of [`Partition::change`]. It is raised under the lock of `chain`.
    chain_changes: AtomicU64,
    changed: Notify,
}

impl Partition {
    /// Creates a partition from its metadata, without opening any segment.
    pub fn new(info: &PartitionInfo, config: &TopicConfig, activities: &Activities) -> Self {
        let first = &info.segments[0];
        let entry = SegmentEntry {
            number: first.number,
            rewrite: first.rewrite,
            mirrored: first.mirrored,
            epoch: Epoch::NONE,
            base_offset: first.base_offset,
            sealed_count: None,
            segment: None,
        };
        let chain = Chain {
            segments: VecDeque::from([entry]),
            evicted: Evicted::of(info),
            gaps: Vec::new(),
            has_open_loss: false,
            log_start_offset: info.first_offset(),
            writing: AppendState::RollingOver,
            cursors_here: false,
            waits_for_disk: false,
            rules: config.effective_rules(),
            replicas: 0,
            rollover_since: None,
            is_draining: false,
            transactions: None,
            losses: 0,
            swaps: 0,
            output: None,
            history: History::default(),
        };

        Partition {
            id: info.id,
            name: info.name().into(),
            config: RwLock::new(Arc::new(config.clone())),
            partitions: AtomicU32::new(config.partitions),
            cursors: RwLock::new(Arc::new(Cursors::new(info))),
            producers: Mutex::default(),
            loading_producers: AsyncMutex::default(),
            transactions: OnceLock::new(),
            claim_uses: AtomicU32::new(0),
            starting_passes: AtomicU32::new(0),
            produced: Traffic::default(),
            consumed: Traffic::default(),
            activity: activities.register(info.id),
            chain: RwLock::new(chain),
            chain_changes: AtomicU64::new(0),
            changed: Notify::new(),
        }
    }

    /// Returns the handle that tells the background tasks of this partition's use.
    pub fn activity(&self) -> &Activity {
        &self.activity
    }

    /// Returns the current topic configuration.
    pub fn config(&self) -> Arc<TopicConfig> {
        Arc::clone(&self.config.read())
    }

    /// Updates the topic configuration.
    pub fn configure(&self, config: &TopicConfig) {
        *self.config.write() = Arc::new(config.clone());
        self.partitions.store(config.partitions, Ordering::Relaxed);
        self.chain_mut().rules = config.effective_rules();
    }

    /// Returns the number of partitions in this partition's topic.
    pub fn partitions(&self) -> u32 {
        self.partitions.load(Ordering::Relaxed)
    }

    /// Locks the chain for reading. Hold the guard briefly, and never take two at once, even within one expression: a
    /// writer that queues between them causes a deadlock.
    pub fn chain(&self) -> RwLockReadGuard<'_, Chain> {
        self.chain.read()
    }

    /// Changes the chain and wakes all tasks that wait for a change.
    pub fn change<R>(&self, change: impl FnOnce(&mut Chain) -> R) -> R {
        let mut chain = self.chain_mut();
        let before = cfg!(debug_assertions).then(|| chain.before_change());
        self.chain_changes.fetch_add(1, Ordering::Release);
        let result = change(&mut chain);
        if let Some(before) = before {
            chain.check(self.id, &before);
        }
        drop(chain);
        self.changed.notify_waiters();
        result
    }

    /// Returns a number that rises with each change of the chain. Takes no lock.
    pub(crate) fn chain_changes(&self) -> u64 {
        self.chain_changes.load(Ordering::Acquire)
    }

    /// Waits until `check` returns `Some` for the chain.
    pub(crate) async fn wait_for<R>(&self, check: impl Fn(&Chain) -> Option<R>) -> R {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // Register before checking, so that no change is missed.
            changed.as_mut().enable();
            if let Some(found) = check(&self.chain()) {
                return found;
            }
            changed.await;
        }
    }

    /// Returns the node that currently serves the partition.
    pub fn route(&self) -> Route {
        self.chain().route()
    }

    /// Waits until `is_wanted` returns true for the route, and returns that route.
    pub async fn wait_for_route(&self, is_wanted: impl Fn(Route) -> bool) -> Route {
        self.wait_for(|chain| Some(chain.route()).filter(|route| is_wanted(*route))).await
    }

    pub fn history(&self) -> History {
        self.chain().history
    }

    pub fn append_state(&self) -> AppendState {
        self.chain().writing.clone()
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn set_append_state(&self, state: AppendState) {
        self.change(|chain| chain.writing = state);
    }

    /// Returns the topic's limits on the batches that are appended.
    pub fn append_rules(&self) -> AppendRules {
        self.chain().rules
    }

    /// Waits until no rollover or recovery is in progress. An append may still be rejected or forwarded afterwards.
    pub async fn wait_writable(&self) {
        self.wait_for_route(|route| route != Route::Wait).await;
    }

    /// Returns true if this node leads the partition, even if its disk currently blocks appends.
    pub fn is_led_here(&self) -> bool {
        self.chain().is_led()
    }

    /// Returns true if this node may move the cursors.
    pub(crate) fn owns_cursors(&self) -> bool {
        self.chain().cursors_here
    }

    /// Returns the cursors. They are valid only while this node leads.
    pub(crate) fn cursors(&self) -> Arc<Cursors> {
        Arc::clone(&self.cursors.read())
    }

    /// Keeps the state of idempotent producers from being loaded or listed, until the guard is dropped.
    #[cfg(feature = "testing")]
    pub fn stall_producer_replay(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.loading_producers.blocking_lock()
    }

    /// Locks the state of idempotent producers. The lock is held during each idempotent append, and each append to a
    /// mirror.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) fn producers(&self) -> MutexGuard<'_, Producers> {
        self.producers.lock()
    }

    /// Reloads the cursors from the metadata when this node becomes the leader.
    pub fn take_cursors(&self, info: &PartitionInfo) {
        *self.cursors.write() = Arc::new(Cursors::new(info));
    }

    /// Returns the id and epoch of the last segment, for conditional metadata commands.
    pub fn last_at(&self) -> SegmentAt {
        self.route_and_last().1
    }

    /// Returns the id of the last segment.
    pub fn segment_uid(&self) -> SegmentUid {
        self.last_at().uid
    }

    /// Returns the current route and the last segment as one consistent snapshot.
    pub fn route_and_last(&self) -> (Route, SegmentAt) {
        self.route_and_last_of(&self.chain())
    }

    /// Waits until [`Partition::route_and_last`] differs from `seen`.
    pub async fn changed_since(&self, seen: (Route, SegmentAt)) {
        self.wait_for(|chain| (self.route_and_last_of(chain) != seen).then_some(())).await;
    }

    fn route_and_last_of(&self, chain: &Chain) -> (Route, SegmentAt) {
        let last = chain.last();
        let at = SegmentAt { uid: SegmentUid { partition_id: self.id, number: last.number }, epoch: last.epoch };
        (chain.route(), at)
    }

    pub fn offsets(&self) -> Offsets {
        self.chain().offsets()
    }

    /// Returns the offset at which a read from `offset` starts, which is a later one if `offset` is in a gap. Returns
    /// `None` before the log start offset.
    pub(crate) fn skip_gap(&self, offset: Offset) -> Option<Offset> {
        let chain = self.chain();
        chain.evicted_record(offset).or_else(|| chain.locate(offset).map(|(_, start)| start))
    }

    /// Returns true if readers stop at lost records, until an operator accepts their loss.
    pub fn has_unaccepted_loss(&self) -> bool {
        self.chain().unaccepted_losses().next().is_some()
    }

    /// Returns true if a read from `offset` starts at a record that only the bucket has.
    pub(crate) fn is_evicted(&self, offset: Offset) -> bool {
        self.chain().evicted_record(offset).is_some()
    }

    pub fn last_segment(&self) -> LastSegment {
        let chain = self.chain();
        LastSegment { route: chain.route(), opened: chain.opened(), replica: chain.last().segment.clone() }
    }

    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) fn segment_count(&self) -> usize {
        self.chain().segments.len()
    }

    /// Returns the local replicas of all segments.
    pub fn local_replicas(&self) -> Vec<Segment> {
        self.chain().segments.iter().filter_map(|entry| entry.segment.clone()).collect()
    }

    /// Returns the last segment if this node leads it.
    pub fn led_segment(&self) -> Option<Segment> {
        let chain = self.chain();
        chain.last().segment.clone().filter(|_| chain.is_led())
    }

    /// Returns how often compaction has replaced segments. A reader that combines records or indexes of several files
    /// takes this first, and starts over if [`Partition::has_swapped_since`] is true at its end.
    pub fn swaps(&self) -> u64 {
        self.chain().swaps
    }

    /// Returns true if this node's count of compaction swaps differs from `swaps`. The count comes from the metadata,
    /// so `swaps` may have been read on another node.
    pub(crate) fn has_swapped_since(&self, swaps: u64) -> bool {
        self.swaps() != swaps && !injected_bugs::is_on(Bug::ReadMixesChains)
    }

    /// Returns the local replica of a file in the chain.
    pub fn segment(&self, uid: SegmentUid) -> Option<Segment> {
        self.chain().entry(uid)?.segment.clone()
    }

    /// Returns the summary of the local replica of a segment. It is empty if there is no readable replica.
    pub(crate) async fn summary(&self, uid: SegmentUid) -> Summary {
        let Some(segment) = self.segment(uid) else { return Summary::default() };
        // Ignore errors. Without a summary, the caller reads the records instead, and that read reports any lasting
        // problem.
        exec::spawn_blocking(move || segment.summary()).await.ok().and_then(Result::ok).unwrap_or_default()
    }

    fn chain_mut(&self) -> RwLockWriteGuard<'_, Chain> {
        self.chain.write()
    }
}

#[cfg(test)]
mod tests;
