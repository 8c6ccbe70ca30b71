//! Batches as they lie in a file, on their way from copy to copy.

use std::fs::File;
use std::io::{self, IoSlice};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
#[cfg(feature = "sim")]
use walrus_common::platform::disk;
use walrus_common::platform::lock::lock;
#[cfg(feature = "sim")]
use walrus_common::sim::fence_check;
use walrus_common::types::Durability;

use crate::format::{BATCH_HEADER_BYTES, BatchHeader, DATA_START};
use crate::segment::Inner;
use crate::segment::state::State;
use crate::write::background_fsync::once_failed_always_failed;
use crate::write::batch::Batch;
use crate::write::group_commit;
use crate::{Segment, StoreError, recovery};

/// Why a batch from elsewhere was not taken.
#[derive(Debug, Clone, thiserror::Error)]
pub enum BatchError {
    /// A newer epoch has been promised: whoever sends this is no longer the one who may.
    #[error("epoch {promised} has been promised")]
    Promised {
        /// The newest epoch that was promised.
        promised: u64,
    },
    /// It does not follow what is here.
    #[error("the next index here is {next}")]
    Gap {
        /// The index that is wanted.
        next: u64,
    },
    /// The bytes are no batches of this segment, or damaged.
    #[error("not the batches of this segment: {0}")]
    Bad(Arc<str>),
    /// The segment ends before it.
    #[error("the segment is sealed at {count}")]
    Sealed {
        /// Its final number of records.
        count: u64,
    },
    /// The store refuses (no memory, disk full, an earlier failure).
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Whole batches as they lie in the file.
#[derive(Debug, Clone, Default)]
pub struct EncodedBatches {
    /// Index of the first record.
    pub base_index: u64,
    /// Index after the last record; the same if there is none.
    pub end_index: u64,
    /// Headers and records.
    pub bytes: Bytes,
}

impl Segment {
    /// Takes whole batches that another copy of the segment holds, as they lie. They must begin at
    /// the next index (what is here already is passed over), belong to this segment, and come from
    /// somebody with an epoch that is not older than what was promised. Nothing is written before
    /// [`Segment::start_writing`]. `PoolEmpty`: nothing was taken, wait and try again.
    pub fn append_batches(&self, epoch: u64, bytes: &[u8]) -> Result<(), BatchError> {
        let inner = self.inner();
        let batches = check(inner, epoch, bytes)?;
        let mut state = lock(&inner.state);
        if state.promised > epoch && !injected_bugs::is_on(Bug::OldEpochTaken) {
            return Err(BatchError::Promised { promised: state.promised });
        }
        if let Some(failure) = &state.failure {
            // A write that is under way, or whose flush has failed, may have left something in the file.
            let has_trace = state.flush_failed || state.in_flight;
            if has_trace || !failure.is_shortage() || inner.shared.health.refusal().is_some() {
                return Err(failure.clone().into());
            }
            // There is space again, and what was refused for lack of it has left no trace. Nobody but who sends
            // copies may go on, though.
            (state.failure, state.closed) = (None, true);
        }
        let next = state.next_index;
        let mut wanted = batches.iter().filter(|(header, _)| header.base_index + u64::from(header.count) > next);
        let Some((first, range)) = wanted.next() else { return Ok(()) };
        if first.base_index != next {
            return Err(BatchError::Gap { next });
        }
        let Some((last, last_range)) = batches.last() else { return Ok(()) };
        let end_index = last.base_index + u64::from(last.count);
        if let Some(count) = state.sealed_count.filter(|count| end_index > *count) {
            return Err(BatchError::Sealed { count });
        }
        let taken = state.take_raw(&bytes[range.start..last_range.end], next, end_index, inner);
        drop(state);
        #[cfg(feature = "sim")]
        fence_check::taken(disk::address(&inner.shared.disk), inner.spec.uid, epoch);
        if taken.is_err() {
            // What fills the pool may belong to nobody who waits.
            inner.shared.queue.write_pending();
        }
        Ok(taken?)
    }

    /// Has what was taken written: here and now if that is only a copy into the page cache, by the
    /// store's threads if it is to be flushed, or if the kernel holds writers back.
    pub fn start_writing(&self) {
        let inner = self.inner();
        if inner.spec.durability == Durability::PageCache && !inner.shared.slow_writes.now() {
            while group_commit::write_here(inner) {}
            return;
        }
        let wake_writer = {
            let mut state = lock(&inner.state);
            let wake_writer = state.wants_writer();
            state.queued |= wake_writer;
            wake_writer
        };
        if wake_writer {
            inner.shared.queue.push(Arc::clone(inner));
        } else {
            inner.shared.queue.write_pending();
        }
    }

    /// Does this copy of a sealed segment hold every record below the end, undamaged and on the device as far as is known?
    /// Blocking I/O.
    pub fn is_whole(&self) -> Result<bool, StoreError> {
        let inner = self.inner();
        let Some(count) = self.sealed_count() else { return Ok(false) };
        let is_sound = {
            let state = lock(&inner.state);
            !state.flush_failed && (state.finished || !inner.shared.is_suspect(inner.spec.uid))
        };
        Ok(is_sound && self.local_end() >= count && recovery::is_whole(inner, count)?)
    }

    /// Is the file of a sealed copy being flushed and ended? Until that has gone well it may look whole, and not be.
    pub fn is_being_finished(&self) -> bool {
        let state = lock(&self.inner().state);
        state.finishing && !state.finished && !state.unfinished
    }

    /// Index ranges that were found damaged when the file was opened. Blocking I/O at the first call.
    pub fn damaged(&self) -> Result<Vec<std::ops::Range<u64>>, StoreError> {
        recovery::load_if_sealed(self.inner())?;
        Ok(lock(&self.inner().state).damaged.clone())
    }

    /// Puts whole batches of another copy in the place of damaged ones. The copies are the same
    /// bytes at the same places, so nothing else moves. Blocking I/O; flushed when it returns.
    pub fn mend(&self, bytes: &[u8]) -> Result<(), BatchError> {
        let inner = self.inner();
        recovery::load_if_sealed(inner)?;
        let batches = check(inner, u64::MAX, bytes)?;
        let (Some((first, _)), Some((last, _))) = (batches.first(), batches.last()) else { return Ok(()) };
        let range = first.base_index..last.base_index + u64::from(last.count);
        let failed = |error| StoreError::io(format!("mending segment {}", inner.spec.uid), error);
        let file = inner.shared.files.get(inner.spec.uid).map_err(failed)?;
        let position = position_of(inner, &file, range.start).map_err(failed)?;
        if position + bytes.len() as u64 > lock(&inner.state).durable_position {
            return Err(BatchError::Bad("they reach past the end of the file".into()));
        }
        // Its flush may be the one that is told of a page which was lost before.
        let write = || inner.shared.disk.write(&file, position, &mut [IoSlice::new(bytes)], true);
        once_failed_always_failed(inner, write).map_err(failed)?;
        let mut state = lock(&inner.state);
        state.damaged = state.damaged.iter().flat_map(|damaged| without(damaged, &range)).collect();
        // Damage past the end is cut off with what it is in.
        let count = state.sealed_count.unwrap_or(u64::MAX);
        let lacks_only_its_footer = state.unfinished && state.damaged.iter().all(|range| range.start >= count);
        drop(state);
        if lacks_only_its_footer {
            inner.finish_if_whole();
        }
        Ok(())
    }

    /// Reads whole batches, as they lie, from the one that holds `from_index` on: about `max_bytes`,
    /// at least one, up to the watermark, committed or not. Empty at the end. Blocking I/O.
    pub fn read_batches(&self, from_index: u64, max_bytes: usize) -> Result<EncodedBatches, StoreError> {
        let inner = self.inner();
        recovery::load_if_sealed(inner)?;
        let (start, end, limit) = {
            let state = lock(&inner.state);
            let limit = state.sealed_count.unwrap_or(u64::MAX).min(inner.local_end());
            if from_index >= limit {
                return Ok(EncodedBatches { base_index: from_index, end_index: from_index, bytes: Bytes::new() });
            }
            let start = state.index.position_before(from_index).unwrap_or(DATA_START);
            let end = state.index.end_of_read(start, max_bytes as u64).unwrap_or(state.durable_position);
            (start, end.min(state.durable_position), limit)
        };
        let what = || format!("reading segment {}", inner.spec.uid);
        let file = inner.shared.files.get(inner.spec.uid).map_err(|error| StoreError::io(what(), error))?;
        let mut bytes = BytesMut::zeroed(end.saturating_sub(start) as usize);
        inner.shared.disk.read(&file, start, &mut bytes).map_err(|error| StoreError::io(what(), error))?;
        cut_raw(inner, bytes.freeze(), from_index, limit, max_bytes)
    }
}

/// What is left of `damaged` once `mended` is sound.
fn without(
    damaged: &std::ops::Range<u64>,
    mended: &std::ops::Range<u64>,
) -> impl Iterator<Item = std::ops::Range<u64>> {
    let (before, after) = (damaged.start..damaged.end.min(mended.start), damaged.start.max(mended.end)..damaged.end);
    [before, after].into_iter().filter(|rest| !rest.is_empty())
}

/// Where in the file the batch that starts with record `index` begins, or began before it was damaged.
fn position_of(inner: &Inner, file: &File, index: u64) -> io::Result<u64> {
    let (mut position, end) = {
        let state = lock(&inner.state);
        if let Some(position) = state.index.position_of(index) {
            // Its own header may be what is damaged.
            return Ok(position);
        }
        (state.index.position_before(index).unwrap_or(DATA_START), state.durable_position)
    };
    let mut next = None;
    let mut header = [0; BATCH_HEADER_BYTES];
    while position < end && next != Some(index) {
        inner.shared.disk.read(file, position, &mut header)?;
        let header = BatchHeader::decode(&header).map_err(io::Error::other)?;
        if header.uid != inner.spec.uid || header.base_index >= index {
            break;
        }
        next = Some(header.base_index + u64::from(header.count));
        position += header.total_bytes();
    }
    // Else a copy that is being completed at this moment could get it over the records before it.
    if position < end { Ok(position) } else { Err(io::Error::other("the record lies behind what is here")) }
}

/// Checks every batch in `bytes`: whole, undamaged, of this segment, one following the other.
fn check(inner: &Inner, epoch: u64, bytes: &[u8]) -> Result<Vec<(BatchHeader, std::ops::Range<usize>)>, BatchError> {
    let bad = |reason: &str| BatchError::Bad(reason.into());
    let mut batches: Vec<(BatchHeader, std::ops::Range<usize>)> = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        let header = BatchHeader::decode(&bytes[at..]).map_err(|error| bad(&error.to_string()))?;
        header.verify(&bytes[at..]).map_err(|error| bad(&error.to_string()))?;
        let expected = batches.last().map_or(header.base_index, |(last, _)| last.base_index + u64::from(last.count));
        if header.uid != inner.spec.uid || header.epoch > epoch || header.count == 0 {
            return Err(bad("they belong elsewhere"));
        }
        if header.base_index != expected {
            return Err(bad("they do not follow one another"));
        }
        let end = at + header.total_bytes() as usize;
        batches.push((header, at..end));
        at = end;
    }
    Ok(batches)
}

/// Cuts off what lies before the batch that holds `from_index` and past `limit`, checks the rest.
fn cut_raw(
    inner: &Inner,
    bytes: Bytes,
    from_index: u64,
    limit: u64,
    max_bytes: usize,
) -> Result<EncodedBatches, StoreError> {
    let corrupt = |reason: &str| StoreError::Corrupt {
        uid: inner.spec.uid,
        first_index: from_index,
        end_index: limit,
        reason: reason.into(),
    };
    let mut rest = bytes;
    let mut out = EncodedBatches { base_index: from_index, end_index: from_index, bytes: Bytes::new() };
    let mut taken = 0;
    while taken < rest.len() {
        let sound =
            BatchHeader::decode(&rest[taken..]).and_then(|header| header.verify(&rest[taken..]).map(|()| header));
        let header = match sound {
            Ok(header) => header,
            // What lies before the damage is good; the damage is reported when it is asked for.
            Err(_) if taken > 0 => break,
            Err(error) => return Err(corrupt(&error.to_string())),
        };
        let end_index = header.base_index + u64::from(header.count);
        let total = header.total_bytes() as usize;
        if taken == 0 && end_index <= from_index {
            let _ = rest.split_to(total);
            continue;
        }
        if header.base_index >= limit || (taken > 0 && taken + total > max_bytes) {
            break;
        }
        let expected = if taken == 0 { header.base_index } else { out.end_index };
        if header.uid != inner.spec.uid || header.base_index != expected || header.base_index > from_index.max(expected)
        {
            return Err(corrupt("a batch belongs elsewhere"));
        }
        if taken == 0 {
            out.base_index = header.base_index;
        }
        out.end_index = end_index;
        taken += total;
    }
    out.bytes = rest.slice(..taken);
    Ok(out)
}

impl State {
    fn take_raw(&mut self, bytes: &[u8], base_index: u64, end_index: u64, inner: &Inner) -> Result<(), StoreError> {
        // However large they are: their leader has taken them, and may have larger buffers.
        let pool = &inner.shared.pool;
        let fits = self
            .pending
            .back()
            .is_some_and(|batch| batch.is_raw() && batch.has_room(bytes.len(), inner.spec.durability));
        let mut fresh = (!fits).then(|| Batch::raw(base_index, pool));
        let batch = match &mut fresh {
            Some(batch) => batch,
            None => self.pending.back_mut().ok_or(StoreError::Closed)?,
        };
        if !batch.reserve(bytes.len()) {
            return Err(StoreError::PoolEmpty);
        }
        batch.push_encoded(bytes, end_index - base_index);
        self.pending_bytes += bytes.len() as u64;
        self.next_index = end_index;
        self.pending.extend(fresh);
        Ok(())
    }
}
