//! The administrative commands.

pub(crate) mod cluster;
pub(crate) mod topic;
