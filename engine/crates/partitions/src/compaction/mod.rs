//! Log compaction: removes the records that a newer record with the same key has superseded.
//!
//! A partition's leader starts a *pass*, and finishes it even if leadership moves. Each node runs one pass at a time.
//!
//! ```text
//!            clean                     dirty              too young, or in an open transaction
//! chain   [ 1 ][ 2 ][ 3 ]  │  [    4    ][    5    ]  │  [    6    ][ 7: open ]
//! map                         key ──▶ newest offset
//! rewrite [      1'     ]     [    4'   ]                 swapped in one at a time, oldest first
//! ```
//!
//! *Invariant:* a record is removed only if it was aborted, if it is an expired tombstone, or if a later committed
//! record with its key is fsynced on a write quorum. A pass may end after any step.
//!
//! `tla/Compaction.tla` specifies the protocol, [`swap`] replaces the files, and
//! `docs/decisions/016-compaction.md` gives the reasons.

mod key_map;
mod mapper;
pub mod output;
mod pass;
mod plan;
mod rewriter;
mod space;
pub mod swap;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::platform::clock::now_ms;
use walrus_common::token_bucket::TokenBucket;
use walrus_common::types::Offset;
use walrus_common::wall_clock::WallClock;
use walrus_metadata::state::{Compaction, PartitionIndex, PartitionInfo};

pub use self::swap::Claim;
use super::Log;
use super::partition::Partition;
use super::partition::activity::Watcher;
use super::schedule::{Retries, Schedule};

/// Compacts the partitions that this node leads.
pub struct Cleaner {
    log: Arc<Log>,
    throttle: TokenBucket,
    counts: Mutex<Counts>,
    /// The disk space that records could use at the last check.
    available_bytes: AtomicU64,
    /// The partitions that [`Cleaner::dirty_bytes`] counts. Lock order: the metadata first.
    dirty: Mutex<PartitionIndex>,
}

/// What a node's cleaner has done since it started.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counts {
    /// A pass is in progress.
    pub is_running: bool,
    /// Number of complete passes.
    pub passes: u64,
    /// Number of passes that ended with an error.
    pub failures: u64,
    /// Size of the segments that were replaced.
    pub input_bytes: u64,
    /// Bytes read, in both phases.
    pub read_bytes: u64,
    /// Bytes written, counted once for all replicas.
    pub written_bytes: u64,
}

impl Cleaner {
    /// Creates the cleaner. It does nothing until [`Cleaner::run`].
    pub fn new(log: Arc<Log>) -> Self {
        let throttle = TokenBucket::background(log.context.config.compaction_bytes_per_second);
        Cleaner {
            log,
            throttle,
            counts: Mutex::default(),
            available_bytes: AtomicU64::new(u64::MAX),
            dirty: Mutex::default(),
        }
    }

    /// Returns the counters.
    pub fn counts(&self) -> Counts {
        *self.counts.lock()
    }

    /// Returns the size of the sealed segments that no pass has covered, in the compacted partitions that this node
    /// leads.
    pub fn dirty_bytes(&self) -> u64 {
        self.log.context.metadata.view(|state| {
            let is_dirty = |info: &PartitionInfo| {
                info.last().leader == self.log.context.config.node_id
                    && state.topic_of(info).config.compaction().is_some()
                    && plan::dirty_bytes(info) > 0
            };
            self.dirty.lock().filter(state, is_dirty).map(plan::dirty_bytes).sum()
        })
    }

    /// Runs passes until the broker stops, which interrupts the current one.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        // Boxed, so that this work is compiled and optimised in this crate, and not in the caller's.
        Box::pin(self.run_until_stopped())
    }

    async fn run_until_stopped(self: Arc<Self>) {
        tokio::select! {
            () = self.check_periodically() => {}
            () = self.log.context.shutdown.stopping() => {}
        }
    }

    async fn check_periodically(&self) {
        let interval = Duration::from_millis(self.log.context.config.monitor_check_ms);
        let mut clock = WallClock::default();
        let mut retries = Retries::new(interval);
        clock.observe(now_ms(), Instant::now());
        // Offset the checks by half an interval. Retention runs at the same interval and rolls segments over. A
        // partition has no leader during a rollover, so checks that coincided with those could keep skipping it.
        tokio::time::sleep(interval / 2).await;
        let mut schedule = Schedule::new(Watcher::Compaction);
        let mut assumed_bytes = 0;
        loop {
            if space::update_assumption(&mut assumed_bytes, self.measure_space()) {
                schedule.wake_all();
            }
            clock.observe(now_ms(), Instant::now());
            let due =
                schedule.due(&self.log, now_ms(), |partition, at_ms| self.has_work(partition, at_ms, assumed_bytes));
            self.roll_over_urgent(&due).await;
            let passes = self.counts().passes;
            retries.forget_deleted(&self.log);
            for partition in due {
                clock.observe(now_ms(), Instant::now());
                if retries.allows(partition.id) && self.is_due(&partition, Offset(u64::MAX), &clock) {
                    retries.record(partition.id, self.compact(&partition, &clock).await);
                }
            }
            // Sleep only if no pass has completed. A pass that filled its key map has left dirty records, and the next
            // one should start at once.
            if self.counts().passes == passes {
                tokio::time::sleep(interval).await;
            }
        }
    }

    /// Runs one pass, and returns false if it failed.
    async fn compact(&self, partition: &Arc<Partition>, clock: &WallClock) -> bool {
        self.counts.lock().is_running = true;
        let result = pass::run(self, partition, clock).await;
        let mut counts = self.counts.lock();
        counts.is_running = false;
        match &result {
            Ok(is_complete) => counts.passes += u64::from(*is_complete),
            Err(error) => {
                counts.failures += 1;
                tracing::warn!(partition = %partition.name, %error, "failed to compact; the pass will be repeated");
            }
        }
        result.is_ok()
    }

    /// Returns true if this node should start a pass that maps nothing after `settled_end`.
    fn is_due(&self, partition: &Partition, settled_end: Offset, clock: &WallClock) -> bool {
        let is_due = |info: &PartitionInfo, settings: &Compaction| {
            is_pass_due(info, &self.adapt(info, *settings), settled_end, clock)
        };
        self.with_led(partition, is_due).unwrap_or(false)
    }

    /// Returns true if the partition would need a pass or an early rollover at that time and with that much space.
    fn has_work(&self, partition: &Partition, at_ms: u64, available_bytes: u64) -> bool {
        let is_due = |info: &PartitionInfo, settings: &Compaction| {
            let settings = space::adapt(info, *settings, available_bytes);
            is_pass_due(info, &settings, Offset(u64::MAX), &WallClock::steady_at(at_ms))
        };
        self.with_led(partition, is_due)
            .is_some_and(|is_due| is_due || Self::must_roll_over(partition, available_bytes))
    }

    /// Calls `read` with a partition's metadata if it is compacted and this node leads it.
    fn with_led<R>(&self, partition: &Partition, read: impl FnOnce(&PartitionInfo, &Compaction) -> R) -> Option<R> {
        let settings = partition.config().compaction().filter(|_| partition.is_led_here())?;
        self.log.context.metadata.view(|state| Some(read(state.partition_by_id(partition.id)?, &settings)))
    }
}

fn is_pass_due(info: &PartitionInfo, settings: &Compaction, settled_end: Offset, clock: &WallClock) -> bool {
    // A change of the cluster's default policy can make a topic compacted although it has evicted segments. The
    // metadata would reject a pass over such a partition, so do not start one.
    info.compaction.claim.is_none()
        && info.evicted().is_none()
        && plan::plan(info, settings, settled_end, clock).is_some()
}

#[cfg(all(test, not(feature = "sim")))]
mod tests;
