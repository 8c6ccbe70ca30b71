//! The self-check that a node must pass before it renews its lease.
//!
//! Leases are renewed on the Raft thread, so a node can get them although its disk is stalled or all its request
//! threads are stuck. A node that cannot apply metadata is still granted leases that never take effect. Each of these
//! would keep its partitions unavailable indefinitely. Such a node stops renewing, so that its segments are reassigned
//! as if it had died. A stalled Raft leader also transfers leadership. The node resumes automatically when it recovers.
//! A node counts as stalled only if [others can do better](crate::delays), so a single node never does.
//!
//! A thread also makes no progress while it waits for a processor. Stalls are therefore timed by a clock that advances
//! only when the check runs, and that slows down with the backoff while this process is starved.
//!
//! A Raft leader that cannot write snapshots also transfers leadership, before its log fills up and it has to reject
//! every proposal. It does so only if a majority of the voters has space, since no other leader could do better
//! otherwise.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use walrus_common::platform::clock::Instant;
use walrus_common::types::{Delays, Pressure};
use walrus_store::{Health, STALL_TIMEOUT};

use super::to_ms;
use crate::delays::disk_speed::DiskSpeed;
use crate::delays::disk_test::DiskTest;
use crate::raft::RaftNode;

/// How often the disk and the request threads are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The request threads are stuck if they start no task for this many of the configured lease lengths.
const STUCK_LEASES: u32 = 2;

/// The inputs of the self-check.
pub(crate) struct SelfCheck {
    /// Health of the record store's disk.
    store: Arc<Health>,
    request_threads: OnceLock<Handle>,
    /// The disk is stalled, or the request threads are stuck, and other nodes can do better.
    is_stalled: AtomicBool,
    /// This process has been paused during the current backoff.
    is_starved: AtomicBool,
    /// The oldest index named by a grant that this node may not have applied yet, and when the grant arrived.
    pending: Mutex<Option<(u64, Instant)>>,
}

impl SelfCheck {
    pub(super) fn new(store: Arc<Health>) -> Self {
        SelfCheck {
            store,
            request_threads: OnceLock::new(),
            is_stalled: AtomicBool::new(false),
            is_starved: AtomicBool::new(false),
            pending: Mutex::default(),
        }
    }

    pub(crate) fn track_request_threads(&self, runtime: Handle) {
        assert!(self.request_threads.set(runtime).is_ok(), "a node serves its requests on one runtime");
    }

    pub(crate) fn set_starved(&self, is_starved: bool) {
        self.is_starved.store(is_starved, Ordering::Relaxed);
    }

    pub(crate) fn is_starved(&self) -> bool {
        self.is_starved.load(Ordering::Relaxed)
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Acquire)
    }

    pub(super) fn pressure(&self) -> Pressure {
        self.store.pressure()
    }

    /// Returns true if the store cannot accept records.
    pub(super) fn is_store_full(&self) -> bool {
        self.store.write_error().is_some()
    }

    /// Records that a grant takes effect once `index` is applied.
    pub(super) fn record_pending(&self, index: u64, applied: u64, now: Instant) {
        let mut pending = self.pending.lock();
        // A lower index comes from a new leader, whose log lacks the entries that the old one named.
        if pending.is_none_or(|(oldest, _)| oldest <= applied || index < oldest) {
            *pending = Some((index, now));
        }
    }

    /// Forgets the pending index, as after a leader change, when that entry may never commit.
    pub(super) fn clear_pending(&self) {
        *self.pending.lock() = None;
    }

    /// Returns true if an index named by a grant has stayed unapplied for a full `lease` length.
    pub(super) fn is_behind(&self, applied: u64, lease: Duration, now: Instant) -> bool {
        let pending = *self.pending.lock();
        pending.is_some_and(|(index, since)| index > applied && now.since(since) >= lease)
    }
}

/// An empty task that shows whether a runtime still starts tasks.
#[derive(Default)]
struct Probe(Option<(JoinHandle<()>, Instant)>);

impl Probe {
    /// Returns how long the current task has waited to run, and spawns the next one once it has.
    fn delay(&mut self, runtime: &Handle, now: Instant) -> Duration {
        if self.0.as_ref().is_some_and(|(task, _)| task.is_finished()) {
            self.0 = None;
        }
        let (_, spawned) = self.0.get_or_insert_with(|| (runtime.spawn(async {}), now));
        now.since(*spawned)
    }
}

/// Checks the disk and the request threads. Steps down as the Raft leader while either is stalled, or the disk has no
/// space for a snapshot.
pub(crate) async fn watch_stalls(raft_node: Arc<RaftNode>, mut disk_test: DiskTest) {
    let self_check = raft_node.holder.self_check();
    let mut now = Instant::default();
    let mut probe = Probe::default();
    let mut disk_speed = DiskSpeed::default();
    let mut disk_was_stalled = false;
    let mut threads_were_stuck = false;
    loop {
        sleep(CHECK_INTERVAL).await;
        let slowdown = if self_check.is_starved() { raft_node.peers.backoff().symptoms_factor() } else { 1 };
        now = now.plus(CHECK_INTERVAL / slowdown);

        let store = &self_check.store;
        let log_wait = raft_node.log.time_without_progress(now);
        let disk_wait = store.time_without_progress(now).max(log_wait);
        let threads_wait = self_check.request_threads.get().map_or(Duration::ZERO, |runtime| probe.delay(runtime, now));
        let stall_timeout = raft_node.peers.backoff().for_lease(STALL_TIMEOUT);

        let is_comparing = raft_node.delays.needs_test_writes() && !raft_node.is_alone();
        let tested = disk_test.poll(is_comparing);
        disk_speed.record(is_comparing.then(|| store.device_written_bytes()).flatten(), stall_timeout);
        let progress_bytes_per_s = disk_speed.progress_bytes_per_s(disk_wait, store.unwritten_bytes());
        if !log_wait.is_zero() && progress_bytes_per_s > 0 {
            // The node is behind only because its Raft log waits for a working disk. The comparison below judges that.
            // If it stopped renewing, its segments would be recovered by nodes whose disks may be no faster.
            self_check.clear_pending();
        }

        let own = Delays {
            disk_ms: to_ms(disk_wait.max(tested)),
            threads_ms: to_ms(threads_wait),
            disk_bytes_per_s: disk_speed.bytes_per_s(),
        };
        raft_node.delays.update(own, raft_node.delay_report_lifetime());
        raft_node.compare_delays();

        // Only real writes make a node give up. While a slow disk has none to do, it holds up no client.
        let disk_is_stalled =
            disk_wait >= stall_timeout && raft_node.others_can_do_better(disk_wait, progress_bytes_per_s);
        if progress_bytes_per_s > 0 && !disk_is_stalled {
            // Without this, a leader would give up on the segments that wait for this disk, here or on another node.
            store.record_device_progress();
        }

        let threads_are_stuck = threads_wait >= STUCK_LEASES * raft_node.timeouts.lease;
        let stalled = disk_is_stalled || threads_are_stuck && raft_node.others_can_do_better(threads_wait, 0);
        self_check.is_stalled.store(stalled, Ordering::Release);
        if stalled {
            raft_node.holder.give_up(raft_node.timeouts.lease);
        }
        if std::mem::replace(&mut disk_was_stalled, disk_is_stalled) != disk_is_stalled {
            if disk_is_stalled {
                tracing::error!("the disk is stalled; stepping down as leader until it recovers");
            } else {
                tracing::info!("the disk has recovered, or no other nodes are faster");
            }
        }
        if std::mem::replace(&mut threads_were_stuck, threads_are_stuck) != threads_are_stuck {
            if threads_are_stuck {
                tracing::error!("all request threads are stuck; other nodes, if any, take over until they run again");
            } else {
                tracing::info!("the request threads run again");
            }
        }
        let is_full = raft_node.view.snapshot_failed() && raft_node.majority_has_space();
        if (stalled || is_full) && raft_node.leads() && !raft_node.is_alone() {
            if is_full {
                tracing::warn!("failed to write a metadata snapshot; transferring Raft leadership");
            }
            raft_node.step_down().await;
        } else if !stalled && !is_full {
            raft_node.resume_leading();
        }
    }
}

#[cfg(test)]
mod tests {
    use walrus_metadata::state::DEFAULT_LEASE_LENGTH;

    use super::*;
    use crate::lease::tests::at;

    #[test]
    fn a_node_is_behind_until_it_applies_the_granted_index() {
        let self_check = SelfCheck::new(Arc::default());
        self_check.record_pending(10, 9, at(0));
        self_check.record_pending(20, 9, at(900));
        assert!(!self_check.is_behind(9, DEFAULT_LEASE_LENGTH, at(999)));
        assert!(self_check.is_behind(9, DEFAULT_LEASE_LENGTH, at(1000)), "the first grant has expired");
        assert!(!self_check.is_behind(10, DEFAULT_LEASE_LENGTH, at(1000)));
        // A constant small lag does not accumulate.
        self_check.record_pending(30, 10, at(1000));
        self_check.record_pending(40, 30, at(1900));
        assert!(!self_check.is_behind(30, DEFAULT_LEASE_LENGTH, at(2800)));
        assert!(self_check.is_behind(30, DEFAULT_LEASE_LENGTH, at(2900)));
    }

    #[test]
    fn a_probe_measures_from_its_oldest_task_that_has_not_run() {
        // This runtime runs tasks only inside `block_on`.
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let mut probe = Probe::default();
        let mut delay_ms = |ms| probe.delay(runtime.handle(), at(ms)).as_millis();
        assert_eq!([100, 200, 300].map(&mut delay_ms), [0, 100, 200]);
        runtime.block_on(runtime.spawn(async {})).expect("runs after the probe's task");
        assert_eq!([400, 500].map(&mut delay_ms), [0, 100]);
    }

    /// The old leader had not replicated its last entries, so the new leader does not have them.
    #[test]
    fn an_index_granted_by_a_deposed_leader_is_not_awaited() {
        let self_check = SelfCheck::new(Arc::default());
        self_check.record_pending(100, 96, at(0));
        self_check.record_pending(97, 96, at(500));
        assert!(!self_check.is_behind(97, DEFAULT_LEASE_LENGTH, at(5000)));
        self_check.record_pending(200, 97, at(5000));
        self_check.clear_pending();
        assert!(!self_check.is_behind(97, DEFAULT_LEASE_LENGTH, at(9000)));
    }
}
