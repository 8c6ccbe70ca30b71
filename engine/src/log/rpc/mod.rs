//! Requests between nodes that are not part of a stream: fences, reads and copies of recoveries
//! and repairs. A connection carries one request at a time; idle ones are kept.

pub mod messages;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::exec;
use walrus_common::platform::net::TcpStream;
use walrus_common::types::{Durability, SegmentUid};
use walrus_metadata::CaughtUp;
use walrus_metadata::state::{Phase, State};
#[cfg(feature = "sim")]
use walrus_store::Certainty;
use walrus_store::{BatchError, Segment, SegmentSpec, StoreError};

use self::messages::{FenceReply, NOT_OPEN_YET, ReplicaRequest, ReplicaResponse, encode_call, next_call};
use super::in_sync;
use super::partition::reader;
use super::partition::reader::Limits;
use super::replication::messages::{Purpose, Spec};
use super::replication::quorum::Answer;
use crate::error::BrokerError;
use crate::log::Log;

/// Longest wait for a reply.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest wait for records of another node: they may come from a slow disk.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(8);
/// Idle connections kept for each node.
pub const IDLE_MAX: usize = 4;
/// Longest wait until this node has caught up with the metadata, before it answers from what it knows.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const _: () = assert!(CATCH_UP_TIMEOUT.as_millis() < CALL_TIMEOUT.as_millis());
/// How long a fence waits for copies that are not open yet.
const OPEN_TIME: Duration = Duration::from_millis(200);
/// Most bytes of batches in one reply.
const READ_BYTES_MAX: usize = 4 << 20;

/// Asks a node, this one included, and waits for the reply.
pub async fn call(
    log: &Arc<Log>,
    node_id: u64,
    call: ReplicaRequest,
    batches: &Bytes,
) -> io::Result<(ReplicaResponse, Bytes)> {
    if node_id == log.config.node_id {
        return Ok(answer(log, call, batches).await);
    }
    let timeout = if matches!(call, ReplicaRequest::Records { .. }) { RECORDS_TIMEOUT } else { CALL_TIMEOUT };
    let asked = tokio::time::timeout(timeout, ask(log, node_id, &call, batches)).await;
    let answer = asked.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    log.silence.note(node_id, answer.is_ok());
    answer
}

/// Nodes whose disks are lost, as an operator says, and that have not answered for long either. Whatever only they hold is lost.
pub fn declared_dead(log: &Log) -> Vec<u64> {
    let mut silent = log.silence.long();
    if !silent.is_empty() {
        log.metadata.view(|state| silent.retain(|node_id| state.declared_dead.contains(node_id)));
    }
    silent
}

async fn ask(
    log: &Arc<Log>,
    node_id: u64,
    call: &ReplicaRequest,
    batches: &[u8],
) -> io::Result<(ReplicaResponse, Bytes)> {
    let request = encode_call(call, batches);
    let generation = log.peers.generation(node_id);
    // An older one may end at a process whose place was taken.
    let kept = log.idle.take(node_id).filter(|connection| connection.generation >= generation);
    if let Some(mut connection) = kept
        && let Ok(reply) = exchange(&mut connection.stream, &request).await
    {
        log.idle.keep(connection);
        return Ok(reply);
    }
    // Every call may be repeated: the kept connection may have been dead for long.
    let mut connection = log.peers.connect_data(node_id).await.map_err(io::Error::other)?;
    // Whoever says hello is there, however long its answer takes.
    log.silence.note(node_id, true);
    connection.stream.set_nodelay(true)?;
    connection.stream.write_u8(Purpose::Call as u8).await?;
    let reply = exchange(&mut connection.stream, &request).await?;
    log.idle.keep(connection);
    Ok(reply)
}

async fn exchange(stream: &mut TcpStream, request: &[u8]) -> io::Result<(ReplicaResponse, Bytes)> {
    stream.write_all(request).await?;
    let mut input = BytesMut::new();
    loop {
        if let Some(reply) = next_call(&mut input).map_err(io::Error::other)? {
            return Ok(reply);
        }
        if stream.read_buf(&mut input).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

/// Serves the requests of one connection.
pub async fn serve(log: &Arc<Log>, mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut input = BytesMut::new();
    loop {
        while let Some((call, batches)) = next_call(&mut input).map_err(io::Error::other)? {
            if matches!(call, ReplicaRequest::Ping) && log.lease.is_isolated() {
                // This node rejects clients. Without a reply, the caller leaves it out of the brokers that it lists.
                return Ok(());
            }
            let (reply, batches) = answer(log, call, &batches).await;
            stream.write_all(&encode_call(&reply, &batches)).await?;
        }
        if stream.read_buf(&mut input).await? == 0 {
            return Ok(());
        }
    }
}

async fn answer(log: &Arc<Log>, call: ReplicaRequest, batches: &Bytes) -> (ReplicaResponse, Bytes) {
    match call {
        ReplicaRequest::Follow { index } => log.wait_applied(index).await,
        ReplicaRequest::Records { .. } => return records(log, &call).await,
        ReplicaRequest::Report => return (ReplicaResponse::Report(in_sync::report(log)), Bytes::new()),
        // So that it can tell what is yet to come. If it cannot, what it promises and holds counts all the same.
        ReplicaRequest::Fence { ref segments } => {
            let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, log.metadata.was_ready()).await;
            let _ = tokio::time::timeout(OPEN_TIME, open_replicas(log, segments)).await;
        }
        _ => {}
    }
    let (log, batches) = (Arc::clone(log), batches.clone());
    let answered = exec::spawn_blocking(move || match call {
        ReplicaRequest::Follow { .. } | ReplicaRequest::Records { .. } | ReplicaRequest::Report => {
            Ok((ReplicaResponse::Pong, Bytes::new()))
        }
        // The caller is looking for a node that can store records. The Raft leader names none without a lease.
        ReplicaRequest::Ping if !log.lease.is_valid() => Err(BatchError::from(StoreError::Closed)),
        ReplicaRequest::Ping => {
            log.store.health().refusal().map_or(Ok((ReplicaResponse::Pong, Bytes::new())), |error| Err(error.into()))
        }
        ReplicaRequest::Fence { segments } => fence(&log, &segments)
            .map(|answers| (ReplicaResponse::Fenced(answers), Bytes::new()))
            .map_err(BatchError::from),
        ReplicaRequest::Read { spec, from, max_bytes } => read(&log, spec, from, max_bytes).map_err(BatchError::from),
        ReplicaRequest::WriteBatches { spec } => copy(&log, spec, &batches).map(|reply| (reply, Bytes::new())),
        ReplicaRequest::Held { spec, disk_id, count } => {
            let held = if disk_id == log.disk_id() {
                log.store.held(spec.into(), count)
            } else if is_current(&log) {
                Ok(0)
            } else {
                Err(StoreError::Closed)
            };
            held.map(|held| (ReplicaResponse::Held(held), Bytes::new())).map_err(BatchError::from)
        }
    });
    match answered.await {
        Ok(Ok(reply)) => reply,
        Ok(Err(error)) => failed(error.to_string()),
        Err(_) => failed("the call was given up"),
    }
}

/// May this node say that another disk, which its id had once, is gone? It may itself be the one that was replaced, and come
/// back with what it had. Then it never gets a lease.
fn is_current(log: &Log) -> bool {
    log.lease.is_valid()
}

fn failed(reason: impl Into<String>) -> (ReplicaResponse, Bytes) {
    (ReplicaResponse::Failed { reason: reason.into() }, Bytes::new())
}

/// Reads records for a node that has no sound copy of them.
async fn records(log: &Log, call: &ReplicaRequest) -> (ReplicaResponse, Bytes) {
    let ReplicaRequest::Records { partition_id, limits, index } = *call else {
        return failed("not a request for records");
    };
    // After a timeout this node answers from what it knows.
    let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, log.wait_applied(index)).await;
    let Some(topic) = log.partitions.by_id(partition_id) else { return failed("there is no such topic here") };
    let reply_bytes_max = limits.reply_bytes_max;
    match reader::read(&log.read_budget, &topic, Limits { max_bytes: limits.max_bytes.min(reply_bytes_max), ..limits })
        .await
    {
        Ok(read) if read.bytes() > reply_bytes_max => (ReplicaResponse::TooLarge { bytes: read.bytes() }, Bytes::new()),
        Ok(read) => {
            let reply = ReplicaResponse::Records { next_offset: read.next_offset, count: read.count };
            (reply, read.chunks.concat().into())
        }
        Err(reader::ReadError::TooLarge { bytes }) => (ReplicaResponse::TooLarge { bytes }, Bytes::new()),
        Err(error) => failed(BrokerError::from(error).text.to_string()),
    }
}

/// A recovery goes on without this node's copy. It may be readable again once somebody has looked at the disk, and hold more
/// than any other; by then it may have been removed here.
fn keep_for_people(log: &Log, uid: SegmentUid) {
    match log.store.keep_aside(uid) {
        Ok(path) => tracing::error!(segment = %uid, path = %path.display(), "its file stays under this name, too"),
        Err(error) => tracing::error!(segment = %uid, %error, "its file cannot be kept"),
    }
}

/// Opens the copies that a fence is about, one after the other. Reading what a crash has left of one may take minutes: the
/// others are answered for meanwhile.
async fn open_replicas(log: &Arc<Log>, segments: &[(Spec, String)]) {
    let disk_id = log.disk_id();
    let here = segments.iter().filter(|(_, disk)| *disk == disk_id).map(|(spec, _)| SegmentSpec::from(*spec));
    let unopened: Vec<SegmentSpec> = here.filter(|spec| is_unopened(log, spec.uid)).collect();
    if unopened.is_empty() {
        return;
    }
    let log = Arc::clone(log);
    let opened = exec::spawn_blocking(move || {
        // The caller asks again and again, and one thread is enough.
        let Ok(_alone) = log.copies.opener.try_lock() else { return };
        for spec in unopened {
            if !log.metadata.view(|state| is_closed(state, spec.uid)) {
                // What cannot be read was reported, and is tried again.
                let _ = log.copies.open_in_chain(spec);
            }
        }
    });
    let _ = opened.await;
}

/// Is the copy not open, without being lost?
fn is_unopened(log: &Log, uid: SegmentUid) -> bool {
    log.copies.get(uid).is_none() && !log.copies.is_lost(uid) && !injected_bugs::is_on(Bug::PassingErrorIsLoss)
}

/// Fences the copies here. Blocks: the promises are on the device when this returns.
fn fence(log: &Log, segments: &[(Spec, String)]) -> Result<Vec<Result<FenceReply, u64>>, StoreError> {
    let disk_id = log.disk_id();
    // Before the looks at the metadata.
    let caught_up = log.metadata.caught_up();
    let mut answers: Vec<Result<FenceReply, u64>> = Vec::with_capacity(segments.len());
    let mut to_fence: Vec<(Segment, u64)> = Vec::new();
    for (spec, disk) in segments {
        let spec = SegmentSpec::from(*spec);
        if *disk != disk_id {
            answers.push(if is_current(log) { Ok(FenceReply::Unknown) } else { Err(0) });
        } else if log.metadata.view(|state| is_closed(state, spec.uid)) {
            // The caller acts on outdated metadata.
            answers.push(Err(0));
        } else if is_unopened(log, spec.uid) {
            // What cannot be read may never be, and others can stand in for it.
            answers.push(Err(if log.copies.is_unreadable(spec.uid) { 0 } else { NOT_OPEN_YET }));
        } else {
            match log.copies.open_in_chain(spec) {
                Ok(copy) => {
                    to_fence.push((copy.segment, spec.epoch));
                    // Filled in below.
                    answers.push(Err(u64::MAX));
                }
                // A disk that can never be read again says nothing about what it once held.
                Err(error) if log.copies.is_lost(spec.uid) || injected_bugs::is_on(Bug::PassingErrorIsLoss) => {
                    tracing::error!(segment = %spec.uid, %error, "this node's copy counts as lost");
                    keep_for_people(log, spec.uid);
                    answers.push(Ok(FenceReply::Unknown));
                }
                // The copy may be readable in a moment: without an answer the caller asks again.
                Err(_) => answers.push(Err(0)),
            }
        }
    }
    if let Some(caught_up) = caught_up {
        withdraw_next(log, &to_fence, caught_up)?;
    }
    let mut fenced = log.store.fence(&to_fence)?.into_iter();
    for answer in answers.iter_mut().filter(|answer| **answer == Err(u64::MAX)) {
        *answer = match fenced.next() {
            Some(Ok(standing)) => Ok(Answer::Holds(standing).into()),
            Some(Err(BatchError::Promised { promised })) => Err(promised),
            _ => Err(0),
        };
    }
    #[cfg(feature = "sim")]
    told(log, segments, &answers);
    Ok(answers)
}

/// These are the last segments of their topics, and being recovered. What was put on record for the next ones is older
/// than they will be: after a crash of the machine it would call them short before they have had a record.
fn withdraw_next(log: &Log, last: &[(Segment, u64)], _proof: CaughtUp) -> Result<(), StoreError> {
    let last = last.iter().map(|(segment, _)| segment.spec()).filter(|spec| spec.durability == Durability::PageCache);
    log.store.withdraw(&last.map(|spec| spec.uid.next()).collect::<Vec<_>>())
}

/// For the specification: this is what the recovery will hear.
#[cfg(feature = "sim")]
fn told(log: &Log, segments: &[(Spec, String)], answers: &[Result<FenceReply, u64>]) {
    use walrus_common::sim::steps::{Step, segment};
    for ((spec, _), answer) in segments.iter().zip(answers) {
        let SegmentSpec { uid, epoch, .. } = (*spec).into();
        let (length, exact) = match answer.as_ref().map(|reply| Answer::from(*reply)) {
            Ok(Answer::Holds(standing)) => (Some(standing.length), standing.certainty == Certainty::Exact),
            Ok(Answer::Unknown) => (None, false),
            Err(_) => continue,
        };
        segment(log.config.node_id, uid, Step::Fence { epoch, length, exact });
    }
}

/// Do the metadata show the segment sealed, or gone?
fn is_closed(state: &State, uid: SegmentUid) -> bool {
    match state.partition_by_id(uid.partition_id) {
        None => uid.partition_id <= state.commands,
        Some((_, topic)) => uid.number < topic.last().number,
    }
}

/// The copy of a segment, sealed or not.
fn find(log: &Log, spec: SegmentSpec) -> Result<Segment, StoreError> {
    let is_sealed = log.metadata.view(|state| {
        let segments = state.partition_by_id(spec.uid.partition_id).map(|(_, topic)| topic.segments.as_slice());
        let segment = segments.unwrap_or_default().iter().find(|segment| segment.number == spec.uid.number);
        segment.is_some_and(|segment| matches!(segment.phase, Phase::Sealed { .. }))
    });
    if is_sealed
        && let Some(segment) =
            log.partitions.by_id(spec.uid.partition_id).and_then(|topic| topic.segment(spec.uid.number))
    {
        return Ok(segment);
    }
    log.copies.open_in_chain(spec).map(|copy| copy.segment)
}

fn read(log: &Log, spec: Spec, from: u64, max_bytes: usize) -> Result<(ReplicaResponse, Bytes), StoreError> {
    let raw = find(log, spec.into())?.read_batches(from, max_bytes.min(READ_BYTES_MAX))?;
    Ok((ReplicaResponse::Batches { base_index: raw.base_index, end_index: raw.end_index }, raw.bytes))
}

/// Stores batches of a recovery, whose epoch is promised first; returns how far this copy reaches
/// in the segment's tier.
fn copy(log: &Log, spec: Spec, batches: &Bytes) -> Result<ReplicaResponse, BatchError> {
    let spec = SegmentSpec::from(spec);
    let mut segment = log.copies.open_in_chain(spec)?.segment;
    if segment.failure().is_some() && log.store.health().refusal().is_none() {
        // It takes nothing any more. With the promise on record, and nothing under way, another handle may.
        log.store.fence(&[(segment, spec.epoch)])?.pop().transpose()?;
        log.copies.close_failed(spec.uid);
        segment = log.copies.open_in_chain(spec)?.segment;
    }
    if segment.promised() < spec.epoch {
        log.store.fence(&[(segment.clone(), spec.epoch)])?.pop().transpose()?;
    }
    #[cfg(feature = "sim")]
    let from = segment.local_end();
    loop {
        match segment.append_batches(spec.epoch, batches) {
            Err(BatchError::Store(StoreError::PoolEmpty)) => std::thread::sleep(Duration::from_millis(1)),
            // The sender learns where to go on.
            Ok(()) | Err(BatchError::Gap { .. }) => break,
            Err(error) => return Err(error),
        }
    }
    segment.start_writing();
    segment.wait_local_end_blocking(segment.next_index())?;
    let stored = segment.local_end();
    #[cfg(feature = "sim")]
    segment.took(walrus_common::sim::steps::Step::Copied { epoch: spec.epoch, from });
    Ok(ReplicaResponse::Stored { stored, bytes: segment.size_bytes(), disk_id: log.disk_id() })
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use walrus_common::types::TopicSettings;
    use walrus_store::{Certainty, Store, StoreConfig};

    use super::*;
    use crate::node::test_nodes::{Running, eventually};

    /// A machine that was replaced comes back with what it had. It has no lease, and never gets one.
    #[test]
    fn who_may_have_been_replaced_does_not_speak_for_other_disks() {
        let dir = tempfile::tempdir().expect("temp dir");
        let node = Running::start(1, dir.path(), &[]);
        node.client().register("t", TopicSettings::default()).expect("is registered");
        let log = node.log();
        let last = log.partitions.get("t").expect("is there").chain().last().segment.clone().expect("is led here");
        let spec = Spec::from(*last.spec());
        let ask = |call: ReplicaRequest| node.runtime.block_on(answer(log, call, &Bytes::new())).0;
        let held = || ask(ReplicaRequest::Held { spec, disk_id: "another".into(), count: 5 });
        let fenced = || ask(ReplicaRequest::Fence { segments: vec![(spec, "another".into())] });
        assert!(matches!(held(), ReplicaResponse::Held(0)));
        assert!(matches!(fenced(), ReplicaResponse::Fenced(answers) if answers == [Ok(FenceReply::Unknown)]));
        log.lease.revoke();
        assert!(matches!(held(), ReplicaResponse::Failed { .. }));
        assert!(matches!(fenced(), ReplicaResponse::Fenced(answers) if answers == [Err(0)]));
    }

    /// The power goes twice: at first while a topic is idle, and again when its next segment was opened, but before any
    /// node has noted that this one is empty.
    #[test]
    fn a_segment_that_follows_a_recovered_one_is_not_in_doubt_from_its_first_moment_on() {
        let dir = tempfile::tempdir().expect("temp dir");
        let node = Running::start(1, dir.path(), &[]);
        let settings = TopicSettings { durability: Some(Durability::PageCache), ..TopicSettings::default() };
        node.client().register("t", settings).expect("is registered");
        let log = node.log();
        let last = log.partitions.get("t").expect("is there").chain().last().segment.clone().expect("is led here");
        let spec = SegmentSpec { epoch: last.spec().epoch + 1, ..*last.spec() };
        let fence = ReplicaRequest::Fence { segments: vec![(spec.into(), log.disk_id())] };
        let (reply, _) = node.runtime.block_on(call(log, 1, fence, &Bytes::new())).expect("an answer");
        assert!(matches!(reply, ReplicaResponse::Fenced(answers) if answers[0].is_ok()));
        drop((last, node));

        // What the machine leaves behind when it goes down while a node runs.
        let store = eventually("the directory is free", || Store::open(StoreConfig::new(dir.path())).ok());
        let identity = dir.path().join("store.json");
        let left = std::fs::read_to_string(&identity).expect("is there");
        drop(store);
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("Linux");
        assert!(left.contains(boot.trim()));
        std::fs::write(&identity, left.replace(boot.trim(), "another-boot")).expect("is written");

        let store = Store::open(StoreConfig::new(dir.path())).expect("opens");
        let next = SegmentSpec { uid: spec.uid.next(), ..spec };
        let (next, _) = store
            .open_replica(next, Arc::<crate::log::replication::local_replicas::Reports>::default())
            .expect("opens");
        let standing = store.fence(&[(next, 9)]).expect("is fenced").remove(0).expect("is the newest");
        assert_eq!(standing.certainty, Certainty::Exact);
    }
}
