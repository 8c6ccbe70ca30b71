//! The write path: the committer for synced segments, group commit for the others, the journal, and the disk space.

pub(crate) mod commit;
pub(crate) mod deferred;
pub(crate) mod group_commit;
pub(crate) mod journal;
pub(crate) mod preallocate;
pub(crate) mod queue;
pub(crate) mod reuse;
pub(crate) mod space;
pub(crate) mod spare;
pub(crate) mod unbuffered;
