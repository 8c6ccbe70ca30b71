//! Why segments are recovered, and why partitions get another leader.

use serde::{Deserialize, Serialize};

/// Why the recovery of an open segment has begun. It is part of a metadata command, so a new variant needs a new
/// feature level.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoveryCause {
    /// The leader has stopped renewing its lease, or is denied one.
    ExpiredLease,
    /// The leader has started again without sealing the segment.
    Restart,
    /// The leader runs, but failed to commit the last records.
    StalledCommit,
    /// The leader has given up all its segments, because its disk or its threads are stuck.
    StalledNode,
    /// The leader failed to open or to write the segment.
    FailedWrite,
    /// The command was written at feature level 6, which names no cause.
    #[default]
    Unknown,
}

impl RecoveryCause {
    pub const ALL: [Self; 6] =
        [Self::ExpiredLease, Self::Restart, Self::StalledCommit, Self::StalledNode, Self::FailedWrite, Self::Unknown];

    /// Returns the name that the JSON and the metrics have.
    pub fn name(self) -> &'static str {
        match self {
            Self::ExpiredLease => "expired_lease",
            Self::Restart => "restart",
            Self::StalledCommit => "stalled_commit",
            Self::StalledNode => "stalled_node",
            Self::FailedWrite => "failed_write",
            Self::Unknown => "unknown",
        }
    }
}

/// Why a partition's next segment has another leader than its last one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeaderChangeCause {
    /// The last segment was recovered.
    Failover,
    /// The former leader is stopping, or has stalled, and has sealed the segment itself.
    StepDown,
    /// The former leader is being removed from the cluster.
    Decommission,
    /// The topic changes its leader with every segment.
    Rotation,
    /// A [handover](crate::types::HandoverCause) has asked for it, or the former leader had no room.
    Placement,
}

impl LeaderChangeCause {
    pub const ALL: [Self; 5] = [Self::Failover, Self::StepDown, Self::Decommission, Self::Rotation, Self::Placement];

    /// Returns the name that the JSON and the metrics have.
    pub fn name(self) -> &'static str {
        match self {
            Self::Failover => "failover",
            Self::StepDown => "step_down",
            Self::Decommission => "decommission",
            Self::Rotation => "rotation",
            Self::Placement => "placement",
        }
    }
}
