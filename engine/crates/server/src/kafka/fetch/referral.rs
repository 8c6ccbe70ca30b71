//! Sends a consumer that names another rack to a follower in that rack (KIP-392).
//!
//! *Invariant:* a connection is not referred twice in a row at the same offset of a partition. A consumer that comes
//! back without progress has failed to reach the follower, or was turned away. The leader cannot see why, and if it
//! kept naming that follower, the consumer would never get a record.

use std::collections::HashMap;

use walrus_common::types::{NodeId, Offset, PartitionId};
use walrus_partitions::Log;
use walrus_partitions::partition::Partition;

use super::state::Found;

/// Maximum number of partitions for which a connection remembers its last referral, which takes about 128 KiB. The
/// table is cleared when it is full.
const REMEMBERED_MAX: usize = 7000;

/// The offset at which a connection was last referred, by partition. It outlasts the fetch session, which a consumer
/// closes when all its partitions have moved to followers.
#[derive(Default)]
pub(in crate::kafka) struct Referrals(HashMap<PartitionId, Offset>);

impl Referrals {
    /// Notes the referrals in a response.
    pub(super) fn record(&mut self, found: &Found) {
        let referred = found.iter().filter(|(_, found)| found.preferred_follower.is_some());
        for (partition, offset) in referred.filter_map(|(_, found)| found.next.as_ref()) {
            if self.0.len() == REMEMBERED_MAX && !self.0.contains_key(&partition.id) {
                self.0.clear();
            }
            self.0.insert(partition.id, *offset);
        }
    }
}

/// The client of a request that names another rack than this node's.
#[derive(Clone, Copy)]
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(super) struct DistantClient<'a> {
    pub(super) rack: &'a str,
    pub(super) listener: &'a str,
    pub(super) referrals: &'a Referrals,
}

impl DistantClient<'_> {
    /// Returns the follower that the client should ask for `offset`, or `None` if this node should answer.
    pub(super) fn follower(self, log: &Log, partition: &Partition, offset: i64) -> Option<NodeId> {
        let offset = Offset(u64::try_from(offset).ok()?);
        if self.referrals.0.get(&partition.id) == Some(&offset) {
            return None;
        }
        log.preferred_follower(partition, offset, self.rack, self.listener)
    }
}
