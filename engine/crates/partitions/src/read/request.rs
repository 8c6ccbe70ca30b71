//! The request, the result and the errors of [`crate::Log::read`].

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use walrus_common::records::RecordFormat;
use walrus_common::types::Offset;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_store::RecordBytes;

use crate::partition::Offsets;
use crate::rpc::transactions::Aborted;

#[derive(Debug, Clone, Copy)]
pub struct ReadRequest {
    /// Offset of the first record.
    pub offset: Offset,
    pub max_records: u64,
    /// Soft limit in bytes. The first record is returned even if it is larger.
    pub max_bytes: usize,
    /// Hard limit in bytes for records fetched from another node, and for one record decompressed beyond `max_bytes`.
    pub reply_bytes_max: usize,
    /// The format in which the records are returned.
    pub format: RecordFormat,
    /// Applies only to Kafka batches. Plain values carry no producer id by which a reader could drop aborted records,
    /// so they are always read as `ReadCommitted`.
    pub isolation: Isolation,
    pub reader: Reader,
    /// A [`Reader::Internal`] fails at lost records whose loss is not accepted, as all other readers do.
    pub stops_at_loss: bool,
    /// Large batches that need no conversion may stay in their files.
    pub zero_copy: bool,
}

impl ReadRequest {
    /// Returns a request for Kafka batches, for the broker's own use. It has no hard limit, because a batch may have
    /// been written under higher limits than today's.
    pub fn batches(offset: Offset, max_records: u64, max_bytes: usize) -> Self {
        ReadRequest {
            offset,
            max_records,
            max_bytes,
            reply_bytes_max: usize::MAX,
            format: RecordFormat::Kafka,
            isolation: Isolation::ReadUncommitted,
            reader: Reader::Internal,
            stops_at_loss: false,
            zero_copy: false,
        }
    }
}

/// Which records a consumer reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Isolation {
    /// All records up to the high watermark.
    ReadUncommitted,
    /// The records up to the last stable offset. The consumer drops those of aborted transactions.
    ReadCommitted,
}

/// Who reads, which determines what this node may serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reader {
    /// A part of the broker, which checks for itself whether it still leads. It never queues behind backfills.
    Internal,
    /// A client that is given records, but not the partition's offsets.
    Client,
    /// Another node, on behalf of such a client.
    Forwarded,
    /// A Kafka consumer, whose response includes the high watermark and the last stable offset.
    KafkaConsumer,
    /// A Kafka consumer that accepts a follower's offsets, which may trail the leader's. It is in this node's rack, or
    /// is not known to cope with being sent to the leader.
    NearbyConsumer,
    /// A Kafka consumer at any node, for records that this node knows to be committed. The caller adds the leader's
    /// high watermark: see [`super::holders`] and [`super::forward`].
    ReferredConsumer,
}

impl Reader {
    pub(crate) fn is_kafka_consumer(self) -> bool {
        matches!(self, Reader::KafkaConsumer | Reader::NearbyConsumer | Reader::ReferredConsumer)
    }
}

#[derive(Debug)]
pub struct ReadResult {
    pub records: Records,
    /// The partition's offsets after the read.
    pub offsets: Offsets,
    /// For a Kafka consumer, unless this node has yet to load the transaction indexes.
    pub last_stable_offset: Option<Offset>,
    /// The aborted transactions that have batches in `records`, for a `read_committed` consumer.
    pub aborted: Vec<Aborted>,
}

/// The offsets that a Kafka consumer is given with a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConsumerOffsets {
    pub log_start_offset: Offset,
    /// The position of a consumer that has read every committed record. See [`Offsets::end_of_records`].
    pub high_watermark: Offset,
    /// `None` until the transaction indexes are loaded.
    pub last_stable_offset: Option<Offset>,
}

impl ConsumerOffsets {
    pub(super) fn new(offsets: Offsets, last_stable_offset: Option<Offset>) -> Self {
        // Start from the high watermark, not from the readable end of this node, which can trail it. A response with
        // records from a follower's replica may already have passed the readable end.
        let high_watermark = offsets.end_of_records(offsets.high_watermark);
        ConsumerOffsets { log_start_offset: offsets.log_start_offset, high_watermark, last_stable_offset }
    }

    /// Returns the offset up to which a consumer may read, if it is known.
    pub fn end(self, isolation: Isolation) -> Option<Offset> {
        match isolation {
            Isolation::ReadUncommitted => Some(self.high_watermark),
            Isolation::ReadCommitted => self.last_stable_offset.map(|stable| stable.min(self.high_watermark)),
        }
    }
}

/// The result of a Kafka consumer's read, on this node or on the leader.
#[derive(Debug)]
pub struct ConsumerRead {
    pub records: Records,
    pub offsets: ConsumerOffsets,
    /// See [`ReadResult::aborted`].
    pub aborted: Vec<Aborted>,
}

impl From<ReadResult> for ConsumerRead {
    fn from(ReadResult { records, offsets, last_stable_offset, aborted }: ReadResult) -> Self {
        ConsumerRead { records, offsets: ConsumerOffsets::new(offsets, last_stable_offset), aborted }
    }
}

/// Consecutive records in the requested format.
#[derive(Debug, Default)]
pub struct Records {
    /// The offset after the last record. For an empty read, this is the requested offset, or a later one if only
    /// markers or lost, aborted or compacted records lie in between. The caller must then continue there.
    pub next_offset: Offset,
    /// Number of records. Kafka batches are returned whole, so the first may start before the requested offset, and
    /// their compacted offsets count too.
    pub count: u64,
    /// The encoded records. Only a zero-copy read leaves any of them in their files.
    pub chunks: Vec<RecordBytes>,
}

impl Records {
    /// Returns an empty read that continues at `next_offset`.
    pub fn none(next_offset: Offset) -> Self {
        Records { next_offset, ..Records::default() }
    }

    /// Returns the offset of the first record, which is past the requested offset if the read skipped some.
    pub fn first_offset(&self) -> Offset {
        self.next_offset - self.count
    }

    /// Returns the total size of the chunks.
    pub fn bytes(&self) -> usize {
        self.chunks.iter().map(RecordBytes::len).sum()
    }

    /// Returns the chunks of a read that copied its records.
    pub fn buffers(&self) -> impl Iterator<Item = &Bytes> {
        self.chunks.iter().map(|chunk| chunk.in_memory().expect("only replies to clients are read without copying"))
    }
}

/// The reason why a read failed.
#[derive(Debug)]
pub enum ReadError {
    /// The read needs the open segment or the partition's end, and this node is not the leader or cannot read that
    /// segment. The leader may succeed, or a retry once the partition has changed.
    NotHere(BrokerError),
    /// The records exceed [`ReadRequest::reply_bytes_max`].
    TooLarge { bytes: usize },
    /// The read was rejected, and trying another node would not help.
    Rejected(BrokerError),
}

impl From<ReadError> for BrokerError {
    fn from(error: ReadError) -> Self {
        match error {
            // Corruption is reported as such, because a retry would not help.
            ReadError::NotHere(rejection) if rejection.kind != ErrorKind::Corrupt => BrokerError::no_leader(),
            ReadError::NotHere(rejection) | ReadError::Rejected(rejection) => rejection,
            ReadError::TooLarge { bytes } => {
                BrokerError::new(ErrorKind::Overloaded, format!("not enough memory for a response of {bytes} bytes"))
            }
        }
    }
}
