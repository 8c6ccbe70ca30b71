//! The messages that carry a Kafka producer's batches to their leader. Any change to them needs a new feature level.
//!
//! ```text
//! PRODUCE    │ u64 generation │ u32 JSON bytes │ JSON: a `ForwardedProduce` │ its batches, one after the other │
//! response   │ JSON: a `BatchOutcome` for each batch │
//! ```

use bytes::Buf;
use serde::{Deserialize, Serialize};
use walrus_common::types::Offset;
use walrus_metadata::state::SegmentAt;

/// The part of a `Produce` request whose partitions one node leads. The sender has authorized and validated it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForwardedProduce {
    /// The version of the client's request.
    pub version: i16,
    /// False if the producer waives `min.insync.replicas`.
    pub acks_all: bool,
    pub transactional_id: Option<String>,
    /// The user who sent the request, or `None` in open mode.
    pub user: Option<String>,
    /// At most one for each partition. Otherwise the first could be turned away, and a later one be stored.
    pub batches: Vec<ForwardedBatch>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForwardedBatch {
    pub partition: String,
    /// The target segment and epoch. The batch is stored there or not at all.
    pub at: SegmentAt,
    /// See [`walrus_partitions::append::BatchOptions::is_behind`].
    pub is_behind: bool,
    pub bytes: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum BatchOutcome {
    /// The batch is committed, by this request or by an earlier one.
    Stored {
        base_offset: Offset,
        /// The timestamp that the records were given, or −1 if they keep the producer's.
        append_time_ms: i64,
    },
    /// The batch was not appended, because its target is not open on that node. The sender may try again.
    NotLeader,
    /// The Kafka error code for the client. The batch may have been stored, so only the client may send it again.
    Rejected { code: i16, message: Option<String> },
}

/// Decodes a request after its generation, and returns it with its batches. Returns `None` if it is malformed.
pub fn take_produce(mut body: &[u8]) -> Option<(ForwardedProduce, Vec<&[u8]>)> {
    let json_bytes = body.try_get_u32_le().ok()? as usize;
    let produce: ForwardedProduce = serde_json::from_slice(body.split_off(..json_bytes)?).ok()?;
    let batches = produce.batches.iter().map(|batch| body.split_off(..batch.bytes)).collect::<Option<_>>()?;
    body.is_empty().then_some((produce, batches))
}
