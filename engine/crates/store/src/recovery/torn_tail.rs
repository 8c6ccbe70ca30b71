//! Opens a segment that an earlier handle left unsealed: truncates its torn tail and makes the rest durable.

use std::fs::File;
use std::io::{self, IoSlice};
use std::sync::Arc;

use walrus_common::platform::disk::Disk;
use walrus_common::types::{Durability, Epoch};

use super::read_footer;
use super::scan::{WINDOW_BYTES, scan};
use crate::flush::background;
use crate::format::{FileHeader, Footer};
use crate::segment::index::SparseIndex;
use crate::segment::state::{FooterState, State};
use crate::segment::summary::Summarizer;
use crate::{Observer, Recovered, Segment, SegmentSpec, Shared, StoreError};

/// See [`crate::Store::recover`].
pub(crate) fn recover(shared: &Arc<Shared>, spec: SegmentSpec) -> Result<(Segment, Recovered), StoreError> {
    let found = find(shared, spec, None)?;
    found.0.close();
    Ok(found)
}

/// See [`crate::Store::open_replica`].
pub(crate) fn reopen(
    shared: &Arc<Shared>,
    spec: SegmentSpec,
    observer: Arc<dyn Observer>,
) -> Result<(Segment, Recovered), StoreError> {
    let (segment, recovered) = find(shared, spec, Some(observer))?;
    // Reject local appends, because other replicas may hold records of an earlier incarnation that this one lacks.
    segment.close();
    let entry = shared.fences.get(spec.uid);
    #[cfg(feature = "sim")]
    segment.trace_step(walrus_common::sim::steps::Step::Found {
        length: recovered.count,
        epoch: entry.map_or(Epoch::NONE, |entry| entry.fence_epoch),
    });
    let mut state = segment.inner().state.lock();
    state.fence_epoch = entry.map_or(Epoch::NONE, |entry| entry.fence_epoch);
    state.clean = entry.is_some_and(|entry| entry.clean_length.is_some());
    drop(state);
    Ok((segment, recovered))
}

fn find(
    shared: &Arc<Shared>,
    spec: SegmentSpec,
    observer: Option<Arc<dyn Observer>>,
) -> Result<(Segment, Recovered), StoreError> {
    let clean_length = shared.fences.get(spec.uid).and_then(|entry| entry.clean_length);
    let possible_loss = |count| {
        shared.machine_crashed
            && spec.durability == Durability::PageCache
            && clean_length.is_none_or(|clean_length| count < clean_length)
    };
    let what = || format!("recovering {}", shared.files.path(spec.uid).display());
    let file = match shared.files.get(spec.uid) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(missing(shared, spec, possible_loss(0), observer));
        }
        Err(error) => return Err(StoreError::io(what(), error)),
    };
    let was_suspect = shared.is_suspect(spec.uid);
    if was_suspect {
        rewrite(&file, &*shared.disk).map_err(|error| StoreError::io(what(), error))?;
        shared.suspect_files.lock().remove(&spec.uid);
    }
    if let Some(closed) = read_footer(&file, &*shared.disk, spec.uid).map_err(|error| StoreError::io(what(), error))? {
        if was_suspect {
            // The rewrite made the entire file durable.
            shared.fences.forget(&[spec.uid])?;
        }
        return Ok(open_finished(shared, spec, closed, observer));
    }
    let mut summarizer = Summarizer::new(&shared.summary_budget);
    let scan = scan(&file, shared, &spec, u64::MAX, |batch| summarizer.add([batch]))
        .map_err(|error| StoreError::io(what(), error))?;
    if scan.torn_bytes > 0 {
        tracing::info!(segment = %spec.uid, torn_bytes = scan.torn_bytes, "truncating a torn tail");
    }
    if scan.count == 0 {
        // Even the header may be torn, so let the first append recreate the file.
        return Ok(missing(shared, spec, possible_loss(0), observer));
    }
    if scan.header_corrupt {
        repair_header(shared, &spec, &file)?;
    }
    let recovered = Recovered {
        count: scan.count,
        epoch: scan.epoch,
        possible_loss: possible_loss(scan.count) || scan.header_corrupt,
        corrupt_ranges: scan.corrupt_ranges.clone(),
    };
    shared.files.truncate(spec.uid, scan.end).map_err(|error| StoreError::io(what(), error))?;
    // A truncation must be fsynced, or the torn bytes could reappear after records that are appended later.
    let on_device = shared.flushed.lock().has(spec.uid) && scan.torn_bytes == 0 && !scan.header_corrupt;
    let segment = Segment::new(shared, spec, scan.count, scan.into_state(), observer);
    *segment.inner().summarizer.lock() = summarizer;
    // Make the recovered records durable before reporting them, so that another crash cannot take them back.
    if on_device {
        background::mark(segment.inner()).map_err(|error| StoreError::io(what(), error))?;
    } else if let Err(error) = background::flush(segment.inner()) {
        // Without this flag, a retry would read the pages from the cache and its fsync would appear to succeed.
        shared.fences.record([spec.uid], |entry| entry.suspect = true)?;
        return Err(StoreError::io(what(), error));
    }
    Ok((segment, recovered))
}

/// Rewrites a corrupt file header. Marks the replica suspect first, because the flushed mark in the same page is lost
/// too, and with it the only evidence of how long the file was.
fn repair_header(shared: &Shared, spec: &SegmentSpec, file: &File) -> Result<(), StoreError> {
    tracing::error!(segment = %spec.uid, "repairing a corrupt file header; the replica may have lost its last records");
    shared.fences.record([spec.uid], |entry| entry.suspect = true)?;
    let header = FileHeader { uid: spec.uid, epoch: spec.epoch, durability: spec.durability }.encode();
    let written = shared.disk.write(file, 0, &mut [IoSlice::new(&header)], false);
    written.map_err(|error| StoreError::io(format!("repairing the header of segment {}", spec.uid), error))
}

/// Rewrites and fsyncs a file. After a failed fsync the kernel marks the pages clean, so the cache can hold data that
/// is not on the device, and another fsync alone would not write it.
fn rewrite(file: &File, disk: &dyn Disk) -> io::Result<()> {
    let (mut position, length) = (0, file.metadata()?.len());
    while position < length {
        let mut bytes = vec![0; WINDOW_BYTES.min(length - position) as usize];
        disk.read(file, position, &mut bytes)?;
        disk.write(file, position, &mut [IoSlice::new(&bytes)], false)?;
        position += bytes.len() as u64;
    }
    disk.flush(file)
}

/// Opens a file that has a footer as sealed, even if this node's metadata has not caught up with the seal. The fence
/// entry is gone by now, so the sealed count is what rejects a stale leader.
fn open_finished(
    shared: &Arc<Shared>,
    spec: SegmentSpec,
    (footer, index): (Footer, SparseIndex),
    observer: Option<Arc<dyn Observer>>,
) -> (Segment, Recovered) {
    let state = State {
        index,
        durable_position: footer.data_end,
        reserved_end: footer.data_end,
        loaded: true,
        closed: true,
        sealed_count: Some(footer.count),
        footer: FooterState::Written,
        ..State::default()
    };
    let segment = Segment::new(shared, spec, footer.count, state, observer);
    let recovered =
        Recovered { count: footer.count, epoch: footer.epoch, possible_loss: false, corrupt_ranges: Vec::new() };
    (segment, recovered)
}

fn missing(
    shared: &Arc<Shared>,
    spec: SegmentSpec,
    possible_loss: bool,
    observer: Option<Arc<dyn Observer>>,
) -> (Segment, Recovered) {
    let segment = Segment::new(shared, spec, 0, State { loaded: true, ..State::default() }, observer);
    (segment, Recovered { count: 0, epoch: Epoch::NONE, possible_loss, corrupt_ranges: Vec::new() })
}
