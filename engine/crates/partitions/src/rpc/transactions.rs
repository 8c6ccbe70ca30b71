//! The requests about transactions that a partition's leader serves for other nodes.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use walrus_common::types::{Offset, PartitionId};
use walrus_peer::service::{Purpose, Service};

use crate::transaction_hooks::MarkerRequest;

/// Timeout for a response.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// A request to a partition's leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) enum Request {
    /// Writes markers, and waits until they are committed.
    Markers(Vec<MarkerRequest>),
    /// Asks for the outcomes of the records in `from..to`.
    Outcomes {
        partition_id: PartitionId,
        from: Offset,
        to: Offset,
        /// The sender's applied metadata index. The receiver catches up to it first.
        index: u64,
        /// The request fails unless the receiver's chain has had as many swaps.
        swaps: u64,
    },
}

/// The response to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) enum Response {
    /// Whether each marker is committed.
    Markers(Vec<bool>),
    Outcomes(Outcomes),
    /// The request failed, and may be retried.
    Unavailable,
}

impl Service for Request {
    const PURPOSE: Purpose = Purpose::Markers;
    type Response = Response;

    fn timeout(&self) -> Duration {
        CALL_TIMEOUT
    }
}

/// An aborted transaction: the transactional batches of its producer in `first_offset..end`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Aborted {
    pub producer_id: i64,
    /// The first offset of the transaction, or of its part in the first segment that was looked up.
    pub first_offset: Offset,
    /// The offset of the marker, or of the gap that takes its place.
    pub end: Offset,
}

/// The outcomes of the transactions in a range of offsets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Outcomes {
    /// Consumers may be given the records of the range below this offset.
    pub stable_end: Offset,
    /// The aborted transactions among those records, ordered by first offset. None ends before the range, and none is
    /// listed twice: either would make Kafka clients drop committed records.
    pub aborted: Vec<Aborted>,
}

impl Outcomes {
    /// Returns true if the producer's transactional batch at `offset` is aborted.
    pub fn is_aborted(&self, producer_id: i64, offset: Offset) -> bool {
        let begun = &self.aborted[..self.aborted.partition_point(|aborted| aborted.first_offset <= offset)];
        begun.iter().rfind(|aborted| aborted.producer_id == producer_id).is_some_and(|aborted| offset < aborted.end)
    }
}
