//! One member of a classic group: its deadline and its memory.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use walrus_common::collections::CollectOrdered;
use walrus_context::budget::Reservation;

use crate::groups::MEMBER_BYTES;

/// Memory charged for each protocol that a member lists, not counting its name and metadata.
const PROTOCOL_BYTES: usize = 96;

/// A member of a group.
pub(super) struct Member {
    pub(super) instance_id: Option<String>,
    pub(super) client_id: String,
    pub(super) address: Option<IpAddr>,
    pub(super) session: Duration,
    pub(super) rebalance: Duration,
    pub(super) protocols: Vec<(String, Vec<u8>)>,
    pub(super) partitions: Vec<u8>,
    /// Time of its last request.
    pub(super) seen: Instant,
    /// Present while the member has a `JoinGroup` or `SyncGroup` request pending. Dropping it wakes that request.
    pub(super) waiter: Option<watch::Sender<()>>,
    /// The deadline for its `SyncGroup` request in this generation. Heartbeats do not extend it.
    pub(super) sync_by: Option<Instant>,
    /// It joined at this coordinator. Otherwise it was loaded from the log, which has only the selected protocol.
    pub(super) has_joined_here: bool,
    /// Its share of the member memory budget.
    pub(super) memory: Reservation,
}

impl Member {
    /// Returns true if the member has a request pending. Its heartbeats queue behind that request, so its session must
    /// not expire meanwhile.
    pub(super) fn waits(&self) -> bool {
        self.waiter.is_some()
    }

    /// Returns the distinct protocols that the member supports.
    pub(super) fn protocol_names(&self) -> BTreeSet<&str> {
        self.protocols.iter().map(|(name, _)| name.as_str()).collect_ordered()
    }

    /// Returns when the member is evicted unless it sends a request. A member with a request in progress has no
    /// deadline.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let session_end = self.seen + self.session;
        (!self.waits()).then(|| self.sync_by.map_or(session_end, |sync_by| sync_by.min(session_end)))
    }

    pub(super) fn metadata(&self, protocol: &str) -> Vec<u8> {
        self.protocols.iter().find(|(name, _)| name == protocol).map_or_default(|(_, metadata)| metadata.clone())
    }
}

/// Estimates the memory of a member without its assignment.
pub(super) fn member_bytes(client_id: &str, instance_id: Option<&str>, protocols: &[(String, Vec<u8>)]) -> usize {
    let protocols: usize = protocols.iter().map(|(name, metadata)| PROTOCOL_BYTES + name.len() + metadata.len()).sum();
    MEMBER_BYTES + client_id.len() + instance_id.map_or(0, str::len) + protocols
}
