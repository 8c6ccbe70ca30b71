//! Reads the beginning of each field of a record, so that a viewer needs bounded memory for a record of any size.

use std::io::{self, BufRead};

use super::{RecordReader, for_each_chunk, read_length, read_varint, skip};

/// How much of a record is kept.
#[derive(Debug, Clone, Copy)]
pub struct ClipLimits {
    pub value_bytes: usize,
    /// Applies to the key, and to the name and the value of each header.
    pub field_bytes: usize,
    pub headers: u64,
}

/// The beginning of a key, a value or a header's name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Clipped {
    pub start: Vec<u8>,
    /// Size of the whole field.
    pub bytes: u64,
}

/// A record within [`ClipLimits`]. `None` stands for null.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClippedRecord {
    /// The record's offset relative to the batch's base offset.
    pub delta: u64,
    /// The record's timestamp, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    pub key: Option<Clipped>,
    pub value: Option<Clipped>,
    /// Names and values of the first headers.
    pub headers: Vec<(Clipped, Option<Clipped>)>,
    /// Number of all headers.
    pub header_count: u64,
}

impl RecordReader<'_> {
    /// Reads the next record, and skips what exceeds `limits`. Returns `None` after the last one.
    pub fn next_clipped(&mut self, limits: ClipLimits) -> io::Result<Option<ClippedRecord>> {
        let Some((delta, time_ms)) = self.advance_to_key()? else { return Ok(None) };
        let input = &mut self.input;
        let (key, value) = (read_clipped(input, limits.field_bytes)?, read_clipped(input, limits.value_bytes)?);
        let (header_count, mut headers) = (read_length(input)?, Vec::new());
        for _ in 0..header_count.min(limits.headers) {
            let name = read_clipped(input, limits.field_bytes)?.unwrap_or_default();
            headers.push((name, read_clipped(input, limits.field_bytes)?));
        }
        Ok(Some(ClippedRecord { delta, time_ms, key, value, headers, header_count }))
    }
}

fn read_clipped(input: &mut impl BufRead, bytes_max: usize) -> io::Result<Option<Clipped>> {
    let Ok(bytes) = u64::try_from(read_varint(input)?) else { return Ok(None) };
    let (kept, mut start) = (bytes.min(bytes_max as u64), Vec::new());
    for_each_chunk(input, kept, |chunk| start.extend_from_slice(chunk))?;
    skip(input, bytes - kept)?;
    Ok(Some(Clipped { start, bytes }))
}
