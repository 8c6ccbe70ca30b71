//! Tiered storage: copies sealed segments to the bucket, evicts them from the disks, and deletes them from the bucket.
//!
//! ```text
//! every node      cluster_token::check   is this the cluster's bucket, and does no copy of the cluster use it?
//! leaders         pass::run              claim ─▶ upload ─▶ read back ─▶ write the manifest ─▶ install it and evict
//! any node        pass::repair             the same without an eviction, to replace a manifest or an object
//! Raft leader     sweep::run             find lost objects, and delete what no manifest can name again
//! an operator     repair::verify_object  verify one object, and replace it or give up what it has lost
//! ```
//! *Invariant:* a segment is evicted only by the command that installs a manifest which lists it, and only after its
//! object and that manifest were read back. A pass can therefore stop at any point, and leaves only unused objects.
//!
//! `tla/Offload.tla` specifies the protocol, and `docs/decisions/038-tiered-storage.md` gives the reasons.

mod pass;
mod plan;
pub mod repair;
mod sweep;
mod transfer;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::Instant;
use walrus_bucket::ObjectName;
use walrus_client::protocol::status::RequestKind;
use walrus_common::platform::clock::now_ms;
use walrus_common::wall_clock::WallClock;
use walrus_partitions::Log;
use walrus_partitions::bucket_cache::RemoteStorage;
use walrus_partitions::failures::Attempt;
use walrus_partitions::partition::activity::Watcher;
use walrus_partitions::partition::{Partition, Route};
use walrus_partitions::schedule::{Retries, Schedule};

pub use self::pass::expired_after_promotion;
pub use self::plan::pending_segments;
use self::transfer::Transfers;
use super::cluster_token::{self, require_own_bucket};

/// Maximum number of passes at once. Those of small segments spend their time waiting for responses.
const PASSES_MAX: usize = 4;

/// Does this node's work for tiered storage until the broker stops. Returns at once if it has no bucket.
pub async fn run(log: Arc<Log>) {
    let Some(storage) = log.remote_storage() else { return };
    tokio::select! {
        biased;
        () = log.context().shutdown.stopping() => {}
        () = check_bucket_periodically(&log, storage) => {}
        () = sweep::run(&log, storage) => {}
        () = offload_periodically(&log, storage) => {}
    }
}

fn check_interval(log: &Log) -> Duration {
    Duration::from_millis(log.context().config.monitor_check_ms)
}

/// Keeps the status current while there is no other work, and detects a copy of the cluster.
async fn check_bucket_periodically(log: &Log, storage: &RemoteStorage) {
    loop {
        cluster_token::check(log, storage).await;
        storage.chunks().drop_idle();
        tokio::time::sleep(check_interval(log)).await;
    }
}

async fn offload_periodically(log: &Arc<Log>, storage: &RemoteStorage) {
    let transfers = Transfers::new(log, storage);
    let mut schedule = Schedule::new(Watcher::Offload);
    let mut retries = Retries::new(check_interval(log));
    let mut clock = WallClock::default();
    loop {
        clock.observe(now_ms(), Instant::now());
        let has_work_at = |partition: &Partition, at_ms| pass::is_due(log, partition, &WallClock::steady_at(at_ms));
        let mut due = schedule.due(log, now_ms(), has_work_at);
        retries.forget_deleted(log);
        let mut repairs = storage.repairs();
        for (id, damaged) in repairs.extract_if(.., |id, _| log.partitions().by_id(*id).is_none()) {
            storage.finish_repair(id, &damaged);
        }
        for id in log.failures().partitions(RequestKind::Offload) {
            // End the failure if no work is left. A partition that is rolling over counts as having work: `is_due` is
            // false for it only because it has no leader at the moment.
            let has_work = |it: Arc<Partition>| pass::is_due(log, &it, &clock) || it.route() == Route::Wait;
            if !log.partitions().by_id(id).is_some_and(has_work) && !repairs.contains_key(&id) {
                log.failures().end(id, &Attempt::Offload);
            }
        }
        due.retain(|partition| !repairs.contains_key(&partition.id) && pass::is_due(log, partition, &clock));
        due.extend(repairs.keys().filter_map(|id| log.partitions().by_id(*id)));
        due.retain(|partition| retries.allows(partition.id));
        let mut has_progressed = false;
        if !due.is_empty() && cluster_token::check(log, storage).await {
            let passes =
                due.iter().map(|partition| run_pass(&transfers, partition, &clock, repairs.get(&partition.id)));
            let passes: Vec<_> = passes.collect();
            let mut passes = stream::iter(passes).buffer_unordered(PASSES_MAX);
            while let Some((partition, outcome)) = passes.next().await {
                retries.record(partition.id, outcome.is_some());
                has_progressed |= outcome == Some(true);
            }
        }
        // A pass is limited in size, and may have left work for the next one.
        if !has_progressed {
            tokio::time::sleep(check_interval(log)).await;
        }
    }
}

/// Returns whether the pass has changed anything, or `None` if it has failed. With `damaged`, it repairs the partition.
async fn run_pass<'a>(
    transfers: &Transfers<'_>,
    partition: &'a Arc<Partition>,
    clock: &WallClock,
    damaged: Option<&BTreeSet<ObjectName>>,
) -> (&'a Partition, Option<bool>) {
    // Skip the pass if the bucket has become unusable since the round began. Otherwise each remaining pass of the round
    // would wait for its own timeouts.
    if transfers.storage.status().problem.is_some() {
        return (partition, Some(false));
    }
    let result = match damaged {
        Some(damaged) => pass::repair(transfers, partition, clock, damaged).await,
        None => pass::run(transfers, partition, clock).await,
    };
    match &result {
        Ok(_) => transfers.log.failures().end(partition.id, &Attempt::Offload),
        Err(error) => {
            transfers.storage.update_status(|status| status.offload_failures += 1);
            transfers.log.failures().record(partition, Attempt::Offload, error);
        }
    }
    (partition, result.ok())
}

#[cfg(all(test, not(feature = "sim")))]
mod tests;
