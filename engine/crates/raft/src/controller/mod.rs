//! The controller: the work that only the Raft leader does.
//!
//! [`proposals`] batches commands into Raft entries, [`placement`] chooses leaders and replicas, [`failure_detector`]
//! fences the segments of failed nodes, [`membership`] admits and registers nodes, [`voters`] decides which of them
//! vote, and [`decommission`] removes leaving nodes. The Raft leader also [grants leases](crate::lease::granter).

mod decommission;
pub(crate) mod failure_detector;
pub(crate) mod membership;
mod partition_limit;
pub(crate) mod proposals;
pub(crate) mod voters;
