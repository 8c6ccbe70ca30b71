//! Reads records from local or remote replicas, and searches them by timestamp.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use walrus_common::platform::clock::now_ms;
use walrus_common::platform::exec;
use walrus_common::records::{RecordFormat, kafka};
use walrus_common::types::{NodeId, Offset, SegmentUid};
use walrus_metadata::state::seal_times::Candidate;
use walrus_metadata::state::segment_spec::segment_spec;
use walrus_metadata::state::{Phase, Replica, State};
use walrus_store::StoreError;

use super::Log;
use super::partition::Partition;
use super::partition::reader::{Limits, Read, ReadError, read};
use super::rpc::call;
use crate::error::{BrokerError, ErrorKind};
use crate::log::rpc::messages::{ReplicaRequest, ReplicaResponse};
use crate::memory::decompression::DecoderPermit;

/// Number of bytes per read during a timestamp search.
const SEARCH_BYTES: usize = 1 << 20;
/// Timeout for the first attempt to read from a remote replica. After it, the other replicas are tried first.
const FIRST_READ_TIMEOUT: Duration = Duration::from_millis(500);

/// Like [`read`], but falls back to other nodes for sealed segments.
pub async fn read_anywhere(log: &Arc<Log>, partition: &Arc<Partition>, limits: Limits) -> Result<Read, ReadError> {
    match read(&log.read_budget, partition, limits).await {
        Err(ReadError::Elsewhere { number, sealed: true, rejection }) => {
            read_elsewhere(log, partition, number, limits, rejection).await
        }
        result => result,
    }
}

/// Returns the offset after the corrupt records at `offset`, if no other replica reaches that far. Returns `None` if a
/// retry may still succeed.
pub async fn offset_after_corruption(
    log: &Arc<Log>,
    partition: &Partition,
    error: &ReadError,
    offset: Offset,
) -> Option<Offset> {
    if !matches!(error, ReadError::Rejected(rejection) if rejection.kind == ErrorKind::Corrupt) {
        return None;
    }
    let (number, segment, base_offset, offset) = {
        let chain = partition.chain();
        let (entry, offset) = chain.locate(offset)?;
        (entry.number, entry.segment.clone()?, entry.base_offset, offset)
    };
    let find = |state: &State| state.segment(SegmentUid { partition_id: partition.id, number }).cloned();
    let info = log.metadata.view(find)?;
    let Phase::Sealed { count, .. } = info.phase else { return None };
    let index = offset - base_offset;
    for replica in info.replicas.iter().filter(|replica| replica.node_id != log.config.node_id) {
        let spec = segment_spec(partition.id, &partition.config(), &info).into();
        let ask = ReplicaRequest::Held { spec, disk_id: replica.disk_id.clone(), count };
        // An unreachable replica may have the record.
        let Ok((ReplicaResponse::Held(held), _)) = call(log, replica.node_id, ask, &Bytes::new()).await else {
            return None;
        };
        if held > index {
            return None;
        }
    }
    match exec::spawn_blocking(move || segment.read(index, 1, 1)).await {
        Ok(Err(StoreError::Corrupt { end_index, .. })) => Some((base_offset + end_index).max(offset + 1)),
        _ => Some(offset + 1),
    }
}

/// Returns the timestamp and offset of the first record at or after `time_ms`, in Unix milliseconds.
pub async fn first_since(
    log: &Arc<Log>,
    partition: &Arc<Partition>,
    time_ms: i64,
) -> Result<Option<(i64, Offset)>, BrokerError> {
    let mut search = Search::begin(log, partition, time_ms);
    loop {
        let read = match read_anywhere(log, partition, search.limits(partition).await).await {
            // The search reached the open segment during a leader change.
            Err(ReadError::Elsewhere { sealed: false, rejection, .. }) if rejection.kind != ErrorKind::Corrupt => {
                return Err(BrokerError::no_leader());
            }
            read => read?,
        };
        if let ControlFlow::Break(found) = search.scan(log, read).await {
            return Ok(found);
        }
    }
}

/// A search for the first record at or after a timestamp.
///
/// Producers choose the timestamps, so they are unordered and the search must scan. It skips the records that were
/// appended too early to match, given how far producer clocks were ahead in each segment:
///
/// ```text
///  segments      ░░░░░░░░░░ │ ░░░░░░░▓▓▓ │ ░░▓▓▓▓▓▓▓▓▓▓▓ … found
///                ░ skipped    ▓ scanned: appended no earlier than `time_ms` minus the producers' lead
/// ```
pub struct Search {
    time_ms: i64,
    offset: Offset,
    /// End offset of the segment being scanned.
    end: Offset,
    /// The segments that remain to be scanned.
    left: VecDeque<Candidate>,
    /// Holds a decoder only while a read that needed one is repeated.
    permit: DecoderPermit,
}

impl Search {
    /// Starts a search for `time_ms`, in Unix milliseconds.
    pub fn begin(log: &Log, partition: &Partition, time_ms: i64) -> Self {
        let since_ms = u64::try_from(time_ms).unwrap_or(0);
        let left = log.metadata.view(|state| {
            let info = state.partition_by_id(partition.id)?;
            Some(Candidate::all(info, now_ms(), since_ms))
        });
        let mut left = left.unwrap_or_default();
        if let Some(last) = left.back_mut()
            && let Some(open) = partition.led_segment().filter(|open| open.spec().uid.number == last.number)
        {
            last.appended_ms = Candidate::appended_since(since_ms, Some(open.ahead_ms()));
        }
        Search { time_ms, offset: Offset::default(), end: Offset::default(), left, permit: DecoderPermit::default() }
    }

    /// Returns the next read to perform.
    pub async fn limits(&mut self, partition: &Partition) -> Limits {
        while self.offset >= self.end
            && let Some(next) = self.left.pop_front()
        {
            self.end = next.end;
            self.offset = self.offset.max(next.base_offset);
            if self.offset >= self.end {
                // The previous read already covered this segment.
                continue;
            }
            let Some(segment) = partition.segment(next.number) else { continue };
            // After an error, scan from the start of the segment. That read reports any lasting problem.
            let first = exec::spawn_blocking(move || segment.first_since(next.appended_ms)).await;
            let first = next.base_offset + first.ok().and_then(Result::ok).unwrap_or_default();
            // Uncommitted records are not readable.
            self.offset = self.offset.max(first.min(partition.tail()));
        }
        let offset = self.offset.max(partition.bounds().0);
        let (max_records, max_bytes, form) = (u64::MAX, SEARCH_BYTES, RecordFormat::Kafka);
        Limits { offset, max_records, max_bytes, reply_bytes_max: usize::MAX, form }
    }

    /// Scans the result of a read. Returns `Break` with the timestamp and offset of the match, or with `None` at the
    /// end of the log.
    pub async fn scan(&mut self, log: &Log, read: Read) -> ControlFlow<Option<(i64, Offset)>> {
        if read.count == 0 {
            return ControlFlow::Break(None);
        }
        let found = self.find(&read);
        if self.permit.needs_upgrade() {
            // A search that waits for a decoder holds no records; it reads them again.
            drop(read);
            log.read_budget.decoders.upgrade(&mut self.permit).await;
            return ControlFlow::Continue(());
        }
        self.permit = DecoderPermit::default();
        self.offset = read.next_offset;
        found.map_or(ControlFlow::Continue(()), |found| ControlFlow::Break(Some(found)))
    }

    fn find(&mut self, read: &Read) -> Option<(i64, Offset)> {
        let (time_ms, decoder) = (self.time_ms, self.permit.decoder());
        let batches = read.buffers().flat_map(|chunk| kafka::batches(chunk));
        let mut candidates =
            batches.filter(|(head, _)| head.times.latest_ms().is_none_or(|latest_ms| latest_ms >= time_ms)).peekable();
        candidates.peek()?;
        exec::block_in_place(|| candidates.find_map(|(head, batch)| first_in_batch(&head, batch, time_ms, decoder)))
    }
}

/// Returns the first record of a batch at or after `time_ms`. A batch that cannot be decompressed matches at its first
/// offset.
fn first_in_batch(
    head: &kafka::Header,
    batch: &[u8],
    time_ms: i64,
    decoder: &mut kafka::Decoder,
) -> Option<(i64, Offset)> {
    let base = Offset(head.base_offset as u64);
    let mut records = kafka::RecordReader::new(head, batch, decoder);
    loop {
        match records.next_record() {
            Ok(Some(record)) if record.time_ms >= time_ms => return Some((record.time_ms, base + record.delta)),
            Ok(Some(_)) => {}
            Ok(None) => return None,
            Err(_) => return Some((head.times.about_ms(), base)),
        }
    }
}

/// Reads a sealed segment from another node. If the local replica is corrupt, schedules its repair.
pub async fn read_elsewhere(
    log: &Arc<Log>,
    partition: &Partition,
    number: u64,
    limits: Limits,
    rejection: BrokerError,
) -> Result<Read, ReadError> {
    let read = read_sealed(log, partition, number, limits).await?;
    // Repair finds missing records by itself, so only corruption is reported.
    if read.is_some()
        && matches!(rejection.kind, ErrorKind::Corrupt | ErrorKind::Internal)
        && let Some(entry) = partition.chain().entry(number)
        && entry.segment.is_some()
    {
        let index = limits.offset.since(entry.base_offset);
        log.replicas.record_corruption(SegmentUid { partition_id: partition.id, number }, index);
    }
    read.ok_or(ReadError::Rejected(rejection))
}

/// Reads a sealed segment from any other replica. Returns `None` if none returns records.
async fn read_sealed(
    log: &Arc<Log>,
    partition: &Partition,
    number: u64,
    limits: Limits,
) -> Result<Option<Read>, ReadError> {
    // The semaphore is never closed.
    let _turn = log.fetches.acquire().await;
    let replicas: Vec<Replica> = log.metadata.view(|state| {
        let segment = state.segment(SegmentUid { partition_id: partition.id, number });
        segment.map(|segment| segment.replicas.clone()).unwrap_or_default()
    });
    let index = *log.metadata.applied().borrow();
    let fetch = ReplicaRequest::Records { partition_id: partition.id, limits, index };
    let mut to_ask: Vec<NodeId> = replicas.iter().map(|replica| replica.node_id).collect();
    to_ask.retain(|node_id| *node_id != log.config.node_id);
    to_ask.sort_by_key(|node_id| log.liveness.failed_recently(*node_id));
    // The second pass retries the slow nodes without the short timeout.
    for timeout in [FIRST_READ_TIMEOUT, Duration::MAX] {
        for node_id in std::mem::take(&mut to_ask) {
            let nothing = Bytes::new();
            let asked = call(log, node_id, fetch.clone(), &nothing);
            match tokio::time::timeout(timeout, asked).await {
                Ok(Ok((ReplicaResponse::Records { next_offset, count }, records))) if count > 0 => {
                    return Ok(Some(Read { next_offset, count, chunks: vec![records.into()] }));
                }
                Ok(Ok((ReplicaResponse::TooLarge { bytes }, _))) => return Err(ReadError::TooLarge { bytes }),
                Ok(_) => {}
                // The node may be paused or merely slow.
                Err(_) => {
                    log.liveness.record(node_id, false);
                    to_ask.push(node_id);
                }
            }
        }
    }
    Ok(None)
}
