//! The cluster's metadata: the nodes, the topics, and the leader, replicas and end of each segment.
//!
//! This crate owns the rules, and does no I/O. [`state`] is the deterministic state machine to which every node applies
//! the same commands. [`placement`] chooses the leader and replicas of a new segment, [`balance`] plans moves between
//! nodes, and [`events`] and [`counts`] record what the commands did. `walrus-raft` replicates the commands, and
//! gives the rest of the broker access to the state.

pub mod balance;
pub mod counts;
pub mod events;
pub mod placement;
#[cfg(feature = "sim")]
pub mod sim;
pub mod state;
