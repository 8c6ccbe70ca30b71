//! Keeps this node's topics in step with the metadata.
//!
//! One task follows what is applied. For each topic whose chain has changed it seals, removes and
//! adds links, and then does what the last segment asks of this node:
//!
//! | last segment | this node |
//! |---|---|
//! | open, led by this run | opens it |
//! | open, led by an earlier run of this node | has it recovered: what an earlier run left may be shorter than what others committed |
//! | open, led by another node | keeps a copy if it is in the set; passes writes on |
//! | sealing, this run is named | recovers it |
//! | sealing, an earlier run of this node is named | has it recovered anew |
//! | sealing, another node is named | keeps its copy for that node's questions |

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::exec;
use walrus_common::platform::lock::lock;
use walrus_common::types::SegmentUid;
use walrus_metadata::state::segment_spec::segment_spec;
use walrus_metadata::state::{PartitionInfo, Phase, SegmentAt, SegmentInfo, State};
use walrus_store::{Segment, SegmentSpec};

use super::recovery::Recovery;
use super::{disk_full, recovery, removal, retention, rollover};
use crate::log::Log;
use crate::log::partition::{AppendState, Chain, Partition, SegmentEntry};
use crate::log::replication::leader::LedSegment;
use crate::log::replication::queue::ReplicaQueue;
use crate::log::replication::sender::Sender;

/// How long a sealed segment's copies may go on being fed by its leader.
const LINGER: Duration = Duration::from_secs(5);
/// How often that is looked at.
const LINGER_CHECK: Duration = Duration::from_millis(50);
/// Threads that open copies at a time.
const OPENERS: usize = 8;
/// Before a segment is handed back that this node was to lead.
const DECLINE_PAUSE: Duration = Duration::from_millis(500);

/// What changed since the last pass.
struct Changes {
    topics: Vec<(String, PartitionInfo)>,
    gone: Vec<u64>,
}

/// What a pass found for this node to do, for all topics together.
#[derive(Default)]
struct Work {
    openings: Vec<Opening>,
    /// Left by an earlier run of this node.
    left_open: Vec<SegmentAt>,
    /// Copies of what others lead or recover, not open yet.
    copies: Vec<SegmentSpec>,
    recoveries: Vec<Recovery>,
}

/// A segment that this run leads from now on.
struct Opening {
    topic: Arc<Partition>,
    info: PartitionInfo,
    segment: Segment,
    leading: Option<Arc<LedSegment>>,
}

impl Opening {
    fn at(&self) -> SegmentAt {
        SegmentAt { uid: self.segment.spec().uid, epoch: self.segment.spec().epoch }
    }
}

/// Runs until the broker stops.
pub async fn run(log: Arc<Log>) {
    let mut applied = log.metadata.applied();
    let stopped = log.shutdown.stopped();
    tokio::pin!(stopped);
    let (mut seen, mut looked) = (HashMap::new(), 0);
    loop {
        let index = *applied.borrow_and_update();
        let changes = log.metadata.view(|state| changes(state, &mut seen, &mut looked));
        if !changes.topics.is_empty() || !changes.gone.is_empty() {
            let reconciling = Arc::clone(&log);
            let runtime = tokio::runtime::Handle::current();
            let pass = exec::spawn_blocking(move || {
                let _entered = runtime.enter();
                reconcile(&reconciling, changes);
            });
            if pass.await.is_err() {
                tracing::error!("a change of the metadata could not be followed");
            }
        }
        log.applied_here.send_replace(index);
        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            () = &mut stopped => return,
        }
    }
}

/// Topics that changed since `seen`, which is brought up to date. `looked`: how many commands were applied at the last look.
/// Most change no topic.
fn changes(state: &State, seen: &mut HashMap<u64, u64>, looked: &mut u64) -> Changes {
    let before = std::mem::replace(looked, state.commands);
    let mut topics = Vec::new();
    for (name, info) in &state.topics {
        // A change bears the number of its command.
        let may_be_new = before == 0 || info.changed > before;
        if may_be_new && seen.insert(info.id, info.changed) != Some(info.changed) {
            topics.push((name.clone(), info.clone()));
        }
    }
    let mut gone = Vec::new();
    if seen.len() > state.topics.len() {
        seen.retain(|id, _| {
            let there = state.partition_by_id(*id).is_some();
            if !there {
                gone.push(*id);
            }
            there
        });
    }
    Changes { topics, gone }
}

/// Blocks: fences and files may be flushed.
fn reconcile(log: &Arc<Log>, changes: Changes) {
    let mut unwanted: Vec<SegmentUid> = Vec::new();
    for id in changes.gone {
        if let Some(topic) = log.partitions.by_id(id) {
            unwanted.append(&mut remove(log, &topic));
        }
    }
    let mut work = Work::default();
    for (name, info) in changes.topics {
        let topic = log.partitions.by_id(info.id).unwrap_or_else(|| {
            let topic = Arc::new(Partition::new(&name, &info));
            log.partitions.insert(&topic);
            topic
        });
        topic.configure(&info.config);
        unwanted.append(&mut follow_chain(log, &topic, &info));
        follow_last(log, &topic, info, &mut work);
    }
    // Together, since it takes a flush, for which writers wait; and first, since what is opened may need the space.
    removal::discard(log, &unwanted);
    open_replicas(log, work.copies);
    open(log, work.openings);
    if !work.left_open.is_empty() {
        let log = Arc::clone(log);
        tokio::spawn(async move { rollover::begin_seal(&log, work.left_open).await });
    }
    if !work.recoveries.is_empty() {
        tokio::spawn(recovery::run(Arc::clone(log), work.recoveries));
    }
}

/// Seals and removes links as the metadata show them, and adds those that are new. Returns what is no longer to be kept here.
fn follow_chain(log: &Arc<Log>, topic: &Partition, info: &PartitionInfo) -> Vec<SegmentUid> {
    let mut removed: Vec<SegmentEntry> = Vec::new();
    let mut unwanted: Vec<SegmentUid> = Vec::new();
    topic.change(|chain| {
        chain.first_offset = info.first_offset();
        let mut old = std::mem::take(&mut chain.segments);
        for segment in &info.segments {
            while old.front().is_some_and(|link| link.number < segment.number) {
                // Trimmed, or sealed at 0.
                removed.extend(old.pop_front());
            }
            let known = old.front().is_some_and(|link| link.number == segment.number);
            let link = if known { old.pop_front() } else { None };
            chain.segments.push_back(follow_segment(log, topic, segment, link, &mut unwanted));
        }
        removed.extend(old);
    });
    abandon_unfinished(info, &removed);
    unwanted.extend(removed.into_iter().map(|link| SegmentUid { partition_id: topic.id, number: link.number }));
    unwanted
}

/// Did a segment leave the chain because it had no records? Then the next one begins where it did. Another one was trimmed,
/// perhaps with the records of clients that still wait here: after a pause, a node may hear of seal and removal at once.
fn was_empty(info: &PartitionInfo, link: &SegmentEntry) -> bool {
    let next = info.segments.iter().find(|segment| segment.number > link.number);
    next.is_some_and(|next| next.base_offset == link.base_offset)
}

/// A copy that is still being filled must not be written after its removal. (One that is whole may still be read.) Blocks.
fn abandon_unfinished(info: &PartitionInfo, removed: &[SegmentEntry]) {
    for link in removed {
        if let Some(segment) = &link.segment
            && link.sealed_count.is_none_or(|count| segment.local_end() < count)
        {
            if !was_empty(info, link) {
                segment.fail_waiters();
            }
            segment.abandon();
        }
    }
}

/// Adds to `unwanted` what is no longer to be kept here: removing it may take a while, and the chain is locked.
fn follow_segment(
    log: &Arc<Log>,
    topic: &Partition,
    segment: &SegmentInfo,
    link: Option<SegmentEntry>,
    unwanted: &mut Vec<SegmentUid>,
) -> SegmentEntry {
    let mut link = link.unwrap_or(SegmentEntry {
        number: segment.number,
        epoch: segment.epoch,
        base_offset: segment.base_offset,
        sealed_count: None,
        segment: None,
    });
    link.epoch = segment.epoch;
    link.base_offset = segment.base_offset;
    if let Phase::Sealed { count, .. } = segment.phase {
        let named = log.copies.is_named(&segment.replicas);
        let before = link.sealed_count.replace(count);
        if before.is_some_and(|before| before != count) {
            // Records were lost on every copy: another handle knows the new end.
            log.copies.remove(SegmentUid { partition_id: topic.id, number: link.number });
            link.segment = None;
        }
        let fresh = before.is_none();
        if fresh {
            link.segment = end(log, topic, segment, count, link.segment.take());
        } else if named && link.segment.is_none() {
            link.segment = Some(log.store.sealed(segment_spec(topic.id, &topic.config(), segment), count));
        }
        // (A repair may be fetching a copy at this moment that is named only once it is whole.)
        if !named && (fresh || link.segment.is_some()) {
            unwanted.push(SegmentUid { partition_id: topic.id, number: link.number });
            link.segment = None;
        }
    }
    link
}

/// Ends this node's copy of a segment that was sealed.
fn end(log: &Arc<Log>, topic: &Partition, segment: &SegmentInfo, count: u64, copy: Option<Segment>) -> Option<Segment> {
    let uid = SegmentUid { partition_id: topic.id, number: segment.number };
    let opened = log.copies.remove(uid).map(|copy| copy.segment);
    // After a failure a recovery may have opened it anew, while producers wait at the first handle.
    opened.iter().chain(&copy).for_each(|copy| copy.end_at(count));
    let copy = opened.or(copy);
    release(log, uid, count);
    match copy {
        None if log.copies.is_named(&segment.replicas) => {
            Some(log.store.sealed(segment_spec(topic.id, &topic.config(), segment), count))
        }
        copy => copy,
    }
}

/// The leader's side of a segment that was sealed: for a while it goes on feeding copies that lack records.
fn release(log: &Arc<Log>, uid: SegmentUid, count: u64) {
    let Some((_, leading)) = log.led.get(uid) else { return };
    let log = Arc::clone(log);
    tokio::spawn(async move {
        let declared_dead = tokio::time::Instant::now() + LINGER;
        while leading.lacking(count) && tokio::time::Instant::now() < declared_dead {
            tokio::time::sleep(LINGER_CHECK).await;
        }
        log.led.remove(uid);
    });
}

fn follow_last(log: &Arc<Log>, topic: &Arc<Partition>, info: PartitionInfo, work: &mut Work) {
    let me = log.config.node_id;
    let run = log.metadata.incarnation_id();
    let last = info.last();
    let at = SegmentAt { uid: SegmentUid { partition_id: topic.id, number: last.number }, epoch: last.epoch };
    let mine = last.leader == me && last.leader_incarnation == run;
    match last.phase {
        Phase::Open if mine => {
            if !is_led(topic, last.number) {
                // Writers wait: else the first of several batches could be refused, and the second taken. librdkafka then
                // believes that both are stored.
                if matches!(topic.chain().writing, AppendState::Elsewhere(_)) {
                    set_writing(topic, AppendState::RollingOver);
                }
                work.openings.push(prepare(log, topic, info));
            }
        }
        Phase::Open if last.leader == me => {
            work.left_open.push(at);
            set_writing(topic, AppendState::RollingOver);
        }
        Phase::Open => {
            work.copies.extend(copy_to_open(log, topic, last));
            set_writing(topic, AppendState::Elsewhere(last.leader));
        }
        Phase::Sealing { recoverer, recoverer_incarnation } => {
            stop_leading(topic);
            work.copies.extend(copy_to_open(log, topic, last));
            if (recoverer, recoverer_incarnation) == (me, run) {
                work.recoveries.push(Recovery {
                    spec: segment_spec(topic.id, &topic.config(), last),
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

/// Is the segment open here, or was it closed here by a rollover whose outcome is not known yet?
fn is_led(topic: &Partition, number: u64) -> bool {
    let chain = topic.chain();
    let last = chain.last();
    last.number == number
        && last.segment.as_ref().is_some_and(|segment| segment.spec().epoch == last.epoch)
        && !matches!(chain.writing, AppendState::Elsewhere(_))
}

fn set_writing(topic: &Partition, writing: AppendState) {
    topic.change(|chain| {
        chain.cursors_here = false;
        chain.writing = writing;
    });
}

/// Another epoch has begun: this node assigns and delivers nothing more.
fn stop_leading(topic: &Partition) {
    topic.change(|chain| {
        if let Some(segment) = &chain.last().segment {
            segment.close();
        }
        chain.cursors_here = false;
        if !matches!(chain.writing, AppendState::Refusing(_)) {
            chain.writing = AppendState::RollingOver;
        }
    });
}

/// This node's copy of a segment, if it is in the set and the copy is not open yet.
fn copy_to_open(log: &Log, topic: &Partition, segment: &SegmentInfo) -> Option<SegmentSpec> {
    let wanted = log.copies.is_named(&segment.replicas) && topic.segment(segment.number).is_none();
    wanted.then(|| segment_spec(topic.id, &topic.config(), segment))
}

/// Opens copies on a few threads: reading what an earlier run left of one may take a while, and there may be thousands.
fn open_replicas(log: &Arc<Log>, mut copies: Vec<SegmentSpec>) {
    // Topics wait for them, and most need not wait for those that take long.
    copies.sort_by_cached_key(|spec| Reverse(log.store.file_bytes(spec.uid)));
    let threads = copies.len().min(OPENERS);
    let copies = Arc::new(Mutex::new(copies));
    for _ in 0..threads {
        let (log, copies) = (Arc::clone(log), Arc::clone(&copies));
        let next = move || lock(&copies).pop();
        exec::spawn_blocking(move || {
            while let Some(spec) = next() {
                // What cannot be read was reported, and is tried again.
                let _ = log.copies.open_in_chain(spec);
            }
        });
    }
}

/// Makes the handle of a segment that this run leads; it takes nothing yet.
fn prepare(log: &Arc<Log>, topic: &Arc<Partition>, info: PartitionInfo) -> Opening {
    let last = info.last();
    let spec = segment_spec(topic.id, &topic.config(), last);
    let me = log.config.node_id;
    let others: Vec<Arc<ReplicaQueue>> = last
        .replicas
        .iter()
        .filter(|replica| replica.node_id != me)
        .map(|replica| stream_to(log, replica.node_id))
        .collect();
    let at = SegmentAt { uid: spec.uid, epoch: spec.epoch };
    let (segment, leading) = if last.replicas.len() == 1 {
        (log.store.create(spec), None)
    } else {
        let needed = topic.config().acks.needed(last.write_quorum as usize, last.replicas.len());
        let needed = if injected_bugs::is_on(Bug::AckedByOne) { 1 } else { needed };
        let leading = LedSegment::new(at, last.replicas.clone(), needed, others, log.lease.clone());
        let leading = Arc::new(leading);
        (log.store.create_observed(spec, Arc::<LedSegment>::clone(&leading)), Some(leading))
    };
    Opening { topic: Arc::clone(topic), info, segment, leading }
}

/// The stream to a node, started at its first use.
fn stream_to(log: &Arc<Log>, node_id: u64) -> Arc<ReplicaQueue> {
    let mut streams = lock(&log.queues);
    let stream = streams.entry(node_id).or_insert_with(|| {
        let stream = Arc::new(ReplicaQueue::new(node_id, log.config.pool_bytes));
        let (led, peers) = (Arc::clone(&log.led), log.peers.clone());
        let (metadata, shutdown) = (log.metadata.clone(), log.shutdown.clone());
        tokio::spawn(Sender { queue: Arc::clone(&stream), led, peers, metadata, shutdown }.run());
        stream
    });
    Arc::clone(stream)
}

/// Opens segments for writing. That this node has copies of them is made durable first, with one
/// flush for all.
fn open(log: &Arc<Log>, openings: Vec<Opening>) {
    // Before the flush: a fence that arrives meanwhile must reach the handle that takes records.
    let (openings, late): (Vec<Opening>, Vec<Opening>) =
        openings.into_iter().partition(|opening| log.copies.insert(&opening.segment));
    if !late.is_empty() {
        decline(log, late.iter().map(Opening::at).collect());
    }
    let segments: Vec<(Segment, bool)> = openings.iter().map(|opening| (opening.segment.clone(), true)).collect();
    match log.store.record_replicas(&segments, None) {
        Ok(ahead) => log.copies.record_ahead(ahead),
        Err(error) => {
            tracing::error!(%error, "segments cannot be opened; others are asked to take them over");
            return decline(log, openings.iter().map(Opening::at).collect());
        }
    }
    let mut opened = Vec::with_capacity(openings.len());
    for Opening { topic, info, segment, leading } in openings {
        opened.push(segment.clone());
        if let Some(leading) = leading {
            log.led.insert(&segment, &leading);
            leading.announce(&segment);
        }
        topic.take_cursors(&info);
        topic.change(|chain| lead(log, chain, segment.clone()));
        retention::rolled_over(log, &topic);
        if log.shutdown.is_leaving() {
            // The Raft leader did not know that this node is about to stop.
            rollover::start(log, &topic, &segment, None);
        }
    }
    // Ahead of time, so that the first write need not wait for it.
    exec::spawn_blocking(move || opened.iter().for_each(Segment::make_file_ahead));
}

/// Segments that this node was to lead and cannot: they are recovered, and the next ones may be led
/// elsewhere. Not at once, since it may be this node's turn again.
fn decline(log: &Arc<Log>, segments: Vec<SegmentAt>) {
    let log = Arc::clone(log);
    tokio::spawn(async move {
        tokio::time::sleep(DECLINE_PAUSE).await;
        rollover::begin_seal(&log, segments).await;
    });
}

fn lead(log: &Log, chain: &mut Chain, segment: Segment) {
    if let Some(last) = chain.segments.back_mut() {
        last.segment = Some(segment);
    }
    chain.cursors_here = true;
    chain.writing = AppendState::Open;
    disk_full::refuse_if_the_disk_does(log, chain);
}

/// A topic that was deleted.
fn remove(log: &Arc<Log>, topic: &Partition) -> Vec<SegmentUid> {
    log.partitions.remove(topic);
    let uids: Vec<SegmentUid> = topic.change(|chain| {
        chain.writing = AppendState::Deleted;
        chain.cursors_here = false;
        // The one that never came may be on record already.
        let numbers = chain.segments.iter().map(|link| link.number).chain([chain.last().number + 1]);
        numbers.map(|number| SegmentUid { partition_id: topic.id, number }).collect()
    });
    for link in &topic.chain().segments {
        if let Some(segment) = &link.segment {
            // What is being written must not come after the removal.
            segment.abandon();
        }
    }
    uids
}
