//! Recovery of segments whose leader is lost: find out where they end, and close them there.
//!
//! ```text
//! fence every copy ─▶ enough are certain? ─▶ the longest is the end ─▶ copy it forward until a
//!   (with this                 │ no: ask on                            write quorum holds it
//!    epoch)                    ▼                                                  │
//!          every disk has answered, or its node was given up:                    ▼
//!          the longest that is left, and the loss is reported             SealAndOpen
//! ```
//! All segments that are named for recovery together share their fences: one request a node, one flush there. The
//! end is decided once an epoch; a recoverer that is unsure of it needs a new `BeginSeal`, and after a restart of this
//! process gets one.

mod write_back;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::Instant;
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::clock::now_ms;
use walrus_common::types::SegmentUid;
use walrus_metadata::MetadataError;
use walrus_metadata::state::{Closing, Command, Phase, Placement, Replica, SegmentAt};
use walrus_store::SegmentSpec;

use crate::log::Log;
use crate::log::replication::local_replicas::LOST_AFTER;
use crate::log::replication::messages::Spec;
use crate::log::replication::quorum::{Answer, End, end};
use crate::log::replication::recoveries::{Recoveries, UnderWay};
use crate::log::rpc::messages::{NOT_OPEN_YET, ReplicaRequest, ReplicaResponse};
use crate::log::rpc::{call, declared_dead};

/// Pause before nodes that did not answer are asked again.
const ASK_AGAIN: Duration = Duration::from_millis(50);
/// How long a segment that might be closed waits for copies that have not answered.
const OTHERS_TIME: Duration = Duration::from_millis(100);
/// Closings in one command: with seven copies each, a thousand are more than one may hold.
const CLOSINGS_MAX: usize = 250;

/// A segment that this node is named to recover.
#[derive(Debug, Clone)]
pub struct Recovery {
    /// What the store needs to know; the epoch is the recovery's.
    pub spec: SegmentSpec,
    /// Its set.
    pub replicas: Vec<Replica>,
    /// Copies that hold every acknowledged record.
    pub write_quorum: usize,
}

/// What is known about one of them so far.
struct State {
    _under_way: UnderWay,
    recovery: Recovery,
    /// The newest answer of each copy.
    answers: Vec<Option<Answer>>,
    /// Asked and not answered yet.
    asked: Vec<bool>,
    /// Each has answered or failed to, since all were last asked anew.
    tried: Vec<bool>,
    /// Where it ends, and since when it might be closed there.
    closable: Option<(End, Instant)>,
    /// Since when no attempt to copy has succeeded.
    failing_since: Option<Instant>,
    progress: Progress,
}

enum Progress {
    /// Too few have answered.
    Asking,
    /// A write quorum is being made to hold everything.
    Copying,
    /// Ready to be closed.
    Decided(Closing),
}

/// A segment to fence, and the disk that its set names.
type Question = (Spec, String);

/// What a task of the recovery found out.
enum Found {
    /// Answers of one node, by segment, or the epochs that it has promised; none if it could not be asked.
    Answers { node_id: u64, segments: Vec<SegmentUid>, answers: Vec<Result<Answer, u64>> },
    /// Time to ask a node again that had no answer.
    Retry { node_id: u64, segments: Vec<SegmentUid> },
    /// A segment may be closed, or the copying failed and its sources are to be asked again.
    Copied { uid: SegmentUid, closing: Option<Closing> },
    /// Those who had not answered had the time for it.
    Waited,
    /// A command was applied, or has to be repeated.
    Proposed,
}

/// Recovers the segments, but for those whose recovery has begun. Ends once the metadata show that none of them is this
/// node's any more.
pub async fn run(log: Arc<Log>, recoveries: Vec<Recovery>) {
    let begin = |recovery| State::begin(&log.recoveries, recovery);
    let mut states: HashMap<SegmentUid, State> = recoveries.into_iter().filter_map(begin).collect();
    let mut tasks: JoinSet<Found> = JoinSet::new();
    let stopped = log.shutdown.stopped();
    tokio::pin!(stopped);
    let mut proposing = false;
    loop {
        states.retain(|_, state| is_mine(&log, state.at()));
        if states.is_empty() {
            return;
        }
        ask(&log, &mut states, &mut tasks);
        give_up(&mut states, &declared_dead(&log));
        decide(&log, &mut states, &mut tasks);
        if !proposing {
            proposing = propose(&log, &states, &mut tasks);
        }
        tokio::select! {
            Some(found) = tasks.join_next() => match found {
                Ok(Found::Answers { node_id, segments, answers }) => {
                    let unanswered = note(&mut states, node_id, &segments, answers);
                    retry_later(node_id, unanswered, &mut tasks);
                }
                Ok(Found::Retry { node_id, segments }) => may_ask_again(&mut states, node_id, &segments),
                Ok(Found::Copied { uid, closing }) => note_copied(&mut states, uid, closing),
                Ok(Found::Waited) => {}
                Ok(Found::Proposed) => proposing = false,
                // A task that panicked has said so; what it was for is tried again.
                Err(_) => states.values_mut().for_each(State::reset),
            },
            () = tokio::time::sleep(ASK_AGAIN), if tasks.is_empty() => {}
            () = &mut stopped => return,
        }
    }
}

impl State {
    fn begin(recoveries: &Recoveries, recovery: Recovery) -> Option<(SegmentUid, Self)> {
        let SegmentSpec { uid, epoch, .. } = recovery.spec;
        let under_way = recoveries.begin(SegmentAt { uid, epoch })?;
        let copies = recovery.replicas.len();
        let (answers, asked, tried) = (vec![None; copies], vec![false; copies], vec![false; copies]);
        let (closable, failing_since, progress) = (None, None, Progress::Asking);
        let state = State { _under_way: under_way, recovery, answers, asked, tried, closable, failing_since, progress };
        Some((uid, state))
    }

    fn at(&self) -> SegmentAt {
        SegmentAt { uid: self.recovery.spec.uid, epoch: self.recovery.spec.epoch }
    }

    /// Can it be told which copies lack records? One that has not answered yet may have everything, and copying to other
    /// nodes instead would take long, or be impossible.
    fn has_heard_enough(&self) -> bool {
        let answered = self.answers.iter().flatten().count();
        let all_tried = self.tried.iter().all(|tried| *tried);
        let are_enough = answered >= self.recovery.write_quorum && !self.has_failed_for_long();
        are_enough || all_tried || injected_bugs::is_on(Bug::CopiedUnheard)
    }

    /// Whoever is not named loses its copy and fetches it again, so one that answers a moment later is waited for.
    fn waits_for_others(&mut self, end: End, tasks: &mut JoinSet<Found>) -> bool {
        if self.tried.iter().all(|tried| *tried) {
            return false;
        }
        let (_, since) = self.closable.get_or_insert_with(|| {
            tasks.spawn(async {
                tokio::time::sleep(OTHERS_TIME).await;
                Found::Waited
            });
            (end, Instant::now())
        });
        since.elapsed() < OTHERS_TIME
    }

    /// (The simulation is to find whatever hangs.)
    fn has_failed_for_long(&self) -> bool {
        self.failing_since.is_some_and(|since| since.elapsed() >= LOST_AFTER) && !cfg!(feature = "sim")
    }

    /// Has what there is not been copied for long, and is nobody left to wait for? It may be damaged where nobody else has it.
    fn is_in_vain(&self) -> bool {
        self.has_failed_for_long() && self.answers.iter().all(Option::is_some)
    }

    /// Starts again, unless the end is decided.
    fn reset(&mut self) {
        self.asked.fill(false);
        if matches!(self.progress, Progress::Copying) {
            self.progress = Progress::Asking;
        }
    }
}

fn is_mine(log: &Log, at: SegmentAt) -> bool {
    let (node_id, incarnation_id) = (log.config.node_id, log.metadata.incarnation_id());
    log.metadata.view(|state| {
        state.partition_by_id(at.uid.partition_id).is_some_and(|(_, topic)| {
            let last = topic.last();
            let mine = last.phase == Phase::Sealing { recoverer: node_id, recoverer_incarnation: incarnation_id };
            mine && last.number == at.uid.number && last.epoch == at.epoch
        })
    })
}

/// Asks every copy that has not answered, with one request a node.
fn ask(log: &Arc<Log>, states: &mut HashMap<SegmentUid, State>, tasks: &mut JoinSet<Found>) {
    let mut by_node: HashMap<u64, Vec<(SegmentUid, Question)>> = HashMap::new();
    for state in states.values_mut().filter(|state| matches!(state.progress, Progress::Asking)) {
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
                // A node that has promised more knows of a newer recovery; it says nothing to this one.
                Ok((ReplicaResponse::Fenced(answers), _)) => {
                    answers.into_iter().map(|answer| answer.map(Answer::from)).collect()
                }
                Ok((ReplicaResponse::Failed { reason }, _)) => {
                    tracing::warn!(node = node_id, reason, "a node could not fence its copies");
                    Vec::new()
                }
                _ => Vec::new(),
            };
            Found::Answers { node_id, segments, answers }
        });
    }
}

/// Waits no longer for disks that are lost.
fn give_up(states: &mut HashMap<SegmentUid, State>, nodes: &[u64]) {
    if nodes.is_empty() {
        return;
    }
    for state in states.values_mut().filter(|state| matches!(state.progress, Progress::Asking)) {
        for (index, replica) in state.recovery.replicas.iter().enumerate() {
            // An older silence may be over: this recovery has not reached it either.
            if state.tried[index] && state.answers[index].is_none() && nodes.contains(&replica.node_id) {
                state.answers[index] = Some(Answer::Unknown);
            }
        }
    }
}

/// Takes the answers of a node; returns the segments for which it had none.
fn note(
    states: &mut HashMap<SegmentUid, State>,
    node_id: u64,
    segments: &[SegmentUid],
    answers: Vec<Result<Answer, u64>>,
) -> Vec<SegmentUid> {
    let mut answers = answers.into_iter();
    let mut unanswered = Vec::new();
    for uid in segments {
        let answer = answers.next();
        let Some((state, index)) = find(states, *uid, node_id) else { continue };
        // A copy that is still being read may have everything.
        state.tried[index] = answer != Some(Err(NOT_OPEN_YET));
        match answer {
            // Replaced whole: an older answer of the same node counts for nothing any more.
            Some(Ok(answer)) => {
                state.answers[index] = Some(answer);
                state.asked[index] = false;
            }
            _ => unanswered.push(*uid),
        }
    }
    unanswered
}

fn find(states: &mut HashMap<SegmentUid, State>, uid: SegmentUid, node_id: u64) -> Option<(&mut State, usize)> {
    let state = states.get_mut(&uid)?;
    let index = state.recovery.replicas.iter().position(|replica| replica.node_id == node_id)?;
    Some((state, index))
}

fn retry_later(node_id: u64, segments: Vec<SegmentUid>, tasks: &mut JoinSet<Found>) {
    if !segments.is_empty() {
        tasks.spawn(async move {
            tokio::time::sleep(ASK_AGAIN).await;
            Found::Retry { node_id, segments }
        });
    }
}

fn may_ask_again(states: &mut HashMap<SegmentUid, State>, node_id: u64, segments: &[SegmentUid]) {
    for uid in segments {
        if let Some((state, index)) = find(states, *uid, node_id) {
            state.asked[index] = false;
        }
    }
}

fn note_copied(states: &mut HashMap<SegmentUid, State>, uid: SegmentUid, closing: Option<Closing>) {
    let Some(state) = states.get_mut(&uid) else { return };
    if let Some(closing) = closing {
        state.progress = Progress::Decided(closing);
    } else {
        state.failing_since.get_or_insert_with(Instant::now);
        // A source may have lost what it offered, so all nodes are asked again.
        state.answers.fill(None);
        state.asked.fill(false);
        state.tried.fill(false);
        state.progress = Progress::Asking;
    }
}

/// Starts to copy where the end is known.
fn decide(log: &Arc<Log>, states: &mut HashMap<SegmentUid, State>, tasks: &mut JoinSet<Found>) {
    for state in states.values_mut().filter(|state| matches!(state.progress, Progress::Asking)) {
        let Some(end) = end_of(log, state) else { continue };
        if let Some(closing) = close_at_once(state, end) {
            if end.count == 0 || !state.waits_for_others(end, tasks) {
                state.progress = Progress::Decided(closing);
            }
            continue;
        }
        if !state.has_heard_enough() {
            continue;
        }
        if state.is_in_vain() {
            tracing::error!(segment = %state.recovery.spec.uid, "too few nodes hold it; it is closed with what there is");
            state.progress = Progress::Decided(close_in_vain(state, end));
            continue;
        }
        state.progress = Progress::Copying;
        let (log, recovery, answers) = (Arc::clone(log), state.recovery.clone(), state.answers.clone());
        tasks.spawn(async move {
            let uid = recovery.spec.uid;
            let closing = write_back::copy_forward(&log, &recovery, &answers, end).await;
            if closing.is_none() {
                tokio::time::sleep(ASK_AGAIN).await;
            }
            Found::Copied { uid, closing }
        });
    }
}

/// Where the segment ends, if that is known. Who answers later changes nothing.
fn end_of(log: &Log, state: &State) -> Option<End> {
    let known = state.closable.map(|(end, _)| end);
    known.or_else(|| Some(bugged(log, state, end(&state.answers, state.recovery.write_quorum)?)))
}

/// The end, unless that is the bug that is on.
fn bugged(log: &Log, state: &State, end: End) -> End {
    if !injected_bugs::is_on(Bug::SealAtOneCommittedTail) {
        return end;
    }
    let copy = log.copies.open_in_chain(state.recovery.spec);
    End { count: copy.map_or(end.count, |copy| copy.segment.readable_end()).min(end.count), ..end }
}

/// For the specification: this is how the segment is to be closed.
#[cfg(feature = "sim")]
fn told(log: &Log, closing: &Closing) {
    use walrus_common::sim::steps::{Step, segment};
    let holders = closing.holders.iter().flatten().map(|replica| replica.node_id).collect();
    let (SegmentAt { uid, epoch }, count, possible_loss) = (closing.segment, closing.count, closing.possible_loss);
    segment(log.config.node_id, uid, Step::Propose { epoch, count, possible_loss, holders });
    walrus_common::sim::fence_check::decided(uid, epoch, count);
}

/// Nothing to copy: enough hold everything already, or there is nothing to hold. (An empty segment
/// leaves the chain, so it needs no copies; waiting for more of its set would only delay it.)
fn close_at_once(state: &State, end: End) -> Option<Closing> {
    let holders = holders(&state.recovery, &state.answers, end);
    let bytes = bytes_of(&state.answers, end);
    (end.count == 0 || holders.len() >= state.recovery.write_quorum)
        .then(|| closing(&state.recovery, end, bytes, holders))
}

/// Names whoever has any of its records. A copy that is not named is thrown away, while repairs complete a short one as soon
/// as its disk has space again.
fn close_in_vain(state: &State, end: End) -> Closing {
    let has_some = |answer: &Option<Answer>| matches!(answer, Some(Answer::Holds(standing)) if standing.length > 0);
    let pairs = state.recovery.replicas.iter().zip(&state.answers);
    let some: Vec<Replica> = pairs.filter(|(_, answer)| has_some(answer)).map(|(replica, _)| replica.clone()).collect();
    let whole = holders(&state.recovery, &state.answers, end);
    let short = some.iter().filter(|replica| !whole.contains(replica)).map(|replica| replica.node_id).collect();
    Closing { short, ..closing(&state.recovery, end, bytes_of(&state.answers, end), some) }
}

/// Copies that are known to hold everything below the end. If there is nothing to hold, every node that answered will
/// do.
fn holders(recovery: &Recovery, answers: &[Option<Answer>], end: End) -> Vec<Replica> {
    let holds = |answer: &Option<Answer>| match answer {
        Some(Answer::Holds(standing)) => standing.length >= end.count,
        Some(Answer::Unknown) => end.count == 0,
        None => false,
    };
    let pairs = recovery.replicas.iter().zip(answers);
    pairs.filter(|(_, answer)| holds(answer)).map(|(replica, _)| replica.clone()).collect()
}

fn bytes_of(answers: &[Option<Answer>], end: End) -> u64 {
    let longest = answers.iter().flatten().filter_map(|answer| match answer {
        Answer::Holds(standing) if standing.length == end.count => Some(standing.bytes),
        _ => None,
    });
    longest.max().unwrap_or(0)
}

fn closing(recovery: &Recovery, end: End, bytes: u64, holders: Vec<Replica>) -> Closing {
    if end.possible_loss {
        tracing::error!(segment = %recovery.spec.uid, records = end.count, "acknowledged records past the end may be lost");
    }
    Closing {
        segment: SegmentAt { uid: recovery.spec.uid, epoch: recovery.spec.epoch },
        count: end.count,
        bytes,
        possible_loss: end.possible_loss,
        holders: Some(holders),
        next: Placement::default(),
        cursors: Vec::new(),
        hands_over: false,
        ahead_ms: None,
        short: Vec::new(),
    }
}

/// Proposes to close whatever is decided. The closings of an epoch never change, so they may be
/// proposed as often as it takes.
fn propose(log: &Arc<Log>, states: &HashMap<SegmentUid, State>, tasks: &mut JoinSet<Found>) -> bool {
    let decided = states.values().filter_map(|state| match &state.progress {
        Progress::Decided(closing) => Some(closing.clone()),
        _ => None,
    });
    let closings: Vec<Closing> = decided.take(CLOSINGS_MAX).collect();
    if closings.is_empty() {
        return false;
    }
    #[cfg(feature = "sim")]
    closings.iter().for_each(|closing| told(log, closing));
    let log = Arc::clone(log);
    tasks.spawn(async move {
        match log.metadata.propose(Command::SealAndOpen { closings, at_ms: now_ms() }).await {
            Ok(_) => {}
            Err(error) => {
                if !matches!(error, MetadataError::Unknown | MetadataError::NoLeader) {
                    tracing::warn!(%error, "recovered segments cannot be closed yet");
                }
                tokio::time::sleep(ASK_AGAIN).await;
            }
        }
        Found::Proposed
    });
    true
}

#[cfg(test)]
mod tests;
