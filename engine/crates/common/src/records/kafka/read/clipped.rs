//! Reads the beginning of each field of a record, so that a viewer needs bounded memory for a record of any size.

use std::io::{self, BufRead};

use super::{RecordReader, for_each_chunk, read_length, read_varint};
use crate::records::kafka::filter::{Filter, Matcher, Met};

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
    /// The record's timestamp, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    pub key: Option<Clipped>,
    pub value: Option<Clipped>,
    /// Names and values of the first headers.
    pub headers: Vec<(Clipped, Option<Clipped>)>,
    /// Number of all headers.
    pub header_count: u64,
}

/// Selects and clips records. It reuses its buffers, so that a record that does not match needs no allocation.
#[derive(Debug)]
pub struct Scanner {
    matcher: Matcher,
    limits: ClipLimits,
    key: Vec<u8>,
    value: Vec<u8>,
    scanned_bytes: u64,
    keeps_all: bool,
    met: Met,
}

impl Scanner {
    /// Creates a scanner. The filter sees entire records, whatever the limits are.
    pub fn new(filter: Filter, limits: ClipLimits) -> Self {
        Scanner {
            matcher: Matcher::new(filter),
            limits,
            key: Vec::new(),
            value: Vec::new(),
            scanned_bytes: 0,
            keeps_all: false,
            met: Met::default(),
        }
    }

    /// Makes the scanner return the records that do not match too, for a caller that decodes them first.
    #[must_use]
    pub fn keeping_all(self) -> Self {
        Scanner { keeps_all: true, ..self }
    }

    /// Returns the conditions that the bytes of the latest record meet.
    pub fn met(&self) -> Met {
        self.met
    }

    /// Returns the uncompressed size of the keys, values and headers of all records so far.
    pub fn scanned_bytes(&self) -> u64 {
        self.scanned_bytes
    }
}

impl RecordReader<'_> {
    /// Reads the next record. Returns its offset relative to the batch's base offset, and the record itself if it
    /// matches the scanner's filter. Returns `None` after the last one.
    ///
    /// A record before the relative offset `first_delta` is not scanned, and never matches.
    pub fn next_clipped(
        &mut self,
        scanner: &mut Scanner,
        first_delta: u64,
    ) -> io::Result<Option<(u64, Option<ClippedRecord>)>> {
        let Some((delta, time_ms)) = self.advance_to_key()? else { return Ok(None) };
        if delta < first_delta {
            return Ok(Some((delta, None)));
        }

        let Scanner { matcher, limits, key, value, scanned_bytes, keeps_all, met } = scanner;
        let input = &mut self.input;
        *scanned_bytes += input.limit();
        matcher.begin_record();
        let key_bytes = read_field(input, key, limits.field_bytes, matcher, Matcher::push_key)?;
        let value_bytes = read_field(input, value, limits.value_bytes, matcher, Matcher::push)?;

        let header_count = read_length(input)?;
        let mut headers = Vec::new();
        for index in 0..header_count {
            let is_kept = index < limits.headers;
            if !is_kept && !matcher.needs_more() {
                break;
            }
            let mut read = || {
                let mut start = Vec::new();
                let bytes_max = if is_kept { limits.field_bytes } else { 0 };
                let bytes = read_field(input, &mut start, bytes_max, matcher, Matcher::push)?;
                io::Result::Ok(bytes.map(|bytes| Clipped { start, bytes }))
            };
            let name = read()?.unwrap_or_default();
            let value = read()?;
            if is_kept {
                headers.push((name, value));
            }
        }

        *met = matcher.met(key_bytes.is_some());
        let record = (*keeps_all || met.is_all()).then(|| ClippedRecord {
            time_ms,
            key: key_bytes.map(|bytes| Clipped { start: std::mem::take(key), bytes }),
            value: value_bytes.map(|bytes| Clipped { start: std::mem::take(value), bytes }),
            headers,
            header_count,
        });
        Ok(Some((delta, record)))
    }
}

/// Passes a field to the matcher, and puts its first `bytes_max` into `start`. Returns its size unless it is null.
fn read_field(
    input: &mut impl BufRead,
    start: &mut Vec<u8>,
    bytes_max: usize,
    matcher: &mut Matcher,
    push: impl Fn(&mut Matcher, &[u8]),
) -> io::Result<Option<u64>> {
    let Ok(bytes) = u64::try_from(read_varint(input)?) else { return Ok(None) };
    start.clear();
    matcher.begin_field();
    for_each_chunk(input, bytes, |chunk| {
        start.extend_from_slice(&chunk[..chunk.len().min(bytes_max - start.len())]);
        push(matcher, chunk);
    })?;
    Ok(Some(bytes))
}
