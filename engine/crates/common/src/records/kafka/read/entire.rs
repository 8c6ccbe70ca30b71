//! Reads records with their keys and headers. The broker's own paths skip those, but offline tools show them.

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
        let Some((delta, time_ms)) = self.advance_to_key()? else { return Ok(None) };
        let input = &mut self.input;
        let (key, value) = (read_bytes(input)?, read_bytes(input)?);
        let mut headers = Vec::new();
        for _ in 0..read_length(input)? {
            headers.push((read_bytes(input)?.unwrap_or_default(), read_bytes(input)?));
        }
        Ok(Some(EntireRecord { delta, time_ms, key, value, headers }))
    }
}

fn read_bytes(input: &mut impl BufRead) -> io::Result<Option<Vec<u8>>> {
    let Ok(length) = u64::try_from(read_varint(input)?) else { return Ok(None) };
    let mut bytes = Vec::new();
    for_each_chunk(input, length, |chunk| bytes.extend_from_slice(chunk))?;
    Ok(Some(bytes))
}
