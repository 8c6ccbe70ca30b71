//! Reading by offset, across segments, up to the committed tail.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use walrus_common::platform::exec;
use walrus_common::records::kafka::{Decoder, PayloadError, PayloadLimits};
use walrus_common::records::{RecordFormat, kafka};
use walrus_common::types::Offset;
use walrus_store::{ReadBatch, Segment, StoreError};

use super::{Chain, Partition, Route, SegmentEntry};
use crate::error::{BrokerError, ErrorKind};
use crate::memory::decompression::{DecoderPermit, Decoders};

/// Segments that one read goes through. Opening many small ones takes longer than filling the next, and a reader whose
/// topic has gone on meanwhile begins anew, for ever.
const SEGMENTS_MAX: usize = 16;
/// How long a reader waits until this node's disk has what other copies have.
const LAGGING_MAX: Duration = Duration::from_secs(1);
/// Maximum number of reads from this node's disk whose results have not been handed to their callers yet.
const READS_MAX: usize = 64;

/// Bounds the memory of reads on a node, until their callers account for the results.
pub struct ReadBudget {
    /// The memory budget for decompression.
    pub decoders: Decoders,
    reads: Semaphore,
}

impl Default for ReadBudget {
    fn default() -> Self {
        ReadBudget { decoders: Decoders::default(), reads: Semaphore::new(READS_MAX) }
    }
}

/// Consecutive records in the form that was asked for.
#[derive(Debug, Default)]
pub struct Read {
    /// Offset after the last of them. If there are none: the offset asked for, or the tail if only lost
    /// records lie between the two.
    pub next_offset: Offset,
    /// How many. Record batches of Kafka are whole, and the first one may begin before the offset asked for.
    pub count: u64,
    /// The records.
    pub chunks: Vec<Bytes>,
}

impl Read {
    /// Offset of the first of them: past the one asked for if records were lost there.
    pub fn first_offset(&self) -> Offset {
        self.next_offset - self.count
    }

    /// Bytes in all chunks.
    pub fn bytes(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum()
    }
}

/// Why nothing was read here.
#[derive(Debug)]
pub enum ReadError {
    /// This node does not know whether there is a record, or has no sound copy of it: another one
    /// is to be asked. `sealed`: any that has a copy; else the one that leads.
    Elsewhere {
        /// Number of the segment.
        number: u64,
        /// It is sealed.
        sealed: bool,
        /// The refusal if no other node can be asked.
        rejection: BrokerError,
    },
    /// The offset lies past the tail as this node, which leads, knows it.
    PastTail(BrokerError),
    /// The records are larger than the reply may be, and are on another node or have to be decompressed.
    TooLarge {
        /// Bytes of the records.
        bytes: usize,
    },
    /// Refused; another node would say the same.
    Refused(BrokerError),
}

impl From<ReadError> for BrokerError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Elsewhere { rejection, .. } | ReadError::PastTail(rejection) | ReadError::Refused(rejection) => {
                rejection
            }
            ReadError::TooLarge { bytes } => {
                BrokerError::new(ErrorKind::Overloaded, format!("there is no room for a reply of {bytes} bytes"))
            }
        }
    }
}

/// Reads on a thread that may block, since the disk may be involved.
pub async fn read(budget: &ReadBudget, topic: &Arc<Partition>, limits: Limits) -> Result<Read, ReadError> {
    let offset = limits.offset;
    wait_for_own_copy(topic, offset).await?;
    // At the tail there is nothing to read, and it is where most readers are.
    let (link, next_offset) = locate(&topic.chain(), offset)?;
    if link.end_offset() == next_offset {
        return Ok(Read { next_offset, ..Read::default() });
    }
    // The semaphore is never closed.
    let mut slot = budget.reads.acquire().await.ok();
    let mut permit = DecoderPermit::default();
    loop {
        let topic = Arc::clone(topic);
        let attempt = exec::spawn_blocking(move || (read_blocking(&topic, limits, permit.decoder()), permit)).await;
        let read;
        (read, permit) =
            attempt.map_err(|_| ReadError::Refused(BrokerError::new(ErrorKind::Internal, "a read was given up")))?;
        if read.is_ok() || !permit.needs_upgrade() {
            return read;
        }
        // A read that waits for a decoder holds no records; it reads them again. The decoders limit it from here on.
        drop(slot.take());
        budget.decoders.upgrade(&mut permit).await;
    }
}

/// Other copies can have a record before this node, which leads, has it on its own disk. It is acknowledged then, so a
/// reader must not hear that there is nothing: it waits for this copy.
async fn wait_for_own_copy(topic: &Partition, offset: Offset) -> Result<(), ReadError> {
    let Some((segment, committed)) = lagging(&topic.chain(), offset) else { return Ok(()) };
    let _ = tokio::time::timeout(LAGGING_MAX, segment.readable(committed - 1)).await;
    if segment.readable_end() >= committed || lagging(&topic.chain(), offset).is_none() {
        return Ok(());
    }
    let text = "this node's disk does not have the record yet that others have stored; try again";
    let rejection = BrokerError::new(ErrorKind::NotReady, text);
    if topic.chain().route() == Route::Here {
        return Err(ReadError::Refused(rejection));
    }
    Err(ReadError::Elsewhere { number: segment.spec().uid.number, sealed: false, rejection })
}

/// The open segment and its committed tail, if this node leads, or has led until a moment ago and still moves the cursors,
/// and its copy ends before both `offset` and that tail.
fn lagging(chain: &Chain, offset: Offset) -> Option<(Segment, u64)> {
    let (last, offset) = chain.locate(offset)?;
    let leads = chain.route() == Route::Here || chain.cursors_here;
    let segment = last.segment.as_ref().filter(|_| last.sealed_count.is_none() && leads)?;
    let committed = segment.committed();
    let lacks = segment.readable_end() < committed && offset >= last.end_offset();
    (lacks && offset <= last.base_offset + committed).then(|| (segment.clone(), committed))
}

/// What is to be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// First record.
    pub offset: Offset,
    /// At most so many records.
    pub max_records: u64,
    /// About so many bytes; one record is read however large it is.
    pub max_bytes: usize,
    /// Most bytes of records that another node may send, or that one record may be decompressed to beyond `max_bytes`.
    pub reply_bytes_max: usize,
    /// How they are to be written.
    pub form: RecordFormat,
}

/// Reads from an offset on: about `max_bytes`, at least one record if there is one. Damage at
/// the offset is an error; damage further on ends the read before it, and so does a gap.
fn read_blocking(topic: &Partition, limits: Limits, decoder: &mut Decoder) -> Result<Read, ReadError> {
    let mut read = Read { next_offset: limits.offset, ..Read::default() };
    for _ in 0..SEGMENTS_MAX {
        if read.count >= limits.max_records {
            break;
        }
        let (link, next_offset) = match locate(&topic.chain(), read.next_offset) {
            Ok(located) => located,
            Err(_) if read.count > 0 => break,
            Err(error) => return Err(error),
        };
        if read.count > 0 && next_offset != read.next_offset {
            break;
        }
        read.next_offset = next_offset;
        if link.end_offset() == next_offset {
            break;
        }
        match read_link(&link, &mut read, limits, decoder) {
            Ok(()) => {}
            Err(ReadError::Refused(rejection)) if read.count == 0 => {
                let (first, tail) = topic.bounds();
                // Retention may have removed it just now.
                let gone = first > next_offset;
                return Err(if gone {
                    ReadError::Refused(BrokerError::out_of_range(first, tail))
                } else {
                    unsound(&link, rejection)
                });
            }
            Err(error) if read.count == 0 => return Err(error),
            Err(_) => break,
        }
        // Another look at the same segment would take one record more, also if it is too much.
        let is_over =
            read.bytes() >= limits.max_bytes || link.sealed_count.is_none() || link.end_offset() > read.next_offset;
        if read.count > 0 && is_over {
            break;
        }
    }
    Ok(read)
}

/// Another copy of a sealed segment may be sound where this one is damaged or short.
fn unsound(link: &SegmentEntry, rejection: BrokerError) -> ReadError {
    ReadError::Elsewhere { number: link.number, sealed: link.sealed_count.is_some(), rejection }
}

fn read_link(link: &SegmentEntry, read: &mut Read, limits: Limits, decoder: &mut Decoder) -> Result<(), ReadError> {
    let from = read.next_offset - link.base_offset;
    let number = link.number;
    let corrupt = |text: String| ReadError::Refused(BrokerError::new(ErrorKind::Corrupt, text));
    // A sealed copy may be short after a crash: repair fetches the rest, or finds that no node has it.
    let lacking = || {
        let text = format!("segment {number} lacks record {from} here, and other copies are being asked; try again");
        ReadError::Refused(BrokerError::new(ErrorKind::NotReady, text))
    };
    let segment = link.segment.as_ref().ok_or_else(|| corrupt(format!("segment {number} is not on this node")))?;
    let bytes_left = limits.max_bytes.saturating_sub(read.bytes());
    let batches = match segment.read(from, limits.max_records - read.count, bytes_left) {
        Err(StoreError::Io { error, .. }) if error.kind() == io::ErrorKind::NotFound => return Err(lacking()),
        batches => batches.map_err(|error| ReadError::Refused(error.into()))?,
    };
    let Some(first) = batches.first() else { return Err(lacking()) };
    // Only the first batch of all may be larger than what was asked for.
    if read.count > 0 && first.records.len() > bytes_left {
        return Ok(());
    }
    let before = read.next_offset;
    for batch in batches {
        let expected = read.next_offset - link.base_offset;
        if !(batch.base_index..batch.base_index + batch.count).contains(&expected) {
            // A gap would skip records, which no reader may ever see.
            return Err(corrupt(format!("segment {number}: record {expected} is missing")));
        }
        let is_whole = read.add(batch, link.base_offset, limits, decoder).map_err(|error| match error {
            PayloadError::TooLarge(bytes) => ReadError::TooLarge { bytes },
            PayloadError::Unreadable(error) => {
                corrupt(format!("record {} was sent compressed, and cannot be uncompressed: {error}", read.next_offset))
            }
        })?;
        if !is_whole {
            break;
        }
    }
    assert!(read.next_offset > before || read.count > 0, "a read from here would never end");
    Ok(())
}

impl Read {
    /// Adds a batch in the form that is wanted; false if not all of it was taken. `base_offset`: of the segment.
    fn add(
        &mut self,
        batch: ReadBatch,
        base_offset: Offset,
        limits: Limits,
        decoder: &mut Decoder,
    ) -> Result<bool, PayloadError> {
        let start = base_offset + batch.base_index;
        let records = match (batch.form, limits.form) {
            (RecordFormat::Plain, RecordFormat::Kafka) => {
                kafka::from_payloads(&batch.records, batch.count, start, batch.time_ms).into()
            }
            (RecordFormat::Kafka, RecordFormat::Plain) => return self.add_payloads(&batch, start, limits, decoder),
            _ => batch.records,
        };
        self.count += batch.count;
        self.next_offset = start + batch.count;
        self.chunks.push(records);
        Ok(true)
    }

    /// Adds the payloads of record batches, which begin at `start`; false if not all of them were taken. A read ends
    /// before offsets that have no record.
    fn add_payloads(
        &mut self,
        batch: &ReadBatch,
        start: Offset,
        limits: Limits,
        decoder: &mut Decoder,
    ) -> Result<bool, PayloadError> {
        let (skip, max_bytes) = (self.next_offset - start, limits.max_bytes.saturating_sub(self.bytes()));
        if self.count > 0 && max_bytes == 0 {
            return Ok(false);
        }
        let reserved_bytes = if self.count == 0 { limits.reply_bytes_max } else { 0 };
        let limits = PayloadLimits { max_records: limits.max_records - self.count, max_bytes, reserved_bytes };
        let found = kafka::payloads(&batch.records, skip, limits, decoder)?;
        if self.count > 0 && found.next - found.count > skip {
            return Ok(false);
        }
        self.count += found.count;
        self.next_offset = start + found.next;
        self.chunks.extend((found.count > 0).then(|| found.list.into()));
        Ok(found.next == batch.count)
    }
}

/// The link to read from, on this node, and the offset of the first record that is there at or after
/// `offset`.
fn locate(chain: &Chain, offset: Offset) -> Result<(SegmentEntry, Offset), ReadError> {
    let tail = chain.last().end_offset();
    let leads = chain.route() == Route::Here;
    let rejection = BrokerError::out_of_range(chain.first_offset, tail);
    // What is not kept any more never comes back, so every node may say so.
    let Some((link, offset)) = chain.locate(offset) else { return Err(ReadError::Refused(rejection)) };
    let sealed = link.sealed_count.is_some();
    if link.segment.is_none() {
        let rejection = BrokerError::new(ErrorKind::NotReady, "the records are on nodes that cannot be asked now");
        return Err(ReadError::Elsewhere { number: link.number, sealed, rejection });
    }
    // How far the open segment reaches, only its leader knows.
    if !sealed && !leads && offset >= tail {
        return Err(ReadError::Elsewhere { number: link.number, sealed, rejection });
    }
    if offset <= tail { Ok((link.clone(), offset)) } else { Err(ReadError::PastTail(rejection)) }
}

/// Waits until there is a record at `offset`, which is the tail now, or the chain changes.
pub async fn wait_past(topic: &Partition, offset: Offset) {
    let (segment, wanted, number) = {
        let chain = topic.chain();
        let last = chain.last();
        (last.segment.clone(), offset.since(last.base_offset), last.number)
    };
    let is_open = segment.is_some();
    let rolled = topic.wait_for(|chain| {
        let moved = chain.last().number != number
            || chain.last().segment.is_some() != is_open
            || chain.last().end_offset() > offset
            || !matches!(chain.route(), Route::Here | Route::Wait);
        moved.then_some(())
    });
    let stored = async {
        match segment {
            Some(segment) => {
                segment.readable(wanted).await;
                if segment.readable_end() <= wanted {
                    // This segment will never hold it; the next one may.
                    std::future::pending::<()>().await;
                }
            }
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        () = rolled => {}
        () = stored => {}
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use walrus_common::types::{Durability, SegmentUid};
    use walrus_store::{Batch, Observer, SegmentSpec, SplitPolicy, Store, StoreConfig};

    use super::*;
    use crate::log::partition::AppendState;
    use crate::log::partition::tests::partition_named;

    /// Other nodes hold copies, and the test says what they have.
    #[derive(Debug)]
    struct Others;

    impl Observer for Others {
        fn submitted(&self, _segment: &Segment, _batch: &Arc<Batch>) {}
        fn progressed(&self, _segment: &Segment) {}
    }

    /// A topic that this node leads, and its open segment.
    fn led(store: &Store) -> (Arc<Partition>, Segment) {
        let (topic, uid) = (partition_named("t"), SegmentUid { partition_id: 1, number: 1 });
        let spec = SegmentSpec {
            uid,
            epoch: 1,
            durability: Durability::PageCache,
            segment_entries: 1000,
            segment_bytes: 1 << 20,
        };
        let segment = store.create_observed(spec, Arc::new(Others));
        topic.change(|chain| {
            chain.segments[0].segment = Some(segment.clone());
            chain.writing = AppendState::Open;
        });
        (topic, segment)
    }

    async fn read(topic: &Arc<Partition>, limits: Limits) -> Result<Read, ReadError> {
        super::read(&ReadBudget::default(), topic, limits).await
    }

    fn ten_from(offset: u64) -> Limits {
        let form = RecordFormat::Plain;
        Limits { offset: Offset(offset), max_records: 10, max_bytes: 1000, reply_bytes_max: 1000, form }
    }

    #[tokio::test]
    async fn a_reader_waits_for_records_that_only_other_copies_have() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = Store::open(StoreConfig::new(dir.path())).expect("a store");
        let (topic, segment) = led(&store);
        segment.commit(5);
        let write = async {
            segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).expect("appended");
            segment.write_pending();
        };
        // From the first on, and from the tail that a reader has heard of elsewhere.
        let (from_start, at_tail, ()) = tokio::join!(read(&topic, ten_from(0)), read(&topic, ten_from(5)), write);
        assert_eq!(from_start.expect("records").count, 5);
        assert_eq!(at_tail.expect("nothing yet").count, 0);
    }

    /// The chain shows a new segment a moment before it takes records.
    #[tokio::test]
    async fn whoever_waits_while_a_segment_is_being_opened_sees_its_first_records() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = Store::open(StoreConfig::new(dir.path())).expect("a store");
        let (topic, segment) = led(&store);
        topic.change(|chain| chain.segments[0].segment = None);
        let open = async { topic.change(|chain| chain.segments[0].segment = Some(segment)) };
        let waited = async { tokio::join!(wait_past(&topic, Offset(0)), open) };
        tokio::time::timeout(Duration::from_secs(10), waited).await.expect("it looks again");
    }

    #[tokio::test]
    async fn a_copy_that_stays_behind_is_no_reason_to_say_that_there_is_nothing() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = Store::open(StoreConfig::new(dir.path())).expect("a store");
        let (topic, segment) = led(&store);
        segment.commit(5);
        let rejection = BrokerError::from(read(&topic, ten_from(0)).await.expect_err("it has none of the five"));
        assert_eq!(rejection.kind, ErrorKind::NotReady);
    }
}
