//! Reads records with their keys and headers. Most of the broker skips those, but dead letters and tools need them.

use std::io::{self, BufRead};

use super::{RecordReader, for_each_chunk, read_length, read_varint};

/// All fields of a record. `None` stands for null.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EntireRecord {
    /// The record's offset relative to the batch's base offset.
    pub delta: u64,
    /// The record's timestamp, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    /// Names and values.
    pub headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

impl RecordReader<'_> {
    /// Reads the next record into memory. Returns `None` after the last one.
    pub fn next_entire(&mut self) -> io::Result<Option<EntireRecord>> {
        self.advance_to_key()?.map(|(delta, time_ms)| self.read_from_key(delta, time_ms)).transpose()
    }

    /// Returns the size of the rest of the current record.
    pub fn unread_bytes(&self) -> usize {
        self.input.limit() as usize
    }

    /// Reads the rest of the record for which [`RecordReader::advance_to_key`] has returned these values.
    pub fn read_from_key(&mut self, delta: u64, time_ms: i64) -> io::Result<EntireRecord> {
        let input = &mut self.input;
        let key = read_bytes(input)?;
        let value = read_bytes(input)?;
        let mut headers = Vec::new();
        for _ in 0..read_length(input)? {
            headers.push((read_bytes(input)?.unwrap_or_default(), read_bytes(input)?));
        }
        Ok(EntireRecord { delta, time_ms, key, value, headers })
    }
}

fn read_bytes(input: &mut impl BufRead) -> io::Result<Option<Vec<u8>>> {
    let Ok(length) = u64::try_from(read_varint(input)?) else { return Ok(None) };
    let mut bytes = Vec::new();
    for_each_chunk(input, length, |chunk| bytes.extend_from_slice(chunk))?;
    Ok(Some(bytes))
}
