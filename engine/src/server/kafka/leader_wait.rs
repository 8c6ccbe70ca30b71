//! How long a request waits for a partition to get a leader.
//!
//! Replies are sent in order, so a wait for one partition delays all others on the connection. That is acceptable for a
//! rollover, which normally takes milliseconds and would otherwise surface as an error at each new segment. It is not
//! for a recovery, which may last until a dead node returns: such a partition fails at once with
//! `NOT_LEADER_OR_FOLLOWER`, unless it is the only one.

use std::time::Duration;

use tokio::time::Instant;

use crate::log::Log;
use crate::log::partition::Partition;

/// The wait of one read request, shared by its partitions.
#[derive(Clone, Copy)]
pub(super) struct LeaderWait {
    pub(super) deadline: Instant,
    has_other_partitions: bool,
}

impl LeaderWait {
    pub(super) fn new(timeout: Duration, partitions: usize) -> Self {
        LeaderWait { deadline: Instant::now() + timeout, has_other_partitions: partitions > 1 }
    }

    /// Returns true if the request must not wait for this partition any longer.
    pub(super) fn is_over(self, log: &Log, partition: &Partition) -> bool {
        Instant::now() >= self.deadline || self.has_other_partitions && log.is_recovering(partition)
    }
}

/// The partitions that a connection has produced to. Some clients send one request per partition.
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
