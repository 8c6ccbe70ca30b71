//! The read path.

pub mod committed;
pub mod corruption;
pub(super) mod last_stable;
pub mod local;
pub mod remote;
pub mod time_search;
