//! Reads records with their keys and headers. The broker's own paths skip those, but offline tools show them.

use std::io::{self, BufRead};

use super::{APPEND_TIME, RecordReader, for_each_chunk, read_byte, read_length, read_varint, read_varlong, skip};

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

    /// Advances to the key of the next record, and returns its offset delta and its timestamp.
    pub(super) fn advance_to_key(&mut self) -> io::Result<Option<(u64, i64)>> {
        if self.left <= 0 {
            return Ok(None);
        }
        self.left -= 1;
        let (header, input) = (&self.header, &mut self.input);
        let rest = input.limit();
        skip(input, rest)?;
        let length = read_length(input.get_mut())?;
        input.set_limit(length);
        let _attributes = read_byte(input)?;
        let (time_delta, delta) = (read_varlong(input)?, read_length(input)?);
        let is_append_time = header.attributes & APPEND_TIME != 0;
        let time_ms = if is_append_time { header.times.max_ms } else { header.times.base_ms.wrapping_add(time_delta) };
        Ok(Some((delta, time_ms)))
    }
}

fn read_bytes(input: &mut impl BufRead) -> io::Result<Option<Vec<u8>>> {
    let Ok(length) = u64::try_from(read_varint(input)?) else { return Ok(None) };
    let mut bytes = Vec::new();
    for_each_chunk(input, length, |chunk| bytes.extend_from_slice(chunk))?;
    Ok(Some(bytes))
}
