//! Request-response calls between nodes, for fencing, write-back, repair, compaction and remote reads. The transport is
//! [`walrus_peer::service`].

mod compaction;
pub(crate) mod link_test;
pub mod messages;
pub mod read_ahead;
pub(crate) mod report;
pub mod transactions;
mod verify;

use futures_util::future::BoxFuture;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::platform::exec;
use walrus_common::types::{Durability, Epoch, NodeId, SegmentUid};
use walrus_metadata::state::State;
use walrus_peer::service::{self, Purpose, Service};
use walrus_raft::CaughtUp;
use walrus_security::Stream;
#[cfg(feature = "sim")]
use walrus_store::Certainty;
use walrus_store::{BatchError, Segment, SegmentSpec, StoreError};

use self::messages::{FenceReply, NOT_OPEN_YET, ReplicaRequest, ReplicaResponse};
use self::report::{brief_report, report};
use super::read::for_peers::serve_records;
use super::replication::messages::Spec;
use super::replication::quorum::FenceResult;
use crate::Log;

/// How long a request waits without any bytes moving.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for a remote read or a handover, which may involve a slow disk.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for catching up with the metadata. After it, a request is served from the local state.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const _: () = assert!(CATCH_UP_TIMEOUT.as_millis() < CALL_TIMEOUT.as_millis());
/// How long a fence request waits for replicas to be opened.
const OPEN_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum size of the batches in one response.
const READ_BYTES_MAX: usize = 4 << 20;

impl Service for ReplicaRequest {
    const PURPOSE: Purpose = Purpose::Call;
    type Response = ReplicaResponse;

    fn timeout(&self) -> Duration {
        match self {
            Self::Records { .. }
            | Self::NextIntact { .. }
            | Self::Verify { .. }
            | Self::HandOver { .. }
            | Self::WriteOutput { .. }
            | Self::Sync { .. } => RECORDS_TIMEOUT,
            _ => CALL_TIMEOUT,
        }
    }
}

/// Sends a request to a node and waits for the response. A request to this node is handled directly.
pub fn call<'a>(
    log: &'a Arc<Log>,
    node_id: NodeId,
    call: ReplicaRequest,
    batches: &'a Bytes,
) -> BoxFuture<'a, io::Result<(ReplicaResponse, Bytes)>> {
    Box::pin(async move {
        if node_id == log.context.config.node_id {
            return Ok(answer(log, call, batches).await);
        }
        // A completed handshake shows that the node is reachable, even if its response is slow.
        let connected = || log.liveness.record(node_id, true);
        let answer = log.context.services.call_idempotent(node_id, &call, batches, connected).await;
        log.liveness.record(node_id, answer.is_ok());
        answer
    })
}

/// Returns the nodes that an operator has declared dead and that have also been unreachable for a long time. Records
/// that only they hold are lost.
pub fn declared_dead(log: &Log) -> Vec<NodeId> {
    let mut unreachable = log.liveness.long_unreachable();
    if !unreachable.is_empty() {
        log.context.metadata.view(|state| unreachable.retain(|node_id| state.declared_dead.contains(node_id)));
    }
    unreachable
}

/// Serves the requests of one connection.
pub fn serve(log: &Arc<Log>, stream: Stream) -> BoxFuture<'_, io::Result<()>> {
    Box::pin(async move {
        // The index at which `ReadOn` continues.
        let position = &AtomicU64::new(0);
        let respond = |call, batches| async move {
            if matches!(call, ReplicaRequest::Ping | ReplicaRequest::Lag) && log.context.lease.is_isolated() {
                // An isolated node rejects clients, so it does not reply to these two requests. The caller then leaves it
                // out of the brokers that it lists to clients.
                return None;
            }

            let call = match call {
                ReplicaRequest::ReadOn { spec, max_bytes } => {
                    ReplicaRequest::ThrottledRead { spec, from: position.load(Ordering::Relaxed), max_bytes }
                }
                call => call,
            };
            if let ReplicaRequest::ThrottledRead { from, .. } = call {
                position.store(from, Ordering::Relaxed);
            }
            let (response, attachment) = answer(log, call, &batches).await;
            if let ReplicaResponse::Batches { end_index, .. } = response {
                position.store(end_index, Ordering::Relaxed);
            }
            Some((response, attachment))
        };
        service::serve(stream, respond).await
    })
}

#[cfg_attr(feature = "testing", visibility::make(pub))]
async fn answer(log: &Arc<Log>, call: ReplicaRequest, batches: &Bytes) -> (ReplicaResponse, Bytes) {
    match call {
        ReplicaRequest::Follow { index } => log.wait_applied(index).await,
        ReplicaRequest::Records { partition_id, limits, index, swaps } => {
            catch_up(log, index).await;
            let Some(partition) = log.partitions.by_id(partition_id) else { return failed("unknown partition") };
            return serve_records(log, &partition, limits, swaps).await.unwrap_or_else(failed);
        }
        ReplicaRequest::Summary { uid, index } => {
            catch_up(log, index).await;
            let Some(partition) = log.partitions.by_id(uid.partition_id) else { return failed("unknown partition") };
            return (ReplicaResponse::Summary, partition.summary(uid).await.encode().into());
        }
        ReplicaRequest::WriteOutput { index, .. } => catch_up(log, index).await,
        ReplicaRequest::Sync { spec, count, index } => {
            catch_up(log, index).await;
            return (compaction::sync(log, spec.into(), count).await, Bytes::new());
        }
        ReplicaRequest::Verify { uid, count, from, max_bytes, index } => {
            catch_up(log, index).await;
            return verify::step(log, uid, count, from, max_bytes).await.map_or_else(failed, |it| (it, Bytes::new()));
        }
        ReplicaRequest::FsyncOpen { segments } => {
            return (ReplicaResponse::Fsynced(crate::deferred_fsync::here(log, segments).await), Bytes::new());
        }
        ReplicaRequest::BriefReport => return (ReplicaResponse::Report(brief_report(log)), Bytes::new()),
        ReplicaRequest::Hot => return (ReplicaResponse::Hot(report::hot_segments(log)), Bytes::new()),
        ReplicaRequest::Report => return (ReplicaResponse::Report(report(log)), Bytes::new()),
        ReplicaRequest::Quorum => return (ReplicaResponse::Quorum(log.context.metadata.quorum_status()), Bytes::new()),
        ReplicaRequest::Lag => return (ReplicaResponse::Lag(report::replica_lag(log)), Bytes::new()),
        ReplicaRequest::Led { partitions } => {
            let partitions = partitions.into_iter().filter_map(|id| log.partitions.by_id(id));
            return (ReplicaResponse::Led(report::led(log, partitions)), Bytes::new());
        }
        ReplicaRequest::TestLink { to, bytes, within_ms } => {
            let sent = link_test::send(log, to, bytes, within_ms).await;
            return sent.map_or_else(|error| failed(error.to_string()), |()| (ReplicaResponse::Pong, Bytes::new()));
        }
        ReplicaRequest::HandOver { handovers } => {
            let is_done = log.balance.request(handovers).await;
            return if is_done { (ReplicaResponse::Pong, Bytes::new()) } else { failed("cannot roll over now") };
        }
        ReplicaRequest::ReadOn { .. } => return failed("only a connection has a position to read on from"),
        ReplicaRequest::ThrottledRead { .. }
            if !log.send_throttle.admits(log.throttle_rates().send_bytes_per_second) =>
        {
            return (ReplicaResponse::Throttled, Bytes::new());
        }
        // Try to catch up with the metadata first. `fence` needs current metadata in order to withdraw the entries of
        // the segments' successors. The fence itself is valid even if catching up times out.
        ReplicaRequest::Fence { ref segments } => {
            let _ = tokio::time::timeout(log.context.scaled(CATCH_UP_TIMEOUT), log.context.metadata.was_ready()).await;
            let _ = tokio::time::timeout(OPEN_TIMEOUT, open_replicas(log, segments)).await;
        }
        _ => {}
    }

    let log = Arc::clone(log);
    let batches = batches.clone();
    let answered = exec::spawn_blocking(move || answer_blocking(&log, call, &batches));

    match answered.await {
        Ok(Ok(reply)) => reply,
        Ok(Err(error)) => failed(error.to_string()),
        Err(_) => failed("the request was cancelled"),
    }
}

/// Answers the requests that use the disk.
fn answer_blocking(
    log: &Arc<Log>,
    call: ReplicaRequest,
    batches: &Bytes,
) -> Result<(ReplicaResponse, Bytes), BatchError> {
    match call {
        ReplicaRequest::Follow { .. }
        | ReplicaRequest::Records { .. }
        | ReplicaRequest::ReadOn { .. }
        | ReplicaRequest::Summary { .. }
        | ReplicaRequest::Sync { .. }
        | ReplicaRequest::Verify { .. }
        | ReplicaRequest::FsyncOpen { .. }
        | ReplicaRequest::BriefReport
        | ReplicaRequest::Hot
        | ReplicaRequest::Report
        | ReplicaRequest::HandOver { .. }
        | ReplicaRequest::Lag
        | ReplicaRequest::Led { .. }
        | ReplicaRequest::TestLink { .. }
        | ReplicaRequest::Quorum => Ok((ReplicaResponse::Pong, Bytes::new())),
        // The caller is looking for a node that can store a new replica. The Raft leader places none on a node without
        // a lease, so such a node must not report success.
        ReplicaRequest::Ping if !log.context.lease.is_valid() => Err(BatchError::from(StoreError::Closed)),
        ReplicaRequest::Ping => log
            .store
            .health()
            .write_error()
            .map_or(Ok((ReplicaResponse::Pong, Bytes::new())), |error| Err(error.into())),
        ReplicaRequest::Fence { segments } => fence(log, &segments)
            .map(|answers| (ReplicaResponse::Fenced(answers), Bytes::new()))
            .map_err(BatchError::from),
        ReplicaRequest::Read { spec, from, max_bytes } => read(log, spec, from, max_bytes).map_err(BatchError::from),
        ReplicaRequest::ThrottledRead { spec, from, max_bytes } => {
            let (response, bytes) = read(log, spec, from, max_bytes)?;
            log.send_throttle.charge(bytes.len());
            Ok((response, bytes))
        }
        ReplicaRequest::WriteBatches { spec } => write_batches(log, spec, batches).map(|reply| (reply, Bytes::new())),
        ReplicaRequest::WriteOutput { spec, .. } => {
            compaction::write(log, spec.into(), batches).map(|reply| (reply, Bytes::new()))
        }
        ReplicaRequest::NextIntact { spec, disk_id, from } => {
            let next = on_disk(log, &disk_id, || Ok(find(log, spec.into())?.examine(from)?.next))?;
            Ok((ReplicaResponse::NextIntact(next), Bytes::new()))
        }
    }
}

/// Waits briefly for the partitions to reflect the metadata up to the caller's `index`.
async fn catch_up(log: &Log, index: u64) {
    let _ = tokio::time::timeout(log.context.scaled(CATCH_UP_TIMEOUT), log.wait_applied(index)).await;
}

/// Returns true if this node may report that another disk with its node id is gone. Without a lease, this node could
/// itself be the replaced one, restarted with its old disk.
fn is_current(log: &Log) -> bool {
    log.context.lease.is_valid()
}

/// Inspects a replica on the disk `disk_id`. If this node has another disk by now, the replica has nothing.
fn on_disk<T: Default>(
    log: &Log,
    disk_id: &str,
    inspect: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    if disk_id == log.local_replica().disk_id {
        inspect()
    } else if is_current(log) {
        Ok(T::default())
    } else {
        Err(StoreError::Closed)
    }
}

fn failed(reason: impl Into<String>) -> (ReplicaResponse, Bytes) {
    (ReplicaResponse::Failed { reason: reason.into() }, Bytes::new())
}

/// Preserves the file of an unreadable replica that a recovery proceeds without. An operator may later restore the disk
/// and find records that no other replica has, after the replica itself has been removed.
fn preserve_file(log: &Log, uid: SegmentUid) {
    match log.store.keep_aside(uid) {
        Ok(path) => tracing::error!(
            partition = %log.partitions.name_of(uid), segment = %uid, path = %path.display(),
            "preserved the unreadable replica's file"
        ),
        Err(error) => tracing::error!(
            partition = %log.partitions.name_of(uid), segment = %uid, %error,
            "failed to preserve the unreadable replica's file"
        ),
    }
}

/// Opens the replicas of a fence request one by one. Recovering a file after a crash can take minutes, so this
/// continues in the background while the request responds for the other replicas.
async fn open_replicas(log: &Arc<Log>, segments: &[(Spec, String)]) {
    let disk_id = log.local_replica().disk_id.clone();
    let here = segments.iter().filter(|(_, disk)| *disk == disk_id).map(|(spec, _)| SegmentSpec::from(*spec));
    let unopened: Vec<SegmentSpec> = here.filter(|spec| is_unopened(log, spec.uid)).collect();
    if unopened.is_empty() {
        return;
    }
    let log = Arc::clone(log);
    let opened = exec::spawn_blocking(move || {
        // If another thread is already opening replicas, leave the work to it. The recoverer keeps repeating its
        // request, and each repetition would otherwise occupy another thread.
        let Ok(_alone) = log.replicas.opener.try_lock() else { return };
        for spec in unopened {
            if !log.context.metadata.view(|state| is_closed(state, spec.uid)) {
                // A failure has been logged, and the next request retries.
                let _ = log.replicas.open_in_chain(spec);
            }
        }
    });
    let _ = opened.await;
}

/// Returns true if the replica is neither open nor considered lost.
fn is_unopened(log: &Log, uid: SegmentUid) -> bool {
    log.replicas.get(uid).is_none() && !log.replicas.is_lost(uid) && !injected_bugs::is_on(Bug::TransientErrorIsLoss)
}

/// Fences the local replicas. Blocks until the fence epochs are fsynced.
fn fence(log: &Log, segments: &[(Spec, String)]) -> Result<Vec<Result<FenceReply, Epoch>>, StoreError> {
    /// Marks the answers that are filled in once the store has fenced the replicas.
    const PENDING: Epoch = Epoch::MAX;
    let disk_id = log.local_replica().disk_id.clone();
    // Obtain the proof of having caught up before reading the metadata below. In the other order, the node could catch
    // up in between, and the proof would be applied to decisions that were made on outdated metadata.
    let caught_up = log.context.metadata.caught_up();

    let mut answers: Vec<Result<FenceReply, Epoch>> = Vec::with_capacity(segments.len());
    let mut to_fence: Vec<(Segment, Epoch)> = Vec::new();
    for (spec, disk) in segments {
        let spec = SegmentSpec::from(*spec);
        if *disk != disk_id {
            answers.push(if is_current(log) { Ok(FenceReply::Unknown) } else { Err(Epoch::NONE) });
        } else if log.context.metadata.view(|state| is_closed(state, spec.uid)) {
            // The caller acts on outdated metadata.
            answers.push(Err(Epoch::NONE));
        } else if is_unopened(log, spec.uid) {
            // `NOT_OPEN_YET` makes the recovery wait for this replica. An unreadable replica may never open, so report
            // it as a plain failure instead.
            answers.push(Err(if log.replicas.is_unreadable(spec.uid) { Epoch::NONE } else { NOT_OPEN_YET }));
        } else {
            match log.replicas.open_in_chain(spec) {
                Ok(replica) => {
                    to_fence.push((replica.segment, spec.epoch));
                    answers.push(Err(PENDING));
                }
                // The contents of a permanently unreadable replica are unknown.
                Err(error) if log.replicas.is_lost(spec.uid) || injected_bugs::is_on(Bug::TransientErrorIsLoss) => {
                    tracing::error!(
                        partition = %log.partitions.name_of(spec.uid), segment = %spec.uid, %error,
                        "the local replica is considered lost"
                    );
                    preserve_file(log, spec.uid);
                    answers.push(Ok(FenceReply::Unknown));
                }
                // The error may be transient, and the caller retries.
                Err(_) => answers.push(Err(Epoch::NONE)),
            }
        }
    }

    if let Some(caught_up) = caught_up {
        withdraw_next(log, &to_fence, caught_up)?;
    }

    let mut fenced = log.store.fence(&to_fence)?.into_iter();
    for answer in answers.iter_mut().filter(|answer| **answer == Err(PENDING)) {
        *answer = match fenced.next() {
            Some(Ok(standing)) => Ok(FenceResult::Holds(standing).into()),
            Some(Err(BatchError::Fenced { fence_epoch })) => Err(fence_epoch),
            _ => Err(Epoch::NONE),
        };
    }

    #[cfg(feature = "sim")]
    trace_fence(log, segments, &answers);
    Ok(answers)
}

/// Withdraws the replica entries that were recorded in advance for the successors of these recovering segments. After a
/// power failure, such a stale entry would make the successor suspect before it ever held a record.
fn withdraw_next(log: &Log, last: &[(Segment, Epoch)], _proof: CaughtUp) -> Result<(), StoreError> {
    let last = last.iter().map(|(segment, _)| segment.spec()).filter(|spec| spec.durability == Durability::PageCache);
    log.store.withdraw(&last.map(|spec| spec.uid.next()).collect::<Vec<_>>())
}

/// Reports the fence responses to the simulation's trace checker.
#[cfg(feature = "sim")]
fn trace_fence(log: &Log, segments: &[(Spec, String)], answers: &[Result<FenceReply, Epoch>]) {
    use walrus_common::sim::steps::{Step, segment};
    for ((spec, _), answer) in segments.iter().zip(answers) {
        let SegmentSpec { uid, epoch, .. } = (*spec).into();
        let (length, exact) = match answer.as_ref().map(|reply| FenceResult::from(*reply)) {
            Ok(FenceResult::Holds(standing)) => (Some(standing.length), standing.certainty == Certainty::Exact),
            Ok(FenceResult::Unknown) => (None, false),
            Err(_) => continue,
        };
        segment(log.context.config.node_id, uid, Step::Fence { epoch, length, exact });
    }
}

/// Returns true if the metadata shows the segment as sealed or deleted.
fn is_closed(state: &State, uid: SegmentUid) -> bool {
    match state.partition_by_id(uid.partition_id) {
        None => state.has_assigned(uid.partition_id),
        Some(partition) => uid.position() < partition.last().number,
    }
}

/// Returns the local replica of a segment, whether it is sealed or not.
fn find(log: &Log, spec: SegmentSpec) -> Result<Segment, StoreError> {
    let is_listed_if_sealed = log.context.metadata.view(|state| {
        let is_listed = || state.segment(spec.uid).is_some_and(|segment| log.replicas.is_named(&segment.replicas));
        is_closed(state, spec.uid).then(is_listed)
    });
    // The segment is sealed, and this node is not in its replica set, so do not open a handle. The handle would outlive
    // the deleted file, and if the replica later moved back here, it would be mistaken for a complete replica.
    if is_listed_if_sealed == Some(false) {
        return Err(StoreError::Closed);
    }
    if is_listed_if_sealed.is_some()
        && let Some(segment) =
            log.partitions.by_id(spec.uid.partition_id).and_then(|partition| partition.segment(spec.uid))
    {
        return Ok(segment);
    }
    log.replicas.open_in_chain(spec).map(|replica| replica.segment)
}

fn read(log: &Log, spec: Spec, from: u64, max_bytes: usize) -> Result<(ReplicaResponse, Bytes), StoreError> {
    let segment = find(log, spec.into())?;
    let raw = segment.read_batches(from, max_bytes.min(READ_BYTES_MAX));
    let raw = raw.inspect_err(|_| log.replicas.record_corruption(segment.spec().uid, from))?;
    Ok((ReplicaResponse::Batches { base_index: raw.base_index, end_index: raw.end_index }, raw.bytes))
}

/// Fences the replica with the recovery's epoch and stores the batches. Returns the local end once they are stored with
/// the segment's durability.
fn write_batches(log: &Log, spec: Spec, batches: &Bytes) -> Result<ReplicaResponse, BatchError> {
    let spec = SegmentSpec::from(spec);
    let mut segment = log.replicas.open_in_chain(spec)?.segment;
    if segment.failure().is_some() && log.store.health().write_error_of(spec.uid.partition_id).is_none() {
        // The handle has failed. Once the fence is persisted and no write is in flight, a new handle may work.
        log.store.fence(&[(segment, spec.epoch)])?.pop().transpose()?;
        log.replicas.close_failed(spec.uid);
        segment = log.replicas.open_in_chain(spec)?.segment;
    }
    if segment.fence_epoch() < spec.epoch {
        log.store.fence(&[(segment.clone(), spec.epoch)])?.pop().transpose()?;
    }
    #[cfg(feature = "sim")]
    let from = segment.local_end();
    let stored = store_batches(&segment, spec.epoch, batches)?;
    #[cfg(feature = "sim")]
    segment.trace_step(walrus_common::sim::steps::Step::Copied { epoch: spec.epoch, from });
    Ok(ReplicaResponse::Stored { stored, bytes: segment.size_bytes(), disk_id: log.local_replica().disk_id.clone() })
}

/// Appends batches to a replica, and returns its local end once they are stored. Blocks.
fn store_batches(segment: &Segment, epoch: Epoch, batches: &[u8]) -> Result<u64, BatchError> {
    loop {
        match segment.append_batches(epoch, batches) {
            Err(BatchError::Store(StoreError::PoolEmpty)) => std::thread::sleep(Duration::from_millis(1)),
            // After a gap, the response tells the sender where to resume.
            Ok(()) | Err(BatchError::Gap { .. }) => break,
            Err(error) => return Err(error),
        }
    }
    segment.start_writing();
    segment.wait_local_end_blocking(segment.next_index())?;
    Ok(segment.local_end())
}
