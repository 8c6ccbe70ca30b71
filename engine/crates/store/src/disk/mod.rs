//! Segment files and the health of the disk that holds them.

pub mod faulty;
pub(crate) mod health;
pub(crate) mod lent_batches;
pub(crate) mod loans;
pub(crate) mod segment_files;
pub(crate) mod stall_detector;
