//! Reads and decodes records for the message browser. Their contents are untrusted, and may have any size.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;
use walrus_broker::Broker;
use walrus_common::platform::exec;
use walrus_common::records::kafka::{self, ClipLimits, Clipped, ClippedRecord, Decoder, Filter, RecordReader, Scanner};
use walrus_common::types::{Offset, split_partition};
use walrus_context::error::BrokerError;
use walrus_context::memory::decompression::DecoderPermit;
use walrus_partitions::partition::Partition;
use walrus_partitions::read::{ReadRequest, Records};
use walrus_schemas::{Document, SchemaId};

use super::decoding::{Decoded, Decoding, Missing};
use super::{DETAIL, PREVIEW};

/// Number of bytes per read. A read returns at least one batch, even if it is larger.
const READ_BYTES: usize = 256 << 10;
/// No further batch of a read is decoded after this many bytes. Compression can put far more into [`READ_BYTES`].
pub(super) const DECODED_BYTES_MAX: u64 = 32 << 20;
/// Maximum number of bytes that are shown of a field that is not text.
const BINARY_BYTES_MAX: usize = 16 << 10;
/// With a schema registry, no further record of a read is decoded after this time. A limit in bytes is not enough,
/// because the cost of decoding with a schema depends little on a record's size.
const READ_DECODING_TIME: Duration = Duration::from_millis(250);

/// Selects records, and turns them into messages.
pub(super) struct Viewer {
    scanner: Scanner,
    filter: Filter,
    /// How much of a record is shown. The scanner may keep more.
    limits: ClipLimits,
    decoding: Decoding,
    /// The number of records that did not match but could not be decoded, and the first reason.
    undecoded: Option<(u64, String)>,
}

impl Viewer {
    pub(super) fn for_page(decoding: Decoding, limits: ClipLimits) -> Self {
        // Keep the headers even if the page does not show them, because a header may hold the id of a schema.
        Viewer::new(decoding, Filter::default(), limits, ClipLimits { headers: DETAIL.headers, ..limits })
    }

    /// Creates the viewer for a search. Without a registry it keeps no headers, and so does not show schema ids from
    /// them. A record that does not match then needs no allocation.
    pub(super) fn for_search(decoding: Decoding, filter: Filter) -> Self {
        Viewer::new(decoding, filter, PREVIEW, PREVIEW)
    }

    fn new(decoding: Decoding, filter: Filter, limits: ClipLimits, kept: ClipLimits) -> Self {
        let scanner = if decoding.has_registry() {
            Scanner::new(filter.clone(), DETAIL).keeping_all()
        } else {
            Scanner::new(filter.clone(), kept)
        };
        Viewer { scanner, filter, limits, decoding, undecoded: None }
    }

    pub(super) fn scanned_bytes(&self) -> u64 {
        self.scanner.scanned_bytes()
    }

    pub(super) fn undecoded(&self) -> Value {
        self.undecoded.as_ref().map(|(records, problem)| json!({ "records": records, "problem": problem })).into()
    }

    /// Takes the record that the scanner has just returned. Returns `None` if it does not match.
    fn view(&mut self, topic: &str, offset: Offset, mut record: ClippedRecord) -> Result<Option<Message>, Missing> {
        let [key, value] = self.decoding.decode(topic, &record)?;
        let [key_json, value_json] = [&key, &value].map(|field| field.as_ref().and_then(Decoded::text));
        if !self.filter.matches_decoded(self.scanner.met(), key_json, value_json) {
            if let Some(problem) = key.iter().chain(&value).find_map(Decoded::problem) {
                self.undecoded.get_or_insert_with(|| (0, problem.to_owned())).0 += 1;
            }
            return Ok(None);
        }
        record.headers.truncate(self.limits.headers as usize);
        record.headers.shrink_to_fit();
        let key = record.key.take().map(|stored| Shown::new(stored, key, self.limits.field_bytes));
        let value = record.value.take().map(|stored| Shown::new(stored, value, self.limits.value_bytes));
        Ok(Some(Message { offset, record, key, value, is_readable: true }))
    }
}

/// A key or a value.
struct Shown {
    /// Its JSON, or else its bytes.
    content: Clipped,
    stored_bytes: u64,
    schema: Option<SchemaId>,
    is_decoded: bool,
    message_type: Option<String>,
    problem: Option<String>,
}

impl Shown {
    fn new(stored: Clipped, decoded: Option<Decoded>, bytes_max: usize) -> Self {
        let schema = decoded.as_ref().map(|decoded| decoded.id);
        let mut shown = Shown {
            stored_bytes: stored.bytes,
            content: stored,
            schema,
            is_decoded: false,
            message_type: None,
            problem: None,
        };
        match decoded.and_then(|decoded| decoded.json) {
            Some(Ok(Document { json, message_type })) => {
                shown.message_type = message_type;
                shown.content = Clipped { bytes: json.len() as u64, start: json.into_bytes() };
                shown.is_decoded = true;
            }
            Some(Err(problem)) => shown.problem = Some(problem),
            None => {}
        }
        shown.content.start.truncate(bytes_max);
        shown.content.start.shrink_to_fit();
        shown
    }

    fn describe(&self) -> Value {
        let Some(schema) = self.schema else { return field(&self.content) };
        let mut described = if self.is_decoded { field(&self.content) } else { binary(&self.content) };
        described["bytes"] = self.stored_bytes.into();
        described["schema"] = schema.to_string().into();
        described["type"] = self.message_type.as_deref().into();
        described["problem"] = self.problem.as_deref().into();
        described
    }
}

pub(super) struct Message {
    pub offset: Offset,
    /// Without its key and value.
    record: ClippedRecord,
    key: Option<Shown>,
    value: Option<Shown>,
    /// False if this stands for the rest of a batch that cannot be decoded.
    is_readable: bool,
}

impl Message {
    pub(super) fn time_ms(&self) -> i64 {
        self.record.time_ms
    }

    pub(super) fn describe(&self, partition: u32) -> Value {
        let ClippedRecord { time_ms, headers, header_count, .. } = &self.record;
        let header = |(name, value): &(Clipped, Option<Clipped>)| json!([field(name), value.as_ref().map(field)]);
        json!({
            "partition": partition,
            "offset": self.offset.to_string(),
            "time_ms": time_ms.to_string(),
            "is_readable": self.is_readable,
            "key": self.key.as_ref().map(Shown::describe),
            "value": self.value.as_ref().map(Shown::describe),
            "headers": headers.iter().map(header).collect::<Value>(),
            "header_count": header_count,
        })
    }
}

/// Describes a field as text if it is printable UTF-8, and otherwise in hexadecimal.
fn field(clipped @ Clipped { start, bytes }: &Clipped) -> Value {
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
        _ => binary(clipped),
    }
}

fn binary(Clipped { start, bytes }: &Clipped) -> Value {
    let hex: String = start.iter().take(BINARY_BYTES_MAX).map(|byte| format!("{byte:02x}")).collect();
    json!({ "bytes": bytes, "is_clipped": (hex.len() as u64) < 2 * bytes, "hex": hex })
}

/// Returns the first `count` records of `range`, from any node, and the offset at which to continue.
pub(super) async fn read(
    broker: &Arc<Broker>,
    partition: &Arc<Partition>,
    mut range: Range<Offset>,
    count: u64,
    viewer: &mut Viewer,
) -> Result<(Vec<Message>, Offset), BrokerError> {
    let mut messages = Vec::new();
    while !range.is_empty() && (messages.len() as u64) < count {
        let max_records = (count - messages.len() as u64).min(range.end - range.start);
        let (decoded, next) = scan(broker, partition, &range, max_records, max_records, viewer).await?;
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
    viewer: &mut Viewer,
) -> Result<(Vec<Message>, Offset), BrokerError> {
    let (topic, _) = split_partition(&partition.name);
    let mut permit = DecoderPermit::default();
    loop {
        let read = broker.fetch(partition, ReadRequest::batches(range.start, max_records, READ_BYTES)).await?;
        let mut missing = None;
        let (messages, next) =
            exec::block_in_place(|| decode(topic, &read, range, count, viewer, permit.decoder(), &mut missing));
        // Drop the records before waiting for a decoder or for the registry, so that a waiting request holds no memory
        // for them. They are read again afterwards.
        drop(read);

        if permit.needs_upgrade() {
            broker.log.decoders().upgrade(&mut permit).await;
            continue;
        }
        let Some(missing) = missing else { return Ok((messages, next)) };
        // Release the decoder before waiting for the registry, because produce requests need the decoders too.
        permit = DecoderPermit::default();
        viewer.decoding.load(missing).await;
        // Return only after some progress, and otherwise read again. The callers would mistake a read without progress
        // for the end of the partition.
        if next > range.start {
            return Ok((messages, next));
        }
    }
}

/// Returns the first `count` matches of `read` that are in `range`, and the offset at which to continue. Stops before
/// a record whose schema is not cached, and sets `missing`.
fn decode(
    topic: &str,
    read: &Records,
    range: &Range<Offset>,
    count: u64,
    viewer: &mut Viewer,
    decoder: &mut Decoder,
    missing: &mut Option<Missing>,
) -> (Vec<Message>, Offset) {
    let deadline = viewer.decoding.has_registry().then(|| Instant::now() + READ_DECODING_TIME);
    let mut messages = Vec::new();
    let mut next = range.start;
    let bytes_max = viewer.scanned_bytes() + DECODED_BYTES_MAX;

    for (header, batch) in read.buffers().flat_map(|chunk| kafka::batches(chunk)) {
        if viewer.scanned_bytes() >= bytes_max && next > range.start {
            return (messages, next);
        }

        let base = Offset(header.base_offset as u64);
        let mut records = RecordReader::new(&header, batch, decoder);
        // A marker has no record to show.
        let mut is_readable = !header.is_control();
        while is_readable {
            let is_late = next > range.start && deadline.is_some_and(|deadline| Instant::now() >= deadline);
            if next >= range.end || messages.len() as u64 == count || is_late {
                return (messages, next);
            }

            let (offset, record) = match records.next_clipped(&mut viewer.scanner, range.start.since(base)) {
                Ok(Some((delta, record))) => (base + delta.min(header.span().saturating_sub(1)), record),
                Ok(None) => break,
                Err(_) => {
                    is_readable = false;
                    let record = ClippedRecord { time_ms: header.times.about_ms(), ..ClippedRecord::default() };
                    (base.max(next), Some(record))
                }
            };

            match record.filter(|_| (next..range.end).contains(&offset)) {
                Some(record) if is_readable => match viewer.view(topic, offset, record) {
                    Ok(message) => messages.extend(message),
                    Err(schema) => {
                        *missing = Some(schema);
                        return (messages, next);
                    }
                },
                Some(record) => messages.push(Message { offset, record, key: None, value: None, is_readable }),
                None => {}
            }
            next = next.max(offset + 1);
        }
        next = next.max(base + header.span());
    }
    (messages, next.max(read.next_offset))
}
