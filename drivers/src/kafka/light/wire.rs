//! Encodes and decodes the primitive types of Kafka's protocol. The compact ones are those of KIP-482.

use bytes::BufMut;

use crate::DriverError;

/// API keys, each with a version that Kafka 1.0 to 4.x and Walrus support.
pub(super) const PRODUCE: (i16, i16) = (0, 5);
pub(super) const FETCH: (i16, i16) = (1, 4);
pub(super) const LIST_OFFSETS: (i16, i16) = (2, 1);
pub(super) const METADATA: (i16, i16) = (3, 4);
pub(super) const INIT_PRODUCER_ID: (i16, i16) = (22, 0);

/// Positions in a record batch: its checksum, and the start of the bytes that the checksum covers.
pub(super) const CRC_AT: usize = 17;
pub(super) const CRC_END: usize = 21;

/// An empty list of tagged fields.
pub(super) const NO_TAGS: u8 = 0;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    /// The connection failed.
    #[error(transparent)]
    Connection(#[from] DriverError),
    #[error("the broker returned Kafka error code {0}")]
    Code(i16),
    /// The response is malformed, or uses a feature that this client lacks.
    #[error("{0}")]
    Invalid(&'static str),
}

impl Failure {
    pub(super) const LEADER_NOT_AVAILABLE: Failure = Failure::Code(5);

    /// Returns the error that ends the run.
    pub(super) fn on_topic(&self, topic: &str) -> DriverError {
        DriverError::System(format!("the light client failed on topic {topic}: {self}"))
    }

    /// Returns true if the request may succeed after a new lookup of the leader.
    pub(super) fn is_retriable(&self) -> bool {
        // Unknown partition, no or another leader, timeout, network error, coordinator not ready, too few replicas,
        // storage error, stale leader epoch, and offset not yet available.
        matches!(self, Failure::Connection(_) | Failure::Code(3 | 5..=9 | 13..=16 | 19 | 20 | 56 | 74 | 75 | 78))
    }
}

/// Replaces the contents of `out` with a request header. [`end_request`] fills in the length.
pub(super) fn begin_request(out: &mut Vec<u8>, (key, version): (i16, i16)) {
    out.clear();
    out.put_i32(0);
    out.put_i16(key);
    out.put_i16(version);
    out.put_i32(0); // Responses arrive in order, so they need no correlation id.
    put_string(out, "light");
}

pub(super) fn end_request(out: &mut [u8]) {
    let bytes = out.len() as u32 - 4;
    out[..4].copy_from_slice(&bytes.to_be_bytes());
}

pub(super) fn put_string(out: &mut Vec<u8>, text: &str) {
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

/// Appends a list of one topic with partition 0, up to the partition's own fields.
pub(super) fn put_partition(out: &mut Vec<u8>, topic: &str) {
    out.put_i32(1);
    put_string(out, topic);
    out.put_i32(1);
    out.put_i32(0);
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

    pub(super) fn string(&mut self) -> Result<&'a [u8], Failure> {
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
        match self.int::<2>()? {
            0 => Ok(()),
            code => Err(Failure::Code(code as i16)),
        }
    }

    /// Reads the response to [`put_partition`], up to and including the partition's error code.
    pub(super) fn partition(&mut self) -> Result<(), Failure> {
        self.bytes(4)?;
        self.string()?;
        self.bytes(8)?;
        self.code()
    }
}
