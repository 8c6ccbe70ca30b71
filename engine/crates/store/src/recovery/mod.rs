//! Crash recovery: validates the data directory, and determines which records each segment file holds.

pub(crate) mod consistency;
pub(crate) mod data_dir;
pub(crate) mod footer;
#[cfg(test)]
mod golden;
pub(crate) mod marks;
pub(crate) mod open_segments;
pub(crate) mod salvage;
pub(crate) mod scan;
mod sealed;
pub(crate) mod startup;
mod torn_tail;

pub(crate) use self::footer::read_footer;
pub(crate) use self::sealed::{held, is_complete, load_if_sealed};
pub(crate) use self::torn_tail::{recover, reopen, rewrite};
