//! The timeouts that detect failed nodes, and the configuration of openraft that follows from them.

use std::time::Duration;

use openraft::SnapshotPolicy;
use walrus_metadata::state::DEFAULT_LEASE_LENGTH;

/// Raft heartbeat interval. It is capped at an eighth of the election timeout.
const HEARTBEAT_MS: u64 = 75;

/// The timeouts that detect failed nodes, before any [backoff](walrus_peer::backoff). Nodes may use different ones.
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    /// The length of the leases that this node asks for.
    pub lease: Duration,
    /// A follower starts an election after hearing no heartbeat for a random time between three quarters of this and
    /// all of it.
    pub election: Duration,
}

impl Default for Timeouts {
    /// Together, the defaults keep the failover of a Raft leader below two seconds.
    fn default() -> Self {
        Timeouts { lease: DEFAULT_LEASE_LENGTH, election: Duration::from_millis(600) }
    }
}

impl Timeouts {
    /// Returns how long voters reject candidates after hearing from a leader.
    pub(crate) fn leader_stickiness(self) -> Duration {
        self.election / 2
    }

    /// Returns how long a candidate waits for the leader stickiness to pass, with a margin for clock drift and tick
    /// granularity.
    pub(crate) fn stickiness_wait(self) -> Duration {
        self.leader_stickiness() + Duration::from_millis(20)
    }

    /// Returns how late a timer may be before that counts as a pause of this process.
    pub(crate) fn tolerated_pause(self) -> Duration {
        self.election / 4
    }
}

pub(crate) fn raft_config(timeouts: Timeouts) -> openraft::Config {
    // openraft starts an election after `election_timeout_max`, which is also its leader stickiness, plus a random time
    // between the two bounds. With the bounds below, that adds up to between three quarters of `timeouts.election` and
    // all of it.
    let stickiness_ms = timeouts.leader_stickiness().as_millis() as u64;
    openraft::Config {
        cluster_name: "walrus".into(),
        heartbeat_interval: HEARTBEAT_MS.min(stickiness_ms / 4),
        election_timeout_min: stickiness_ms / 2,
        election_timeout_max: stickiness_ms,
        enable_pre_vote: Some(true),
        // A restarted leader would otherwise campaign without a pre-vote, and depose its successor.
        enable_leader_restore: Some(false),
        // The log of a follower may have lost its end; see `docs/damage.md`.
        allow_log_reversion: Some(true),
        // The delay before retrying an unreachable node. A restarted node should hear from the cluster quickly.
        backoff: Some("100ms 100ms 100ms".into()),
        // Snapshots and purges are triggered by log size instead; see `raft::snapshots`.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        ..openraft::Config::default()
    }
}
