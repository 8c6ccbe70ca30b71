//! Recovers segments whose leader has failed: determines where each one ends and seals it there.
//!
//! ```text
//! fence all replicas ─▶ enough are intact? ─▶ the longest defines the end ─▶ write back until a
//!  (with the new epoch)        │ no: keep asking                             write quorum holds it
//!                              ▼                                                   │
//!          every replica has responded or been declared dead:                      ▼
//!          use the longest one, and report a possible loss                    SealAndOpen
//! ```
//! Segments that are recovered together share one fence request and one fsync per node.
//!
//! The end is decided at most once per epoch. A recoverer that has lost its decision, for example in a restart, needs a
//! new epoch from `BeginSeal`.

mod seal;
mod sources;
pub mod write_back;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::Instant;
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::clock::now_ms;
use walrus_common::types::{Epoch, NodeId, SegmentUid};
use walrus_metadata::state::{Closing, Command, Phase, Replica, SegmentAt};
use walrus_partitions::Log;
use walrus_partitions::producer_replay::filter_for_seal;
use walrus_partitions::replication::local_replicas::LOST_AFTER;
use walrus_partitions::replication::messages::Spec;
use walrus_partitions::replication::quorum::{End, FenceResult, end};
use walrus_partitions::replication::recoveries::{Recoveries, RecoveryGuard};
use walrus_partitions::rpc::messages::{NOT_OPEN_YET, ReplicaRequest, ReplicaResponse};
use walrus_partitions::rpc::{call, declared_dead};
use walrus_raft::MetadataError;
use walrus_store::SegmentSpec;

use self::seal::{close_at_once, close_without_quorum};

/// Delay before a failed request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a segment that could be sealed waits for the remaining replicas to respond.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(100);
/// How long the first write-back may take if all replicas have responded. Its source may be a leader that has given up
/// because its link is slow, and the recovery can [do without it](sources). Any other lasts as long as bytes move.
const FIRST_WRITE_BACK_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of segments sealed per command. A thousand with seven replicas each would exceed the size limit.
const CLOSINGS_MAX: usize = 250;

/// A segment that this node has been assigned to recover.
#[derive(Debug, Clone)]
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) struct Recovery {
    /// The segment, with the epoch of the recovery.
    pub spec: SegmentSpec,
    pub replicas: Vec<Replica>,
    /// Number of replicas that hold each acknowledged record.
    pub write_quorum: usize,
}

/// The state of one segment's recovery. The vectors are indexed like `recovery.replicas`.
struct State {
    _guard: RecoveryGuard,
    recovery: Recovery,
    /// The latest fence response of each replica.
    answers: Vec<Option<FenceResult>>,
    /// Whether a request is in flight or waiting to be retried.
    asked: Vec<bool>,
    /// Whether a request has completed, successfully or not, since the responses were last cleared.
    tried: Vec<bool>,
    /// The replicas from which the last write-back has failed.
    failed_sources: Vec<NodeId>,
    /// The decided end, and the time since which the segment could be sealed there.
    closable: Option<(End, Instant)>,
    /// Time of the first failed write-back.
    failing_since: Option<Instant>,
    progress: Progress,
}

enum Progress {
    /// Waiting for enough fence responses.
    Fencing,
    /// Writing records back until a write quorum holds them all.
    WritingBack,
    /// Ready to be sealed.
    Decided(Box<Closing>),
}

/// A segment to fence, and the disk id that its replica set lists for the node.
type FenceTarget = (Spec, String);

/// The result of one of the recovery's tasks.
enum TaskResult {
    /// A node's fence response for each segment, or its newer fence epoch. Empty if the request failed.
    Answers { node_id: NodeId, segments: Vec<SegmentUid>, answers: Vec<Result<FenceResult, Epoch>> },
    /// A node has responded that it failed to fence the segments, for example because its disk is full.
    FenceFailed { node_id: NodeId, segments: Vec<SegmentUid>, reason: String },
    /// The retry delay for a node has elapsed.
    Retry { node_id: NodeId, segments: Vec<SegmentUid> },
    /// A write-back has finished. `closing` is `None` if it failed.
    WrittenBack { uid: SegmentUid, closing: Option<Box<Closing>> },
    /// The wait for the remaining replicas has elapsed.
    Waited,
    /// A `SealAndOpen` proposal has completed or failed.
    Proposed,
}

/// Recovers the segments, skipping those whose recovery is already running. Returns once the metadata no longer lists
/// this node as the recoverer of any of them.
pub(crate) async fn run(log: Arc<Log>, running: Recoveries, recoveries: Vec<Recovery>) {
    let begin = |recovery| State::begin(&running, recovery);
    let mut states: HashMap<SegmentUid, State> = recoveries.into_iter().filter_map(begin).collect();
    let mut tasks: JoinSet<TaskResult> = JoinSet::new();
    let stopped = log.context().shutdown.stopped();
    tokio::pin!(stopped);

    let mut proposing = false;
    let mut warned_about: HashSet<NodeId> = HashSet::new();
    loop {
        states.retain(|_, state| is_mine(&log, state.at()));
        if states.is_empty() {
            return;
        }

        ask(&log, &mut states, &mut tasks);
        skip_dead_nodes(&mut states, &declared_dead(&log));
        decide(&log, &mut states, &mut tasks);
        if !proposing {
            proposing = propose(&log, &states, &mut tasks);
        }

        tokio::select! {
            Some(found) = tasks.join_next() => match found {
                Ok(TaskResult::Answers { node_id, segments, answers }) => {
                    let unanswered = record_responses(&mut states, node_id, &segments, answers);
                    retry_later(node_id, unanswered, &mut tasks);
                }
                Ok(TaskResult::FenceFailed { node_id, segments, reason }) => {
                    // A warning for each retry would flood the log, which may be on the disk that is full.
                    if warned_about.insert(node_id) {
                        tracing::warn!(node = %node_id, reason, "a node failed to fence its replicas; retrying");
                    }
                    let unanswered = record_responses(&mut states, node_id, &segments, Vec::new());
                    retry_later(node_id, unanswered, &mut tasks);
                }
                Ok(TaskResult::Retry { node_id, segments }) => may_ask_again(&mut states, node_id, &segments),
                Ok(TaskResult::WrittenBack { uid, closing }) => record_write_back(&mut states, uid, closing),
                Ok(TaskResult::Waited) => {}
                Ok(TaskResult::Proposed) => proposing = false,
                // A task panicked, which has been logged. Retry its work.
                Err(_) => states.values_mut().for_each(State::reset),
            },
            () = tokio::time::sleep(RETRY_DELAY), if tasks.is_empty() => {}
            () = &mut stopped => return,
        }
    }
}

impl State {
    fn begin(recoveries: &Recoveries, recovery: Recovery) -> Option<(SegmentUid, Self)> {
        let SegmentSpec { uid, epoch, .. } = recovery.spec;
        let guard = recoveries.begin(SegmentAt { uid, epoch })?;
        let replica_count = recovery.replicas.len();
        let state = State {
            _guard: guard,
            recovery,
            answers: vec![None; replica_count],
            asked: vec![false; replica_count],
            tried: vec![false; replica_count],
            failed_sources: Vec::new(),
            closable: None,
            failing_since: None,
            progress: Progress::Fencing,
        };
        Some((uid, state))
    }

    fn at(&self) -> SegmentAt {
        SegmentAt { uid: self.recovery.spec.uid, epoch: self.recovery.spec.epoch }
    }

    /// Returns true if enough replicas have responded to choose write-back targets. A replica that has not responded
    /// yet may be complete, and writing to other nodes instead could be slow or impossible.
    fn has_heard_enough(&self) -> bool {
        let answered = self.answers.iter().flatten().count();
        let all_tried = self.tried.iter().all(|tried| *tried);
        let are_enough = answered >= self.recovery.write_quorum && !self.has_failed_for_long();
        are_enough || all_tried || injected_bugs::is_on(Bug::CopiedBeforeAllReplied)
    }

    /// Returns true while sealing should wait for the replicas that have not responded yet, for at most
    /// `STRAGGLER_TIMEOUT`. The seal lists only replicas that have responded. Any other is deleted and then fetched
    /// again by repair, which costs more than a short wait.
    fn waits_for_others(&mut self, end: End, tasks: &mut JoinSet<TaskResult>) -> bool {
        if self.tried.iter().all(|tried| *tried) {
            return false;
        }
        let (_, since) = self.closable.get_or_insert_with(|| {
            tasks.spawn(async {
                tokio::time::sleep(STRAGGLER_TIMEOUT).await;
                TaskResult::Waited
            });
            (end, Instant::now())
        });
        since.elapsed() < STRAGGLER_TIMEOUT
    }

    /// Returns true if write-back has been failing for [`LOST_AFTER`]. Always false in the simulation, so that this
    /// fallback cannot hide a stuck recovery.
    fn has_failed_for_long(&self) -> bool {
        self.failing_since.is_some_and(|since| since.elapsed() >= LOST_AFTER) && !cfg!(feature = "sim")
    }

    /// Returns true if write-back keeps failing although all replicas have responded, for example because the only
    /// replica of some records is corrupt.
    fn is_unrepairable(&self) -> bool {
        self.has_failed_for_long() && self.answers.iter().all(Option::is_some)
    }

    /// Restarts the requests and any write-back, unless the segment is ready to be sealed.
    fn reset(&mut self) {
        self.asked.fill(false);
        if matches!(self.progress, Progress::WritingBack) {
            self.progress = Progress::Fencing;
        }
    }
}

fn is_mine(log: &Log, at: SegmentAt) -> bool {
    let node_id = log.context().config.node_id;
    let incarnation_id = log.context().metadata.incarnation_id();
    log.context().metadata.view(|state| {
        state.partition_by_id(at.uid.partition_id).is_some_and(|partition| {
            let last = partition.last();
            let mine = last.phase == Phase::Sealing { recoverer: node_id, recoverer_incarnation: incarnation_id };
            mine && last.number == at.uid.number && last.epoch == at.epoch
        })
    })
}

/// Sends one fence request per node, for all replicas that have not responded.
fn ask(log: &Arc<Log>, states: &mut HashMap<SegmentUid, State>, tasks: &mut JoinSet<TaskResult>) {
    let mut by_node: HashMap<NodeId, Vec<(SegmentUid, FenceTarget)>> = HashMap::new();
    for state in states.values_mut().filter(|state| matches!(state.progress, Progress::Fencing)) {
        for (index, replica) in state.recovery.replicas.iter().enumerate() {
            if state.answers[index].is_none() && !std::mem::replace(&mut state.asked[index], true) {
                let question = (state.recovery.spec.into(), replica.disk_id.clone());
                by_node.entry(replica.node_id).or_default().push((state.recovery.spec.uid, question));
            }
        }
    }

    for (node_id, questions) in by_node {
        let log = Arc::clone(log);
        tasks.spawn(async move {
            let (segments, questions) = questions.into_iter().unzip();
            let asked = call(&log, node_id, ReplicaRequest::Fence { segments: questions }, &Bytes::new()).await;
            let answers = match asked {
                // An error means that the node gave no usable response, for example because of a newer fence epoch.
                Ok((ReplicaResponse::Fenced(answers), _)) => {
                    answers.into_iter().map(|answer| answer.map(FenceResult::from)).collect()
                }
                Ok((ReplicaResponse::Failed { reason }, _)) => {
                    return TaskResult::FenceFailed { node_id, segments, reason };
                }
                _ => Vec::new(),
            };
            TaskResult::Answers { node_id, segments, answers }
        });
    }
}

/// Stops waiting for the replicas on `nodes`, which are declared dead.
fn skip_dead_nodes(states: &mut HashMap<SegmentUid, State>, nodes: &[NodeId]) {
    if nodes.is_empty() {
        return;
    }
    for state in states.values_mut().filter(|state| matches!(state.progress, Progress::Fencing)) {
        for (index, replica) in state.recovery.replicas.iter().enumerate() {
            // A node that was declared dead may have come back with its records. Give up on its replica only after this
            // recovery has itself failed to reach it.
            if state.tried[index] && state.answers[index].is_none() && nodes.contains(&replica.node_id) {
                state.answers[index] = Some(FenceResult::Unknown);
            }
        }
    }
}

/// Records a node's fence responses. Returns the segments that need a retry.
fn record_responses(
    states: &mut HashMap<SegmentUid, State>,
    node_id: NodeId,
    segments: &[SegmentUid],
    answers: Vec<Result<FenceResult, Epoch>>,
) -> Vec<SegmentUid> {
    let mut answers = answers.into_iter();
    let mut unanswered = Vec::new();
    for uid in segments {
        let answer = answers.next();
        let Some((state, index)) = find(states, *uid, node_id) else { continue };
        // A replica that is still being opened does not count as tried. It may turn out to be complete, so the recovery
        // should keep waiting for it before it writes records back to other nodes.
        state.tried[index] = answer != Some(Err(NOT_OPEN_YET));
        match answer {
            // The latest response replaces any earlier one from this node.
            Some(Ok(answer)) => {
                state.answers[index] = Some(answer);
                state.asked[index] = false;
            }
            _ => unanswered.push(*uid),
        }
    }
    unanswered
}

fn find(states: &mut HashMap<SegmentUid, State>, uid: SegmentUid, node_id: NodeId) -> Option<(&mut State, usize)> {
    let state = states.get_mut(&uid)?;
    let index = state.recovery.replicas.iter().position(|replica| replica.node_id == node_id)?;
    Some((state, index))
}

fn retry_later(node_id: NodeId, segments: Vec<SegmentUid>, tasks: &mut JoinSet<TaskResult>) {
    if !segments.is_empty() {
        tasks.spawn(async move {
            tokio::time::sleep(RETRY_DELAY).await;
            TaskResult::Retry { node_id, segments }
        });
    }
}

fn may_ask_again(states: &mut HashMap<SegmentUid, State>, node_id: NodeId, segments: &[SegmentUid]) {
    for uid in segments {
        if let Some((state, index)) = find(states, *uid, node_id) {
            state.asked[index] = false;
        }
    }
}

fn record_write_back(states: &mut HashMap<SegmentUid, State>, uid: SegmentUid, closing: Option<Box<Closing>>) {
    let Some(state) = states.get_mut(&uid) else { return };
    if let Some(closing) = closing {
        state.progress = Progress::Decided(closing);
    } else {
        state.failing_since.get_or_insert_with(Instant::now);
        state.record_failed_sources();
        // A source may have lost records since it responded, so fence all replicas again.
        state.answers.fill(None);
        state.asked.fill(false);
        state.tried.fill(false);
        state.progress = Progress::Fencing;
    }
}

/// Advances each segment whose end is known: marks it ready to seal, or starts the write-back.
fn decide(log: &Arc<Log>, states: &mut HashMap<SegmentUid, State>, tasks: &mut JoinSet<TaskResult>) {
    let unreachable = log.context().metadata.unreachable_nodes();
    for state in states.values_mut().filter(|state| matches!(state.progress, Progress::Fencing)) {
        // `avoid_bad_sources` also makes the recovery wait for all replicas after a failed write-back. The injected bug
        // consists of not waiting, so it must skip this wait too, or the simulation could not detect it.
        if !state.avoid_bad_sources(&unreachable) && !injected_bugs::is_on(Bug::CopiedBeforeAllReplied) {
            continue;
        }

        let Some(end) = end_of(log, state) else { continue };
        if let Some(closing) = close_at_once(state, end) {
            if end.count == 0 || !state.waits_for_others(end, tasks) {
                state.progress = Progress::Decided(Box::new(closing));
            }
            continue;
        }

        if !state.has_heard_enough() {
            continue;
        }
        if state.is_unrepairable() {
            tracing::error!(
                partition = %log.partitions().name_of(state.recovery.spec.uid), segment = %state.recovery.spec.uid,
                "failed to restore a write quorum; sealing with the existing replicas"
            );
            state.progress = Progress::Decided(Box::new(close_without_quorum(state, end)));
            continue;
        }

        state.progress = Progress::WritingBack;
        let log = Arc::clone(log);
        let recovery = state.recovery.clone();
        let answers = state.answers.clone();
        let has_choice = state.failing_since.is_none() && answers.iter().all(Option::is_some);
        let limit = if has_choice { log.context().scaled(FIRST_WRITE_BACK_TIMEOUT) } else { Duration::MAX };
        tasks.spawn(async move {
            let uid = recovery.spec.uid;
            let restored = write_back::restore_quorum(&log, &recovery, &answers, end);
            let closing = tokio::time::timeout(limit, restored).await.ok().flatten();
            if closing.is_none() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            TaskResult::WrittenBack { uid, closing: closing.map(Box::new) }
        });
    }
}

/// Returns the segment's end, if known. Once the segment could be sealed, later responses do not change it.
fn end_of(log: &Log, state: &State) -> Option<End> {
    let known = state.closable.map(|(end, _)| end);
    known.or_else(|| Some(with_injected_bug(log, state, end(&state.answers, state.recovery.write_quorum)?)))
}

/// Returns `end` unchanged, unless the simulation has injected a bug.
fn with_injected_bug(log: &Log, state: &State, end: End) -> End {
    if !injected_bugs::is_on(Bug::SealAtOneHighWatermark) {
        return end;
    }
    let replica = log.replicas().open_in_chain(state.recovery.spec);
    End { count: replica.map_or(end.count, |replica| replica.segment.readable_end()).min(end.count), ..end }
}

/// Reports the sealing decision to the simulation's trace checker.
#[cfg(feature = "sim")]
fn trace_decision(log: &Log, closing: &Closing) {
    use walrus_common::sim::steps::{Step, segment};
    let holders = closing.holders.iter().flatten().map(|replica| replica.node_id).collect();
    let Closing { segment: SegmentAt { uid, epoch }, count, possible_loss, .. } = *closing;
    segment(log.context().config.node_id, uid, Step::Propose { epoch, count, possible_loss, holders });
    walrus_common::sim::fence_check::decided(uid, epoch, count);
}

/// Proposes to seal the segments that are ready, and returns true if there were any. A decision never changes within an
/// epoch, so the proposal is safe to repeat.
fn propose(log: &Arc<Log>, states: &HashMap<SegmentUid, State>, tasks: &mut JoinSet<TaskResult>) -> bool {
    let decided = states.values().filter_map(|state| match &state.progress {
        Progress::Decided(closing) => {
            let segment = log.replicas().get(closing.segment.uid).map(|replica| replica.segment);
            let max_time_ms = segment.as_ref().map_or(i64::MAX, |segment| segment.max_time_ms(closing.count));
            let producers = segment.as_ref().and_then(|segment| filter_for_seal(log, segment, closing.count));
            let holes = segment.map_or_default(|segment| segment.holes(closing.count));
            Some(Closing { max_time_ms, holes, producers, ..Closing::clone(closing) })
        }
        _ => None,
    });

    let mut weight = 0;
    let fits = |closing: &Closing| {
        weight += closing.weight();
        weight <= CLOSINGS_MAX
    };
    let closings: Vec<Closing> = decided.take_while(fits).collect();
    if closings.is_empty() {
        return false;
    }

    #[cfg(feature = "sim")]
    closings.iter().for_each(|closing| trace_decision(log, closing));
    let log = Arc::clone(log);
    tasks.spawn(async move {
        match log.context().metadata.propose(Command::SealAndOpen { closings, at_ms: now_ms() }).await {
            Ok(_) => {}
            Err(error) => {
                if !matches!(error, MetadataError::Unknown | MetadataError::NoLeader) {
                    tracing::warn!(%error, "failed to seal recovered segments; will retry");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        TaskResult::Proposed
    });
    true
}

#[cfg(test)]
mod tests;
