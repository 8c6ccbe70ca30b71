//! Applies metadata changes to this node's partitions.
//!
//! A single task watches the applied index. For each changed partition, it updates the chain of segments and then acts
//! on the last segment:
//!
//! | last segment | action |
//! |---|---|
//! | open, led by this incarnation | open it for appends |
//! | open, led by an earlier incarnation | request recovery, because the local file may lack committed records |
//! | open, led by another node | open a replica if this node is in the replica set; forward appends |
//! | sealing, this incarnation is the recoverer | recover it |
//! | sealing, an earlier incarnation is the recoverer | request a new recovery |
//! | sealing, another node is the recoverer | keep the local replica open so that it can be fenced |

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use walrus_common::causes::RecoveryCause;
use walrus_common::collections::SortCold;
use walrus_common::platform::exec;
use walrus_common::types::{NodeId, PartitionId, SegmentUid};
use walrus_metadata::state::segment_spec::segment_spec;
use walrus_metadata::state::{
    ChainVersion, INTERNAL_TOPICS, PartitionInfo, PartitionsVersion, Phase, SegmentAt, SegmentInfo, State, TopicConfig,
};
use walrus_partitions::partition::transactions::try_last_stable_offset;
use walrus_partitions::partition::{AppendState, Chain, Partition, Route};
use walrus_partitions::read::last_stable::last_stable_offset;
use walrus_partitions::replication::leader::LedSegment;
use walrus_partitions::replication::queue::ReplicaQueue;
use walrus_partitions::replication::recoveries::Recoveries;
use walrus_partitions::replication::sender::Sender;
use walrus_partitions::{Log, disk_full, rollover};
use walrus_store::{Segment, SegmentSpec};

use super::recovery::Recovery;
use super::{chain_update, reconfigure, recovery, removal, retention};

/// Maximum number of threads that open replicas in one pass.
const OPENERS: usize = 8;
/// Delay before this node requests recovery of a segment that it cannot lead.
const DECLINE_PAUSE: Duration = Duration::from_millis(500);
/// How often the partitions that wait for a slow pass are recorded as failing.
const SLOW_PASS_INTERVAL: Duration = Duration::from_secs(1);

/// What the reconciler keeps between its passes.
#[derive(Default)]
struct Owned {
    /// The outgoing replication queue of each node.
    queues: Mutex<HashMap<NodeId, Arc<ReplicaQueue>>>,
    recoveries: Recoveries,
}

/// The metadata as of the last pass.
#[derive(Default)]
struct Seen {
    partitions: PartitionsVersion,
    /// The number of applied commands.
    commands: u64,
    chains: HashMap<PartitionId, ChainVersion>,
    /// The partitions with an open loss.
    open_losses: HashSet<PartitionId>,
}

/// What changed since the last pass.
struct Changes {
    partitions: Vec<Changed>,
    gone: Vec<PartitionId>,
}

/// A partition that has changed.
struct Changed {
    /// Has only an excerpt of the segments. See [`walrus_metadata::state::Segments::changed_since`].
    info: PartitionInfo,
    complete_from: u64,
    config: TopicConfig,
}

/// The actions that one pass has collected across all partitions.
#[derive(Default)]
struct Work {
    openings: Vec<Opening>,
    /// Segments that an earlier incarnation of this node left unsealed.
    left_open: Vec<SegmentAt>,
    /// Local replicas to open, of segments that are led elsewhere or being recovered.
    replicas: Vec<SegmentSpec>,
    recoveries: Vec<Recovery>,
}

/// A segment that this node is about to lead.
struct Opening {
    partition: Arc<Partition>,
    info: PartitionInfo,
    segment: Segment,
    leading: Option<Arc<LedSegment>>,
}

impl Opening {
    fn at(&self) -> SegmentAt {
        SegmentAt { uid: self.segment.spec().uid, epoch: self.segment.spec().epoch }
    }
}

/// Applies metadata changes until the broker stops.
pub async fn run(log: Arc<Log>) {
    let mut applied = log.context().metadata.applied();
    let stopped = log.context().shutdown.stopped();
    tokio::pin!(stopped);
    let mut seen = Seen::default();
    let owned = Arc::new(Owned::default());

    loop {
        let index = *applied.borrow_and_update();
        let reconciled = seen.partitions;
        let changes = log.context().metadata.view(|state| changes(state, &mut seen));
        if !changes.partitions.is_empty() || !changes.gone.is_empty() {
            let reconciling = Arc::clone(&log);
            let owned = Arc::clone(&owned);
            let runtime = tokio::runtime::Handle::current();
            let mut pass = exec::spawn_blocking(move || {
                let _entered = runtime.enter();
                reconcile(&reconciling, &owned, changes);
            });
            let outcome = loop {
                match tokio::time::timeout(SLOW_PASS_INTERVAL, &mut pass).await {
                    Ok(outcome) => break outcome,
                    Err(_) => report_outdated_routes(&log, reconciled),
                }
            };
            if outcome.is_err() {
                tracing::error!("failed to apply a metadata change");
                // The pass panicked, so any chain may be only partly updated. Forget the versions, so that the next
                // change of a partition passes its whole chain instead of the difference from this pass.
                seen.chains.values_mut().for_each(|version| *version = ChainVersion::default());
            }
        }

        log.mark_reconciled(index);
        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            () = &mut stopped => return,
        }
    }
}

/// Records a failed write for each partition that has a new segment since `reconciled`, but whose writers this node
/// still sends to the old one.
///
/// If a pass hangs on the disk, the old segment's leader keeps turning those writers away. No node counts a redirect as
/// a failure, so the cluster would look healthy although they are stuck.
fn report_outdated_routes(log: &Log, mut reconciled: PartitionsVersion) {
    let context = log.context();
    // A node without a lease is a problem already, and its clients move on. It must not make the partitions that other
    // nodes serve look unavailable.
    let has_lease = context.lease.is_valid();
    let current: Vec<(NodeId, SegmentUid)> = context.metadata.view(|state| {
        let changed = state.partitions.changed_since(&mut reconciled, [].iter());
        let infos = changed.into_iter().filter_map(|id| state.partition_by_id(id));
        let reported = infos.filter(|info| has_lease || info.last().leader == context.config.node_id);
        reported.map(|info| (info.last().leader, info.last().uid(info.id))).collect()
    });
    for (leader, uid) in current {
        if let Some(partition) = log.partitions().by_id(uid.partition_id)
            && let (Route::Node(target), known) = partition.route_and_last()
            && (target, known.uid) != (leader, uid)
        {
            log.failed_write(&partition, &"the node is still applying metadata changes; check its disk");
        }
    }
}

/// Returns the partitions that changed or disappeared since the last pass, and updates `seen`.
fn changes(state: &State, seen: &mut Seen) -> Changes {
    let before = std::mem::replace(&mut seen.commands, state.commands);
    // The change log also lists changes that need no action here, such as the move of a cursor. `info.changed` advances
    // only if the chain or the topic's settings have changed, so it filters those out. Accepting a loss changes neither.
    let has_changed = |info: &PartitionInfo| {
        before == 0 || info.changed > before || info.has_open_loss() != seen.open_losses.contains(&info.id)
    };
    let mut partitions = Vec::new();
    let mut gone = Vec::new();
    for id in state.partitions.changed_since(&mut seen.partitions, seen.chains.keys()) {
        match state.partition_by_id(id) {
            Some(info) if has_changed(info) => {
                let version = seen.chains.insert(id, info.segments.version()).unwrap_or_default();
                let (segments, complete_from) = info.segments.changed_since(version);
                let config = state.topic_of(info).config.clone();
                partitions.push(Changed { info: info.with_segments(segments), complete_from, config });
            }
            Some(_) => {}
            None => gone.extend(seen.chains.remove(&id).map(|_| id)),
        }
    }
    if state.partitions.are_checked() {
        let scanned = state.partitions.values().filter(|info| has_changed(info)).count();
        assert_eq!((partitions.len(), seen.chains.len()), (scanned, state.partitions.len()), "a change was missed");
    }

    for id in gone.iter().chain(partitions.iter().map(|changed| &changed.info.id)) {
        seen.open_losses.remove(id);
    }
    seen.open_losses.extend(partitions.iter().filter(|it| it.info.has_open_loss()).map(|it| it.info.id));
    Changes { partitions, gone }
}

/// Applies the changes. Blocks, because it may fsync fence entries and segment files.
fn reconcile(log: &Arc<Log>, owned: &Owned, changes: Changes) {
    let mut unwanted: Vec<SegmentUid> = Vec::new();
    let mut has_deletion = !changes.gone.is_empty();
    for id in changes.gone {
        if let Some(partition) = log.partitions().by_id(id) {
            unwanted.append(&mut remove(log, &partition));
        }
    }

    let mut work = Work::default();
    for Changed { info, complete_from, config } in changes.partitions {
        let partition = log.partitions().by_id(info.id).unwrap_or_else(|| {
            if INTERNAL_TOPICS.contains(&&*info.topic) {
                log.store().health().open_reserve_to(info.id);
            }
            let partition = Arc::new(Partition::new(&info, &config, log.partitions().activities()));
            log.partitions().insert(&partition);
            partition
        });
        has_deletion |= chain_update::deletes_segments(&partition, &info);
        reconfigure::apply(log, &partition, &config, info.last());
        unwanted.append(&mut chain_update::follow(log, &partition, &info, complete_from));
        follow_last(log, owned, &partition, info, &mut work);
    }

    // Remove the replicas of all partitions in one batch, because writers wait while the removal is fsynced. Do it
    // before opening segments, because those may need the disk space.
    removal::discard(log, &unwanted);
    if has_deletion {
        log.store().erase_removed();
    }
    open_replicas(log, work.replicas);
    open(log, work.openings);
    if !work.left_open.is_empty() {
        let log = Arc::clone(log);
        tokio::spawn(async move { rollover::begin_seal(&log, work.left_open, RecoveryCause::Restart).await });
    }
    if !work.recoveries.is_empty() {
        tokio::spawn(recovery::run(Arc::clone(log), owned.recoveries.clone(), work.recoveries));
    }
}

fn follow_last(log: &Arc<Log>, owned: &Owned, partition: &Arc<Partition>, info: PartitionInfo, work: &mut Work) {
    let me = log.context().config.node_id;
    let incarnation_id = log.context().metadata.incarnation_id();
    let last = info.last();
    let at = SegmentAt { uid: SegmentUid { partition_id: partition.id, number: last.number }, epoch: last.epoch };
    let mine = last.leader == me && last.leader_incarnation == incarnation_id;

    match last.phase {
        Phase::Open if mine && is_led(partition, last.number) => load_open_transactions(log, partition),
        Phase::Open if mine => {
            // Make writers wait until the segment is open, instead of redirecting them to the previous leader.
            // Otherwise one of a producer's pipelined batches could be rejected and the next one accepted, and
            // librdkafka would then consider both stored.
            if matches!(partition.chain().writing, AppendState::Elsewhere(_)) {
                set_writing(partition, AppendState::RollingOver);
            }
            work.openings.push(prepare(log, owned, partition, info));
        }
        Phase::Open if last.leader == me => {
            work.left_open.push(at);
            set_writing(partition, AppendState::RollingOver);
        }
        Phase::Open => {
            if !log.replicas().is_named(&last.replicas)
                && let Some(previous) = partition.segment(SegmentUid { number: last.number - 1, ..at.uid })
            {
                previous.record_departure();
            }
            work.replicas.extend(replica_to_open(log, partition, last));
            set_writing(partition, AppendState::Elsewhere(last.leader));
            partition.change(|chain| rollover::record_end(log, chain));
        }
        Phase::Sealing { recoverer, recoverer_incarnation } => {
            stop_leading(partition);
            work.replicas.extend(replica_to_open(log, partition, last));
            if (recoverer, recoverer_incarnation) == (me, incarnation_id) {
                work.recoveries.push(Recovery {
                    spec: segment_spec(partition.id, &partition.config(), last),
                    replicas: last.replicas.clone(),
                    write_quorum: last.write_quorum as usize,
                });
            } else if recoverer == me {
                work.left_open.push(at);
            }
        }
        // The last segment of a chain is never sealed.
        Phase::Sealed { .. } => {}
    }
}

/// Starts to load the open transactions, if a rollover or a deletion has outdated them. A rollover advances
/// `stable_before` only if they are loaded, and a leader that serves no transactional request would never load them.
fn load_open_transactions(log: &Arc<Log>, partition: &Arc<Partition>) {
    if try_last_stable_offset(partition).is_none() {
        let log = Arc::clone(log);
        let partition = Arc::clone(partition);
        tokio::spawn(async move { last_stable_offset(&log, &partition).await });
    }
}

/// Returns true if this node has already opened the segment as its leader, even if a rollover has closed it since.
fn is_led(partition: &Partition, number: u64) -> bool {
    let chain = partition.chain();
    let last = chain.last();
    last.number == number
        && last.segment.as_ref().is_some_and(|segment| segment.spec().epoch == last.epoch)
        && !matches!(chain.writing, AppendState::Elsewhere(_))
}

fn set_writing(partition: &Partition, writing: AppendState) {
    partition.change(|chain| {
        chain.cursors_here = false;
        chain.writing = writing;
    });
}

/// Stops appends and cursor deliveries, because a recovery has started a new epoch.
fn stop_leading(partition: &Partition) {
    partition.change(|chain| {
        if let Some(segment) = &chain.last().segment {
            segment.close();
        }
        chain.cursors_here = false;
        if !matches!(chain.writing, AppendState::Rejecting(_)) {
            chain.writing = AppendState::RollingOver;
        }
    });
}

/// Returns the segment's spec if this node is in its replica set and has not opened the replica yet.
fn replica_to_open(log: &Log, partition: &Partition, segment: &SegmentInfo) -> Option<SegmentSpec> {
    let wanted = log.replicas().is_named(&segment.replicas) && partition.segment(segment.uid(partition.id)).is_none();
    wanted.then(|| segment_spec(partition.id, &partition.config(), segment))
}

/// Opens replicas on several threads. After a restart there can be thousands, and each file must be scanned.
fn open_replicas(log: &Arc<Log>, mut replicas: Vec<SegmentSpec>) {
    // Open small files first, so that most partitions do not wait for the large ones.
    replicas.sort_cold_by_key(|spec| Reverse(log.store().file_bytes(spec.uid)));
    let threads = replicas.len().min(OPENERS);
    let replicas = Arc::new(Mutex::new(replicas));
    for _ in 0..threads {
        let log = Arc::clone(log);
        let replicas = Arc::clone(&replicas);
        let next = move || replicas.lock().pop();
        exec::spawn_blocking(move || {
            while let Some(spec) = next() {
                // A failure has been logged, and the next use of the replica retries.
                let _ = log.replicas().open_in_chain(spec);
            }
        });
    }
}

/// Creates the handle of a segment that this node will lead. It accepts no appends until [`open`].
fn prepare(log: &Log, owned: &Owned, partition: &Arc<Partition>, info: PartitionInfo) -> Opening {
    let last = info.last();
    let spec = segment_spec(partition.id, &partition.config(), last);
    let me = log.context().config.node_id;
    let others: Vec<Arc<ReplicaQueue>> = last
        .replicas
        .iter()
        .filter(|replica| replica.node_id != me)
        .map(|replica| queue_for(log, owned, replica.node_id))
        .collect();
    let at = SegmentAt { uid: spec.uid, epoch: spec.epoch };
    let (segment, leading) = if last.replicas.len() == 1 {
        (log.store().create(spec), None)
    } else {
        let needed = reconfigure::commit_quorum(&partition.config(), last);
        let activity = partition.activity().clone();
        let leading = LedSegment::new(at, last.replicas.clone(), needed, others, log.context().lease.clone(), activity);
        let leading = Arc::new(leading);
        (log.store().create_observed(spec, Arc::<LedSegment>::clone(&leading)), Some(leading))
    };
    segment.allow_overrun();
    Opening { partition: Arc::clone(partition), info, segment, leading }
}

/// Returns the replication queue for a node, and starts its sender on first use.
fn queue_for(log: &Log, owned: &Owned, node_id: NodeId) -> Arc<ReplicaQueue> {
    let mut queues = owned.queues.lock();
    let queue = queues.entry(node_id).or_insert_with(|| {
        let queue = Arc::new(ReplicaQueue::new(node_id, log.context().config.budgets.write_buffer_bytes));
        Sender {
            queue: Arc::clone(&queue),
            led: Arc::clone(log.led()),
            peers: log.context().peers.clone(),
            metadata: log.context().metadata.clone(),
            shutdown: log.context().shutdown.clone(),
        }
        .spawn();
        queue
    });
    Arc::clone(queue)
}

/// Opens segments for appends, after persisting with a single fsync that this node holds their replicas.
fn open(log: &Arc<Log>, openings: Vec<Opening>) {
    // Register the handles before the slow fsync. A fence request that arrives meanwhile then finds the handle that
    // will accept appends, instead of opening a second one and fencing only that.
    let (openings, late): (Vec<Opening>, Vec<Opening>) =
        openings.into_iter().partition(|opening| log.replicas().insert(&opening.segment));
    if !late.is_empty() {
        decline(log, late.iter().map(Opening::at).collect());
    }

    let segments: Vec<(Segment, bool)> = openings.iter().map(|opening| (opening.segment.clone(), true)).collect();
    if let Err(error) = log.replicas().register(&segments, None) {
        tracing::error!(%error, "failed to open segments; requesting their recovery");
        return decline(log, openings.iter().map(Opening::at).collect());
    }

    let mut busy = Vec::new();
    for Opening { partition, info, segment, leading } in openings {
        if follows_full_segment(&info, &segment) {
            busy.push(segment.clone());
        }
        if let Some(leading) = leading {
            log.led().insert(&segment, &leading);
            leading.announce(&segment);
        }

        partition.take_cursors(&info);
        partition.change(|chain| lead(log, chain, segment.clone(), info.last()));

        // The settings may have changed since the metadata opened the segment.
        reconfigure::roll_over_if_outdated(log, &partition, &partition.config(), info.last());
        retention::rolled_over(log, &partition);
        load_open_transactions(log, &partition);
        if log.context().shutdown.is_leaving() {
            // The Raft leader chose this node without knowing that it is shutting down.
            rollover::start(log, &partition, &segment, None);
        }
    }

    // Create the files of the busy partitions now, so that their next append does not have to wait for that. The other
    // segments may stay empty, so their files are created on demand.
    exec::spawn_blocking(move || busy.iter().for_each(Segment::make_file_ahead));
}

/// Returns true if the segment before the open one has reached a limit.
fn follows_full_segment(info: &PartitionInfo, open: &Segment) -> bool {
    let spec = open.spec();
    info.segments.by_number(info.last().number - 1).is_some_and(|previous| match previous.phase {
        Phase::Sealed { count, bytes, .. } => count >= spec.segment_entries || bytes >= spec.segment_bytes,
        _ => false,
    })
}

/// Requests recovery of segments that this node cannot lead, so that another node can take over. The delay avoids a
/// busy loop if this node is chosen again.
fn decline(log: &Arc<Log>, segments: Vec<SegmentAt>) {
    let log = Arc::clone(log);
    tokio::spawn(async move {
        tokio::time::sleep(DECLINE_PAUSE).await;
        rollover::begin_seal(&log, segments, RecoveryCause::FailedWrite).await;
    });
}

fn lead(log: &Log, chain: &mut Chain, segment: Segment, info: &SegmentInfo) {
    let id = segment.spec().uid.partition_id;
    if let Some(last) = chain.segments.back_mut() {
        last.segment = Some(segment);
    }
    chain.replicas = info.replicas.len() as u32;
    chain.cursors_here = true;
    chain.writing = AppendState::Open;
    rollover::record_end(log, chain);
    disk_full::reject_if_disk_blocked(log, id, chain);
}

/// Removes a deleted partition, and returns the segments to discard.
fn remove(log: &Arc<Log>, partition: &Partition) -> Vec<SegmentUid> {
    log.partitions().remove(partition);
    let uids: Vec<SegmentUid> = partition.change(|chain| {
        chain.writing = AppendState::Deleted;
        chain.cursors_here = false;
        // Include the next segment, whose replica may have been recorded in advance.
        let others = [Some(chain.last().uid(partition.id).next()), chain.output.take()];
        chain.segments.iter().map(|entry| entry.uid(partition.id)).chain(others.into_iter().flatten()).collect()
    });
    for entry in &partition.chain().segments {
        if let Some(segment) = &entry.segment {
            // No write in flight may complete after the file is removed.
            segment.abandon();
        }
    }
    uids
}
