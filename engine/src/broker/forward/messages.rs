//! What a node sends to the leader of a topic on behalf of its clients, and the replies. Between nodes of one version
//! only.
//!
//! ```text
//! request    │ u32 length of the rest │ u8 kind │ u64 metadata index │ ...
//! Write      │ u64 generation │ groups: │ u16 name bytes │ name │ u64 topic id │ u64 segment │ u64 epoch │
//!            │ u8 all or none │ u32 records bytes │ records │
//! Ask        │ u32 most bytes of records in the reply │ JSON: an `BrokerRequest` │
//!
//! reply      │ u32 length of the rest │ u8 kind │ ...
//! Write      groups: │ u64 first offset │ u32 stored │ u8 rest │ (a refusal) │
//! Ask        │ u8 which answer │ its content │
//! Stopping   nothing more
//! refusal    │ u32 JSON bytes │ JSON: [kind, text] │
//! ```
//! The metadata index is the one that the sender acts on: a receiver that is behind it catches up first.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use walrus_common::platform::net::TcpStream;
use walrus_common::records::{PREFIX_BYTES, RecordFormat, Records, put_prefix, put_record};
use walrus_common::types::{Offset, SeekTo};
use walrus_metadata::state::SegmentAt;
use walrus_store::SplitPolicy;

use crate::broker::BrokerResponse;
use crate::error::{BrokerError, ErrorKind};
use crate::log::partition::reader::Read;
use crate::log::replication::messages::{put_at, take_at};

/// Kind of a request that appends records.
pub const WRITE: u8 = 1;
/// Kind of any other request.
pub const ASK: u8 = 2;
/// Kind of a reply that ends the connection: the node stops, and has not looked at what it did not answer.
pub const STOPPING: u8 = 3;
/// Longest frame that is accepted.
const FRAME_BYTES_MAX: usize = 256 << 20;

/// A request that concerns one topic and does not append to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BrokerRequest<'a> {
    /// The next record of a group; its cursor moves past it.
    Next {
        /// Name of the topic.
        topic: &'a str,
        /// Name of the group.
        group: &'a str,
    },
    /// Sets a group's cursor.
    Seek {
        /// Name of the topic.
        topic: &'a str,
        /// Name of the group.
        group: &'a str,
        /// Its new position.
        to: SeekTo,
    },
    /// Deletes a group.
    DeleteGroup {
        /// Name of the topic.
        topic: &'a str,
        /// Name of the group.
        group: &'a str,
    },
    /// Records from an offset on.
    Fetch {
        /// Name of the topic.
        topic: &'a str,
        /// Offset of the first one.
        offset: Offset,
        /// At most so many.
        max_records: u64,
        /// About so many bytes; a single record may be larger.
        max_bytes: usize,
        /// How long to wait for the first one; `None`: not at all, and a stop of the node is not waited for either.
        wait_ms: Option<u64>,
        /// How they are to be written.
        form: RecordFormat,
    },
    /// The topic's settings, segments and cursors, as JSON.
    State {
        /// Name of the topic.
        topic: &'a str,
    },
    /// The topic's groups, as JSON.
    Groups {
        /// Name of the topic.
        topic: &'a str,
    },
    /// How far groups of Kafka's consumers have read, as JSON.
    Positions {
        /// Name of the internal partition that they belong to.
        topic: &'a str,
        /// Only this one.
        group: Option<&'a str>,
    },
    /// Sets the position of a group of Kafka's consumers that has no members.
    SetPosition {
        /// Name of the internal partition that it belongs to.
        topic: &'a str,
        /// Its name.
        group: &'a str,
        /// Id of the partition that is read.
        partition_id: u64,
        /// Offset of the next record.
        offset: Offset,
    },
}

impl<'a> BrokerRequest<'a> {
    /// Which topic, or partition.
    pub fn topic(&self) -> &'a str {
        match self {
            BrokerRequest::Next { topic, .. }
            | BrokerRequest::Seek { topic, .. }
            | BrokerRequest::DeleteGroup { topic, .. }
            | BrokerRequest::Fetch { topic, .. }
            | BrokerRequest::State { topic }
            | BrokerRequest::Groups { topic }
            | BrokerRequest::Positions { topic, .. }
            | BrokerRequest::SetPosition { topic, .. } => topic,
        }
    }

    /// The same of another one.
    pub fn of<'b>(self, topic: &'b str) -> BrokerRequest<'b>
    where
        'a: 'b,
    {
        match self {
            BrokerRequest::Next { group, .. } => BrokerRequest::Next { topic, group },
            BrokerRequest::Seek { group, to, .. } => BrokerRequest::Seek { topic, group, to },
            BrokerRequest::DeleteGroup { group, .. } => BrokerRequest::DeleteGroup { topic, group },
            BrokerRequest::Fetch { offset, max_records, max_bytes, wait_ms, form, .. } => {
                BrokerRequest::Fetch { topic, offset, max_records, max_bytes, wait_ms, form }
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

/// What became of one topic's records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Written {
    /// Offset of the first of them.
    pub first_offset: Offset,
    /// How many were stored, from the front.
    pub stored: u32,
    /// What became of the others.
    pub rest: Remainder,
}

/// See [`Written`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Remainder {
    /// There are none.
    Nothing,
    /// Not stored, because the node does not lead the topic.
    NotLeader,
    /// Refused.
    Refused(BrokerError),
}

/// The records of one topic in a write.
pub struct Group<'a> {
    /// Name of the topic.
    pub topic: &'a str,
    /// The segment, in its epoch, in which they are stored or not at all.
    pub at: SegmentAt,
    /// All or none?
    pub take: SplitPolicy,
    /// The records.
    pub records: Vec<&'a [u8]>,
}

/// Adds the records of one topic to a write. They are stored in the segment `at`, or not at all.
pub fn put_group(out: &mut Vec<u8>, topic: &str, at: SegmentAt, take: SplitPolicy, records: &[&[u8]]) {
    out.put_u16_le(topic.len() as u16);
    out.put_slice(topic.as_bytes());
    put_at(out, at);
    out.put_u8(u8::from(take == SplitPolicy::AllOrNone));
    let bytes: usize = records.iter().map(|record| PREFIX_BYTES + record.len()).sum();
    out.put_u32_le(bytes as u32);
    records.iter().for_each(|record| put_record(out, record));
}

/// Takes the next group from the front of a write. `None`: the write is malformed.
pub fn take_group<'a>(body: &mut &'a [u8]) -> Option<Group<'a>> {
    let topic = take_counted(body, |body| body.try_get_u16_le().ok().map(usize::from))?;
    let at = take_at(body)?;
    let take = if body.try_get_u8().ok()? == 1 { SplitPolicy::AllOrNone } else { SplitPolicy::UpToLimit };
    let records = take_counted(body, |body| body.try_get_u32_le().ok().map(|bytes| bytes as usize))?;
    let records = Records::parse(records).ok()?.iter().collect();
    Some(Group { topic: std::str::from_utf8(topic).ok()?, at, take, records })
}

fn take_counted<'a>(body: &mut &'a [u8], count: impl FnOnce(&mut &'a [u8]) -> Option<usize>) -> Option<&'a [u8]> {
    let bytes = count(body)?;
    let (taken, rest) = body.split_at_checked(bytes)?;
    *body = rest;
    Some(taken)
}

const REST_NONE: u8 = 0;
const REST_NOT_LEADER: u8 = 1;
const REST_REFUSED: u8 = 2;

/// Adds the outcome of one group to the reply to a write.
pub fn put_written(out: &mut Vec<u8>, written: &Written) {
    out.put_u64_le(written.first_offset.0);
    out.put_u32_le(written.stored);
    match &written.rest {
        Remainder::Nothing => out.put_u8(REST_NONE),
        Remainder::NotLeader => out.put_u8(REST_NOT_LEADER),
        Remainder::Refused(rejection) => {
            out.put_u8(REST_REFUSED);
            put_error(out, rejection);
        }
    }
}

/// Reads the reply to a write. `None`: it is malformed.
pub fn take_written(mut body: Bytes) -> Option<Vec<Written>> {
    let mut all = Vec::new();
    while !body.is_empty() {
        let first_offset = Offset(body.try_get_u64_le().ok()?);
        let stored = body.try_get_u32_le().ok()?;
        let rest = match body.try_get_u8().ok()? {
            REST_NONE => Remainder::Nothing,
            REST_NOT_LEADER => Remainder::NotLeader,
            _ => Remainder::Refused(take_refusal(&mut body)?),
        };
        all.push(Written { first_offset, stored, rest });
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
const REFUSED: u8 = 7;

/// Writes the reply to an [`BrokerRequest`].
pub fn put_answer(out: &mut Vec<u8>, answer: &Result<BrokerResponse, BrokerError>) {
    match answer {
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
            read.chunks.iter().for_each(|chunk| out.put_slice(chunk));
        }
        Ok(BrokerResponse::NotLeader) => out.put_u8(NOT_LEADER),
        Ok(BrokerResponse::TooLarge { bytes }) => {
            out.put_u8(TOO_LARGE);
            out.put_u64_le(*bytes as u64);
        }
        Err(rejection) => {
            out.put_u8(REFUSED);
            put_error(out, rejection);
        }
    }
}

/// Reads the reply to an [`BrokerRequest`]. `None`: it is malformed. Records stay where they are.
pub fn take_answer(mut body: Bytes) -> Option<Result<BrokerResponse, BrokerError>> {
    let answer = match body.try_get_u8().ok()? {
        DONE => BrokerResponse::Done,
        RECORD => {
            let (partition, offset) = (body.try_get_u32_le().ok()?, Offset(body.try_get_u64_le().ok()?));
            BrokerResponse::Record { partition, offset, payload: body }
        }
        NO_RECORD => BrokerResponse::NoRecord,
        JSON => BrokerResponse::Json(body),
        RECORDS => {
            let (next_offset, count) = (Offset(body.try_get_u64_le().ok()?), body.try_get_u64_le().ok()?);
            let chunks = if body.is_empty() { Vec::new() } else { vec![body] };
            BrokerResponse::Records(Read { next_offset, count, chunks })
        }
        NOT_LEADER => BrokerResponse::NotLeader,
        TOO_LARGE => BrokerResponse::TooLarge { bytes: body.try_get_u64_le().ok()? as usize },
        REFUSED => return take_refusal(&mut body).map(Err),
        _ => return None,
    };
    Some(Ok(answer))
}

fn put_error(out: &mut Vec<u8>, rejection: &BrokerError) {
    // A kind and a text always have a form in JSON.
    let json = serde_json::to_vec(&(rejection.kind, &*rejection.text)).unwrap_or_default();
    put_prefix(out, json.len());
    out.put_slice(&json);
}

fn take_refusal(body: &mut Bytes) -> Option<BrokerError> {
    let bytes = body.try_get_u32_le().ok()? as usize;
    let json = (bytes <= body.len()).then(|| body.split_to(bytes))?;
    let (kind, text): (ErrorKind, String) = serde_json::from_slice(&json).ok()?;
    Some(BrokerError::new(kind, text))
}

/// Reads the next frame: its kind and its body. `None` at the end of the stream.
pub async fn read_frame(stream: &mut TcpStream, input: &mut BytesMut) -> std::io::Result<Option<(u8, Bytes)>> {
    loop {
        if let Some(prefix) = input.first_chunk::<PREFIX_BYTES>() {
            let length = u32::from_le_bytes(*prefix) as usize;
            if length == 0 || length > FRAME_BYTES_MAX {
                return Err(std::io::ErrorKind::InvalidData.into());
            }
            if input.len() >= PREFIX_BYTES + length {
                input.advance(PREFIX_BYTES);
                let mut body = input.split_to(length).freeze();
                return Ok(Some((body.get_u8(), body)));
            }
            input.reserve(PREFIX_BYTES + length - input.len());
        } else {
            input.reserve(64 << 10);
        }
        if stream.read_buf(input).await? == 0 {
            return Ok(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_of_writes_survive_the_wire() {
        let full = BrokerError::new(ErrorKind::DiskFull, "full");
        let all = vec![
            Written { first_offset: Offset(7), stored: 3, rest: Remainder::Nothing },
            Written { first_offset: Offset(0), stored: 0, rest: Remainder::NotLeader },
            Written { first_offset: Offset(9), stored: 1, rest: Remainder::Refused(full) },
        ];
        let mut bytes = Vec::new();
        all.iter().for_each(|written| put_written(&mut bytes, written));
        assert_eq!(take_written(bytes.into()), Some(all));
    }

    #[test]
    fn answers_survive_the_wire() {
        let read = Read { next_offset: Offset(7), count: 1, chunks: vec![Bytes::from_static(b"\x01\0\0\0a")] };
        let answers = [
            Ok(BrokerResponse::Done),
            Ok(BrokerResponse::Record { partition: 3, offset: Offset(7), payload: Bytes::from_static(b"record") }),
            Ok(BrokerResponse::NoRecord),
            Ok(BrokerResponse::Json(Bytes::from_static(b"{}"))),
            Ok(BrokerResponse::Records(read)),
            Ok(BrokerResponse::NotLeader),
            Ok(BrokerResponse::TooLarge { bytes: 1 << 40 }),
            Err(BrokerError::out_of_range(Offset(3), Offset(9))),
        ];
        for answer in answers {
            let mut bytes = Vec::new();
            put_answer(&mut bytes, &answer);
            let read = take_answer(bytes.into()).expect("it was written just now");
            assert_eq!(format!("{read:?}"), format!("{answer:?}"));
        }
    }

    #[test]
    fn a_request_survives_the_wire() {
        let ask = BrokerRequest::Seek { topic: "t", group: "g", to: SeekTo::Offset(7) };
        let json = serde_json::to_string(&ask).expect("has a form");
        assert_eq!(serde_json::from_str::<BrokerRequest<'_>>(&json).expect("is read"), ask);
    }
}
