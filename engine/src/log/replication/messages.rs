//! What the nodes say to each other on data connections. Between nodes of one version only.
//!
//! The first byte of a connection says what it is for. On a replication stream
//! everything after it comes in frames:
//!
//! ```text
//! frame      │ u32 length of the rest │ u8 kind │ ...
//! Open       JSON: a segment that this leader writes; answered by Position unless `from` fits
//! Append     │ topic id │ number │ epoch │ committed │ whole batches as they lie ...
//! Commit     │ topic id │ number │ epoch │ committed │
//! Whole      │ topic id │ number │ epoch │ length │ token │   clears a doubt
//! Stored     │ topic id │ number │ epoch │ stored │           cumulative
//! Position   │ topic id │ number │ epoch │ next │ token │     send from `next` on; token ≠ 0: in doubt
//! Refused    │ topic id │ number │ epoch │ promised │
//! Later      │ topic id │ number │ epoch │ 0 │            the copy cannot be opened now: ask again
//! Ping       nothing: is the stream alive? The same comes back.
//! ```
//! Numbers are little-endian, eight bytes each.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use walrus_common::records::PREFIX_BYTES;
use walrus_common::types::{Durability, SegmentUid};
use walrus_metadata::state::{Replica, SegmentAt};
use walrus_store::SegmentSpec;

use crate::config::CLIENT_FRAME_BYTES_MAX;

/// Bytes of an `Append` before its batches, length and kind included.
pub const APPEND_HEAD_BYTES: usize = PREFIX_BYTES + 1 + 4 * 8;
/// Longest frame that is taken.
const FRAME_BYTES_MAX: usize = 256 << 20;
// A client's longest request may become a batch, which every node must be able to send and take.
const _: () = assert!(CLIENT_FRAME_BYTES_MAX <= FRAME_BYTES_MAX / 2);

/// What a data connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Purpose {
    /// The leader's batches to a replica, and the acknowledgements back.
    Replicate = b'R',
    /// Requests of recoveries and repairs.
    Call = b'C',
    /// Requests of clients that another node passes on.
    Forward = b'F',
}

impl Purpose {
    /// Of the first byte.
    pub fn from_byte(byte: u8) -> Option<Self> {
        [Purpose::Replicate, Purpose::Call, Purpose::Forward].into_iter().find(|purpose| *purpose as u8 == byte)
    }
}

/// Bytes that are no message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed message from another node")]
pub struct BadMessage;

/// A segment as its leader announces it to a replica, whose metadata may not show it yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Open {
    /// The segment.
    pub spec: Spec,
    /// Its set.
    pub replicas: Vec<Replica>,
    /// Index of the first record that will be sent; `None`: tell me where you are.
    pub from: Option<u64>,
}

/// A [`SegmentSpec`] as it is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    uid: SegmentUid,
    epoch: u64,
    #[serde(rename = "tier")]
    durability: Durability,
    segment_entries: u64,
    segment_bytes: u64,
}

impl From<SegmentSpec> for Spec {
    fn from(spec: SegmentSpec) -> Self {
        let SegmentSpec { uid, epoch, durability, segment_entries, segment_bytes } = spec;
        Spec { uid, epoch, durability, segment_entries, segment_bytes }
    }
}

impl From<Spec> for SegmentSpec {
    fn from(spec: Spec) -> Self {
        let Spec { uid, epoch, durability, segment_entries, segment_bytes } = spec;
        SegmentSpec { uid, epoch, durability, segment_entries, segment_bytes }
    }
}

/// One message of a replication stream. `Append` borrows nothing: its batches share the read buffer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// See the drawing above.
    Open(Open),
    /// Batches, and how far the segment is committed.
    Append {
        /// Segment and the leader's epoch.
        at: SegmentAt,
        /// The leader's committed tail.
        committed: u64,
        /// Whole batches.
        batches: Bytes,
    },
    /// How far the segment is committed.
    Commit {
        /// Segment and the leader's epoch.
        at: SegmentAt,
        /// The leader's committed tail.
        committed: u64,
    },
    /// Everything that was ever assigned has been sent; a copy that holds it is no longer in doubt.
    Whole {
        /// Segment and the leader's epoch.
        at: SegmentAt,
        /// Everything that was assigned.
        length: u64,
        /// As in the `Position` that told of the doubt.
        token: u64,
    },
    /// Stored in the segment's tier, from the first record on.
    Stored {
        /// Segment and the leader's epoch.
        at: SegmentAt,
        /// First index that is not stored.
        stored: u64,
    },
    /// Where the replica is.
    Position {
        /// Segment and the leader's epoch.
        at: SegmentAt,
        /// The index that is to be sent next; everything before it is stored.
        next: u64,
        /// Not 0: the copy is in doubt, in this run of the replica.
        token: u64,
    },
    /// Is the stream alive? The same comes back.
    Ping,
    /// The replica takes nothing of this epoch (any more).
    Refused {
        /// Segment and the leader's epoch.
        at: SegmentAt,
        /// What it has promised, 0 if it refuses for another reason.
        promised: u64,
    },
    /// The replica cannot open its copy now. It may be able to soon.
    Later {
        /// Segment and the leader's epoch.
        at: SegmentAt,
    },
}

const OPEN: u8 = 1;
const APPEND: u8 = 2;
const COMMIT: u8 = 3;
const WHOLE: u8 = 4;
const STORED: u8 = 5;
const POSITION: u8 = 6;
const REFUSED: u8 = 7;
const PING: u8 = 9;
const LATER: u8 = 10;

impl Message {
    /// Writes the message as one frame.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Message::Open(open) => {
                // Plain data with string keys: it always has a JSON form.
                let json = serde_json::to_vec(open).unwrap_or_default();
                out.put_u32_le(1 + json.len() as u32);
                out.put_u8(OPEN);
                out.put_slice(&json);
            }
            Message::Append { at, committed, batches } => {
                out.put_slice(&append_head(*at, *committed, batches.len()));
                out.put_slice(batches);
            }
            Message::Ping => {
                out.put_u32_le(1);
                out.put_u8(PING);
            }
            Message::Commit { at, committed } => put_numbers(out, COMMIT, *at, &[*committed]),
            Message::Whole { at, length, token } => put_numbers(out, WHOLE, *at, &[*length, *token]),
            Message::Stored { at, stored } => put_numbers(out, STORED, *at, &[*stored]),
            Message::Position { at, next, token } => put_numbers(out, POSITION, *at, &[*next, *token]),
            Message::Refused { at, promised } => put_numbers(out, REFUSED, *at, &[*promised]),
            Message::Later { at } => put_numbers(out, LATER, *at, &[0]),
        }
    }

    fn decode(kind: u8, mut body: Bytes) -> Result<Self, BadMessage> {
        if kind == OPEN {
            return serde_json::from_slice(&body).map(Message::Open).map_err(|_| BadMessage);
        }
        if kind == PING {
            return Ok(Message::Ping);
        }
        let at = take_at(&mut body).ok_or(BadMessage)?;
        let first = number(&mut body)?;
        Ok(match kind {
            APPEND => Message::Append { at, committed: first, batches: body },
            COMMIT => Message::Commit { at, committed: first },
            WHOLE => Message::Whole { at, length: first, token: number(&mut body)? },
            STORED => Message::Stored { at, stored: first },
            POSITION => Message::Position { at, next: first, token: number(&mut body)? },
            REFUSED => Message::Refused { at, promised: first },
            LATER => Message::Later { at },
            _ => return Err(BadMessage),
        })
    }
}

/// Head of an `Append` with `batches_bytes` of batches behind it.
pub fn append_head(at: SegmentAt, committed: u64, batches_bytes: usize) -> [u8; APPEND_HEAD_BYTES] {
    let mut head = [0; APPEND_HEAD_BYTES];
    let mut out = &mut head[..];
    out.put_u32_le((APPEND_HEAD_BYTES - PREFIX_BYTES + batches_bytes) as u32);
    out.put_u8(APPEND);
    put_at(&mut out, at);
    out.put_u64_le(committed);
    head
}

/// Writes what a message is about: segment and epoch.
pub fn put_at(out: &mut impl BufMut, at: SegmentAt) {
    out.put_u64_le(at.uid.partition_id);
    out.put_u64_le(at.uid.number);
    out.put_u64_le(at.epoch);
}

/// What [`put_at`] wrote.
pub fn take_at(body: &mut impl Buf) -> Option<SegmentAt> {
    let mut number = || body.try_get_u64_le().ok();
    let uid = SegmentUid { partition_id: number()?, number: number()? };
    Some(SegmentAt { uid, epoch: number()? })
}

fn put_numbers(out: &mut Vec<u8>, kind: u8, at: SegmentAt, numbers: &[u64]) {
    out.put_u32_le(1 + 8 * (3 + numbers.len() as u32));
    out.put_u8(kind);
    put_at(out, at);
    numbers.iter().for_each(|number| out.put_u64_le(*number));
}

fn number(body: &mut Bytes) -> Result<u64, BadMessage> {
    body.try_get_u64_le().map_err(|_| BadMessage)
}

/// Cuts the next frame off the front of what was read. `None`: it is not complete yet.
pub fn next_frame(input: &mut BytesMut) -> Result<Option<(u8, Bytes)>, BadMessage> {
    let Some(prefix) = input.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
    let length = u32::from_le_bytes(*prefix) as usize;
    if length == 0 || length > FRAME_BYTES_MAX {
        return Err(BadMessage);
    }
    if input.len() < PREFIX_BYTES + length {
        // Room for all of it at once, so that a large frame is not moved again and again.
        input.reserve(PREFIX_BYTES + length - input.len());
        return Ok(None);
    }
    input.advance(PREFIX_BYTES);
    let mut body = input.split_to(length).freeze();
    let kind = body.get_u8();
    Ok(Some((kind, body)))
}

/// The next message of a replication stream.
pub fn next_message(input: &mut BytesMut) -> Result<Option<Message>, BadMessage> {
    match next_frame(input)? {
        Some((kind, body)) => Message::decode(kind, body).map(Some),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(partition_id: u64, number: u64, epoch: u64) -> SegmentAt {
        SegmentAt { uid: SegmentUid { partition_id, number }, epoch }
    }

    proptest! {
        #[test]
        fn messages_survive_the_wire_however_they_are_cut(
            a: u64, b: u64, c: u64, d: u64, e: u64, batches in proptest::collection::vec(any::<u8>(), 0..50), step in 1usize..40,
        ) {
            let at = at(a, b, c);
            let spec = Spec { uid: at.uid, epoch: c, durability: Durability::Synced, segment_entries: d, segment_bytes: e };
            let replicas = vec![Replica { node_id: d, disk_id: "disk".into() }];
            let messages = [
                Message::Open(Open { spec, replicas, from: Some(e) }),
                Message::Append { at, committed: d, batches: batches.into() },
                Message::Ping,
                Message::Commit { at, committed: d },
                Message::Whole { at, length: d, token: e },
                Message::Stored { at, stored: d },
                Message::Position { at, next: d, token: e },
                Message::Refused { at, promised: d },
            ];
            let mut bytes = Vec::new();
            messages.iter().for_each(|message| message.encode(&mut bytes));
            let (mut input, mut found) = (BytesMut::new(), Vec::new());
            for piece in bytes.chunks(step) {
                input.extend_from_slice(piece);
                while let Some(message) = next_message(&mut input).expect("whole messages") {
                    found.push(message);
                }
            }
            prop_assert_eq!(&found[..], &messages[..]);
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = next_message(&mut BytesMut::from(&bytes[..]));
        }
    }
}
