//! Carries `min.insync.replicas` over to a copy that has another replication factor than its source.
//!
//! Together, the two decide how many replicas may be down while writes with `acks=all` go on. For example, a minimum
//! of two lets one of three replicas restart. If the copy has only two replicas, that restart stops its writes.

use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use walrus_common::types::REPLICAS_DEFAULT;

use crate::output::count;

/// The name under which `--ignore-setting` accepts a copy with too few replicas.
pub(super) const FACTOR: &str = "replication.factor";

/// Returns a topic's replication factor. A partition that is being moved lists both its old and its new replicas.
pub(super) fn factor_of(topic: &MetadataResponseTopic) -> usize {
    topic.partitions.iter().map(|partition| partition.replica_nodes.len()).min().unwrap_or(0).max(1)
}

/// Returns the replication factor for a new copy, or `None` for the default of the cluster.
pub(super) fn factor_for_copy(source_replicas: usize) -> Option<u16> {
    u16::try_from(source_replicas).ok().filter(|&replicas| u32::from(replicas) > REPLICAS_DEFAULT)
}

/// The replication of a topic in both clusters.
#[derive(Debug, Clone, Copy)]
pub(super) struct Replication {
    source_replicas: usize,
    source_minimum: usize,
    replicas: usize,
}

impl Replication {
    pub(super) fn new(source_replicas: usize, source_minimum: usize, replicas: usize) -> Self {
        Replication { source_replicas, source_minimum, replicas }
    }

    /// Returns the source's minimum, lowered as far as that lets the copy tolerate more of the source's failures.
    pub(super) fn minimum(self) -> usize {
        let highest = self.replicas.saturating_sub(self.source_tolerance()).max(self.majority());
        self.source_minimum.min(self.source_replicas).min(highest)
    }

    fn majority(self) -> usize {
        self.replicas / 2 + 1
    }

    /// Returns the number of replicas that may be down. A minimum above the replication factor counts as that factor.
    fn source_tolerance(self) -> usize {
        self.source_replicas.saturating_sub(self.source_minimum)
    }

    /// Like [`Replication::source_tolerance`] for the copy, but at most the source's number.
    fn tolerance(self) -> usize {
        (self.replicas - self.minimum().max(self.majority())).min(self.source_tolerance())
    }

    /// Returns a replication factor with which a cluster of `nodes` would come closer to the source's guarantees.
    pub(super) fn better_factor(self, nodes: usize) -> Option<usize> {
        let replicas = self.source_replicas.max(REPLICAS_DEFAULT as usize).min(nodes).max(1);
        let better = Replication { replicas, ..self };
        (better.tolerance() > self.tolerance() || better.minimum() > self.minimum()).then_some(replicas)
    }

    /// Says how the copy's guarantees are weaker than the source's, if they are.
    pub(super) fn warning(self) -> Option<String> {
        let Replication { source_replicas, source_minimum, replicas } = self;
        let minimum = self.minimum();
        (minimum < source_minimum || self.tolerance() < self.source_tolerance()).then(|| {
            format!(
                "with {} and min.insync.replicas={minimum}, writes need {} and go on with {} down, where the source \
                 has {source_replicas} and min.insync.replicas={source_minimum}",
                count(replicas as u64, "replica"),
                minimum.max(self.majority()),
                replicas - minimum.max(self.majority())
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_tolerates_the_failures_of_its_source_as_far_as_a_majority_allows() {
        for source_replicas in 1..=7 {
            for source_minimum in 1..=8 {
                for replicas in 1..=7 {
                    let it = Replication::new(source_replicas, source_minimum, replicas);
                    assert_eq!(it.tolerance(), it.source_tolerance().min((replicas - 1) / 2), "{it:?}");
                    assert!((1..=replicas.min(source_minimum)).contains(&it.minimum()), "{it:?}");
                    assert!(it.minimum() == source_minimum || it.warning().is_some(), "{it:?}");
                }
            }
        }
    }

    #[test]
    fn the_minimum_is_lowered_no_further_than_necessary() {
        let minimum = |source_replicas, wanted, replicas| Replication::new(source_replicas, wanted, replicas).minimum();
        assert_eq!([minimum(4, 3, 3), minimum(4, 3, 4), minimum(3, 3, 3), minimum(3, 2, 1)], [2, 3, 3, 1]);
        assert_eq!(Replication::new(3, 2, 3).warning(), None);
    }

    #[test]
    fn more_replicas_are_asked_for_only_if_the_nodes_exist_and_it_helps() {
        let better = |source_replicas, minimum, replicas, nodes| {
            Replication::new(source_replicas, minimum, replicas).better_factor(nodes)
        };
        assert_eq!([better(3, 2, 1, 3), better(2, 1, 2, 3), better(4, 3, 3, 9)], [Some(3), Some(3), Some(4)]);
        assert_eq!([better(3, 2, 1, 1), better(4, 3, 3, 3), better(3, 1, 3, 9), better(1, 1, 1, 3)], [None; 4]);
    }
}
