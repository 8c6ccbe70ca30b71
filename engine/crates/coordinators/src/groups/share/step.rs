//! The request with which a node acknowledges and acquires records for one of its clients.

use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use walrus_common::level::is_default;
use walrus_common::types::{Offset, PartitionId};

/// The client id of the members that are connections of the text protocol.
pub const TEXT_CLIENT_ID: &str = "text";

/// Identifies the step that took a lock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Token {
    /// The random id of the share session.
    pub session: u64,
    /// Counts the session's steps. A step that is sent again gets a new number.
    pub request: u64,
}

/// What a member says about records that it holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AckType {
    /// They are processed.
    Accept,
    /// They should be delivered again.
    Release,
    /// They cannot be processed.
    Reject,
    /// Their locks should start again.
    Renew,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ack {
    pub offsets: Range<Offset>,
    pub kind: AckType,
}

/// The reason why none of a partition's acknowledgements was applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AckError {
    #[error("the member does not hold offset {0}; its lock may have expired. Nothing was acknowledged")]
    NotHeld(Offset),
    #[error("the group has share.renew.acknowledge.enable=false. Nothing was acknowledged")]
    RenewDisabled,
}

/// A partition's offsets according to its leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Bounds {
    pub log_start: Offset,
    pub last_stable: Offset,
    pub high_watermark: Offset,
}

impl Bounds {
    /// Returns the end of the records that a group may receive.
    pub fn end(self, reads_committed: bool) -> Offset {
        if reads_committed { self.last_stable } else { self.high_watermark }
    }
}

/// A request from a node to a share group's coordinator, on behalf of one share session. The coordinator applies it
/// with one commit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step {
    pub group: String,
    pub member: String,
    pub token: Token,
    /// Earlier requests of the session whose records, from [`PartitionStep::sent_end`] on, never went to the client.
    /// The coordinator unlocks those records and does not count their deliveries. If this step is a retry, the earlier
    /// requests may already have applied its acknowledgements.
    pub returned: Range<u64>,
    /// The session has ended, so its remaining locks are released.
    pub closes: bool,
    /// Maximum number of offsets to lock. The first partitions are preferred.
    pub max_records: u64,
    /// No partition may occur twice.
    pub partitions: Vec<(PartitionId, PartitionStep)>,
}

impl Step {
    /// Returns true if a node has made the member's id for a text client. Only the id tells, because a connection that
    /// repeats an acknowledgement need not have joined the group.
    pub(super) fn is_of_text_client(&self) -> bool {
        self.member
            .rsplit_once('-')
            .is_some_and(|(client_id, random)| client_id == TEXT_CLIENT_ID && random.len() == 16)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PartitionStep {
    /// See [`Step::returned`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub sent_end: Offset,
    /// Offsets without a record for the group: markers, aborted and compacted records, and gaps. Ascending.
    #[serde(default, skip_serializing_if = "is_default")]
    pub skipped: Vec<Range<Offset>>,
    /// Ascending, and without overlaps.
    #[serde(default, skip_serializing_if = "is_default")]
    pub acks: Vec<Ack>,
    /// `None` if the node has not reached the leader.
    pub bounds: Option<Bounds>,
    /// The client wants records of this partition.
    pub acquires: bool,
}

/// Consecutive offsets with the same delivery count.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Acquired {
    pub offsets: Range<Offset>,
    /// 1 for the first delivery.
    pub deliveries: u16,
}

impl Acquired {
    /// Appends to an ascending list, and extends its last element if possible.
    pub fn append_to(self, list: &mut Vec<Acquired>) {
        match list.last_mut() {
            Some(last) if last.offsets.end == self.offsets.start && last.deliveries == self.deliveries => {
                last.offsets.end = self.offsets.end;
            }
            _ => list.push(self),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StepReply {
    /// Only members acquire records. A former member may still acknowledge those that it holds.
    pub is_member: bool,
    pub lock_duration: Duration,
    pub reads_committed: bool,
    /// In the order of the request.
    pub partitions: Vec<PartitionReply>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PartitionReply {
    pub ack_error: Option<AckError>,
    /// The offsets that the step has locked, ascending.
    pub acquired: Vec<Acquired>,
    /// The session holds a lock in this partition.
    pub has_locks: bool,
    /// Number of offsets that further steps with the same bounds could lock.
    pub available: u64,
    /// Time until the next lock or backoff ends.
    pub next_timeout: Option<Duration>,
}
