//! Reading records from whichever node has them.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use walrus_common::platform::clock::now_ms;
use walrus_common::platform::exec;
use walrus_common::records::{RecordFormat, kafka};
use walrus_common::types::{Offset, SegmentUid};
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

/// Bytes that a search looks at at a time.
const SEARCH_BYTES: usize = 1 << 20;
/// A node that holds records and has not answered for so long is left alone until the others were asked, too.
const HOLDER_PATIENCE: Duration = Duration::from_millis(500);

/// As [`read`], from whichever node has the records.
pub async fn read_anywhere(log: &Arc<Log>, topic: &Arc<Partition>, limits: Limits) -> Result<Read, ReadError> {
    match read(&log.read_budget, topic, limits).await {
        Err(ReadError::Elsewhere { number, sealed: true, rejection }) => {
            read_elsewhere(log, topic, number, limits, rejection).await
        }
        result => result,
    }
}

/// Where to go on if the record at `offset` could not be read because it is damaged here, and no other copy reaches so far.
/// `None`: another attempt may help.
pub async fn behind_damage(log: &Arc<Log>, topic: &Partition, error: &ReadError, offset: Offset) -> Option<Offset> {
    if !matches!(error, ReadError::Refused(rejection) if rejection.kind == ErrorKind::Corrupt) {
        return None;
    }
    let (number, segment, base_offset, offset) = {
        let chain = topic.chain();
        let (link, offset) = chain.locate(offset)?;
        (link.number, link.segment.clone()?, link.base_offset, offset)
    };
    let find =
        |state: &State| state.partition_by_id(topic.id)?.1.segments.iter().find(|info| info.number == number).cloned();
    let info = log.metadata.view(find)?;
    let Phase::Sealed { count, .. } = info.phase else { return None };
    let index = offset - base_offset;
    for replica in info.replicas.iter().filter(|replica| replica.node_id != log.config.node_id) {
        let spec = segment_spec(topic.id, &topic.config(), &info).into();
        let ask = ReplicaRequest::Held { spec, disk_id: replica.disk_id.clone(), count };
        // Whoever does not answer may have it.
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

/// The first record whose time is `time_ms` or later, in milliseconds since 1970: its time and its offset.
pub async fn first_since(
    log: &Arc<Log>,
    topic: &Arc<Partition>,
    time_ms: i64,
) -> Result<Option<(i64, Offset)>, BrokerError> {
    let mut search = Search::begin(log, topic, time_ms);
    loop {
        let read = match read_anywhere(log, topic, search.limits(topic).await).await {
            // It has come to an end that is just moving on.
            Err(ReadError::Elsewhere { sealed: false, rejection, .. }) if rejection.kind != ErrorKind::Corrupt => {
                return Err(BrokerError::no_leader());
            }
            read => read?,
        };
        if let ControlFlow::Break(found) = search.look_at(log, read).await {
            return Ok(found);
        }
    }
}

/// A search for the first record of a time or later. Records bear the times that their producers gave them, so everything
/// is read up to there, but for what was written too early to hold such a time:
///
/// ```text
///  segments      ░░░░░░░░░░ │ ░░░░░░░▓▓▓ │ ░░▓▓▓▓▓▓▓▓▓▓▓ … found
///                left out     ▓ read: appended at `time_ms` − what producers were ahead there, or later
/// ```
pub struct Search {
    time_ms: i64,
    offset: Offset,
    /// Where the segment ends that is being read.
    end: Offset,
    /// Those behind it.
    left: VecDeque<Candidate>,
    /// Has a decoder only while a read is repeated that needed one.
    permit: DecoderPermit,
}

impl Search {
    /// Looks for `time_ms`, in milliseconds since 1970.
    pub fn begin(log: &Log, topic: &Partition, time_ms: i64) -> Self {
        let since_ms = u64::try_from(time_ms).unwrap_or(0);
        let left = log.metadata.view(|state| {
            let (_, info) = state.partition_by_id(topic.id)?;
            Some(Candidate::all(info, now_ms(), since_ms))
        });
        let mut left = left.unwrap_or_default();
        if let Some(last) = left.back_mut()
            && let Some(open) = topic.led_segment().filter(|open| open.spec().uid.number == last.number)
        {
            last.appended_ms = Candidate::appended_since(since_ms, Some(open.ahead_ms()));
        }
        Search { time_ms, offset: Offset::default(), end: Offset::default(), left, permit: DecoderPermit::default() }
    }

    /// What to read next.
    pub async fn limits(&mut self, topic: &Partition) -> Limits {
        while self.offset >= self.end
            && let Some(next) = self.left.pop_front()
        {
            self.end = next.end;
            self.offset = self.offset.max(next.base_offset);
            if self.offset >= self.end {
                // It was read together with the one before.
                continue;
            }
            let Some(segment) = topic.segment(next.number) else { continue };
            // If it cannot be told, its records will say why.
            let first = exec::spawn_blocking(move || segment.first_since(next.appended_ms)).await;
            let first = next.base_offset + first.ok().and_then(Result::ok).unwrap_or_default();
            // What is not committed yet cannot be read.
            self.offset = self.offset.max(first.min(topic.tail()));
        }
        let offset = self.offset.max(topic.bounds().0);
        let (max_records, max_bytes, form) = (u64::MAX, SEARCH_BYTES, RecordFormat::Kafka);
        Limits { offset, max_records, max_bytes, reply_bytes_max: usize::MAX, form }
    }

    /// Looks at what was read. `Break`: the time and the offset of the record, or there is none.
    pub async fn look_at(&mut self, log: &Log, read: Read) -> ControlFlow<Option<(i64, Offset)>> {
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
        let batches = read.chunks.iter().flat_map(|chunk| kafka::batches(chunk));
        let mut candidates =
            batches.filter(|(head, _)| head.times.latest_ms().is_none_or(|latest_ms| latest_ms >= time_ms)).peekable();
        candidates.peek()?;
        exec::block_in_place(|| candidates.find_map(|(head, batch)| first_in_batch(&head, batch, time_ms, decoder)))
    }
}

/// The first record of a batch whose time is `time_ms` or later. If the batch cannot be uncompressed, that is its first.
fn first_in_batch(
    head: &kafka::Head,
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

/// Reads a sealed segment that this node has no sound copy of. If it should have one, it is mended.
pub async fn read_elsewhere(
    log: &Arc<Log>,
    topic: &Partition,
    number: u64,
    limits: Limits,
    rejection: BrokerError,
) -> Result<Read, ReadError> {
    let read = read_sealed(log, topic, number, limits).await?;
    // What is merely missing, the regular repair fetches.
    if read.is_some()
        && matches!(rejection.kind, ErrorKind::Corrupt | ErrorKind::Internal)
        && let Some(link) = topic.chain().segments.iter().find(|link| link.number == number)
        && link.segment.is_some()
    {
        let index = limits.offset.since(link.base_offset);
        log.copies.note_damage(SegmentUid { partition_id: topic.id, number }, index);
    }
    read.ok_or(ReadError::Refused(rejection))
}

/// Reads records of a sealed segment from any other node that has them; `None` if none answers.
async fn read_sealed(
    log: &Arc<Log>,
    topic: &Partition,
    number: u64,
    limits: Limits,
) -> Result<Option<Read>, ReadError> {
    // An error cannot be: nobody closes it.
    let _turn = log.fetches.acquire().await;
    let replicas: Vec<Replica> = log.metadata.view(|state| {
        let segments = state.partition_by_id(topic.id).map(|(_, info)| info.segments.as_slice()).unwrap_or_default();
        let segment = segments.iter().find(|segment| segment.number == number);
        segment.map(|segment| segment.replicas.clone()).unwrap_or_default()
    });
    let index = *log.metadata.applied().borrow();
    let fetch = ReplicaRequest::Records { partition_id: topic.id, limits, index };
    let mut to_ask: Vec<u64> = replicas.iter().map(|replica| replica.node_id).collect();
    to_ask.retain(|node_id| *node_id != log.config.node_id);
    to_ask.sort_by_key(|node_id| log.silence.is_recent(*node_id));
    // The second time for as long as it takes.
    for patience in [HOLDER_PATIENCE, Duration::MAX] {
        for node_id in std::mem::take(&mut to_ask) {
            let nothing = Bytes::new();
            let asked = call(log, node_id, fetch.clone(), &nothing);
            match tokio::time::timeout(patience, asked).await {
                Ok(Ok((ReplicaResponse::Records { next_offset, count }, records))) if count > 0 => {
                    return Ok(Some(Read { next_offset, count, chunks: vec![records] }));
                }
                Ok(Ok((ReplicaResponse::TooLarge { bytes }, _))) => return Err(ReadError::TooLarge { bytes }),
                Ok(_) => {}
                // It may be paused, or just slow.
                Err(_) => {
                    log.silence.note(node_id, false);
                    to_ask.push(node_id);
                }
            }
        }
    }
    Ok(None)
}
