//! Looks after the segments that this node leads: records that are not committed, and sets that
//! lack a node.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use walrus_metadata::state::PartitionInfo;

use super::rollover;
use crate::log::Log;
use crate::log::partition::{AppendState, Partition};
use crate::log::rpc::call;
use crate::log::rpc::messages::{ReplicaRequest, ReplicaResponse};

/// How often it looks at records that wait.
const INTERVAL: Duration = Duration::from_millis(50);
/// Records that wait this long to be committed, while the lease runs, have the segment recovered.
pub(super) const STUCK_AFTER: Duration = Duration::from_millis(1000);
// Otherwise a rollover that is merely draining would be taken for a stuck segment.
const _: () = assert!(rollover::DRAIN_TIMEOUT.as_millis() < STUCK_AFTER.as_millis());
/// How often it looks at the sets.
const STRENGTH_INTERVAL: Duration = Duration::from_secs(1);
/// For so long a set must lack a node, and a spare one be there, before the segment is closed.
const WEAK_AFTER: Duration = Duration::from_secs(5);
/// The same for a set with too few replicas. It only gives the Raft leader time to learn that the spare node is usable.
const SPARE_AFTER: Duration = Duration::from_millis(500);
/// A topic is not rolled over for this again before so long: the choice is the Raft leader's.
const WEAK_PAUSE: Duration = Duration::from_secs(30);
/// The same where a node of the set takes no more records of a segment: its disk may never do so again.
const FAILED_PAUSE: Duration = Duration::from_mins(10);

/// Runs until the broker stops.
pub async fn run(log: Arc<Log>) {
    // Side by side: to look at the sets takes as long as the nodes that are asked.
    tokio::join!(watch_commits(&log), watch_strength(&log));
}

async fn watch_commits(log: &Arc<Log>) {
    let stopping = log.shutdown.stopping();
    tokio::pin!(stopping);
    loop {
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            () = &mut stopping => return,
        }
        look_at_commits(log);
    }
}

async fn watch_strength(log: &Arc<Log>) {
    let stopping = log.shutdown.stopping();
    tokio::pin!(stopping);
    let mut strength = Strength::default();
    loop {
        tokio::select! {
            () = tokio::time::sleep(STRENGTH_INTERVAL) => {}
            () = &mut stopping => return,
        }
        strength.look(log).await;
    }
}

fn look_at_commits(log: &Arc<Log>) {
    let give_up_after = Duration::from_millis(log.config.write_wait_ms);
    let lease = log.lease.is_valid();
    for (segment, leading) in log.led.all() {
        if lease {
            leading.lease_renewed(&segment);
        }
        // It has taken back the indices of what it could not write, so that nothing seems to wait. Whoever does is answered
        // once it is sealed.
        if let Some(error) = segment.failure()
            && let Some(topic) = log.partitions.by_id(leading.at.uid.partition_id)
        {
            let is_open = matches!(topic.chain().writing, AppendState::Open);
            if is_open {
                rollover::start(log, &topic, &segment, Some(&error));
            }
        }
        let Some(waiting) = leading.waiting(&segment) else { continue };
        // The connection that was to write it may be gone.
        segment.write_pending();
        if waiting >= give_up_after {
            segment.fail_waiters();
        }
        if lease
            && waiting >= STUCK_AFTER
            && let Some(topic) = log.partitions.by_id(leading.at.uid.partition_id)
        {
            rollover::start(log, &topic, &segment, None);
        }
    }
}

/// Sets that lack a node, and nodes that could stand in.
#[derive(Default)]
struct Strength {
    weak_since: HashMap<u64, Instant>,
    rolled_at: HashMap<u64, Instant>,
    /// Likewise, because a copy had failed.
    renewed_at: HashMap<u64, Instant>,
    spare_since: HashMap<u64, Instant>,
    /// The nodes' processes at the last check.
    run_ids: Vec<u64>,
}

impl Strength {
    /// Rolls over what has been weak for long enough, with one command for all.
    async fn look(&mut self, log: &Arc<Log>) {
        let mut due = self.failed(log);
        due.extend(self.weak(log).await);
        due.sort_by_key(|topic| topic.id);
        due.dedup_by_key(|topic| topic.id);
        if !due.is_empty() {
            tracing::info!(topics = due.len(), "segments that lack copies are closed; the next ones may have them");
            rollover::hand_over(log, due).await;
        }
    }

    /// Topics of whose open segment a node takes nothing more, since something has failed there. It may take the next one.
    fn failed(&mut self, log: &Log) -> Vec<Arc<Partition>> {
        self.renewed_at.retain(|_, at| at.elapsed() < FAILED_PAUSE);
        let mut due = Vec::new();
        for (_, leading) in log.led.all().into_iter().filter(|(_, leading)| over(leading.failed_for(), WEAK_AFTER)) {
            let uid = leading.at.uid;
            let topic = log
                .partitions
                .by_id(uid.partition_id)
                .filter(|topic| topic.is_led_here() && topic.segment_uid() == uid);
            if let Some(topic) = topic
                && !self.renewed_at.contains_key(&topic.id)
            {
                self.renewed_at.insert(topic.id, Instant::now());
                due.push(topic);
            }
        }
        due
    }

    /// Topics whose open segment lacks a node for which another one can stand in, or has one that is to leave.
    async fn weak(&mut self, log: &Arc<Log>) -> Vec<Arc<Partition>> {
        let weak: Vec<Weak> = may_be_weak(log).into_iter().filter_map(|topic| weakness(log, topic)).collect();
        self.weak_since.retain(|id, _| weak.iter().any(|weak| weak.topic.id == *id));
        self.rolled_at.retain(|_, at| at.elapsed() < WEAK_PAUSE);
        let run_ids: Vec<u64> =
            log.metadata.view(|state| state.nodes.values().map(|node| node.incarnation_id).collect());
        if run_ids != self.run_ids {
            // A node has started, and its readiness may wait for a rollover.
            self.rolled_at.clear();
            self.run_ids = run_ids;
        }
        if weak.is_empty() {
            self.spare_since.clear();
            return Vec::new();
        }
        self.probe(log, weak.iter().flat_map(|weak| weak.spares.iter().copied()).collect()).await;
        let mut due = Vec::new();
        for Weak { topic, spares, leaving, too_few } in weak {
            let since = *self.weak_since.entry(topic.id).or_insert_with(Instant::now);
            let spare_for =
                spares.iter().filter_map(|node_id| self.spare_since.get(node_id)).map(Instant::elapsed).max();
            let paused = self.rolled_at.contains_key(&topic.id);
            // A node that is to leave is kept while nobody can take its place.
            let may_go = leaving && (spares.is_empty() || spare_for.is_some());
            let may_grow = too_few && over(spare_for, SPARE_AFTER);
            if (may_go || may_grow || (since.elapsed() >= WEAK_AFTER && over(spare_for, WEAK_AFTER))) && !paused {
                self.rolled_at.insert(topic.id, Instant::now());
                due.push(topic);
            }
        }
        due
    }

    /// Finds out which nodes can be reached, and since when.
    async fn probe(&mut self, log: &Arc<Log>, nodes: HashSet<u64>) {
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

/// A topic whose open segment is better closed.
struct Weak {
    topic: Arc<Partition>,
    /// Nodes that could stand in.
    spares: HashSet<u64>,
    /// A node of the set is to leave.
    leaving: bool,
    /// The set has fewer replicas on existing disks than the topic requires.
    too_few: bool,
}

/// Topics led here for whose open segment there is another node, or which has one that is to leave. One pass over the
/// metadata, so that thousands of partitions cost next to nothing.
fn may_be_weak(log: &Log) -> Vec<Arc<Partition>> {
    let me = log.config.node_id;
    let found: Vec<u64> = log.metadata.view(|state| {
        if state.nodes.len() <= 1 {
            return Vec::new();
        }
        let leaves = |node_id: &u64| state.leaving.contains(node_id);
        let may_be = |info: &&PartitionInfo| {
            let last = info.last();
            let has = |node_id: &u64| last.replicas.iter().any(|replica| replica.node_id == *node_id);
            last.leader == me
                && (last.replicas.iter().any(|replica| leaves(&replica.node_id) || !state.exists(replica))
                    || state.nodes.keys().any(|node_id| !has(node_id) && !leaves(node_id)))
        };
        state.topics.values().filter(may_be).map(|info| info.id).collect()
    });
    found.into_iter().filter_map(|id| log.partitions.by_id(id)).collect()
}

/// If the topic's open segment lacks a node, or has one that is to leave.
fn weakness(log: &Log, topic: Arc<Partition>) -> Option<Weak> {
    if !topic.is_led_here() {
        return None;
    }
    let (set, nodes, full, leaving) = log.metadata.view(|state| {
        let (_, info) = state.partition_by_id(topic.id)?;
        // A node that has lost its disk no longer counts, and can stand in for itself.
        let copies = info.last().replicas.iter().filter(|replica| state.exists(replica));
        let set: HashSet<u64> = copies.map(|replica| replica.node_id).collect();
        let nodes: HashSet<u64> = state.nodes.keys().filter(|id| !state.leaving.contains(id)).copied().collect();
        let leaving = set.iter().any(|node_id| state.leaving.contains(node_id));
        Some((set, nodes, state.wanted_copies(&topic.config()), leaving))
    })?;
    let away = || log.led.get(topic.segment_uid()).is_some_and(|(_, leading)| leading.away_for() >= Some(WEAK_AFTER));
    let spares: HashSet<u64> = nodes.difference(&set).copied().collect();
    // Nobody else could recover the only copy, so its leader gives it away.
    let is_stranded = set.len() == 1 && log.store.health().refusal().is_some();
    let too_few = set.len() < full;
    let lacks = !spares.is_empty() && (too_few || is_stranded || away());
    (leaving || lacks).then_some(Weak { topic, spares, leaving, too_few })
}

#[cfg(all(test, not(feature = "sim")))]
mod tests;
