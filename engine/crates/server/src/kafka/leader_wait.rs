//! How long a request waits for a partition to get a leader.
//!
//! Replies are sent in order, so a wait for one partition delays all others on the connection. A request does wait for
//! a rollover, which normally takes milliseconds; clients would otherwise see an error at each new segment. A recovery,
//! however, may last until a dead node returns. A partition in recovery therefore fails at once with
//! `NOT_LEADER_OR_FOLLOWER`, unless there is no other partition that the wait could delay.

use std::time::Duration;

use tokio::time::Instant;
use walrus_partitions::Log;
use walrus_partitions::partition::Partition;

use super::old_routes::OldRoutes;

/// The wait of one read request, shared by its partitions.
#[derive(Clone, Copy)]
pub struct LeaderWait {
    pub deadline: Instant,
    pub old_routes: OldRoutes,
    has_other_partitions: bool,
}

impl LeaderWait {
    pub fn new(timeout: Duration, partitions: usize, old_routes: OldRoutes) -> Self {
        LeaderWait { deadline: Instant::now() + timeout, old_routes, has_other_partitions: partitions > 1 }
    }

    /// Returns true if this node asks the leader for the client. Without a lease, it may not know the leader or the
    /// client's current permissions.
    pub fn may_forward(self, log: &Log, partition: &Partition) -> bool {
        self.old_routes.covers(log, partition) && log.context().lease.is_valid()
    }

    /// Returns true if the request must not wait for this partition any longer.
    pub fn is_over(self, log: &Log, partition: &Partition) -> bool {
        Instant::now() >= self.deadline || self.has_other_partitions && log.is_recovering(partition)
    }
}

/// Whether a connection has produced to one partition or to several. Some clients send one request per partition, so a
/// single request does not show whether a wait would delay other partitions.
#[derive(Default)]
pub(super) enum ProducedPartitions {
    #[default]
    None,
    One(Box<str>, i32),
    Several,
}

impl ProducedPartitions {
    pub(super) fn add(&mut self, topic: &str, index: i32) {
        match self {
            Self::None => *self = Self::One(topic.into(), index),
            Self::One(only, number) if (&**only, *number) != (topic, index) => *self = Self::Several,
            Self::One(..) | Self::Several => {}
        }
    }
}
