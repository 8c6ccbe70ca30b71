//! The mutable state of a segment, under one lock that is held for memory copies and bookkeeping, never for I/O.
//!
//! Each file here owns one group of fields, and has the transitions that change them. Debug builds, and so the
//! simulation, run [`State::check`] whenever the lock is released.

mod admission;
mod committing;
mod durability;
mod file;
mod footer;
mod writing;

use std::ops::{Deref, DerefMut};

use parking_lot::MutexGuard;

pub(crate) use self::admission::OVERRUN_FROM_BYTES;
pub(crate) use self::committing::{Need, SMALL_BYTES_MAX};
pub(crate) use self::durability::Stored;
pub(crate) use self::file::Contents;
pub(crate) use self::footer::FooterState;
use super::Inner;
use crate::format::FenceEntry;

/// The mutable state of a segment. The default is that of an empty, open one.
#[derive(Debug, Default)]
pub(crate) struct State {
    admission: admission::AdmissionState,
    writing: writing::WriteState,
    durability: durability::DurabilityState,
    file: file::FileState,
    footer: FooterState,
}

impl State {
    /// Returns the state of a segment whose file has `count` records. It is closed to local appends, because other
    /// replicas may hold records of an earlier incarnation that this one lacks.
    pub(crate) fn recovered(count: u64, contents: Contents) -> Self {
        let writing = writing::WriteState::starting_at(count);
        let mut state = State { writing, file: file::FileState::recovered(contents), ..State::default() };
        state.close();
        state
    }

    /// Like [`State::recovered`], for a file that has its footer.
    pub(crate) fn finished(count: u64, contents: Contents) -> Self {
        let mut state = State { footer: FooterState::Written, ..State::recovered(count, contents) };
        state.seal(count);
        state
    }

    /// Returns the state of a sealed segment whose file has not been opened yet.
    pub(crate) fn unloaded(count: u64) -> Self {
        let state = State::finished(count, Contents::default());
        State { file: file::FileState::unloaded(), footer: FooterState::Skipped, ..state }
    }

    /// Adopts the fence epoch and the clean marker that an earlier handle has persisted.
    pub(crate) fn restore(&mut self, entry: Option<FenceEntry>) {
        if let Some(entry) = entry {
            self.fence(entry.fence_epoch);
            self.durability.restore(entry.clean_length.is_some());
        }
    }

    /// Panics unless the groups are consistent with each other and with the local end. Takes constant time.
    fn check(&self, segment: &Inner) {
        let uid = segment.spec.uid;
        self.check_admission(uid);
        self.check_writing(uid, segment.local_end());
        self.check_durability(uid, segment.spec.durability);
        self.check_file(uid);
    }
}

/// The locked state of a segment.
pub(crate) struct StateGuard<'a> {
    pub(super) state: MutexGuard<'a, State>,
    pub(super) segment: &'a Inner,
}

impl Deref for StateGuard<'_> {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

impl DerefMut for StateGuard<'_> {
    fn deref_mut(&mut self) -> &mut State {
        &mut self.state
    }
}

impl Drop for StateGuard<'_> {
    fn drop(&mut self) {
        if cfg!(debug_assertions) && !std::thread::panicking() {
            self.state.check(self.segment);
        }
    }
}
