//! Monitors the segments that this node leads, and rolls over those that are stalled or under-replicated.

mod compare_links;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::Instant;
use walrus_common::collections::{CollectOrdered, SortCold};
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::types::{NodeId, PartitionId};
use walrus_metadata::state::{PartitionIndex, PartitionInfo, Replica, State};
use walrus_store::Segment;

use super::rollover;
use crate::Log;
use crate::partition::activity::Watcher;
use crate::partition::{AppendState, Partition};
use crate::replication::leader::LedSegment;
use crate::rpc::call;
use crate::rpc::messages::{ReplicaRequest, ReplicaResponse};

/// Interval between checks for stalled commits.
pub(crate) const INTERVAL: Duration = Duration::from_millis(50);
/// A segment is rolled over if its records wait this long without any progress towards a commit.
const STUCK_AFTER: Duration = Duration::from_millis(1000);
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
/// Interval between requests to a node that does not respond.
const OUTAGE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Runs the checks until the broker stops.
pub async fn run(log: Arc<Log>) {
    // Run them concurrently, because the replica check waits for other nodes.
    tokio::join!(watch_commits(&log), watch_replica_sets(&log), watch_outages(&log));
}

/// Keeps sending requests to the nodes that do not respond, because `Liveness` measures an outage by consecutive failed
/// requests. Without these, the measurement might start only when an operator runs `decommission --lost`, which would
/// then wait for `LOST_AFTER` even if the node has been down for hours.
async fn watch_outages(log: &Arc<Log>) {
    let rounds = async {
        let nothing = Bytes::new();
        loop {
            tokio::time::sleep(OUTAGE_CHECK_INTERVAL).await;
            let nodes: Vec<NodeId> = log.context.metadata.view(|state| state.nodes.keys().copied().collect());
            let mut calls = Vec::new();
            for node_id in nodes {
                if log.is_unresponsive(node_id) {
                    // Send `Quorum` instead of `Ping`. An isolated node does not answer pings, but it still has its
                    // records and must not count as lost.
                    calls.push(call(log, node_id, ReplicaRequest::Quorum, &nothing));
                }
            }
            join_all(calls).await;
        }
    };
    tokio::select! {
        () = rounds => {}
        () = log.context.shutdown.stopping() => {}
    }
}

async fn watch_commits(log: &Arc<Log>) {
    let stopping = log.context.shutdown.stopping();
    tokio::pin!(stopping);
    let mut watched = BTreeSet::new();
    let mut had_given_up = false;
    loop {
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            () = &mut stopping => return,
        }
        check_commits(log, &mut watched);

        let has_given_up = log.context.metadata.is_stalled() && !log.context.lease.is_valid();
        if has_given_up && !had_given_up {
            rollover::abandon_all(log);
        }
        had_given_up = has_given_up;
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
        log.led.find_late_followers(Instant::now(), log.context.peers.backoff());
        monitor.check(log).await;
    }
}

/// Returns the led segments that pass `test`, without scanning all of them. It checks only the partitions in `watched`
/// and those for which `watcher` was notified, and leaves in `watched` those that passed. Every event that can make a
/// segment pass `test` must therefore notify `watcher`.
fn find_segments(
    log: &Log,
    watcher: Watcher,
    watched: &mut BTreeSet<PartitionId>,
    test: impl Fn(&Segment, &LedSegment) -> bool,
) -> Vec<(Segment, Arc<LedSegment>)> {
    let passes = |(segment, leading): &(Segment, Arc<LedSegment>)| test(segment, leading);
    watched.extend(log.partitions.activities().take(watcher));
    let found: Vec<_> = watched.iter().flat_map(|id| log.led.of_partition(*id)).filter(passes).collect();
    *watched = found.iter().map(|(_, leading)| leading.at.uid.partition_id).collect_ordered();
    // Only the simulation compares the result with a full scan. With real threads, an append could change a segment
    // between the two, and fail the assertion without a bug.
    if cfg!(feature = "sim") {
        for (_, leading) in log.led.all().into_iter().filter(passes) {
            let id = leading.at.uid.partition_id;
            let is_deleted = log.partitions.by_id(id).is_none();
            assert!(is_deleted || watched.contains(&id), "{watcher:?} has missed {leading:?}");
        }
    }
    found
}

fn check_commits(log: &Arc<Log>, watched: &mut BTreeSet<PartitionId>) {
    let timeout = log.context.request_timeout();
    let lease = log.context.lease.is_valid();
    let is_pending =
        |segment: &Segment, leading: &LedSegment| leading.waiting(segment).is_some() || segment.failure().is_some();
    for (segment, leading) in find_segments(log, Watcher::Commits, watched, is_pending) {
        if lease {
            leading.lease_renewed(&segment);
        }

        // Check for a failure separately. A failed segment takes back the indices of its unwritten records, so
        // `waiting` does not see it as stalled. Its producers get their responses only once it is sealed, so start the
        // rollover.
        if let Some(error) = segment.failure()
            && let Some(partition) = log.partitions.by_id(leading.at.uid.partition_id)
        {
            let is_open = matches!(partition.chain().writing, AppendState::Open);
            if is_open {
                rollover::start(log, &partition, &segment, Some(&error));
            }
        }

        let Some(waiting) = leading.waiting(&segment) else { continue };
        // The connection that appends records normally also starts their write. If it closed first, the records would
        // wait indefinitely, so start the write here.
        segment.write_pending();

        let stalled = stalled_for(log, &segment, &leading);
        if stalled >= STUCK_AFTER / 2 {
            leading.replicas.iter().for_each(|replica| log.context.peers.suspect(replica.node_id));
        }
        if stalled >= timeout {
            segment.fail_waiters();
        }

        if !lease || waiting < log.context.scaled(STUCK_AFTER) {
            continue;
        }
        if stalled < STUCK_AFTER / 2 {
            compare_links::start(log, &leading);
        } else if stalled >= log.context.scaled(STUCK_AFTER)
            && let Some(partition) = log.partitions.by_id(leading.at.uid.partition_id)
        {
            rollover::start(log, &partition, &segment, None);
        }
    }
}

/// Returns true if this node leads the segment, and has given up waiting for its commits.
pub(crate) fn is_stuck(log: &Log, segment: &Segment) -> bool {
    let led = log.led.get(segment.spec().uid);
    led.is_some_and(|(_, leading)| stalled_for(log, segment, &leading) >= log.context.scaled(STUCK_AFTER))
}

/// Returns true if this node replicates the segment, and the replicas that it waits for are getting work done.
pub(crate) fn is_progressing(log: &Log, segment: &Segment) -> bool {
    let led = log.led.get(segment.spec().uid);
    led.is_some_and(|(_, leading)| stalled_for(log, segment, &leading) < STUCK_AFTER / 2)
}

/// Returns how long the segment's records have waited without progress towards a commit.
///
/// Progress does not count if it cannot lead to a commit, because this node has no lease or is about to exit, or if another
/// leader would do much better. Nor does that of a follower that has given up its own lease.
fn stalled_for(log: &Log, segment: &Segment, leading: &LedSegment) -> Duration {
    let is_hopeless = !log.context.lease.is_valid() || log.link_test.is_outpaced() || log.context.shutdown.is_leaving();
    let stalled = if is_hopeless || injected_bugs::is_on(Bug::FullLinkTakenForFailure) {
        leading.waiting(segment)
    } else {
        let disk_at = log.disk_progress.last(&log.store, segment.spec().durability);
        leading.stalled(segment, disk_at, &log.context.metadata.unreachable_nodes())
    };
    stalled.unwrap_or_default()
}

/// Tracks under-replicated open segments and spare nodes.
#[derive(Default)]
struct ReplicaSetMonitor {
    /// The partitions that this node leads. Thousands share a replica set, which is assessed once for all of them.
    led: PartitionIndex<ReplicaSet>,
    under_replicated_since: BTreeMap<ReplicaSet, Instant>,
    with_failed_replica: BTreeSet<PartitionId>,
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
        due.sort_cold_by_key(|partition| partition.id);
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
        let has_failed = |_: &Segment, leading: &LedSegment| leading.failed_for().is_some();
        let failed = find_segments(log, Watcher::FailedReplicas, &mut self.with_failed_replica, has_failed);
        for (_, leading) in failed.into_iter().filter(|(_, leading)| over(leading.failed_for(), REPLACE_AFTER)) {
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
        let under_replicated: Vec<UnderReplicated> = log.context.metadata.view(|state| {
            let sets = self.led.group(state, |info| ReplicaSet::of(log, state, info));
            sets.iter().filter_map(|(set, ids)| assess(log, state, set, ids)).collect()
        });

        self.under_replicated_since.retain(|set, _| under_replicated.iter().any(|found| found.set == *set));
        self.rolled_at.retain(|_, at| at.elapsed() < REPLACE_PAUSE);

        let incarnation_ids: Vec<u64> =
            log.context.metadata.view(|state| state.nodes.values().map(|node| node.incarnation_id).collect());
        if incarnation_ids != self.incarnation_ids {
            // A node has started. It may not become ready until a rollover gives it a replica, so end the pause between
            // rollovers.
            self.rolled_at.clear();
            self.incarnation_ids = incarnation_ids;
        }

        if under_replicated.is_empty() {
            self.spare_since.clear();
            return Vec::new();
        }

        let spares = under_replicated.iter().flat_map(|found| found.spares.iter().copied()).collect();
        self.probe(log, spares).await;

        let mut due = Vec::new();
        for UnderReplicated { set, spares, leaving, too_few, is_stranded } in under_replicated {
            let since = *self.under_replicated_since.entry(set.clone()).or_insert_with(Instant::now);
            let spare_for =
                spares.iter().filter_map(|node_id| self.spare_since.get(node_id)).map(Instant::elapsed).max();
            // Roll over to drop a departing replica only if a spare node is reachable, or if there is no spare node to
            // wait for.
            let may_go = (leaving || is_stranded) && (spares.is_empty() || spare_for.is_some());
            let may_grow = too_few && over(spare_for, SPARE_AFTER);
            if may_go || may_grow || (since.elapsed() >= REPLACE_AFTER && over(spare_for, REPLACE_AFTER)) {
                let ids = self.led.get(&set).filter(|id| !self.rolled_at.contains_key(id));
                due.extend(ids.filter_map(|id| log.partitions.by_id(id)).filter(|partition| partition.is_led_here()));
            }
        }

        self.rolled_at.extend(due.iter().map(|partition| (partition.id, Instant::now())));
        due
    }

    /// Pings the spare nodes, and tracks since when each has been available.
    async fn probe(&mut self, log: &Arc<Log>, mut nodes: HashSet<NodeId>) {
        // Do not ping the nodes that are known to be unreachable. The pings are sent one after another, so each timeout
        // would delay the replacement.
        let unreachable = log.context.metadata.unreachable_nodes();
        nodes.retain(|node_id| !unreachable.contains(node_id));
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

/// The replicas of an open segment, and the number that its topic requires.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ReplicaSet {
    replicas: Vec<Replica>,
    target: usize,
}

impl ReplicaSet {
    /// Returns `None` unless this node leads the last segment, and there are other nodes.
    fn of(log: &Log, state: &State, info: &PartitionInfo) -> Option<Self> {
        let last = info.last();
        (last.leader == log.context.config.node_id && state.nodes.len() > 1).then(|| ReplicaSet {
            replicas: last.replicas.clone(),
            target: state.target_replicas(&state.topic_of(info).config),
        })
    }
}

/// A replica set whose open segments should get a new one.
struct UnderReplicated {
    set: ReplicaSet,
    /// Nodes that could provide a replica.
    spares: HashSet<NodeId>,
    /// One of the replicas is on a departing node.
    leaving: bool,
    /// The set has fewer replicas on existing disks than the topic requires.
    too_few: bool,
    /// Its only replica is on this node, which [cannot lead](cannot_lead).
    is_stranded: bool,
}

/// Returns true if this node's disk is full, or so slow that the node is giving up its lease.
pub(crate) fn cannot_lead(log: &Log) -> bool {
    log.store.health().write_error().is_some() || log.context.metadata.is_stalled()
}

/// Returns the details if the set, which the partitions `ids` share, has a departing replica, or lacks one that a spare
/// node could provide.
fn assess(log: &Log, state: &State, set: &ReplicaSet, ids: &BTreeSet<PartitionId>) -> Option<UnderReplicated> {
    // A replica on a replaced disk does not count, and its node becomes a spare.
    let existing: HashSet<NodeId> =
        set.replicas.iter().filter(|replica| state.exists(replica)).map(|replica| replica.node_id).collect();
    let is_spare = |node_id: &NodeId| !state.leaving.contains(node_id) && !existing.contains(node_id);
    let spares: HashSet<NodeId> = state.nodes.keys().copied().filter(is_spare).collect();
    let leaving = existing.iter().any(|node_id| state.leaving.contains(node_id));
    let away = || {
        // The segments share their connections to the followers, so any one of them stands for all.
        let led = ids.iter().find_map(|id| log.led.get(state.partitions[id].last().uid(*id)));
        led.is_some_and(|(_, leading)| leading.disconnected_for() >= Some(REPLACE_AFTER))
    };
    // If the segment's only replica is here, no other node can recover the segment and take the partition over. This
    // leader must therefore roll it over to a spare node itself, which needs no lease.
    let is_stranded = existing.len() == 1 && cannot_lead(log);
    let too_few = existing.len() < set.target;
    let lacks = !spares.is_empty() && (too_few || is_stranded || set.replicas.len() > 1 && away());
    (leaving || lacks).then(|| UnderReplicated { set: set.clone(), spares, leaving, too_few, is_stranded })
}
