//! Which clients a seed runs. Running all of them in every seed would be slow, and would dilute the faults.

use walrus_common::injected_bugs::Bug;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    /// Text clients and an idempotent producer. Only these runs are checked against the specifications.
    Records,
    /// Transactional producers and `read_committed` consumers.
    Transactions,
    /// The same clients, with compacted topics.
    Compaction,
}

impl Workload {
    pub fn of_seed(seed: u64) -> Self {
        match seed % 5 {
            3 => Workload::Transactions,
            4 => Workload::Compaction,
            _ => Workload::Records,
        }
    }

    /// Returns the workload that exposes an injected bug.
    pub fn for_bug(bug: Bug) -> Self {
        match bug {
            Bug::BatchAfterMarker
            | Bug::DelayedEndAccepted
            | Bug::LookupCrossesGap
            | Bug::LookupStopsAtSegment
            | Bug::MarkerInAnySegment
            | Bug::RecoveryAdvancesStable
            | Bug::RewriteOmitsPending
            | Bug::VerificationOutlivesSegment => Workload::Transactions,
            Bug::CompactsUnsynced
            | Bug::IncompletePassRecorded
            | Bug::ProducerHeaderRemoved
            | Bug::ReadMixesChains
            | Bug::SwappedNewestFirst => Workload::Compaction,
            _ => Workload::Records,
        }
    }

    /// Returns this workload's seeds, from `first` on.
    pub fn seeds(self, first: u64) -> impl Iterator<Item = u64> + Send {
        (first..).filter(move |seed| Workload::of_seed(*seed) == self)
    }
}
