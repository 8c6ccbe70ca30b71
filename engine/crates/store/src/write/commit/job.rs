//! The jobs that the committer gives to its driver.

use std::fs::File;
use std::io::{self, IoSlice};
use std::sync::Arc;

use tokio::time::Instant;

use super::write::Write;
use crate::Shared;
use crate::segment::Inner;
use crate::write::journal::round::{Draft, FLUSHED, Round};
use crate::write::preallocate;

/// Something that may wait for the device. The driver must pass its result to [`super::Committer::finish`].
#[derive(Debug)]
pub(crate) struct Job {
    pub(super) work: Work,
    /// The time of its oldest batch.
    pub(super) since: Instant,
    pub(super) began: Instant,
}

#[derive(Debug)]
pub(super) enum Work {
    /// Creates the files of these segments.
    Create(Vec<Arc<Inner>>),
    /// Makes the existing files of these segments ready for their next writes.
    Reserve(Vec<Arc<Inner>>),
    /// Adds a zone to the journal.
    Grow,
    Round {
        round: Round,
        writes: Vec<Write>,
    },
    /// A synced write through a descriptor of its own.
    Large {
        write: Write,
        file: File,
    },
    /// A write, and an fsync of the whole file.
    Alone(Write),
    /// A write to the page cache.
    Deferred(Write),
}

impl Job {
    /// Carries out the job on the calling thread.
    pub(crate) fn run(&self, shared: &Shared) -> io::Result<()> {
        match &self.work {
            Work::Create(segments) | Work::Reserve(segments) => preallocate::prepare_synced(shared, segments),
            Work::Grow => shared.journal.grow(shared),
            Work::Round { round, .. } => return round.write(&*shared.disk),
            Work::Large { write, file } => return shared.disk.write(file, write.position, &mut write.slices(), true),
            Work::Alone(write) => return write.run_alone(),
            Work::Deferred(write) => return write.run_cached(),
        }
        Ok(())
    }
}

#[cfg(test)]
impl Job {
    pub(crate) fn kind(&self) -> &'static str {
        match self.work {
            Work::Round { .. } => "round",
            Work::Large { .. } => "large",
            _ => "other",
        }
    }
}

#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only io_uring needs it"))]
impl Job {
    /// Returns true if the job is only a memory copy.
    pub(crate) fn is_quick(&self) -> bool {
        matches!(self.work, Work::Deferred(_))
    }

    /// Returns the file, the position and the bytes, if the job is one synced write. The bytes do not move with it.
    pub(crate) fn as_synced_write(&self) -> Option<(&File, u64, Vec<IoSlice<'_>>)> {
        match &self.work {
            Work::Round { round, .. } if FLUSHED => {
                Some((&round.file, round.position, vec![IoSlice::new(round.draft.bytes())]))
            }
            Work::Large { write, file } => Some((file, write.position, write.slices())),
            _ => None,
        }
    }

    /// Keeps those bytes allocated for good, because the kernel may still read them.
    pub(crate) fn leak_bytes(&mut self) {
        match &mut self.work {
            Work::Round { round, .. } => std::mem::forget(std::mem::replace(&mut round.draft, Draft::new())),
            Work::Large { write, .. } => write.leak_batches(),
            _ => {}
        }
    }
}
