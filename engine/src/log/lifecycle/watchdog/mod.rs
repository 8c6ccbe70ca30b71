//! Monitors the segments that this node leads, and rolls over those that are stalled or under-replicated.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use walrus_common::types::{NodeId, PartitionId};
use walrus_metadata::state::PartitionInfo;

use super::rollover;
use crate::log::Log;
use crate::log::partition::{AppendState, Partition};
use crate::log::rpc::call;
use crate::log::rpc::messages::{ReplicaRequest, ReplicaResponse};

/// Interval between checks for stalled commits.
const INTERVAL: Duration = Duration::from_millis(50);
/// A segment is rolled over if its records wait this long for a commit while the lease is valid.
pub(super) const STUCK_AFTER: Duration = Duration::from_millis(1000);
// Otherwise a rollover that is merely draining would be taken for a stuck segment.
const _: () = assert!(rollover::DRAIN_TIMEOUT.as_millis() < STUCK_AFTER.as_millis());
/// [`STUCK_AFTER`] covers a batch of this size.
const USUAL_BATCH_BYTES: u64 = 8 << 20;
/// Time that a larger batch gets for each further MiB. It suits a link of about 170 Mbit/s.
const TRANSFER_TIME_PER_MIB: Duration = Duration::from_millis(50);
/// Interval between checks of the replica sets.
const REPLICA_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a replica must be unreachable, and a spare node available, before the segment is rolled over.
const REPLACE_AFTER: Duration = Duration::from_secs(5);
/// How long a spare node must be available if the replica set is too small. This only gives the Raft leader time to
/// learn that the node is usable.
const SPARE_AFTER: Duration = Duration::from_millis(500);
/// Minimum interval between such rollovers of one partition, because the Raft leader may choose the same replicas
/// again.
const REPLACE_PAUSE: Duration = Duration::from_secs(30);
/// Minimum interval between rollovers caused by a failed replica, whose disk may never recover.
const FAILED_PAUSE: Duration = Duration::from_mins(10);

/// Runs both checks until the broker stops.
pub async fn run(log: Arc<Log>) {
    // Run them concurrently, because the replica check waits for other nodes.
    tokio::join!(watch_commits(&log), watch_replica_sets(&log));
}

async fn watch_commits(log: &Arc<Log>) {
    let stopping = log.context.shutdown.stopping();
    tokio::pin!(stopping);
    loop {
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            () = &mut stopping => return,
        }
        check_commits(log);
    }
}

async fn watch_replica_sets(log: &Arc<Log>) {
    let stopping = log.context.shutdown.stopping();
    tokio::pin!(stopping);
    let mut monitor = ReplicaSetMonitor::default();
    loop {
        tokio::select! {
            () = tokio::time::sleep(REPLICA_CHECK_INTERVAL) => {}
            () = &mut stopping => return,
        }
        monitor.check(log).await;
    }
}

fn check_commits(log: &Arc<Log>) {
    let timeout = Duration::from_millis(log.context.config.request_timeout_ms);
    let lease = log.context.lease.is_valid();
    for (segment, leading) in log.led.all() {
        if lease {
            leading.lease_renewed(&segment);
        }
        // A failed segment takes back the indices of unwritten records, so it does not look stalled. Its waiting
        // producers get their responses once it is sealed.
        if let Some(error) = segment.failure()
            && let Some(partition) = log.partitions.by_id(leading.at.uid.partition_id)
        {
            let is_open = matches!(partition.chain().writing, AppendState::Open);
            if is_open {
                rollover::start(log, &partition, &segment, Some(&error));
            }
        }
        let Some(waiting) = leading.waiting(&segment) else { continue };
        // The connection that should have started the write may have closed.
        segment.write_pending();
        if waiting >= timeout {
            segment.fail_waiters();
        }
        if lease
            && waiting >= log.context.scaled(STUCK_AFTER)
            && let Some(partition) = log.partitions.by_id(leading.at.uid.partition_id)
        {
            let limit =
                partition.chain().rules.max_batch_bytes.map_or(log.context.config.max_frame_bytes as u64, u64::from);
            if waiting
                >= log.context.scaled(STUCK_AFTER) + transfer_time(limit, segment.bytes_from(segment.committed()))
            {
                rollover::start(log, &partition, &segment, None);
            }
        }
    }
}

/// Returns the extra time that followers get if the `uncommitted_bytes` may be one large batch. Such a batch shows no
/// progress until all of it has arrived, so on a slow link each one would start a recovery.
fn transfer_time(batch_bytes_max: u64, uncommitted_bytes: u64) -> Duration {
    let large_bytes = batch_bytes_max.min(uncommitted_bytes).saturating_sub(USUAL_BATCH_BYTES);
    TRANSFER_TIME_PER_MIB * (large_bytes >> 20) as u32
}

/// Tracks under-replicated open segments by partition id, and spare nodes by node id.
#[derive(Default)]
struct ReplicaSetMonitor {
    under_replicated_since: HashMap<PartitionId, Instant>,
    rolled_at: HashMap<PartitionId, Instant>,
    /// When each partition was last rolled over because a replica had failed.
    renewed_at: HashMap<PartitionId, Instant>,
    spare_since: HashMap<NodeId, Instant>,
    /// The nodes' incarnation ids at the last check.
    incarnation_ids: Vec<u64>,
}

impl ReplicaSetMonitor {
    /// Rolls over, in one batch, the segments that have been under-replicated for long enough.
    async fn check(&mut self, log: &Arc<Log>) {
        let mut due = self.failed(log);
        due.extend(self.under_replicated(log).await);
        due.sort_by_key(|partition| partition.id);
        due.dedup_by_key(|partition| partition.id);
        if !due.is_empty() {
            tracing::info!(partitions = due.len(), "rolling over under-replicated segments");
            rollover::hand_over(log, due).await;
        }
    }

    /// Returns the partitions whose open segment has a failed replica. That node may be able to store the next segment.
    fn failed(&mut self, log: &Log) -> Vec<Arc<Partition>> {
        self.renewed_at.retain(|_, at| at.elapsed() < FAILED_PAUSE);
        let mut due = Vec::new();
        for (_, leading) in log.led.all().into_iter().filter(|(_, leading)| over(leading.failed_for(), REPLACE_AFTER)) {
            let uid = leading.at.uid;
            let partition = log
                .partitions
                .by_id(uid.partition_id)
                .filter(|partition| partition.is_led_here() && partition.segment_uid() == uid);
            if let Some(partition) = partition
                && !self.renewed_at.contains_key(&partition.id)
            {
                self.renewed_at.insert(partition.id, Instant::now());
                due.push(partition);
            }
        }
        due
    }

    /// Returns the partitions that are due for a rollover to replace a missing or departing replica.
    async fn under_replicated(&mut self, log: &Arc<Log>) -> Vec<Arc<Partition>> {
        let under_replicated: Vec<UnderReplicated> =
            candidates(log).into_iter().filter_map(|partition| assess(log, partition)).collect();
        self.under_replicated_since
            .retain(|id, _| under_replicated.iter().any(|under_replicated| under_replicated.partition.id == *id));
        self.rolled_at.retain(|_, at| at.elapsed() < REPLACE_PAUSE);
        let incarnation_ids: Vec<u64> =
            log.context.metadata.view(|state| state.nodes.values().map(|node| node.incarnation_id).collect());
        if incarnation_ids != self.incarnation_ids {
            // A node has started, and its readiness may wait for a rollover.
            self.rolled_at.clear();
            self.incarnation_ids = incarnation_ids;
        }
        if under_replicated.is_empty() {
            self.spare_since.clear();
            return Vec::new();
        }
        self.probe(
            log,
            under_replicated.iter().flat_map(|under_replicated| under_replicated.spares.iter().copied()).collect(),
        )
        .await;
        let mut due = Vec::new();
        for UnderReplicated { partition, spares, leaving, too_few } in under_replicated {
            let since = *self.under_replicated_since.entry(partition.id).or_insert_with(Instant::now);
            let spare_for =
                spares.iter().filter_map(|node_id| self.spare_since.get(node_id)).map(Instant::elapsed).max();
            let paused = self.rolled_at.contains_key(&partition.id);
            // Keep a departing node while none of the spare nodes is reachable.
            let may_go = leaving && (spares.is_empty() || spare_for.is_some());
            let may_grow = too_few && over(spare_for, SPARE_AFTER);
            if (may_go || may_grow || (since.elapsed() >= REPLACE_AFTER && over(spare_for, REPLACE_AFTER))) && !paused {
                self.rolled_at.insert(partition.id, Instant::now());
                due.push(partition);
            }
        }
        due
    }

    /// Pings the spare nodes, and tracks since when each has been available.
    async fn probe(&mut self, log: &Arc<Log>, nodes: HashSet<NodeId>) {
        self.spare_since.retain(|node_id, _| nodes.contains(node_id));
        for node_id in nodes {
            match call(log, node_id, ReplicaRequest::Ping, &Bytes::new()).await {
                Ok((ReplicaResponse::Pong, _)) => {
                    self.spare_since.entry(node_id).or_insert_with(Instant::now);
                }
                _ => {
                    self.spare_since.remove(&node_id);
                }
            }
        }
    }
}

fn over(time: Option<Duration>, limit: Duration) -> bool {
    time.is_some_and(|time| time >= limit)
}

/// A partition whose open segment should get a new replica set.
struct UnderReplicated {
    partition: Arc<Partition>,
    /// Nodes that could provide a replica.
    spares: HashSet<NodeId>,
    /// One of the replicas is on a departing node.
    leaving: bool,
    /// The set has fewer replicas on existing disks than the topic requires.
    too_few: bool,
}

/// Returns the partitions led here whose open segment has a spare node, or a departing or lost replica. This prefilter
/// takes one pass over the metadata, so it stays cheap with thousands of partitions.
fn candidates(log: &Log) -> Vec<Arc<Partition>> {
    let me = log.context.config.node_id;
    let found: Vec<PartitionId> = log.context.metadata.view(|state| {
        if state.nodes.len() <= 1 {
            return Vec::new();
        }
        let leaves = |node_id: &NodeId| state.leaving.contains(node_id);
        let may_be = |info: &&PartitionInfo| {
            let last = info.last();
            let has = |node_id: &NodeId| last.replicas.iter().any(|replica| replica.node_id == *node_id);
            last.leader == me
                && (last.replicas.iter().any(|replica| leaves(&replica.node_id) || !state.exists(replica))
                    || state.nodes.keys().any(|node_id| !has(node_id) && !leaves(node_id)))
        };
        state.partitions.values().filter(may_be).map(|info| info.id).collect()
    });
    found.into_iter().filter_map(|id| log.partitions.by_id(id)).collect()
}

/// Returns the details if the open segment has a departing replica, or lacks one that a spare node could provide.
fn assess(log: &Log, partition: Arc<Partition>) -> Option<UnderReplicated> {
    if !partition.is_led_here() {
        return None;
    }
    let (set, nodes, full, leaving) = log.context.metadata.view(|state| {
        let info = state.partition_by_id(partition.id)?;
        // A replica on a replaced disk does not count, and its node becomes a spare.
        let replicas = info.last().replicas.iter().filter(|replica| state.exists(replica));
        let set: HashSet<NodeId> = replicas.map(|replica| replica.node_id).collect();
        let nodes: HashSet<NodeId> = state.nodes.keys().filter(|id| !state.leaving.contains(id)).copied().collect();
        let leaving = set.iter().any(|node_id| state.leaving.contains(node_id));
        Some((set, nodes, state.target_replicas(&partition.config()), leaving))
    })?;
    let away = || {
        log.led
            .get(partition.segment_uid())
            .is_some_and(|(_, leading)| leading.disconnected_for() >= Some(REPLACE_AFTER))
    };
    let spares: HashSet<NodeId> = nodes.difference(&set).copied().collect();
    // No other node can recover a single replica, so a leader with a blocked disk must hand it over itself.
    let is_stranded = set.len() == 1 && log.store.health().write_error().is_some();
    let too_few = set.len() < full;
    let lacks = !spares.is_empty() && (too_few || is_stranded || away());
    (leaving || lacks).then_some(UnderReplicated { partition, spares, leaving, too_few })
}

#[cfg(all(test, not(feature = "sim")))]
mod tests;
