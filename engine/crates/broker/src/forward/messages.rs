//! The wire format of forwarded requests and their responses. Any change to it needs a new feature level.
//!
//! ```text
//! request    │ u32 length of the rest │ u8 kind │ u64 metadata index │ ...
//! WRITE      │ u64 generation │ groups: │ u16 name bytes │ name │ u64 partition id │ u64 segment │ u64 epoch │
//!            │ u8 content │ u32 records bytes │ records │
//! REQUEST    │ u32 maximum bytes of records in the response │ JSON: a `BrokerRequest` │
//!
//! response   │ u32 length of the rest │ u8 kind │ ...
//! WRITE      groups: │ u64 first offset │ u32 stored │ u8 remainder │ (error) │
//! REQUEST    │ u8 response type │ its content │
//! STOPPING   no body
//! WORKING    no body; may precede the response to a WRITE any number of times
//! error      │ u32 JSON bytes │ JSON: [kind, text] │
//! ```
//! A group's content is 0 for records that may be split, and 1 for records that may not. The metadata index is the
//! sender's applied Raft index. A receiver that is behind catches up before it handles the request.

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};
use walrus_common::records::{PREFIX_BYTES, RecordFormat, Records, put_prefix, put_record};
use walrus_common::types::{Offset, PartitionId, SeekTo};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::SegmentAt;
use walrus_partitions::read;
use walrus_partitions::replication::messages::{put_at, take_at};
use walrus_store::SplitPolicy;

use crate::BrokerResponse;

/// The frame kind of a request that appends records.
pub const WRITE: u8 = 1;
/// The frame kind of a [`BrokerRequest`].
pub(crate) const REQUEST: u8 = 2;
/// The frame kind of the last response of a stopping node. Requests that have no response yet were not processed.
pub const STOPPING: u8 = 3;
/// The frame kind of a request with [Kafka batches](super::batches).
pub const PRODUCE: u8 = 4;

/// A request other than an append. In every variant, `topic` is the name of a topic or of one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum BrokerRequest<'a> {
    /// Returns a group's next record and advances its cursor.
    Next { topic: &'a str, group: &'a str },
    /// Sets a group's cursor.
    Seek { topic: &'a str, group: &'a str, to: SeekTo },
    /// Makes a group deliver records again. Needs [`Level::REDELIVERY`](walrus_common::level::Level::REDELIVERY).
    Redeliver {
        topic: &'a str,
        /// The request is ignored if the topic has been created again.
        partition_id: PartitionId,
        group: &'a str,
        /// The ranges of offsets in ascending order, as a JSON list of their starts and exclusive ends.
        offsets: &'a str,
    },
    /// Deletes a group.
    DeleteGroup { topic: &'a str, group: &'a str },
    /// Returns records starting at an offset.
    Fetch {
        topic: &'a str,
        offset: Offset,
        max_records: u64,
        /// A soft limit: a single record may exceed it.
        max_bytes: usize,
        /// How long to wait for the first record. With `None` the request does not wait, and shutdown does not
        /// interrupt it.
        wait_ms: Option<u64>,
        /// The format in which the records are returned.
        format: RecordFormat,
    },
    /// Returns the partition's settings, segments and cursors as JSON.
    State { topic: &'a str },
    /// Returns the groups that read the topic as JSON.
    Groups { topic: &'a str },
    /// Returns the committed offsets of Kafka consumer groups as JSON.
    Positions {
        /// The partition of `__consumer_offsets` that stores the groups.
        topic: &'a str,
        /// Restricts the result to one group.
        group: Option<&'a str>,
    },
    /// Commits an offset for a Kafka consumer group that has no members.
    SetPosition {
        /// The partition of `__consumer_offsets` that stores the group.
        topic: &'a str,
        group: &'a str,
        /// The partition that the offset refers to.
        partition_id: PartitionId,
        /// The offset of the next record to read.
        offset: Offset,
    },
}

impl<'a> BrokerRequest<'a> {
    /// Returns the name of the topic or partition that the request addresses.
    pub(crate) fn topic(&self) -> &'a str {
        match self {
            BrokerRequest::Next { topic, .. }
            | BrokerRequest::Seek { topic, .. }
            | BrokerRequest::Redeliver { topic, .. }
            | BrokerRequest::DeleteGroup { topic, .. }
            | BrokerRequest::Fetch { topic, .. }
            | BrokerRequest::State { topic }
            | BrokerRequest::Groups { topic }
            | BrokerRequest::Positions { topic, .. }
            | BrokerRequest::SetPosition { topic, .. } => topic,
        }
    }

    /// Returns the same request for another topic or partition.
    pub(crate) fn with_topic<'b>(self, topic: &'b str) -> BrokerRequest<'b>
    where
        'a: 'b,
    {
        match self {
            BrokerRequest::Next { group, .. } => BrokerRequest::Next { topic, group },
            BrokerRequest::Seek { group, to, .. } => BrokerRequest::Seek { topic, group, to },
            BrokerRequest::Redeliver { partition_id, group, offsets, .. } => {
                BrokerRequest::Redeliver { topic, partition_id, group, offsets }
            }
            BrokerRequest::DeleteGroup { group, .. } => BrokerRequest::DeleteGroup { topic, group },
            BrokerRequest::Fetch { offset, max_records, max_bytes, wait_ms, format, .. } => {
                BrokerRequest::Fetch { topic, offset, max_records, max_bytes, wait_ms, format }
            }
            BrokerRequest::State { .. } => BrokerRequest::State { topic },
            BrokerRequest::Groups { .. } => BrokerRequest::Groups { topic },
            BrokerRequest::Positions { group, .. } => BrokerRequest::Positions { topic, group },
            BrokerRequest::SetPosition { group, partition_id, offset, .. } => {
                BrokerRequest::SetPosition { topic, group, partition_id, offset }
            }
        }
    }
}

/// The outcome of one group of a forwarded write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteOutcome {
    /// Offset of the first stored record.
    pub first_offset: Offset,
    /// Number of leading records that were stored.
    pub stored: u32,
    /// The outcome of the remaining records.
    pub rest: Remainder,
}

/// The outcome of the records of a group that were not stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Remainder {
    /// All records were stored.
    Nothing,
    /// The node does not lead the partition. The sender may retry at the leader.
    NotLeader,
    /// The records failed with this error.
    Rejected(BrokerError),
}

/// The records for one partition in a forwarded write.
pub struct ForwardedGroup<'a> {
    pub partition: &'a str,
    /// The target segment and epoch. The records are stored there or not at all.
    pub at: SegmentAt,
    /// Whether the records may be split at a segment boundary.
    pub take: SplitPolicy,
    pub records: Vec<&'a [u8]>,
}

const CONTENT_SPLITTABLE: u8 = 0;
const CONTENT_ATOMIC: u8 = 1;

/// Encodes a [`ForwardedGroup`].
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) fn put_group(out: &mut Vec<u8>, partition: &str, at: SegmentAt, take: SplitPolicy, records: &[&[u8]]) {
    out.put_u16_le(partition.len() as u16);
    out.put_slice(partition.as_bytes());
    put_at(out, at);
    out.put_u8(if take == SplitPolicy::AllOrNone { CONTENT_ATOMIC } else { CONTENT_SPLITTABLE });
    let bytes: usize = records.iter().map(|record| PREFIX_BYTES + record.len()).sum();
    out.put_u32_le(bytes as u32);
    records.iter().for_each(|record| put_record(out, record));
}

/// Decodes the next group of a write. Returns `None` if it is malformed.
pub fn take_group<'a>(body: &mut &'a [u8]) -> Option<ForwardedGroup<'a>> {
    let partition = take_counted(body, |body| body.try_get_u16_le().ok().map(usize::from))?;
    let at = take_at(body)?;
    let take = match body.try_get_u8().ok()? {
        CONTENT_SPLITTABLE => SplitPolicy::UpToLimit,
        CONTENT_ATOMIC => SplitPolicy::AllOrNone,
        _ => return None,
    };
    let records = take_counted(body, |body| body.try_get_u32_le().ok().map(|bytes| bytes as usize))?;
    let records = Records::parse(records).ok()?.iter().collect();
    Some(ForwardedGroup { partition: std::str::from_utf8(partition).ok()?, at, take, records })
}

fn take_counted<'a>(body: &mut &'a [u8], count: impl FnOnce(&mut &'a [u8]) -> Option<usize>) -> Option<&'a [u8]> {
    let bytes = count(body)?;
    let (taken, rest) = body.split_at_checked(bytes)?;
    *body = rest;
    Some(taken)
}

const REST_NONE: u8 = 0;
const REST_NOT_LEADER: u8 = 1;
const REST_REJECTED: u8 = 2;

/// Encodes the outcome of one group.
pub fn put_written(out: &mut Vec<u8>, written: &WriteOutcome) {
    out.put_u64_le(written.first_offset.0);
    out.put_u32_le(written.stored);
    match &written.rest {
        Remainder::Nothing => out.put_u8(REST_NONE),
        Remainder::NotLeader => out.put_u8(REST_NOT_LEADER),
        Remainder::Rejected(rejection) => {
            out.put_u8(REST_REJECTED);
            put_error(out, rejection);
        }
    }
}

/// Decodes the response to a write. Returns `None` if it is malformed.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) fn take_written(mut body: Bytes) -> Option<Vec<WriteOutcome>> {
    let mut all = Vec::new();
    while !body.is_empty() {
        let first_offset = Offset(body.try_get_u64_le().ok()?);
        let stored = body.try_get_u32_le().ok()?;
        let rest = match body.try_get_u8().ok()? {
            REST_NONE => Remainder::Nothing,
            REST_NOT_LEADER => Remainder::NotLeader,
            _ => Remainder::Rejected(take_error(&mut body)?),
        };
        all.push(WriteOutcome { first_offset, stored, rest });
    }
    Some(all)
}

const DONE: u8 = 0;
const RECORD: u8 = 1;
const NO_RECORD: u8 = 2;
const JSON: u8 = 3;
const RECORDS: u8 = 4;
const NOT_LEADER: u8 = 5;
const TOO_LARGE: u8 = 6;
const REJECTED: u8 = 7;

/// Encodes the response to a [`BrokerRequest`].
pub fn put_response(out: &mut Vec<u8>, response: &Result<BrokerResponse, BrokerError>) {
    match response {
        Ok(BrokerResponse::Done) => out.put_u8(DONE),
        Ok(BrokerResponse::Record { partition, offset, payload }) => {
            out.put_u8(RECORD);
            out.put_u32_le(*partition);
            out.put_u64_le(offset.0);
            out.put_slice(payload);
        }
        Ok(BrokerResponse::NoRecord) => out.put_u8(NO_RECORD),
        Ok(BrokerResponse::Json(json)) => {
            out.put_u8(JSON);
            out.put_slice(json);
        }
        Ok(BrokerResponse::Records(read)) => {
            out.put_u8(RECORDS);
            out.put_u64_le(read.next_offset.0);
            out.put_u64_le(read.count);
            read.buffers().for_each(|chunk| out.put_slice(chunk));
        }
        Ok(BrokerResponse::NotLeader) => out.put_u8(NOT_LEADER),
        Ok(BrokerResponse::TooLarge { bytes }) => {
            out.put_u8(TOO_LARGE);
            out.put_u64_le(*bytes as u64);
        }
        Err(rejection) => {
            out.put_u8(REJECTED);
            put_error(out, rejection);
        }
    }
}

/// Decodes the response to a [`BrokerRequest`] without copying its records. Returns `None` if it is malformed.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) fn take_response(mut body: Bytes) -> Option<Result<BrokerResponse, BrokerError>> {
    let response = match body.try_get_u8().ok()? {
        DONE => BrokerResponse::Done,
        RECORD => {
            let partition = body.try_get_u32_le().ok()?;
            let offset = Offset(body.try_get_u64_le().ok()?);
            BrokerResponse::Record { partition, offset, payload: body }
        }
        NO_RECORD => BrokerResponse::NoRecord,
        JSON => BrokerResponse::Json(body),
        RECORDS => {
            let next_offset = Offset(body.try_get_u64_le().ok()?);
            let count = body.try_get_u64_le().ok()?;
            let chunks = if body.is_empty() { Vec::new() } else { vec![body.into()] };
            BrokerResponse::Records(read::Records { next_offset, count, chunks })
        }
        NOT_LEADER => BrokerResponse::NotLeader,
        TOO_LARGE => BrokerResponse::TooLarge { bytes: body.try_get_u64_le().ok()? as usize },
        REJECTED => return take_error(&mut body).map(Err),
        _ => return None,
    };
    Some(Ok(response))
}

fn put_error(out: &mut Vec<u8>, rejection: &BrokerError) {
    // Serializing an error kind and a string cannot fail.
    let json = serde_json::to_vec(&(rejection.kind, &*rejection.text)).unwrap_or_default();
    put_prefix(out, json.len());
    out.put_slice(&json);
}

fn take_error(body: &mut Bytes) -> Option<BrokerError> {
    let bytes = body.try_get_u32_le().ok()? as usize;
    let json = (bytes <= body.len()).then(|| body.split_to(bytes))?;
    let (kind, text): (ErrorKind, String) = serde_json::from_slice(&json).ok()?;
    Some(BrokerError::new(kind, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// At level 6, a Kafka batch has the content 2. It would be stored as a record of the text protocol.
    #[test]
    fn a_group_with_an_unknown_content_is_malformed() {
        let at = take_at(&mut &[1; 24][..]).expect("is complete");
        let mut bytes = Vec::new();
        put_group(&mut bytes, "t", at, SplitPolicy::AllOrNone, &[]);
        assert!(take_group(&mut &bytes[..]).is_some_and(|group| group.take == SplitPolicy::AllOrNone));

        let content = bytes.len() - size_of::<u32>() - 1;
        bytes[content] = 2;
        assert!(take_group(&mut &bytes[..]).is_none());
    }

    #[test]
    fn write_outcomes_round_trip() {
        let full = BrokerError::new(ErrorKind::DiskFull, "full");
        let all = vec![
            WriteOutcome { first_offset: Offset(7), stored: 3, rest: Remainder::Nothing },
            WriteOutcome { first_offset: Offset(0), stored: 0, rest: Remainder::NotLeader },
            WriteOutcome { first_offset: Offset(9), stored: 1, rest: Remainder::Rejected(full) },
        ];
        let mut bytes = Vec::new();
        all.iter().for_each(|written| put_written(&mut bytes, written));
        assert_eq!(take_written(bytes.into()), Some(all));
    }

    #[test]
    fn responses_round_trip() {
        let read =
            read::Records { next_offset: Offset(7), count: 1, chunks: vec![Bytes::from_static(b"\x01\0\0\0a").into()] };
        let responses = [
            Ok(BrokerResponse::Done),
            Ok(BrokerResponse::Record { partition: 3, offset: Offset(7), payload: Bytes::from_static(b"record") }),
            Ok(BrokerResponse::NoRecord),
            Ok(BrokerResponse::Json(Bytes::from_static(b"{}"))),
            Ok(BrokerResponse::Records(read)),
            Ok(BrokerResponse::NotLeader),
            Ok(BrokerResponse::TooLarge { bytes: 1 << 40 }),
            Err(BrokerError::out_of_range(Offset(3), Offset(9))),
        ];
        for response in responses {
            let mut bytes = Vec::new();
            put_response(&mut bytes, &response);
            let read = take_response(bytes.into()).expect("decodes");
            assert_eq!(format!("{read:?}"), format!("{response:?}"));
        }
    }

    #[test]
    fn a_request_round_trips() {
        let request = BrokerRequest::Seek { topic: "t", group: "g", to: SeekTo::Offset(7) };
        let json = serde_json::to_string(&request).expect("serializes");
        assert_eq!(serde_json::from_str::<BrokerRequest<'_>>(&json).expect("deserializes"), request);
    }
}
