//! The wire format of replication streams. Any change to it needs a new feature level.
//!
//! After the byte that gives its [purpose](walrus_peer::service::Purpose), a replication stream carries frames:
//!
//! ```text
//! frame        │ u32 length of the rest │ u8 kind │ ...
//! Open         JSON: announces a segment; the follower replies with Position unless `from` matches
//! Append       │ partition id │ number │ epoch │ committed │ whole batches, verbatim ...
//! Commit       │ partition id │ number │ epoch │ committed │
//! ClearSuspect │ partition id │ number │ epoch │ length │ token │
//! Stored       │ partition id │ number │ epoch │ stored │           cumulative acknowledgement; 0: a heartbeat
//! Position     │ partition id │ number │ epoch │ next │ token │     resume at `next`; token ≠ 0: suspect
//! Rejected     │ partition id │ number │ epoch │ fence epoch │
//! Later        │ partition id │ number │ epoch │ 0 │                transient failure: send Open again
//! HasConsumers │ partition id │ number │ epoch │ 0 │                do not delay this segment
//! Ping         no body; the follower echoes it
//! ```
//! The fields of a body are little-endian `u64` values.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use walrus_common::records::PREFIX_BYTES;
use walrus_common::types::{Durability, Epoch, PartitionId, SegmentUid};
use walrus_config::CLIENT_FRAME_BYTES_MAX;
use walrus_metadata::state::{Replica, SegmentAt};
use walrus_peer::frame::{BadMessage, FRAME_BYTES_MAX, next_frame};
use walrus_store::Fsync;
use walrus_store::SegmentSpec;

/// Size of an `Append` header, including the length and kind.
pub(crate) const APPEND_HEAD_BYTES: usize = PREFIX_BYTES + 1 + 4 * 8;
// The largest client request can become one batch, which must fit in a frame.
const _: () = assert!(CLIENT_FRAME_BYTES_MAX <= FRAME_BYTES_MAX / 2);

/// The leader's announcement of a segment. The follower's metadata may not show the segment yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) struct Open {
    pub spec: Spec,
    pub replicas: Vec<Replica>,
    /// Index of the first record that will be sent, or `None` to request the follower's position.
    pub from: Option<u64>,
}

/// The wire form of a [`SegmentSpec`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Spec {
    uid: SegmentUid,
    epoch: Epoch,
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

/// A message on a replication stream. `at` identifies the segment and the leader's epoch. The batches of an `Append`
/// share the read buffer.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) enum Message {
    /// Leader to follower: starts or resumes the replication of a segment.
    Open(Open),
    /// Leader to follower: batches to store.
    Append {
        at: SegmentAt,
        /// The high watermark, as an index into the segment.
        committed: u64,
        batches: Bytes,
        /// Whether the follower must fsync them before it reports them as stored.
        fsync: Fsync,
    },
    /// Leader to follower: a new high watermark, when no batch carries it.
    Commit { at: SegmentAt, committed: u64 },
    /// Leader to follower: a suspect replica with `length` records holds all that it could have acknowledged.
    ClearSuspect {
        at: SegmentAt,
        length: u64,
        /// The token from the follower's `Position`.
        token: u64,
    },
    /// Follower to leader: a cumulative acknowledgement of records stored with the segment's durability.
    Stored {
        at: SegmentAt,
        /// The follower's local end.
        stored: u64,
    },
    /// Follower to leader: where to resume sending.
    Position {
        at: SegmentAt,
        /// Index of the first record that the follower has not received.
        next: u64,
        /// The follower's incarnation id if its replica is suspect, or 0.
        token: u64,
    },
    /// A keepalive, which the follower echoes.
    Ping,
    /// Follower to leader: no further batches of this epoch are accepted.
    Rejected {
        at: SegmentAt,
        /// The follower's fence epoch, or [`Epoch::NONE`] if the rejection has another cause.
        fence_epoch: Epoch,
    },
    /// Follower to leader: the replica is temporarily unavailable, so retry later.
    Later { at: SegmentAt },
    /// Follower to leader: consumers read this replica, so its batches and high watermarks must not be delayed.
    HasConsumers { at: SegmentAt },
}

const OPEN: u8 = 1;
const APPEND: u8 = 2;
const COMMIT: u8 = 3;
const CLEAR_SUSPECT: u8 = 4;
const STORED: u8 = 5;
const POSITION: u8 = 6;
const REJECTED: u8 = 7;
const PING: u8 = 9;
const LATER: u8 = 10;
const HAS_CONSUMERS: u8 = 11;
const APPEND_DEFERRED: u8 = 12;

impl Message {
    /// Returns the segment that the message concerns, if any.
    pub(super) fn segment(&self) -> Option<SegmentUid> {
        match self {
            Message::Open(open) => Some(open.spec.uid),
            Message::Append { at, .. }
            | Message::Commit { at, .. }
            | Message::ClearSuspect { at, .. }
            | Message::Stored { at, .. }
            | Message::Position { at, .. }
            | Message::Rejected { at, .. }
            | Message::Later { at }
            | Message::HasConsumers { at } => Some(at.uid),
            Message::Ping => None,
        }
    }

    /// Writes the message as one frame.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Message::Open(open) => {
                // Serializing plain data with string keys cannot fail.
                let json = serde_json::to_vec(open).unwrap_or_default();
                out.put_u32_le(1 + json.len() as u32);
                out.put_u8(OPEN);
                out.put_slice(&json);
            }
            Message::Append { at, committed, batches, fsync } => {
                out.put_slice(&append_head(*at, *committed, batches.len(), *fsync));
                out.put_slice(batches);
            }
            Message::Ping => {
                out.put_u32_le(1);
                out.put_u8(PING);
            }
            Message::Commit { at, committed } => put_numbers(out, COMMIT, *at, &[*committed]),
            Message::ClearSuspect { at, length, token } => put_numbers(out, CLEAR_SUSPECT, *at, &[*length, *token]),
            Message::Stored { at, stored } => put_numbers(out, STORED, *at, &[*stored]),
            Message::Position { at, next, token } => put_numbers(out, POSITION, *at, &[*next, *token]),
            Message::Rejected { at, fence_epoch } => put_numbers(out, REJECTED, *at, &[fence_epoch.0]),
            Message::Later { at } => put_numbers(out, LATER, *at, &[0]),
            Message::HasConsumers { at } => put_numbers(out, HAS_CONSUMERS, *at, &[0]),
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
            APPEND => Message::Append { at, committed: first, batches: body, fsync: Fsync::Required },
            APPEND_DEFERRED => Message::Append { at, committed: first, batches: body, fsync: Fsync::Deferred },
            COMMIT => Message::Commit { at, committed: first },
            CLEAR_SUSPECT => Message::ClearSuspect { at, length: first, token: number(&mut body)? },
            STORED => Message::Stored { at, stored: first },
            POSITION => Message::Position { at, next: first, token: number(&mut body)? },
            REJECTED => Message::Rejected { at, fence_epoch: Epoch(first) },
            LATER => Message::Later { at },
            HAS_CONSUMERS => Message::HasConsumers { at },
            _ => return Err(BadMessage),
        })
    }
}

/// Encodes the header of an `Append` that is followed by `batches_bytes` of batches.
pub(crate) fn append_head(
    at: SegmentAt,
    committed: u64,
    batches_bytes: usize,
    fsync: Fsync,
) -> [u8; APPEND_HEAD_BYTES] {
    let mut head = [0; APPEND_HEAD_BYTES];
    let mut out = &mut head[..];
    out.put_u32_le((APPEND_HEAD_BYTES - PREFIX_BYTES + batches_bytes) as u32);
    out.put_u8(if fsync == Fsync::Deferred { APPEND_DEFERRED } else { APPEND });
    put_at(&mut out, at);
    out.put_u64_le(committed);
    head
}

/// Encodes a segment id and epoch.
pub fn put_at(out: &mut impl BufMut, at: SegmentAt) {
    out.put_u64_le(at.uid.partition_id.0);
    out.put_u64_le(at.uid.number);
    out.put_u64_le(at.epoch.0);
}

/// Decodes what [`put_at`] wrote.
pub fn take_at(body: &mut impl Buf) -> Option<SegmentAt> {
    let mut number = || body.try_get_u64_le().ok();
    let uid = SegmentUid { partition_id: PartitionId(number()?), number: number()? };
    Some(SegmentAt { uid, epoch: Epoch(number()?) })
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

/// Decodes the next message from `input`. Returns `None` if it is incomplete.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) fn next_message(input: &mut BytesMut) -> Result<Option<Message>, BadMessage> {
    match next_frame(input)? {
        Some((kind, body)) => Message::decode(kind, body).map(Some),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use walrus_common::types::NodeId;

    use super::*;

    fn at(partition_id: PartitionId, number: u64, epoch: Epoch) -> SegmentAt {
        SegmentAt { uid: SegmentUid { partition_id, number }, epoch }
    }

    proptest! {
        #[test]
        fn messages_round_trip_however_the_stream_is_split(
            a: u64, b: u64, c: u64, d: u64, e: u64,
            batches in proptest::collection::vec(any::<u8>(), 0..50), step in 1usize..40,
        ) {
            let at = at(PartitionId(a), b, Epoch(c));
            let durability = Durability::Synced;
            let spec = Spec { uid: at.uid, epoch: at.epoch, durability, segment_entries: d, segment_bytes: e };
            let replicas = vec![Replica { node_id: NodeId(d), disk_id: "disk".into() }];
            let messages = [
                Message::Open(Open { spec, replicas, from: Some(e) }),
                Message::Append { at, committed: d, batches: batches.into(), fsync: [Fsync::Required, Fsync::Deferred][d as usize % 2] },
                Message::Ping,
                Message::Commit { at, committed: d },
                Message::ClearSuspect { at, length: d, token: e },
                Message::Stored { at, stored: d },
                Message::Position { at, next: d, token: e },
                Message::Rejected { at, fence_epoch: Epoch(d) },
            ];
            let mut bytes = Vec::new();
            messages.iter().for_each(|message| message.encode(&mut bytes));
            let (mut input, mut found) = (BytesMut::new(), Vec::new());
            for piece in bytes.chunks(step) {
                input.extend_from_slice(piece);
                while let Some(message) = next_message(&mut input).expect("valid messages") {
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
