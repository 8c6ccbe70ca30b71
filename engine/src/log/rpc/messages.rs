//! What recoveries, repairs and readers ask of other nodes, and the replies. Between nodes of one version only.
//!
//! ```text
//! frame      │ u32 length of the rest │ u8 kind │ u32 JSON bytes │ JSON: a request or a reply │ whole batches, or records ...
//! ```

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use walrus_common::records::PREFIX_BYTES;
use walrus_common::types::{Offset, SegmentUid};
use walrus_store::{Certainty, FencedReplica};

use crate::log::partition::reader::Limits;
use crate::log::replication::messages::{BadMessage, Spec, next_frame};
use crate::log::replication::quorum::Answer;

const CALL: u8 = 8;

/// What a recovery or a repair asks of another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaRequest {
    /// Are you there?
    Ping,
    /// Answer once your topics are in step with the metadata up to here.
    Follow {
        /// Index of the last entry that counts.
        index: u64,
    },
    /// Promise to refuse older epochs, and tell the lengths.
    Fence {
        /// Segments, each with the recovery's epoch and the disk that the set names.
        segments: Vec<(Spec, String)>,
    },
    /// Whole batches from an index on.
    Read {
        /// The segment.
        spec: Spec,
        /// Index of the first record that is wanted.
        from: u64,
        /// About so many bytes.
        max_bytes: usize,
    },
    /// Store the batches that follow; the epoch of the spec is the recovery's.
    #[serde(rename = "Copy")]
    WriteBatches {
        /// The segment.
        spec: Spec,
    },
    /// Records of a sealed segment, for a node that has no sound copy of it.
    Records {
        /// Id of the topic.
        #[serde(rename = "topic_id")]
        partition_id: u64,
        /// Which records, and how many.
        limits: Limits,
        /// Metadata index that the sender acts on: catch up with it first.
        index: u64,
    },
    /// How much of a sealed segment is left in your file?
    Held {
        /// The segment.
        spec: Spec,
        /// Disk that the set names.
        disk_id: String,
        /// Records that it should have.
        count: u64,
    },
    /// Requests a [`NodeReport`].
    Report,
}

/// The state of one node's replicas: see [`crate::log::in_sync`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The process that reports.
    #[serde(rename = "run_id")]
    pub incarnation_id: u64,
    /// Ids of the partitions in which the node lacks data.
    pub lagging: BTreeSet<u64>,
    /// The partitions that the node leads.
    pub led: Vec<LedPartition>,
}

/// A leader's report on one partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedPartition {
    /// The open segment.
    pub uid: SegmentUid,
    /// The first offset that is not committed.
    pub high_watermark: Offset,
    /// Node ids of the followers that lag in the open segment.
    pub lagging: Vec<u64>,
}

/// In the place of an epoch that was promised: this copy is still being read, and will be answered for.
pub const NOT_OPEN_YET: u64 = u64::MAX - 1;

/// What came of a [`ReplicaRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaResponse {
    /// Yes.
    Pong,
    /// One answer for each segment; `Err` names a newer epoch that was promised, 0, or [`NOT_OPEN_YET`].
    Fenced(Vec<Result<FenceReply, u64>>),
    /// The batches follow; the numbers are their first index and the one after the last.
    Batches {
        /// Index of the first record.
        base_index: u64,
        /// Index after the last.
        end_index: u64,
    },
    /// Stored up to here, in the segment's tier.
    Stored {
        /// First index that is not stored.
        stored: u64,
        /// Bytes of the file.
        bytes: u64,
        /// Disk on which it is.
        disk_id: String,
    },
    /// The records follow.
    Records {
        /// Offset after the last one.
        next_offset: Offset,
        /// How many.
        count: u64,
    },
    /// The records are larger than the reply may be.
    TooLarge {
        /// Their bytes.
        bytes: usize,
    },
    /// So many records, from the first one on; none if it is another disk than the one that was meant.
    Held(u64),
    /// The response to [`ReplicaRequest::Report`].
    Report(NodeReport),
    /// It could not be done.
    Failed {
        /// Why.
        reason: String,
    },
}

/// An [`Answer`] as it is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FenceReply {
    /// It never acknowledged more than this.
    Exact {
        /// Records.
        length: u64,
        /// Bytes of the file.
        bytes: u64,
    },
    /// It has this much and may have had more.
    AtLeast {
        /// Records.
        length: u64,
        /// Bytes of the file.
        bytes: u64,
    },
    /// Another disk than the one that was meant.
    Unknown,
}

impl From<Answer> for FenceReply {
    fn from(answer: Answer) -> Self {
        match answer {
            Answer::Holds(FencedReplica { length, bytes, certainty: Certainty::Exact }) => {
                FenceReply::Exact { length, bytes }
            }
            Answer::Holds(FencedReplica { length, bytes, certainty: Certainty::AtLeast }) => {
                FenceReply::AtLeast { length, bytes }
            }
            Answer::Unknown => FenceReply::Unknown,
        }
    }
}

impl From<FenceReply> for Answer {
    fn from(reply: FenceReply) -> Self {
        match reply {
            FenceReply::Exact { length, bytes } => {
                Answer::Holds(FencedReplica { length, bytes, certainty: Certainty::Exact })
            }
            FenceReply::AtLeast { length, bytes } => {
                Answer::Holds(FencedReplica { length, bytes, certainty: Certainty::AtLeast })
            }
            FenceReply::Unknown => Answer::Unknown,
        }
    }
}

/// Writes a call, or the reply to one, with the batches behind it.
pub fn encode_call(call: &impl Serialize, batches: &[u8]) -> Vec<u8> {
    // Plain data with string keys: it always has a JSON form.
    let json = serde_json::to_vec(call).unwrap_or_default();
    let mut out = Vec::with_capacity(PREFIX_BYTES + 5 + json.len() + batches.len());
    out.put_u32_le((5 + json.len() + batches.len()) as u32);
    out.put_u8(CALL);
    out.put_u32_le(json.len() as u32);
    out.put_slice(&json);
    out.put_slice(batches);
    out
}

/// The next call or reply, and the batches behind it. `None`: it is not complete yet.
pub fn next_call<T: for<'a> Deserialize<'a>>(input: &mut BytesMut) -> Result<Option<(T, Bytes)>, BadMessage> {
    let Some((kind, mut body)) = next_frame(input)? else { return Ok(None) };
    let json_bytes = body.try_get_u32_le().map_err(|_| BadMessage)? as usize;
    if kind != CALL || json_bytes > body.len() {
        return Err(BadMessage);
    }
    let json = body.split_to(json_bytes);
    serde_json::from_slice(&json).map(|call| Some((call, body))).map_err(|_| BadMessage)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_carry_their_batches() {
        let call = ReplicaResponse::Batches { base_index: 3, end_index: 9 };
        let mut input = BytesMut::from(&encode_call(&call, b"batches")[..]);
        let (found, batches) = next_call::<ReplicaResponse>(&mut input).expect("sound").expect("whole");
        assert_eq!((found, &batches[..]), (call, &b"batches"[..]));
    }
}
