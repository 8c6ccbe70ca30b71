//! The write path: buffering, group commit, the journal and writeback.

mod arena;
pub(crate) mod background_fsync;
pub(crate) mod backlog;
pub(crate) mod batch;
pub(crate) mod buffer_pool;
pub(crate) mod group_commit;
pub(crate) mod journal;
mod journal_file;
pub(crate) mod preallocate;
pub(crate) mod space;
pub(crate) mod spare;
pub(crate) mod writeback;
pub(crate) mod zero_copy;
