//! What happens to a topic's segments from the first record to the last, in the background.
//!
//! ```text
//! metadata ──applied──▶ reconciler ─┬─▶ opens what this node leads, follows what others do
//!                                   └─▶ recovery (a leader is lost) ──▶ SealAndOpen
//! full, old or failed ──▶ rollover ──▶ SealAndOpen
//! sealed ──▶ repair (copies that are short, damaged or missing) ──▶ loss (none is whole)
//!        └─▶ retention ──▶ removal
//! ```

pub mod data_loss;
pub mod decommission;
pub mod disk_full;
pub mod producer_replay;
pub mod readiness;
pub mod reconciler;
pub mod recovery;
pub mod removal;
pub mod repair;
pub mod retention;
pub mod rollover;
pub mod watchdog;
