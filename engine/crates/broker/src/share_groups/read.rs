//! Reads the offsets that a step has locked.
//!
//! The coordinator never sees the log, so some of them may have no record, and others may not fit in the response.
//!
//! *Invariant:* each locked offset below [`Found::end`] is either in [`Found::acquired`] with its record, skipped, or
//! [oversized](Found::oversized).

use std::hash::DefaultHasher;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::platform::exec;
use walrus_common::records::RecordFormat;
use walrus_common::records::kafka::compact::{ProducerFields, Thinner, for_each_key};
use walrus_common::records::kafka::{self, Decoder, Header};
use walrus_common::types::Offset;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_context::memory::decompression::DecoderPermit;
use walrus_coordinators::groups::share::Acquired;
use walrus_partitions::Log;
use walrus_partitions::partition::Partition;
use walrus_partitions::read::{Isolation, ReadError, ReadRequest, ReadResult, Reader, Records};
use walrus_partitions::rpc::transactions::Outcomes;

use crate::Broker;

/// Number of bytes that a read scans for the next record if none of the locked offsets has one.
const LOOK_AHEAD_BYTES: usize = 256 << 10;

/// How much a read may return.
#[derive(Clone, Copy)]
pub(super) struct Size {
    pub(super) bytes: usize,
    /// A read of batches ends with the one that reaches this number of records.
    pub(super) records: u64,
}

impl Size {
    pub(super) fn of_bytes(bytes: usize) -> Self {
        Size { bytes, records: u64::MAX }
    }
}

/// The records of one partition.
#[derive(Debug, Default)]
pub struct Found {
    /// The record data. In Kafka format, each chunk is a batch, which may also contain records that were not acquired.
    /// In plain format, the chunks are lists of exactly the acquired values.
    pub chunks: Vec<Bytes>,
    /// The size of `chunks`.
    pub bytes: usize,
    pub acquired: Vec<Acquired>,
    /// The reason why the read stopped, unless it was complete or the response was full.
    pub error: Option<BrokerError>,
    /// Offsets without a record for the group. They may extend beyond the locked ones.
    pub(super) skipped: Vec<Range<Offset>>,
    /// The last offset that was read, if its value is larger than this node can send.
    pub(super) oversized: Option<Offset>,
    /// The locked offsets from here on have not been read.
    pub(super) end: Offset,
}

impl Found {
    /// Returns the number of acquired records.
    pub fn count(&self) -> u64 {
        count(self.acquired.iter().cloned())
    }
}

fn count(ranges: impl Iterator<Item = Acquired>) -> u64 {
    ranges.map(|it| it.offsets.end - it.offsets.start).sum()
}

/// Iterates over the parts of an ascending list that lie within `offsets`.
pub(super) fn within(list: &[Acquired], offsets: Range<Offset>) -> impl Iterator<Item = Acquired> {
    let Range { start, end } = offsets;
    let later = list[list.partition_point(|it| it.offsets.end <= start)..].iter();
    let parts = later.map(move |it| Acquired { offsets: it.offsets.start.max(start)..it.offsets.end.min(end), ..*it });
    parts.take_while(|part| !part.offsets.is_empty())
}

/// Runs `work` on a batch, with a decoder that is large enough for it.
pub(super) async fn decode<T>(
    log: &Log,
    header: &Header,
    mut work: impl FnMut(&mut Decoder) -> io::Result<T>,
) -> Result<T, BrokerError> {
    let mut permit = DecoderPermit::default();
    loop {
        let done = if header.is_compressed() {
            log.decoders().upgrade(&mut permit).await;
            exec::block_in_place(|| work(permit.decoder()))
        } else {
            work(permit.decoder())
        };
        if done.is_ok() || !header.is_compressed() || !permit.needs_upgrade() {
            let text = |error| format!("failed to decode the batch at offset {}: {error}", header.base_offset);
            return done.map_err(|error| BrokerError::new(ErrorKind::Corrupt, text(error)));
        }
    }
}

/// Reads about `size` of the `locked` offsets, and at least one record if there is one. The Kafka format can be
/// read only on the leader. The plain format can be read on any node, and always uses `read_committed`.
pub(super) async fn read(
    broker: &Broker,
    partition: &Arc<Partition>,
    locked: &[Acquired],
    format: RecordFormat,
    reads_committed: bool,
    size: Size,
) -> Found {
    let isolation = if reads_committed { Isolation::ReadCommitted } else { Isolation::ReadUncommitted };
    let mut reading = Reading {
        broker,
        partition,
        locked,
        bytes_left: size.bytes,
        records_left: size.records,
        found: Found::default(),
    };
    while reading.bytes_left > 0 && reading.records_left > 0 && reading.found.error.is_none() {
        let Some(Acquired { offsets, .. }) = within(locked, reading.found.end..Offset(u64::MAX)).next() else { break };
        let batches = ReadRequest::batches(offsets.start, offsets.end - offsets.start, reading.bytes_left);
        let request = ReadRequest { format, isolation, reader: Reader::KafkaConsumer, ..batches };
        let read = match format {
            RecordFormat::Kafka => reading.read_batches(request).await,
            RecordFormat::Plain => Box::pin(reading.read_values(request)).await,
        };
        let is_stuck = reading.found.end <= offsets.start && reading.bytes_left > 0;
        reading.found.error = read.err().or_else(|| is_stuck.then(BrokerError::no_leader));
    }

    let Found { bytes, end, error, skipped, .. } = &reading.found;
    if format == RecordFormat::Kafka && *bytes == 0 && error.is_none() && !skipped.is_empty() {
        // None of the locked offsets had a record, so look ahead for more offsets to skip. Otherwise each batch of a
        // long aborted transaction would take two commits: one to lock it and one to skip it. An error is ignored here,
        // because it concerns offsets that only the next step will lock.
        let batches = ReadRequest::batches(*end, u64::MAX, LOOK_AHEAD_BYTES);
        let _ =
            Box::pin(reading.read_batches(ReadRequest { isolation, reader: Reader::KafkaConsumer, ..batches })).await;
    }
    reading.found
}

struct Reading<'a> {
    broker: &'a Broker,
    partition: &'a Arc<Partition>,
    locked: &'a [Acquired],
    /// Remaining space in the response. It is set to 0 once a chunk has not fitted, which ends the read.
    bytes_left: usize,
    records_left: u64,
    found: Found,
}

impl Reading<'_> {
    async fn read_values(&mut self, request: ReadRequest) -> Result<(), BrokerError> {
        let records = match self.fetch_values(request).await {
            Err(error) if error.kind == ErrorKind::MessageTooLarge => {
                self.found.oversized = Some(request.offset);
                self.found.end = request.offset + 1;
                self.bytes_left = 0;
                return Ok(());
            }
            fetched => fetched?,
        };
        self.found.end = request.offset;
        self.skip_to(records.first_offset());
        // Use the values only if the read began at the requested offset. After skipping offsets, it may have returned
        // records beyond the locked ones. The next read then starts at the first record, with the right count.
        if records.first_offset() == request.offset && self.fits(records.bytes()) {
            self.acquire_to(records.next_offset);
            records.buffers().for_each(|values| self.push(values.clone()));
        }
        Ok(())
    }

    async fn fetch_values(&self, request: ReadRequest) -> Result<Records, BrokerError> {
        let config = &self.broker.context.config;
        let fetch = |reply_bytes_max| self.broker.fetch(self.partition, ReadRequest { reply_bytes_max, ..request });
        match fetch(config.readable_bytes_max()).await {
            // A compressed record can be far larger than its batch. It needs a response of its own.
            Err(error) if error.kind == ErrorKind::Overloaded && self.found.bytes == 0 => {
                let _alone = self.broker.share_groups.large_read.lock().await;
                fetch(config.reply_bytes_max()).await
            }
            fetched => fetched,
        }
    }

    async fn read_batches(&mut self, request: ReadRequest) -> Result<(), BrokerError> {
        let ReadResult { records, aborted, .. } = self.broker.log.read(self.partition, request).await?;
        let outcomes = Outcomes { stable_end: records.next_offset, aborted };
        let mut batches = Vec::new();
        for chunk in records.buffers() {
            batches.extend(kafka::batches(chunk).map(|(header, batch)| (header, chunk.slice_ref(batch))));
        }

        let log = &self.broker.log;
        let partition = self.partition;
        let undecodable = |error| log.failed_read(partition, request, ReadError::Rejected(error));
        let earlier_end = std::mem::replace(&mut self.found.end, request.offset);
        self.skip_to(records.first_offset());
        for (header, batch) in batches {
            let base = Offset(header.base_offset as u64);
            self.skip_to(base);
            let is_aborted = header.is_transactional() && outcomes.is_aborted(header.producer().id, self.found.end);
            if header.visible_count() == 0 || is_aborted && !injected_bugs::is_on(Bug::AbortedRecordAcquired) {
                // An empty batch can reach into lost records, at which the read has stopped.
                self.skip_to(records.next_offset.min(base + header.span()));
            } else if base < earlier_end || !self.add_batch(&header, batch).await.map_err(undecodable)? {
                // Stop if the batch is not needed or does not fit, or if it overlaps the previous read. An overlap is
                // possible if compaction has rewritten the batches in between, and must not appear in a response.
                break;
            }
        }
        Ok(())
    }

    /// Returns false if the read ends before this batch, because none of it is locked or it does not fit.
    async fn add_batch(&mut self, header: &Header, batch: Bytes) -> Result<bool, BrokerError> {
        let base = Offset(header.base_offset as u64);
        let end = base + header.span();
        let locked = self.locked;
        let wanted = count(within(locked, self.found.end..end));
        // Thin the batch, that is, remove the records that were not acquired, if they are at least half of it. A
        // compressed batch is always sent whole, because recompressing it for each poll would cost far more than
        // sending it.
        let should_thin = !header.is_compressed() && wanted <= header.span() / 2;
        let expected_bytes =
            if should_thin { batch.len() * wanted as usize / header.span() as usize } else { batch.len() };
        if wanted == 0 || self.records_left == 0 || !self.fits(expected_bytes) {
            return Ok(false);
        }

        if should_thin || header.visible_count() < header.span() {
            for hole in decode(&self.broker.log, header, |decoder| holes(header, &batch, locked, decoder)).await? {
                self.acquire_to(hole.start);
                self.skip_to(hole.end);
            }
        }
        self.acquire_to(end);

        let acquired = &self.found.acquired;
        if within(acquired, base..end).next().is_none() {
            return Ok(true);
        }
        let is_acquired = |delta: u32| within(acquired, base + delta.into()..base + delta.into() + 1).next().is_some();
        let mut thinned = Vec::new();
        let is_thinned = should_thin && {
            let decoder = &mut Decoder::default();
            Thinner::default()
                .put_thinned((header, &batch), 0, ProducerFields::Clear, is_acquired, decoder, &mut thinned)
                .is_ok()
        };
        self.records_left = self.records_left.saturating_sub(count(within(acquired, base..end)));
        self.push(if is_thinned { thinned.into() } else { batch });
        Ok(true)
    }

    /// Returns true if the result can take this much more. The first chunk may have any size.
    fn fits(&mut self, bytes: usize) -> bool {
        let fits = self.found.bytes == 0 || bytes <= self.bytes_left;
        if !fits {
            self.bytes_left = 0;
        }
        fits
    }

    /// Advances over offsets that all have records.
    fn acquire_to(&mut self, end: Offset) {
        within(self.locked, self.found.end..end).for_each(|part| part.append_to(&mut self.found.acquired));
        self.found.end = self.found.end.max(end);
    }

    /// Advances over offsets that have no record, and records them as skipped.
    fn skip_to(&mut self, end: Offset) {
        if end > self.found.end {
            let adjacent = self.found.skipped.pop_if(|last| last.end == self.found.end);
            self.found.skipped.push(adjacent.map_or(self.found.end, |last| last.start)..end);
            self.found.end = end;
        }
    }

    fn push(&mut self, chunk: Bytes) {
        self.bytes_left = self.bytes_left.saturating_sub(chunk.len());
        self.found.bytes += chunk.len();
        self.found.chunks.push(chunk);
    }
}

/// Validates a batch, and returns the ranges that compaction has removed from it and that have a locked offset.
fn holes(header: &Header, batch: &[u8], locked: &[Acquired], decoder: &mut Decoder) -> io::Result<Vec<Range<Offset>>> {
    let base = Offset(header.base_offset as u64);
    let mut holes = Vec::new();
    let mut expected = base;
    let mut visit = |offset: Offset| {
        if offset != expected && within(locked, expected..offset).next().is_some() {
            holes.push(expected..offset);
        }
        expected = offset + 1;
    };
    for_each_key(header, batch, decoder, &DefaultHasher::new(), |record| visit(base + record.delta.into()))?;
    visit(base + header.span());
    Ok(holes)
}
