//! The arguments of `ACK`, and the reply to `TAKE`.

use std::fmt;
use std::ops::RangeInclusive;

use bytes::BufMut;
use walrus_common::collections::SortCold;
use walrus_common::records::{PREFIX_BYTES, Records, put_prefix};
use walrus_common::topic_settings::digits;

use super::command::RequestError;
use super::reply::{ReplyError, put_payload_head};

/// Maximum number of ranges in an `ACK`. No share group can lock more records of one partition.
pub const ACK_RANGES_MAX: usize = 10_000;

/// What a worker has done with the records that it took.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckType {
    /// They are processed, and are not delivered again.
    Accept,
    /// They are delivered again, unless they have reached the group's delivery limit.
    Release,
    /// They cannot be processed. They go to the group's dead-letter topic, or are discarded if it has none.
    Reject,
    /// They need more time, so their locks start over.
    Renew,
}

impl AckType {
    /// All types, in the order of the documentation.
    pub const ALL: [AckType; 4] = [AckType::Accept, AckType::Release, AckType::Reject, AckType::Renew];

    /// Returns the type as it appears in a request.
    pub fn name(self) -> &'static str {
        match self {
            AckType::Accept => "accept",
            AckType::Release => "release",
            AckType::Reject => "reject",
            AckType::Renew => "renew",
        }
    }

    /// Finds a type by its exact name.
    pub fn from_name(name: &[u8]) -> Option<Self> {
        AckType::ALL.into_iter().find(|ack_type| ack_type.name().as_bytes() == name)
    }
}

/// Offsets and inclusive ranges in ascending order, such as `3,5-9`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OffsetList<'a>(&'a str);

impl<'a> OffsetList<'a> {
    /// Parses a list.
    ///
    /// # Errors
    /// `BadOffsets` if it is empty, malformed, out of order, or longer than [`ACK_RANGES_MAX`].
    pub fn parse(text: &'a [u8]) -> Result<Self, RequestError> {
        let text = std::str::from_utf8(text).map_err(|_| RequestError::BadOffsets)?;
        let mut lowest = 0;
        for (index, item) in text.split(',').enumerate() {
            let range = parse_range(item).filter(|range| *range.start() >= lowest && index < ACK_RANGES_MAX);
            lowest = range.ok_or(RequestError::BadOffsets)?.end() + 1;
        }
        Ok(OffsetList(text))
    }

    /// Returns the text of the shortest list with these offsets, which may be in any order.
    pub fn format(offsets: impl IntoIterator<Item = u64>) -> String {
        let mut offsets: Vec<u64> = offsets.into_iter().collect();
        offsets.sort_cold();
        offsets.dedup();
        let items = offsets.chunk_by(|a, b| b - a == 1).map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        });
        items.collect::<Vec<_>>().join(",")
    }

    /// Returns the ranges, which do not overlap.
    pub fn ranges(self) -> impl Iterator<Item = RangeInclusive<u64>> {
        self.0.split(',').filter_map(parse_range)
    }
}

impl fmt::Display for OffsetList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

/// Parses `5` or `5-9`. Offsets have 63 bits, as in Kafka, so the offset after the range cannot overflow.
fn parse_range(item: &str) -> Option<RangeInclusive<u64>> {
    let (first, last) = item.split_once('-').unwrap_or((item, item));
    let range: RangeInclusive<u64> = digits(first)?..=digits(last)?;
    (!range.is_empty() && i64::try_from(*range.end()).is_ok()).then_some(range)
}

/// A record that `TAKE` has locked. It owns its value, so that the client is free to acknowledge it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    /// The number of the record's partition.
    pub partition: u32,
    /// The record's offset in that partition.
    pub offset: u64,
    /// How often the group has delivered the record, including this time.
    pub delivery_count: u32,
    /// The record's value. A null value is empty.
    pub value: Vec<u8>,
}

impl Delivery {
    /// Parses the payload of the reply to `TAKE`.
    ///
    /// # Errors
    /// `Numbers` if a number is missing or the count is wrong, and `Records` if a record is cut short.
    pub fn parse_all(payload: &[u8]) -> Result<Vec<Self>, ReplyError> {
        const NUMBERS: ReplyError = ReplyError::Numbers("TAKE");
        let head_bytes = payload.iter().position(|&byte| byte == b'\n').ok_or(NUMBERS)?;
        let records = Records::parse(&payload[head_bytes + 1..])?;
        if number(&payload[..head_bytes]) != Some(records.len()) {
            return Err(NUMBERS);
        }
        records.into_iter().map(|record| Delivery::parse(record).ok_or(NUMBERS)).collect()
    }

    fn parse(record: &[u8]) -> Option<Self> {
        let mut fields = record.splitn(4, |&byte| byte == b' ');
        Some(Delivery {
            partition: number(fields.next()?)?.try_into().ok()?,
            offset: number(fields.next()?)?,
            delivery_count: number(fields.next()?)?.try_into().ok()?,
            value: fields.next()?.to_vec(),
        })
    }
}

fn number(text: &[u8]) -> Option<u64> {
    digits(std::str::from_utf8(text).ok()?)
}

/// Upper bound for the bytes that [`put_delivery`] writes besides the value.
pub const DELIVERY_OVERHEAD_BYTES: usize = PREFIX_BYTES + "4294967295 18446744073709551615 4294967295 ".len();

/// Writes the start of the reply to `TAKE`, `OK <count>\n`. The caller must then write `records_bytes` bytes with
/// [`put_delivery`].
pub fn put_taken_head(out: &mut impl BufMut, count: usize, records_bytes: usize) {
    let head = format!("{count}\n");
    put_payload_head(out, head.len() + records_bytes);
    out.put_slice(head.as_bytes());
}

/// Writes one record of the reply to `TAKE`: its length, then `<partition> <offset> <delivery count> <value>`.
pub fn put_delivery(out: &mut impl BufMut, partition: u32, offset: u64, delivery_count: u32, value: &[u8]) {
    let head = format!("{partition} {offset} {delivery_count} ");
    put_prefix(out, head.len() + value.len());
    out.put_slice(head.as_bytes());
    out.put_slice(value);
}
