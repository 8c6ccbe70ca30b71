//! The in-memory Raft log: the entries that openraft reads and the operations waiting to be written.

use std::collections::VecDeque;
use std::io;
use std::ops::{Bound, RangeBounds};

use serde::Serialize;
use serde::de::DeserializeOwned;
use walrus_metadata::state::Command;

use super::file::{Kind, Operations, operation_bytes};
use super::writer::Waiter;
use crate::raft::compression::{pack, unpack, unpacked_bytes};
use crate::raft::types::{Entry, EntryPayload, LogId, Vote};

/// A message to a follower accepts no further entries once it has reached this size.
const MESSAGE_BYTES: usize = 256 << 10;

/// An entry with its encoding, which is kept for checkpoints.
struct Stored {
    entry: Entry,
    encoded: Box<[u8]>,
}

/// The state behind the lock of [`crate::raft::log::RaftLog`].
#[derive(Default)]
pub(super) struct Log {
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    pub(super) purged: Option<LogId>,
    /// Consecutive entries, oldest first.
    entries: VecDeque<Stored>,
    /// Size of `entries` in a checkpoint.
    bytes: usize,
    pub(super) queue: Operations,
    pub(super) waiting: Vec<Waiter>,
    pub(super) stopping: bool,
    pub(super) capacity_bytes: usize,
}

pub(super) fn encode<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    serde_json::to_vec(value).map_err(io::Error::other)
}

/// Encodes an entry for the log file.
pub(super) fn encode_entry(entry: &Entry) -> io::Result<Vec<u8>> {
    encode(entry).map(pack)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let json = unpack(bytes).map_err(|error| error.to_string())?;
    serde_json::from_slice(&json).map_err(|error| error.to_string())
}

impl Log {
    pub(super) fn last_id(&self) -> Option<LogId> {
        self.entries.back().map(|stored| stored.entry.log_id).or(self.purged)
    }

    pub(super) fn wants_snapshot(&self) -> bool {
        self.bytes > self.capacity_bytes / 4
    }

    /// Returns true if new commands must be rejected until the log is purged.
    pub(super) fn is_full(&self) -> bool {
        self.bytes > self.capacity_bytes * 3 / 4
    }

    /// Returns how many leading `entries` a follower can accept: those already in the log, plus new ones while there is
    /// space. The limit is slightly above the one at which a leader rejects commands.
    pub(super) fn count_that_fit(&self, entries: &[Entry]) -> usize {
        let held = self.last_id().map(|last| last.index);
        let limit = self.capacity_bytes * 7 / 8;
        let mut bytes = self.bytes;
        let fits = |entry: &&Entry| {
            // Always accept blank and membership entries. Without a new leader's blank entry, a log full of uncommitted
            // entries could never commit.
            if Some(entry.log_id.index) <= held || !matches!(entry.payload, EntryPayload::Normal(_)) {
                return true;
            }
            let has_space = bytes < limit;
            bytes += encode_entry(entry).map_or(0, |encoded| operation_bytes(encoded.len()));
            has_space
        };
        entries.iter().take_while(fits).count()
    }

    /// Returns the index to purge up to, at most `snapshot`. A tail is kept, so that slightly lagging followers need no
    /// snapshot.
    pub(super) fn purge_upto(&self, snapshot: u64) -> Option<u64> {
        let keep_bytes = self.capacity_bytes / 16;
        let mut excess = self.bytes.saturating_sub(keep_bytes);
        let mut upto = None;
        for stored in &self.entries {
            if stored.entry.log_id.index > snapshot || excess == 0 {
                break;
            }
            excess = excess.saturating_sub(operation_bytes(stored.encoded.len()));
            upto = Some(stored.entry.log_id.index);
        }
        upto
    }

    /// Returns true if the log is half full, and a purge waits for the entry at `index` to reach a follower.
    pub(super) fn is_held_back_by(&self, index: u64, snapshot: u64) -> bool {
        self.bytes > self.capacity_bytes / 2 && self.purge_upto(snapshot) >= Some(index)
    }

    fn first_index(&self) -> Option<u64> {
        self.entries.front().map(|stored| stored.entry.log_id.index)
    }

    pub(super) fn push(&mut self, entry: Entry, encoded: Vec<u8>) {
        self.truncate(entry.log_id.index);
        self.bytes += operation_bytes(encoded.len());
        self.entries.push_back(Stored { entry, encoded: encoded.into_boxed_slice() });
    }

    pub(super) fn truncate(&mut self, from: u64) {
        while self.entries.back().is_some_and(|last| last.entry.log_id.index >= from) {
            self.forget(VecDeque::pop_back);
        }
    }

    pub(super) fn purge(&mut self, upto: LogId) {
        while self.first_index().is_some_and(|first| first <= upto.index) {
            self.forget(VecDeque::pop_front);
        }
        self.purged = self.purged.max(Some(upto));
    }

    fn forget(&mut self, pop: impl Fn(&mut VecDeque<Stored>) -> Option<Stored>) {
        if let Some(stored) = pop(&mut self.entries) {
            self.bytes -= operation_bytes(stored.encoded.len());
        }
    }

    pub(super) fn replay(&mut self, kind: Kind, body: &[u8]) -> Result<(), String> {
        match kind {
            Kind::Vote => self.vote = Some(decode(body)?),
            Kind::Committed => self.committed = decode(body)?,
            Kind::Purge => self.purge(decode(body)?),
            Kind::Entry => {
                let entry: Entry = decode(body)?;
                self.push(entry, body.to_vec());
            }
            Kind::Truncate => {
                let index = body.try_into().map_err(|_| "a truncate operation has the wrong length")?;
                self.truncate(u64::from_le_bytes(index));
            }
        }
        Ok(())
    }

    /// Encodes the entire log for a checkpoint.
    pub(super) fn whole(&self) -> io::Result<Operations> {
        let mut all = Operations::default();
        if let Some(vote) = &self.vote {
            all.push(Kind::Vote, &encode(vote)?);
        }
        if let Some(purged) = &self.purged {
            all.push(Kind::Purge, &encode(purged)?);
        }
        all.push(Kind::Committed, &encode(&self.committed)?);
        for stored in &self.entries {
            all.push(Kind::Entry, &stored.encoded);
        }
        Ok(all)
    }

    /// Returns the exclusive end index of a message to a follower that begins at `start`.
    pub(super) fn end_of_message(&self, start: u64) -> u64 {
        let skipped = self.first_index().map_or(0, |first| start.saturating_sub(first)) as usize;
        let mut bytes = 0;
        let fits = |stored: &&Stored| {
            let has_space = bytes < MESSAGE_BYTES;
            bytes += unpacked_bytes(&stored.encoded);
            has_space
        };
        start + self.entries.iter().skip(skipped).take_while(fits).count() as u64
    }

    /// Returns the commands of the entries after `index`, oldest first.
    pub(super) fn commands_after(&self, index: u64) -> impl Iterator<Item = &Command> {
        let start = self.entries.partition_point(|stored| stored.entry.log_id.index <= index);
        self.entries.range(start..).flat_map(|stored| match &stored.entry.payload {
            EntryPayload::Normal(batch) => batch.commands.as_slice(),
            EntryPayload::Blank | EntryPayload::Membership(_) => &[],
        })
    }

    pub(super) fn read(&self, range: &impl RangeBounds<u64>) -> Vec<Entry> {
        let Some(first) = self.first_index() else { return Vec::new() };
        let position = |bound: Bound<&u64>, unbounded: usize, after: u64| match bound {
            Bound::Included(index) => (index + after).saturating_sub(first) as usize,
            Bound::Excluded(index) => (index + 1 - after).saturating_sub(first) as usize,
            Bound::Unbounded => unbounded,
        };
        let count = self.entries.len();
        let start = position(range.start_bound(), 0, 0).min(count);
        let end = position(range.end_bound(), count, 1).min(count).max(start);
        self.entries.range(start..end).map(|stored| stored.entry.clone()).collect()
    }
}
