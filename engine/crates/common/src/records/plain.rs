//! The plain record format, used by `APPEND` and `FETCH`: a list of `[u32 little-endian length][payload]`.

use bytes::BufMut;

/// Size of the length prefix of a record or a frame.
pub const PREFIX_BYTES: usize = 4;

/// A validated list of records. Iterating over it cannot fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Records<'a> {
    bytes: &'a [u8],
    count: u64,
}

/// The last record of a list is truncated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("record {index} of the list is cut short")]
pub struct BadRecords {
    /// Zero-based index of the truncated record.
    pub index: u64,
}

impl<'a> Records<'a> {
    /// Checks that `bytes` consists of complete records.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, BadRecords> {
        let mut rest = bytes;
        let mut count = 0;
        while !rest.is_empty() {
            let (_, after) = split_record(rest).ok_or(BadRecords { index: count })?;
            rest = after;
            count += 1;
        }
        Ok(Records { bytes, count })
    }

    /// Returns the number of records.
    pub fn len(&self) -> u64 {
        self.count
    }

    /// Returns true if the list has no records.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the encoded list, including the length prefixes.
    pub fn as_bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Returns the total size of the payloads, without their length prefixes.
    pub fn payload_bytes(&self) -> u64 {
        self.bytes.len() as u64 - self.count * PREFIX_BYTES as u64
    }

    /// Returns an iterator over the payloads.
    pub fn iter(&self) -> RecordIter<'a> {
        RecordIter { rest: self.bytes }
    }
}

impl<'a> IntoIterator for Records<'a> {
    type Item = &'a [u8];
    type IntoIter = RecordIter<'a>;

    fn into_iter(self) -> RecordIter<'a> {
        self.iter()
    }
}

impl<'a> IntoIterator for &Records<'a> {
    type Item = &'a [u8];
    type IntoIter = RecordIter<'a>;

    fn into_iter(self) -> RecordIter<'a> {
        self.iter()
    }
}

/// An iterator over the payloads of [`Records`].
#[derive(Debug, Clone)]
pub struct RecordIter<'a> {
    rest: &'a [u8],
}

impl<'a> RecordIter<'a> {
    /// Iterates over a list that was validated elsewhere. Stops at a truncated record.
    pub fn of(list: &'a [u8]) -> Self {
        RecordIter { rest: list }
    }
}

impl<'a> Iterator for RecordIter<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        let (record, after) = split_record(self.rest)?;
        self.rest = after;
        Some(record)
    }
}

/// Writes the length prefix of a record or frame. The caller then writes the body.
///
/// # Panics
/// Panics if the length does not fit in a `u32`. Callers enforce a much lower limit.
#[inline]
pub fn put_prefix(out: &mut impl BufMut, bytes: usize) {
    assert!(u32::try_from(bytes).is_ok(), "a record or frame must be smaller than 4 GiB");
    out.put_u32_le(bytes as u32);
}

/// Appends one record to a list.
#[inline]
pub fn put_record(out: &mut impl BufMut, record: &[u8]) {
    put_prefix(out, record.len());
    out.put_slice(record);
}

#[inline]
fn split_record(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (prefix, rest) = bytes.split_first_chunk::<PREFIX_BYTES>()?;
    rest.split_at_checked(u32::from_le_bytes(*prefix) as usize)
}
