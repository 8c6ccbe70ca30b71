//! Reads and decodes records for the message browser. Their contents are untrusted, and may have any size.

use std::ops::Range;
use std::sync::Arc;

use serde_json::{Value, json};
use walrus_common::platform::exec;
use walrus_common::records::kafka::{self, ClipLimits, Clipped, ClippedRecord, Decoder, Filter, RecordReader, Scanner};
use walrus_common::types::Offset;

use crate::broker::Broker;
use crate::error::BrokerError;
use crate::log::partition::Partition;
use crate::log::read::{ReadRequest, Records};
use crate::memory::decompression::DecoderPermit;

/// Number of bytes per read. A read returns at least one batch, even if it is larger.
const READ_BYTES: usize = 256 << 10;
/// No further batch of a read is decoded after this many bytes. Compression can put far more into [`READ_BYTES`].
pub(super) const DECODED_BYTES_MAX: u64 = 32 << 20;
/// Maximum number of bytes that are shown of a field that is not text.
const BINARY_BYTES_MAX: usize = 16 << 10;

pub(super) struct Message {
    pub offset: Offset,
    record: ClippedRecord,
    /// False if this stands for the rest of a batch that cannot be decoded.
    is_readable: bool,
}

impl Message {
    pub(super) fn time_ms(&self) -> i64 {
        self.record.time_ms
    }

    pub(super) fn describe(&self, partition: u32) -> Value {
        let ClippedRecord { time_ms, key, value, headers, header_count, .. } = &self.record;
        let header = |(name, value): &(Clipped, Option<Clipped>)| json!([field(name), value.as_ref().map(field)]);
        json!({
            "partition": partition,
            "offset": self.offset.to_string(),
            "time_ms": time_ms.to_string(),
            "is_readable": self.is_readable,
            "key": key.as_ref().map(field),
            "value": value.as_ref().map(field),
            "headers": headers.iter().map(header).collect::<Value>(),
            "header_count": header_count,
        })
    }
}

/// Describes a field as text if it is printable UTF-8, and otherwise in hexadecimal.
fn field(Clipped { start, bytes }: &Clipped) -> Value {
    let is_clipped = (start.len() as u64) < *bytes;
    let text = match std::str::from_utf8(start) {
        // The clip may have split the last character.
        Err(error) if is_clipped && error.error_len().is_none() => std::str::from_utf8(&start[..error.valid_up_to()]),
        text => text,
    };
    match text {
        Ok(text) if text.chars().all(|letter| !letter.is_control() || "\t\n\r".contains(letter)) => {
            json!({ "bytes": bytes, "text": text, "is_clipped": is_clipped })
        }
        _ => {
            let hex: String = start.iter().take(BINARY_BYTES_MAX).map(|byte| format!("{byte:02x}")).collect();
            json!({ "bytes": bytes, "is_clipped": (hex.len() as u64) < 2 * bytes, "hex": hex })
        }
    }
}

/// Returns the first `count` records of `range`, from any node, and the offset at which to continue.
pub(super) async fn read(
    broker: &Arc<Broker>,
    partition: &Arc<Partition>,
    mut range: Range<Offset>,
    count: u64,
    limits: ClipLimits,
) -> Result<(Vec<Message>, Offset), BrokerError> {
    let mut messages = Vec::new();
    let mut scanner = Scanner::new(Filter::default(), limits);
    while !range.is_empty() && (messages.len() as u64) < count {
        let max_records = (count - messages.len() as u64).min(range.end - range.start);
        let (decoded, next) = scan(broker, partition, &range, max_records, max_records, &mut scanner).await?;
        messages.extend(decoded);
        if next <= range.start {
            break;
        }
        range.start = next.min(range.end);
    }
    Ok((messages, range.start))
}

/// Makes one read of up to `max_records`. Returns its first `count` matches, and the offset at which to continue.
pub(super) async fn scan(
    broker: &Arc<Broker>,
    partition: &Arc<Partition>,
    range: &Range<Offset>,
    max_records: u64,
    count: u64,
    scanner: &mut Scanner,
) -> Result<(Vec<Message>, Offset), BrokerError> {
    let mut permit = DecoderPermit::default();
    loop {
        let read = broker.fetch(partition, ReadRequest::batches(range.start, max_records, READ_BYTES)).await?;
        let decoded = exec::block_in_place(|| decode(&read, range, count, scanner, permit.decoder()));
        if !permit.needs_upgrade() {
            return Ok(decoded);
        }
        // A reader that waits for a decoder holds no records; it reads them again.
        drop(read);
        broker.log.decoders().upgrade(&mut permit).await;
    }
}

/// Returns the first `count` matches of `read` that are in `range`, and the offset at which to continue.
fn decode(
    read: &Records,
    range: &Range<Offset>,
    count: u64,
    scanner: &mut Scanner,
    decoder: &mut Decoder,
) -> (Vec<Message>, Offset) {
    let (mut messages, mut next) = (Vec::new(), range.start);
    let bytes_max = scanner.scanned_bytes() + DECODED_BYTES_MAX;
    for (header, batch) in read.buffers().flat_map(|chunk| kafka::batches(chunk)) {
        if scanner.scanned_bytes() >= bytes_max && next > range.start {
            return (messages, next);
        }
        let base = Offset(header.base_offset as u64);
        let mut records = RecordReader::new(&header, batch, decoder);
        // A marker has no record to show.
        let mut is_readable = !header.is_control();
        while is_readable {
            if next >= range.end || messages.len() as u64 == count {
                return (messages, next);
            }
            let (offset, record) = match records.next_clipped(scanner, range.start.since(base)) {
                Ok(Some((delta, record))) => (base + delta.min(header.span().saturating_sub(1)), record),
                Ok(None) => break,
                Err(_) => {
                    is_readable = false;
                    let record = ClippedRecord { time_ms: header.times.about_ms(), ..ClippedRecord::default() };
                    (base.max(next), Some(record))
                }
            };
            if let Some(record) = record.filter(|_| (next..range.end).contains(&offset)) {
                messages.push(Message { offset, record, is_readable });
            }
            next = next.max(offset + 1);
        }
        next = next.max(base + header.span());
    }
    (messages, next.max(read.next_offset))
}
