//! The kinds of problem, each with its severity and its runbook.

use serde::{Deserialize, Serialize};
use walrus_common::types::NodeId;

/// How much a problem matters, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// An operator should know it, but the cluster is healthy.
    Note,
    /// All partitions are served, but something needs an operator.
    Warning,
    /// Some requests are not served.
    Critical,
}

impl Severity {
    /// Returns the name that the JSON and the metrics have.
    pub fn name(self) -> &'static str {
        match self {
            Severity::Note => "note",
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        }
    }
}

/// Defines [`ProblemKind`] from one table, so that no kind can lack a severity or a runbook.
macro_rules! problem_kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal, $severity:ident, $runbook:literal;)*) => {
        /// What is wrong. Each variant says what ends it.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum ProblemKind {
            $($(#[$doc])* #[serde(rename = $name)] $kind,)*
        }

        impl ProblemKind {
            /// All kinds.
            pub const ALL: &[ProblemKind] = &[$(ProblemKind::$kind),*];

            /// Returns the name that the JSON and the metrics have.
            pub fn name(self) -> &'static str {
                match self { $(ProblemKind::$kind => $name,)* }
            }

            /// Returns the severity of all problems of this kind.
            pub fn severity(self) -> Severity {
                match self { $(ProblemKind::$kind => Severity::$severity,)* }
            }

            /// Returns the page that says what to do, as a path in the Walrus repository.
            pub fn runbook(self) -> &'static str {
                match self { $(ProblemKind::$kind => concat!("docs/", $runbook),)* }
            }
        }
    };
}

problem_kinds! {
    /// Ends when the node has a lease again.
    NoMajority = "no_majority", Critical, "runbooks.md#writes-fail-with-notready";
    /// Ends when the partitions have a leader and an in-sync replica.
    PartitionsUnavailable = "partitions_unavailable", Critical, "runbooks.md#writes-fail-with-notready";
    /// Ends when the record can be read, or has been deleted.
    ReadsFailing = "reads_failing", Critical, "runbooks.md#a-partition-cannot-be-read";
    /// Ends when the partition accepts records again, or another node leads it.
    WritesFailing = "writes_failing", Critical, "runbooks.md#a-partition-cannot-be-written";
    /// Ends when the records return, or an operator accepts their loss.
    CoordinatorDamaged = "coordinator_damaged", Critical, "transactions.md#lost-coordinator-state";
    /// Ends when writes to the disk complete in time.
    DiskSlow = "disk_slow", Warning, "runbooks.md#a-disk-is-slow";
    /// Ends when the request threads start tasks in time.
    ThreadsStuck = "threads_stuck", Warning, "runbooks.md#request-threads-are-stuck";
    /// Ends when the node returns, or has been removed.
    NodeDown = "node_down", Warning, "runbooks.md#a-node-is-down";
    /// Ends when the links of the node work again.
    NodeExcluded = "node_excluded", Warning, "runbooks.md#a-node-is-excluded";
    /// Ends when the links work again, or one of their ends is excluded.
    LinksFailing = "links_failing", Warning, "runbooks.md#links-between-nodes-fail";
    /// Ends when the node reports in time.
    NodeSilent = "node_silent", Warning, "runbooks.md#a-node-is-overloaded";
    /// Ends when the node answers the client.
    NodeUnreachable = "node_unreachable", Warning, "runbooks.md#a-node-is-down";
    /// Ends when the node serves requests.
    NodeNotReady = "node_not_ready", Warning, "runbooks.md#a-node-does-not-become-ready";
    /// Ends when the disk accepts writes.
    DiskFull = "disk_full", Warning, "runbooks.md#a-disk-is-full";
    /// Ends when the disk accepts writes.
    DiskUnwritable = "disk_unwritable", Warning, "runbooks.md#a-disk-rejects-writes";
    /// Ends when the files can be opened, or have been replaced.
    ReplicasUnreadable = "replicas_unreadable", Warning, "runbooks.md#a-disk-stalls-or-returns-errors";
    /// Ends when the certificate has been renewed.
    CertificateExpired = "certificate_expired", Warning, "runbooks.md#a-certificate-expires";
    /// Ends when the node's next check of the bucket succeeds.
    BucketUnusable = "bucket_unusable", Warning, "runbooks.md#the-bucket-is-unusable";
    /// Ends when a pass succeeds, or none is needed.
    OffloadFailing = "offload_failing", Warning, "runbooks.md#data-is-not-offloaded";
    /// Ends when the group has no dead records in the partition.
    DeliveryFailing = "delivery_failing", Warning, "runbooks.md#dead-letters-are-not-written";
    /// Ends when the records are finished, or their group gets a delivery limit.
    RecordsFailing = "records_failing", Warning, "runbooks.md#records-of-a-queue-keep-failing";
    /// Ends when the work succeeds, or is no longer needed.
    JobFailing = "job_failing", Warning, "runbooks.md#a-background-job-keeps-failing";
    /// Ends with the transaction.
    TransactionStalled = "transaction_stalled", Warning, "transactions.md#a-read_committed-consumer-is-stuck";
    /// Ends when the replicas have caught up.
    PartitionsUnderReplicated = "partitions_under_replicated", Warning, "runbooks.md#a-node-does-not-become-ready";
    /// Ends when retention passes the gaps, or an operator accepts the loss.
    RecordsLost = "records_lost", Warning, "runbooks.md#records-are-reported-lost";
    /// Ends when a node in another rack can take a replica of each segment.
    RackExposed = "rack_exposed", Warning, "runbooks.md#segments-depend-on-one-rack";
    /// Ends when the cluster has enough racks. Only a note, because that is how an operator has laid it out.
    TooFewRacks = "too_few_racks", Note, "runbooks.md#segments-depend-on-one-rack";
    /// Ends when the nodes have about the same memory. Only a note, because each node works within its own limits.
    MemoryDiffers = "memory_differs", Note, "operating.md#resource-limits";
    /// Ends when no node has `--migrate-security`. Only a note, because that restart waits for a healthy cluster.
    SecurityHalfOpen = "security_half_open", Note, "security.md#switch-an-existing-cluster";
    /// Ends when the node has left.
    NodeLeaving = "node_leaving", Note, "runbooks.md#remove-a-node";
    /// Ends when only the listed nodes hold the partitions, or an operator cancels the reassignment.
    PartitionsReassigning = "partitions_reassigning", Note, "kafka.md#reassignments";
    /// Ends with `cluster upgrade`.
    UpgradePending = "upgrade_pending", Note, "runbooks.md#upgrade-the-cluster";
}

/// One thing that an operator should know about a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// What is wrong.
    pub kind: ProblemKind,
    /// The severity of that kind.
    pub severity: Severity,
    /// The node that has the problem, unless the whole cluster has it.
    pub node_id: Option<NodeId>,
    /// The topic of the partition that the problem concerns, or of the first such partition.
    pub topic: Option<String>,
    /// The index of that partition.
    pub partition: Option<u32>,
    /// Number of partitions that the problem concerns, or 1 if it concerns none.
    pub count: u64,
    /// The cause and the remedy, as one sentence in lower case.
    pub text: String,
    /// The runbook of that kind.
    pub runbook: String,
}

impl ProblemKind {
    /// Returns the state that the CLI and the console show for a node with this problem, if the problem keeps it from taking partitions.
    pub fn node_state(self) -> Option<&'static str> {
        match self {
            ProblemKind::DiskSlow => Some("disk-slow"),
            ProblemKind::ThreadsStuck => Some("stuck"),
            ProblemKind::NodeDown => Some("down"),
            ProblemKind::NodeExcluded => Some("excluded"),
            ProblemKind::NodeUnreachable => Some("unreachable"),
            ProblemKind::NodeNotReady => Some("not-ready"),
            ProblemKind::DiskFull => Some("disk-full"),
            ProblemKind::DiskUnwritable | ProblemKind::ReplicasUnreadable => Some("disk-errors"),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_problem_that_keeps_a_node_from_serving_is_its_state() {
        let kinds = [ProblemKind::NodeUnreachable, ProblemKind::NodeNotReady, ProblemKind::BucketUnusable];
        assert_eq!(kinds.map(ProblemKind::node_state), [Some("unreachable"), Some("not-ready"), None]);
    }
}
