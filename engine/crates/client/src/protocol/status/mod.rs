//! The one description of a cluster, and the one judgement of it.
//!
//! ```text
//! each node ──▶ NodeReport ──┬─▶ ClusterReport ──▶ problems() ──▶ Problem ──▶ cluster status, console, /metrics
//! partitions ────────────────┘
//! ```
//!
//! The broker collects these types, and the CLI, the console and the metrics only render them. The field names are a
//! public interface.

mod cluster;
mod group;
mod health;
mod job;
mod node;
mod object;
mod partition;
mod problem;
mod queue;

pub use self::cluster::{Affected, ClusterReport, Contact, ImpairedPartitions, Member};
pub use self::group::{GroupKind, GroupRow};
pub use self::health::{DAMAGE_NOTICE, HALF_OPEN_NOTICE, Health, TIERING_NOTICE, problems};
pub use self::job::JobKind;
pub use self::node::{FailingRequest, NodeReport, RequestKind};
pub use self::object::{ObjectState, VerifiedObject};
pub use self::partition::{Condition, PartitionRow};
pub use self::problem::{Problem, ProblemKind, Severity};
pub use self::queue::{FailingRecords, QueuedRecord};
