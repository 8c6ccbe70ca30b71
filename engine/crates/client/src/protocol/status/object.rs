//! The reply to `CLUSTER repair`.

use serde::{Deserialize, Serialize};
use walrus_common::counts::Loss;
use walrus_common::types::Offset;

/// What a node has found in one object of the bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifiedObject {
    /// The result.
    pub state: ObjectState,
    /// The offset after the object's last record.
    pub next_offset: Offset,
    /// What is or was wrong with the object, with its key.
    pub error: Option<String>,
    /// The evicted records that it has lost.
    pub lost: Vec<Loss>,
}

/// The state of an object after its verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ObjectState {
    /// It has no damage besides the gaps that were known.
    Intact,
    /// Only its index is damaged, so that a node has to scan it first.
    Readable,
    /// It was damaged, and has been uploaded again from a replica.
    Replaced,
    /// Its lost records have become a gap.
    GivenUp,
    /// It has lost records, and nothing was changed.
    Damaged,
}
