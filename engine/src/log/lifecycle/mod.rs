//! Background tasks that take a segment from opening to deletion.
//!
//! ```text
//! metadata ──applied──▶ reconciler ─┬─▶ opens segments as leader or follower
//!                                   └─▶ recovery (the leader failed) ──▶ SealAndOpen
//! full, old or failed ──▶ rollover ──▶ SealAndOpen
//! uneven nodes ──▶ balancer ──▶ rollover
//! sealed ──▶ repair (incomplete, corrupt or missing replicas) ──▶ data_loss (no replica is complete)
//!        ├─▶ log::compaction (replaces the file; see claim) ──▶ removal
//!        └─▶ retention ──▶ removal
//! ```

pub mod balancer;
mod chain_update;
pub mod claim;
pub mod data_loss;
pub mod decommission;
pub mod disk_full;
mod early_rollovers;
pub mod producer_replay;
pub mod readiness;
pub mod reconciler;
mod reconfigure;
pub mod recovery;
pub mod removal;
pub mod repair;
pub mod retention;
pub mod rollover;
pub mod watchdog;
