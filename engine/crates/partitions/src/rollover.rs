//! Seals the open segment and requests the next, because the segment is full, old or failed.
//!
//! The leader stops accepting appends, waits for the records in flight to commit, and proposes to seal the segment at
//! that length. From then on it neither appends nor moves cursors in that segment, even if the proposal times out: it
//! repeats the same proposal until the metadata shows the outcome. If the records make no progress, it requests a
//! recovery instead. The `walrus_lifecycle::reconciler` of the next leader opens the new segment.
//!
//! Writers wait until that proposal is committed. To spare them a long wait, a large segment may stay open past its
//! limit while metadata writes are slow.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use walrus_common::causes::RecoveryCause;
use walrus_common::platform::clock::now_ms;
use walrus_common::types::NodeId;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{Closing, Command, Phase, Placement, SegmentAt};
use walrus_raft::MetadataError;
use walrus_store::{Segment, StoreError};

use super::{disk_full, watchdog};
use crate::Log;
use crate::partition::transactions::try_last_stable_offset;
use crate::partition::{AppendState, Chain, Partition};

/// How long the records in flight get at least. After that, the leader requests a recovery once they are stuck.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay before a proposal is retried.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Maximum number of segments per command.
const LIST_MAX: usize = 1000;
/// A rollover is postponed while a metadata write takes longer than this.
const SLOW_PROPOSAL: Duration = Duration::from_millis(50);
/// Bounds of the postponement, because metadata writes may never get faster. The store also bounds the segment's size.
const PROBES_MAX: usize = 3;
const POSTPONE_MAX: Duration = Duration::from_secs(10);

/// Starts the rollover of a segment that overruns its limit, once metadata writes are fast.
pub(crate) fn start_when_fast(log: &Arc<Log>, partition: &Arc<Partition>, segment: &Segment) {
    let log = Arc::clone(log);
    let partition = Arc::clone(partition);
    let segment = segment.clone();
    tokio::spawn(async move {
        let _ = tokio::time::timeout(POSTPONE_MAX, wait_for_fast_metadata(&log, &segment)).await;
        start(&log, &partition, &segment, None);
    });
}

/// Waits until a metadata write is fast, for at most `PROBES_MAX` attempts.
async fn wait_for_fast_metadata(log: &Log, segment: &Segment) {
    for _ in 0..PROBES_MAX {
        let began = Instant::now();
        if probe_metadata(log).await && began.elapsed() < SLOW_PROPOSAL || !segment.is_open() {
            return;
        }
    }
}

/// Takes as long as a rollover would make the writers wait for Raft. Returns false if the write has failed.
///
/// The probe is a `SealAndOpen` without any segments. It changes nothing, but takes the same path through Raft as the
/// real command, so it is slowed by the same disk, on whichever node that is.
pub async fn probe_metadata(log: &Log) -> bool {
    let probe = log.context.metadata.propose(Command::SealAndOpen { closings: Vec::new(), at_ms: now_ms() }).await;
    log.wait_reconciled().await;
    probe.is_ok()
}

/// Starts the rollover of `segment`, unless it has already started. `failure` is the error that made the segment
/// unusable, if any.
pub fn start(log: &Arc<Log>, partition: &Arc<Partition>, segment: &Segment, failure: Option<&StoreError>) {
    if !stop_assigning(log, partition, segment, failure) {
        return;
    }

    if let Some(error) = failure {
        tracing::error!(
            partition = %partition.name, segment = segment.spec().uid.number, %error,
            "a segment failed and is being sealed"
        );
    }

    let log = Arc::clone(log);
    let partition = Arc::clone(partition);
    let segment = segment.clone();
    let failed = failure.is_some();
    tokio::spawn(async move {
        if failed {
            // Most failures affect only one segment. Probe now, so that the next one can accept appends at once.
            disk_full::try_again(&log).await;
        }
        match close(&log, &partition, &segment).await {
            Ok(closing) => propose(&log, vec![(Arc::clone(&partition), closing)]).await,
            Err(at) if segment.failure().is_some() => begin_seal(&log, vec![at], RecoveryCause::FailedWrite).await,
            Err(at) => begin_seal(&log, vec![at], RecoveryCause::StalledCommit).await,
        }
    });
}

/// Ends every segment that this node leads, because it is shutting down, and waits until they are sealed.
///
/// That includes the rollovers that had begun before, and those that turn into a recovery. Their records in flight get
/// an outcome only while this node still replicates and applies metadata.
///
/// It does not wait for segments that the node is assigned later, which the reconciler ends as it opens them. If all
/// nodes stop together, they would pass those to each other without end.
pub async fn hand_over_all(log: &Arc<Log>) {
    log.wait_reconciled().await;
    let led_segment = |partition: Arc<Partition>| {
        let chain = partition.chain();
        (chain.is_led() || chain.is_rolling_over()).then(|| (Arc::clone(&partition), chain.last().number))
    };
    let led: Vec<_> = log.partitions().all().into_iter().filter_map(led_segment).collect();
    hand_over(log, led.iter().map(|(partition, _)| Arc::clone(partition)).collect()).await;
    for (partition, number) in led {
        partition.wait_for(|chain| (chain.last().number != number || !chain.is_rolling_over()).then_some(())).await;
    }
    log.wait_reconciled().await;
}

/// Rolls over many partitions with batched commands, and waits until the metadata shows the outcome. The Raft leader
/// chooses the next leaders.
pub async fn hand_over(log: &Arc<Log>, partitions: Vec<Arc<Partition>>) {
    hand_over_to(log, partitions.into_iter().map(|partition| (partition, NodeId::NONE)).collect()).await;
}

/// Like [`hand_over`], but requests the next leader of each partition.
pub async fn hand_over_to(log: &Arc<Log>, partitions: Vec<(Arc<Partition>, NodeId)>) {
    let placed = |(partition, leader)| (partition, Placement { leader, ..Placement::default() });
    hand_over_as(log, partitions.into_iter().map(placed).collect()).await;
}

/// Like [`hand_over`], but requests the next placement of each partition.
pub async fn hand_over_as(log: &Arc<Log>, partitions: Vec<(Arc<Partition>, Placement)>) {
    let mut closings = JoinSet::new();
    for (partition, next) in partitions {
        let open = partition.chain().last().segment.clone();
        if let Some(segment) = open.filter(|segment| stop_assigning(log, &partition, segment, None)) {
            let log = Arc::clone(log);
            closings.spawn(async move {
                close(&log, &partition, &segment).await.map(|closing| (partition, Closing { next, ..closing }))
            });
        }
    }

    // Collect the closings in rounds. Otherwise the writers of all these partitions would wait for the slowest drain.
    while !closings.is_empty() {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        let mut drained = Vec::new();
        let mut stuck = Vec::new();
        while let Ok(Some(closing)) = tokio::time::timeout_at(deadline, closings.join_next()).await {
            match closing {
                Ok(Ok(closing)) => drained.push(closing),
                Ok(Err(at)) => stuck.push(at),
                // The panic has already been logged.
                Err(_) => {}
            }
        }
        propose_in_batches(log, drained).await;
        begin_seal(log, stuck, RecoveryCause::StalledCommit).await;
    }
}

/// Requests the recovery of the replicated segments that this node leads, because it is stalled and has no lease.
///
/// The Raft leader does the same once the lease has expired. But if the whole cluster was slow just before, it has
/// granted a long one, and would wait for up to a minute.
pub(crate) fn abandon_all(log: &Arc<Log>) {
    let mut abandoned = Vec::new();
    for (segment, leading) in log.led.all() {
        if segment.has_other_replicas()
            && let Some(partition) = log.partitions.by_id(leading.at.uid.partition_id)
            && stop_assigning(log, &partition, &segment, None)
        {
            segment.close();
            partition.change(|chain| chain.is_draining = false);
            abandoned.push(leading.at);
        }
    }

    // One request cannot wait for another, because this node applies no metadata while its disk is stalled.
    for some in abandoned.chunks(LIST_MAX).map(<[_]>::to_vec) {
        let log = Arc::clone(log);
        tokio::spawn(async move { begin_seal(&log, some, RecoveryCause::StalledNode).await });
    }
}

async fn propose_in_batches(log: &Log, mut drained: Vec<(Arc<Partition>, Closing)>) {
    while !drained.is_empty() {
        let mut weight = 0;
        let excess = drained.iter().rposition(|(_, closing)| {
            weight += closing.weight();
            weight > LIST_MAX
        });
        let some = drained.split_off(excess.map_or(0, |index| index + 1));
        propose(log, some).await;
    }
}

/// Stops accepting appends to `segment`. Returns false if the rollover has already started or another node leads.
fn stop_assigning(log: &Log, partition: &Partition, segment: &Segment, failure: Option<&StoreError>) -> bool {
    partition.change(|chain| {
        let mine = chain.last().number == segment.spec().uid.number && chain.is_led();
        if mine {
            chain.writing = AppendState::RollingOver;
            chain.waits_for_disk = false;
            chain.rollover_since.get_or_insert_with(Instant::now);
            chain.is_draining = segment.has_other_replicas();
            // Disk space may never become available, so reject appends instead of making them wait.
            if failure.is_some_and(StoreError::is_shortage) {
                disk_full::reject_if_disk_blocked(log, partition.id, chain);
            }
        }
        mine
    })
}

/// Records the duration of the rollover that this node began, if any. Called when the next segment has a leader.
pub fn record_end(log: &Log, chain: &mut Chain) {
    if let Some(since) = chain.rollover_since.take() {
        log.rollovers.observe(since.elapsed());
    }
}

/// Drains the segment, freezes the cursors and returns the seal to propose. Fails if only a recovery can determine the
/// segment's end.
#[cfg_attr(feature = "testing", visibility::make(pub))]
async fn close(log: &Arc<Log>, partition: &Partition, segment: &Segment) -> Result<Closing, SegmentAt> {
    let led = log.led.get(segment.spec().uid);
    // Hand over leadership after a stall, because the same disk would probably stall the next segment too.
    let is_stuck = watchdog::is_stuck(log, segment);
    let is_stranded = !segment.has_other_replicas() && watchdog::cannot_lead(log);

    segment.close();
    let at = SegmentAt { uid: segment.spec().uid, epoch: segment.spec().epoch };
    let drained = drain(log, segment).await;
    partition.change(|chain| chain.is_draining &= chain.last().number != at.uid.number);
    let count = drained.ok_or(at)?;
    if segment.ends_deferred() && !crate::deferred_fsync::before_seal(log, at.uid, count).await {
        return Err(at);
    }
    #[cfg(feature = "sim")]
    segment.trace_step(walrus_common::sim::steps::Step::Close { count });

    // Stop the cursors before collecting their positions. A record that was delivered after the collection would be
    // delivered again by the next leader. If the next segment is already open, this call is late and must leave the
    // cursors running.
    partition.change(|chain| chain.cursors_here &= chain.last().number != at.uid.number);

    Ok(Closing {
        segment: at,
        count,
        bytes: segment.size_bytes(),
        possible_loss: false,
        index_limit: None,
        holders: None,
        next: Placement::default(),
        cursors: partition.cursors().final_positions().await,
        hands_over: is_stuck || is_stranded || log.context.shutdown.is_leaving(),
        max_time_ms: segment.max_time_ms(count),
        holes: segment.holes(count),
        producers: crate::producer_replay::filter_for_seal(log, segment, count),
        // Sending a last stable offset makes the partition transactional, so send one only if this node has transaction
        // state for it. A partition that is already transactional has had that state since this segment was opened. Any
        // other has it only if a producer is waiting to use transactions.
        stable_before: partition.used_transactions().and_then(|_| try_last_stable_offset(partition)),
        incomplete: led.map_or_else(Vec::new, |(_, leading)| leading.short_of(segment, count)),
    })
}

/// Waits until all appended records are committed, and returns their number. Returns `None` if recovery is needed.
async fn drain(log: &Log, segment: &Segment) -> Option<u64> {
    // The segment is closed, so this no longer grows.
    let assigned = segment.next_index();
    if !segment.has_other_replicas() {
        // This is the only replica, so the segment ends at its local end and needs no recovery. If a write failed, its
        // records were never acknowledged and can be dropped.
        let _ = segment.wait_local_end(assigned).await;
        return Some(segment.local_end());
    }

    // A recovery would only send the same records over the same links, and add its fsyncs to the disks' work.
    let mut check_after = log.context.scaled(DRAIN_TIMEOUT);
    let drained = loop {
        let drained = tokio::time::timeout(check_after, segment.wait_committed(assigned)).await;
        // A failed segment takes back its unwritten records. They are then never committed, but do not look stuck either.
        let is_hopeless = segment.failure().is_some() || log.led.get(segment.spec().uid).is_none();
        if drained.is_ok() || is_hopeless || watchdog::is_stuck(log, segment) {
            break drained;
        }
        check_after = watchdog::INTERVAL;
    };

    if let Some((_, leading)) = log.led.get(segment.spec().uid) {
        leading.hurry();
    }
    match drained {
        Ok(Ok(())) if segment.failure().is_none() && log.context.lease.is_valid() => Some(assigned),
        _ => None,
    }
}

/// Proposes the seals until the metadata shows each segment as sealed or in recovery. Splits a command that is too
/// large.
async fn propose(log: &Log, mut closings: Vec<(Arc<Partition>, Closing)>) {
    let stopped = log.context.shutdown.stopped();
    tokio::pin!(stopped);
    let mut most = closings.len();
    loop {
        closings.retain(|(_, closing)| is_open(log, closing.segment));
        if closings.is_empty() {
            return;
        }
        let list = closings.iter().take(most).map(|(_, closing)| closing.clone()).collect();
        let proposal = log.context.metadata.propose(Command::SealAndOpen { closings: list, at_ms: now_ms() });
        let outcome = tokio::select! {
            outcome = proposal => outcome,
            () = &mut stopped => return,
        };
        match outcome {
            Ok(_) => {}
            Err(error) if is_transient(&error) => tokio::time::sleep(RETRY_DELAY).await,
            Err(MetadataError::TooLarge { .. }) if most > 1 => most /= 2,
            // Drop the cursor positions: redelivering some records is better than blocking the partition.
            Err(MetadataError::TooLarge { .. }) if !closings[0].1.cursors.is_empty() => closings[0].1.cursors.clear(),
            Err(error) => return reject(&closings, &error.into()),
        }
    }
}

fn reject(closings: &[(Arc<Partition>, Closing)], rejection: &BrokerError) {
    for (partition, _) in closings {
        if rejection.kind != ErrorKind::NotReady {
            tracing::error!(
                partition = %partition.name, error = %rejection,
                "failed to roll over; the partition rejects appends"
            );
        }
        partition.change(|chain| chain.writing = AppendState::Rejecting(rejection.clone()));
    }
}

/// Returns true if the local metadata shows the segment as open in this epoch.
fn is_open(log: &Log, at: SegmentAt) -> bool {
    log.context.metadata.view(|state| {
        state.partition_by_id(at.uid.partition_id).is_some_and(|partition| {
            let last = partition.last();
            last.number == at.uid.number && last.epoch == at.epoch && last.phase == Phase::Open
        })
    })
}

/// Returns true if the same proposal may succeed later.
fn is_transient(error: &MetadataError) -> bool {
    matches!(
        error,
        MetadataError::NoLeader | MetadataError::Unknown | MetadataError::TooFewNodes { .. } | MetadataError::Full
    )
}

/// Requests recovery of the segments, and retries until the metadata shows that it has started. The Raft leader chooses
/// the recoverer.
pub async fn begin_seal(log: &Log, mut segments: Vec<SegmentAt>, cause: RecoveryCause) {
    let stopped = log.context.shutdown.stopped();
    tokio::pin!(stopped);
    loop {
        // A newer epoch means that a recovery has already started.
        segments.retain(|at| is_last(log, *at));
        let some: Vec<SegmentAt> = segments.iter().copied().take(LIST_MAX).collect();
        if some.is_empty() {
            return;
        }
        let proposal =
            log.context.metadata.propose(Command::BeginSeal { segments: some, recoverers: Vec::new(), cause });
        let outcome = tokio::select! {
            outcome = proposal => outcome,
            () = &mut stopped => return,
        };
        match outcome {
            Ok(_) => {}
            Err(error) if is_transient(&error) => tokio::time::sleep(RETRY_DELAY).await,
            Err(error) => return tracing::error!(%error, "failed to request segment recovery"),
        }
    }
}

fn is_last(log: &Log, at: SegmentAt) -> bool {
    log.context.metadata.view(|state| {
        state
            .partition_by_id(at.uid.partition_id)
            .is_some_and(|partition| partition.last().number == at.uid.number && partition.last().epoch == at.epoch)
    })
}
