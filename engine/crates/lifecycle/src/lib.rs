//! The background tasks that take a segment from opening to deletion.
//!
//! ```text
//! metadata ──applied──▶ reconciler ─┬─▶ opens segments as leader or follower
//!                                   └─▶ recovery (the leader failed) ──▶ SealAndOpen
//! uneven nodes ──▶ balancer ──▶ rollover
//! sealed ──▶ repair (incomplete, corrupt or missing replicas) ──▶ data_loss (no replica is complete)
//!        ├─▶ scrub (verifies the replicas) ──▶ repair
//!        ├─▶ decommission (verifies the replicas that stay) ──▶ removal
//!        ├─▶ tiering (copies the segment to the bucket, and evicts it) ──▶ removal
//!        └─▶ retention ──▶ removal
//! ```
//!
//! This crate owns the decisions about whole segments. Each task compares the metadata with this node's `Log`, and then
//! either proposes a metadata command or brings the local replicas in line. Its interface is mostly the
//! [jobs](walrus_context::jobs) that the node runs. Rollover and compaction handle records, so they are in `walrus-partitions`.

pub mod balancer;
mod chain_update;
mod data_loss;
pub mod decommission;
mod early_rollovers;
pub mod readiness;
pub mod reconciler;
mod reconfigure;
pub mod recovery;
pub mod removal;
pub mod repair;
pub mod retention;
pub mod scrub;
pub mod space_report;
pub mod tiering;
mod verification;
