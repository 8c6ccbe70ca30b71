//! Encodes and decodes the primitive types of Kafka's protocol. The compact ones are those of KIP-482.

use bytes::BufMut;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::ApiKey;

use crate::DriverError;

/// An API, and the version in which the client sends it. Unless a comment says otherwise, Kafka 1.0 to 4.x and Walrus
/// support that version.
#[derive(Debug, Clone, Copy)]
pub(super) struct Api {
    pub(super) key: ApiKey,
    pub(super) version: i16,
}

/// Positions in a record batch (<https://kafka.apache.org/documentation/#recordbatch>).
pub(super) mod batch {
    /// The length counts the bytes from [`LEADER_EPOCH_AT`] on.
    pub(crate) const LENGTH_AT: usize = 8;
    pub(crate) const LEADER_EPOCH_AT: usize = 12;
    /// The checksum covers the bytes from [`ATTRIBUTES_AT`] on.
    pub(crate) const CRC_AT: usize = 17;
    pub(crate) const ATTRIBUTES_AT: usize = 21;
    pub(crate) const LAST_OFFSET_DELTA_AT: usize = 23;
    pub(crate) const RECORD_COUNT_AT: usize = 57;

    /// The bits of the attributes that name the codec, and the one that is set for a transaction marker.
    pub(crate) const CODEC_BITS: i64 = 0b111;
    pub(crate) const CONTROL_BIT: i64 = 1 << 5;
}

/// Size of the length before each request and response.
pub(super) const LENGTH_BYTES: usize = 4;
/// The only partition of each topic.
pub(super) const PARTITION: i32 = 0;
/// The replica id of a consumer.
pub(super) const NOT_A_REPLICA: i32 = -1;
const NO_ERROR: i16 = 0;
/// An empty list of tagged fields.
pub(super) const NO_TAGS: u8 = 0;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    /// The connection failed.
    #[error(transparent)]
    Connection(#[from] DriverError),
    #[error("the broker returned {0} (Kafka error code {code})", code = .0.code())]
    Code(ResponseError),
    #[error("failed to decode the broker's {0:?} response: {1}")]
    Undecodable(ApiKey, String),
    /// The response is malformed, or uses a feature that this client lacks.
    #[error("{0}")]
    Invalid(&'static str),
}

impl Failure {
    /// Returns the error that ends the run.
    pub(super) fn on_topic(&self, topic: &str) -> DriverError {
        DriverError::System(format!("the light client failed on topic {topic}: {self}"))
    }

    /// Returns true if the request may succeed after a new lookup of the leader.
    ///
    /// Kafka counts more errors as retriable, such as `CorruptMessage`, but those must fail a benchmark at once.
    pub(super) fn is_retriable(&self) -> bool {
        matches!(
            self,
            Failure::Connection(_)
                | Failure::Code(
                    ResponseError::UnknownTopicOrPartition
                        | ResponseError::LeaderNotAvailable
                        | ResponseError::NotLeaderOrFollower
                        | ResponseError::RequestTimedOut
                        | ResponseError::BrokerNotAvailable
                        | ResponseError::ReplicaNotAvailable
                        | ResponseError::NetworkException
                        | ResponseError::CoordinatorLoadInProgress
                        | ResponseError::CoordinatorNotAvailable
                        | ResponseError::NotCoordinator
                        | ResponseError::NotEnoughReplicas
                        | ResponseError::NotEnoughReplicasAfterAppend
                        | ResponseError::KafkaStorageError
                        | ResponseError::FencedLeaderEpoch
                        | ResponseError::UnknownLeaderEpoch
                        | ResponseError::OffsetNotAvailable
                )
        )
    }
}

/// Fails if `code` is an error. A success takes no call into `kafka-protocol`, which is built unoptimised.
pub(super) fn check(code: i16) -> Result<(), Failure> {
    if code == NO_ERROR {
        return Ok(());
    }
    Err(Failure::Code(ResponseError::try_from_code(code).unwrap_or(ResponseError::Unknown(code))))
}

/// Replaces the contents of `out` with a request header. [`end_request`] fills in the length.
pub(super) fn begin_request(out: &mut Vec<u8>, api: Api) {
    out.clear();
    out.put_bytes(0, LENGTH_BYTES);
    out.put_i16(api.key as i16);
    out.put_i16(api.version);
    out.put_i32(0); // Responses arrive in order, so they need no correlation id.
    put_string(out, "walrus-light");
}

pub(super) fn end_request(out: &mut [u8]) {
    set_u32(out, 0, (out.len() - LENGTH_BYTES) as u32);
}

/// Overwrites the field at a position.
pub(super) fn set_u32(out: &mut [u8], position: usize, value: u32) {
    (&mut out[position..]).put_u32(value);
}

fn put_string(out: &mut Vec<u8>, text: &str) {
    out.put_i16(text.len() as i16);
    out.put_slice(text.as_bytes());
}

/// Appends the length of a compact string or list. It is stored plus one, because 0 stands for null.
pub(super) fn put_compact_length(out: &mut Vec<u8>, length: usize) {
    put_unsigned_varint(out, length + 1);
}

pub(super) fn put_compact_string(out: &mut Vec<u8>, text: &str) {
    put_compact_length(out, text.len());
    out.put_slice(text.as_bytes());
}

/// Appends a list of one topic with one partition, up to the partition's own fields.
pub(super) fn put_partition(out: &mut Vec<u8>, topic: &str) {
    out.put_i32(1); // The number of topics.
    put_string(out, topic);
    out.put_i32(1); // The number of partitions.
    out.put_i32(PARTITION);
}

/// Appends a non-negative number as a zigzag varint.
pub(super) fn put_varint(out: &mut Vec<u8>, number: usize) {
    put_unsigned_varint(out, number << 1);
}

fn put_unsigned_varint(out: &mut Vec<u8>, mut rest: usize) {
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

pub(super) fn varint_bytes(number: usize) -> usize {
    (number << 1 | 1).ilog2() as usize / 7 + 1
}

/// The unread part of a response.
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

const TRUNCATED: &str = "the broker's response is malformed";

impl<'a> Reader<'a> {
    /// Reads `count` bytes. A negative count stands for null and reads nothing.
    pub(super) fn bytes(&mut self, count: i64) -> Result<&'a [u8], Failure> {
        let Some(bytes) = self.0.split_off(..count.max(0) as usize) else { return Err(Failure::Invalid(TRUNCATED)) };
        Ok(bytes)
    }

    /// Reads a signed big-endian integer of `N` bytes.
    pub(super) fn int<const N: usize>(&mut self) -> Result<i64, Failure> {
        let mut wide = [0; 8];
        wide[..N].copy_from_slice(self.bytes(N as i64)?);
        Ok(i64::from_be_bytes(wide) >> (64 - 8 * N))
    }

    pub(super) fn varint(&mut self) -> Result<i64, Failure> {
        let zigzag = self.unsigned_varint()?;
        Ok((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
    }

    fn unsigned_varint(&mut self) -> Result<u64, Failure> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.bytes(1)?[0];
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(Failure::Invalid(TRUNCATED))
    }

    fn string(&mut self) -> Result<&'a [u8], Failure> {
        let count = self.int::<2>()?;
        self.bytes(count)
    }

    /// Reads the length of a compact string or list, which is -1 for null.
    pub(super) fn compact_length(&mut self) -> Result<i64, Failure> {
        Ok(self.unsigned_varint()? as i64 - 1)
    }

    pub(super) fn compact_bytes(&mut self) -> Result<&'a [u8], Failure> {
        let count = self.compact_length()?;
        self.bytes(count)
    }

    pub(super) fn skip_tags(&mut self) -> Result<(), Failure> {
        for _ in 0..self.unsigned_varint()? {
            let _tag = self.unsigned_varint()?;
            let count = self.unsigned_varint()?;
            self.bytes(count as i64)?;
        }
        Ok(())
    }

    /// Reads an error code, and fails unless it is 0.
    pub(super) fn code(&mut self) -> Result<(), Failure> {
        check(self.int::<2>()? as i16)
    }

    /// Reads the response to [`put_partition`], up to and including the partition's error code.
    pub(super) fn partition(&mut self) -> Result<(), Failure> {
        let _topics = self.int::<4>()?;
        let _name = self.string()?;
        let _partitions = self.int::<4>()?;
        let _index = self.int::<4>()?;
        self.code()
    }
}
