//! The list of a node's background jobs.

use serde::{Deserialize, Serialize};

use super::RequestKind;

/// Defines [`JobKind`] from one table, so that no job can be missing from [`JobKind::ALL`].
macro_rules! job_kinds {
    ($($kind:ident = $name:literal, $action:literal;)*) => {
        /// A background job. Nodes send this type to each other, so a new job needs a new feature level.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum JobKind {
            $(#[doc = concat!("Its work is to ", $action, ".")] #[serde(rename = $name)] $kind,)*
        }

        impl JobKind {
            /// All jobs, in the order of their discriminants.
            pub const ALL: &[JobKind] = &[$(JobKind::$kind),*];

            /// Returns the name that the JSON, the log and the metrics have.
            pub fn name(self) -> &'static str {
                match self { $(JobKind::$kind => $name,)* }
            }

            /// Returns what the job does, as words that follow "node N cannot".
            pub fn action(self) -> &'static str {
                match self { $(JobKind::$kind => $action,)* }
            }
        }
    };
}

job_kinds! {
    Retention = "retention", "delete expired segments";
    Removal = "removal", "delete a segment file";
    Compaction = "compaction", "compact records";
    ClaimRelease = "claim_release", "release a claim";
    Offload = "offload", "offload segments";
    Sweep = "sweep", "audit the bucket or delete unused objects";
    Repair = "repair", "repair a replica";
    Move = "move", "take over a replica for balancing";
    Decommission = "decommission", "release the replicas that a segment does not need";
    Scrub = "scrub", "verify a sealed segment";
    Balance = "balance", "balance the leaders";
    SpaceReport = "space_report", "report its disk space";
    CursorExpiry = "cursor_expiry", "expire cursors";
    GroupCleanup = "group_cleanup", "clean up groups";
    TransactionCleanup = "transaction_cleanup", "clean up transactional ids";
    Checkpoint = "checkpoint", "checkpoint a coordinator's log";
    DeadLetters = "dead_letters", "deliver dead letters";
    Certificates = "certificates", "reload its certificates";
    SigningKeys = "signing_keys", "refresh an issuer's keys";
}

impl From<JobKind> for RequestKind {
    /// Two jobs have problems and runbooks of their own.
    fn from(job: JobKind) -> Self {
        match job {
            JobKind::Offload => RequestKind::Offload,
            JobKind::DeadLetters => RequestKind::Deliver,
            _ => RequestKind::Job(job),
        }
    }
}
