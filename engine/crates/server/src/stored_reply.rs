//! Sends replies that contain records, without letting slow clients occupy the reply memory.
//!
//! Invariant: replies that wait for their clients hold at most half of the reply budget, apart from a grace period of a
//! few milliseconds. A blocked reply releases its records, which are still in the log, and reads them again one part at
//! a time when the client has made progress. Any number of slow clients therefore leaves memory for the others.
//!
//! Records that are to be sent directly from their files count against the budget too. If the store's loan of such a
//! file range lapses before it is sent, the records are released in the same way. The second read always copies them
//! into memory.
//!
//! The reply's length has been sent by then, so the second read must return the same bytes. If it does not, because the
//! records were deleted or compacted in the meantime, the connection is closed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};
use walrus_broker::Broker;
use walrus_common::records::{RecordFormat, kafka};
use walrus_common::types::Offset;
use walrus_context::budget::Reservation;
use walrus_partitions::read::ReadRequest;
use walrus_store::{BatchChecksum, RecordBytes};

use super::connection::{Channel, Close, PendingResponses};
use super::reply_memory::ReplyMemory;

/// How long a blocked reply may keep its records while memory is scarce, per MiB of its size. This is several times as
/// long as it takes to read them again.
const GRACE_PER_MIB: Duration = Duration::from_millis(5);
/// How long a blocked Kafka reply keeps its records while memory is not scarce. A text reply keeps them until the frame
/// timeout, because the record of a `GET` cannot be requested again if the second read fails.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(1);

/// The read that returned some records.
pub(crate) struct Source {
    /// Name of the partition.
    pub(crate) partition: Arc<str>,
    pub(crate) offset: Offset,
    /// Number of records that it returned.
    pub(crate) count: u64,
    pub(crate) max_bytes: usize,
    pub(crate) format: RecordFormat,
}

/// Consecutive bytes of a reply.
pub(crate) struct Part {
    /// Empty while the part is released.
    chunks: Vec<RecordBytes>,
    bytes: usize,
    /// Bytes at the front that are sent already, or do not belong to the reply.
    skip: usize,
    /// `None` if the part cannot be read again.
    source: Option<Source>,
    /// The length and fingerprint of each consecutive piece of the part, with which `reload` checks that it has read
    /// the same bytes. Set when the part is first released.
    fingerprints: Vec<(usize, Fingerprint)>,
}

/// Identifies released bytes.
enum Fingerprint {
    Checksum(u64),
    /// The records of a whole batch, which were never in memory.
    Batch(BatchChecksum),
}

impl Fingerprint {
    /// Returns one fingerprint for each file range, and one for each run of chunks in between.
    fn all_of(chunks: &[RecordBytes]) -> Vec<(usize, Self)> {
        let runs = chunks.chunk_by(|one, next| one.in_memory().is_some() && next.in_memory().is_some());
        let of = |run: &[RecordBytes]| match run {
            [RecordBytes::File(range)] => Fingerprint::Batch(range.checksum()),
            _ => Fingerprint::Checksum(checksum(run.iter().filter_map(RecordBytes::in_memory))),
        };
        runs.map(|run| (run.iter().map(RecordBytes::len).sum(), of(run))).collect()
    }

    fn matches(&self, bytes: &[u8]) -> bool {
        match self {
            Fingerprint::Checksum(expected) => checksum([bytes]) == *expected,
            Fingerprint::Batch(checksum) => checksum.matches(bytes),
        }
    }
}

impl Part {
    /// Creates a part that stays in memory.
    pub(crate) fn literal(bytes: Bytes) -> Self {
        Part { bytes: bytes.len(), chunks: vec![bytes.into()], skip: 0, source: None, fingerprints: Vec::new() }
    }

    /// Creates a part from the result of a read. The first `skip` bytes are not sent.
    pub(crate) fn records(chunks: Vec<RecordBytes>, skip: usize, source: Source) -> Self {
        Part {
            bytes: chunks.iter().map(RecordBytes::len).sum(),
            chunks,
            skip,
            source: Some(source),
            fingerprints: Vec::new(),
        }
    }

    /// Returns the number of bytes that remain to be sent.
    pub(crate) fn unsent_bytes(&self) -> usize {
        self.bytes - self.skip
    }

    fn is_released(&self) -> bool {
        self.chunks.is_empty() && self.bytes > 0
    }

    fn unsent(&self) -> impl Iterator<Item = RecordBytes> {
        let mut skip = self.skip;
        self.chunks.iter().map(move |chunk| {
            let start = skip.min(chunk.len());
            skip -= start;
            chunk.slice(start..chunk.len())
        })
    }

    fn release(&mut self) {
        if self.source.is_some() {
            if self.fingerprints.is_empty() {
                self.fingerprints = Fingerprint::all_of(&self.chunks);
            }
            self.chunks = Vec::new();
        }
    }

    /// Reads the records again. Returns `None` if the log no longer has the same bytes.
    async fn reload(&mut self, broker: &Arc<Broker>) -> Option<()> {
        let Source { ref partition, mut offset, mut count, max_bytes, format } = *self.source.as_ref()?;
        let reply_bytes_max = self.bytes.max(broker.context.config.readable_bytes_max());
        let partition = broker.log.partitions().get(partition)?;
        let mut all = Vec::with_capacity(self.bytes);
        // Several reads may be needed. Where a read ends depends on the segment's index and on the replica that serves
        // it, so the same request may now return fewer records than it did.
        while all.len() < self.bytes && count > 0 {
            let request = ReadRequest { reply_bytes_max, format, ..ReadRequest::batches(offset, count, max_bytes) };
            let read = broker.fetch(&partition, request).await.ok()?;
            if read.count == 0 {
                return None;
            }
            offset = read.next_offset;
            count = count.saturating_sub(read.count);
            // The read may also return records that were appended since, so cut it off at the original length.
            let mut add = |bytes: &[u8]| all.extend_from_slice(&bytes[..bytes.len().min(self.bytes - all.len())]);
            for chunk in read.buffers() {
                match format {
                    RecordFormat::Plain => add(chunk),
                    // The original response omitted the empty batches, so omit them here too.
                    RecordFormat::Kafka => {
                        kafka::batches(chunk)
                            .filter(|(header, _)| !header.is_empty())
                            .for_each(|(_, batch)| add(batch));
                    }
                }
            }
        }
        let mut rest = &all[..];
        for (bytes, fingerprint) in &self.fingerprints {
            rest.split_off(..*bytes).filter(|bytes| fingerprint.matches(bytes))?;
        }
        self.chunks = vec![Bytes::from(all).into()];
        Some(())
    }
}

fn checksum(chunks: impl IntoIterator<Item = impl AsRef<[u8]>>) -> u64 {
    // Not CRC32C, which could cancel out against the CRC32C that each record batch contains.
    let mut digest = Digest::new(CrcAlgorithm::Crc64Nvme);
    chunks.into_iter().for_each(|chunk| digest.update(chunk.as_ref()));
    digest.finalize()
}

impl<O: PendingResponses> Channel<O> {
    /// Sends `parts` after the output so far, and returns once all is sent. `memory` covers their records.
    pub(crate) async fn send_parts(&mut self, parts: Vec<Part>, mut memory: ReplyMemory) -> Result<(), Close> {
        let mut parts = VecDeque::from(parts);
        loop {
            let loaded = parts.iter().take_while(|part| !part.is_released());
            self.output.push_records(loaded.flat_map(Part::unsent).collect());
            let reservation = std::mem::take(&mut memory).into_reservation();
            let reserved_bytes = reservation.as_ref().map(Reservation::amount);
            self.output.hold(reservation);
            match reserved_bytes {
                Some(bytes) if self.send_until_blocked(bytes).await? => self.output.withdraw_records(),
                _ => self.drain_and_send().await?,
            }
            advance(&mut parts, self.output.take_accepted());
            parts.iter_mut().for_each(Part::release);
            // Send the few bytes that `withdraw_records` has left in the output before reading anything again. That
            // waits until the client reads, and disconnects it if it times out.
            self.drain_and_send().await?;
            advance(&mut parts, self.output.take_accepted());
            if parts.is_empty() {
                return Ok(());
            }
            if let Some(part) = parts.iter_mut().find(|part| part.is_released()) {
                self.reload(part, &mut memory).await?;
            }
        }
    }

    /// Sends the output. Returns true if the client is too slow to keep `reserved_bytes` of the budget.
    async fn send_until_blocked(&mut self, reserved_bytes: usize) -> Result<bool, Close> {
        let grace = GRACE_PER_MIB * reserved_bytes.div_ceil(1 << 20) as u32;
        let mut interval = grace;
        loop {
            if let Ok(sent) = tokio::time::timeout(interval, self.drain_and_send()).await {
                return sent.map(|()| false);
            }
            let blocked = self.output.blocked_since().map_or(Duration::ZERO, |since| since.elapsed());
            if blocked >= grace && self.memory.replies.is_scarce()
                || blocked >= BLOCKED_TIMEOUT && self.allows_slow_reader
            {
                return Ok(true);
            }
            // Check less often the longer the reply has been blocked. That is safe, because a reply that is still kept
            // after the grace period fits in half of the budget.
            interval = grace.max(blocked.min(BLOCKED_TIMEOUT) / 8);
        }
    }

    async fn reload(&mut self, part: &mut Part, memory: &mut ReplyMemory) -> Result<(), Close> {
        let broker = Arc::clone(&self.broker);
        // The reply has started, so it is too late to report `Overloaded`.
        while self.wait_for_memory(memory, part.bytes).await?.is_err() {
            if broker.context.shutdown.is_stopping() {
                return Err(Close::Io);
            }
        }
        self.send_while(Box::pin(part.reload(&broker))).await?.ok_or_else(|| {
            tracing::info!("failed to read the rest of a reply again; closing the connection");
            Close::Io
        })
    }
}

/// Removes the first `bytes` from the parts.
fn advance(parts: &mut VecDeque<Part>, mut bytes: usize) {
    while let Some(part) = parts.pop_front_if(|part| part.unsent_bytes() <= bytes) {
        bytes -= part.unsent_bytes();
    }
    match parts.front_mut() {
        Some(part) => part.skip += bytes,
        None => assert_eq!(bytes, 0, "no more is sent than the reply has"),
    }
}
