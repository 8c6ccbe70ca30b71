//! Opens a segment that an earlier handle left unsealed: truncates its torn tail and makes the rest durable.

use std::fs::File;
use std::io::{self, IoSlice};
use std::sync::Arc;

use walrus_common::platform::disk::{CHUNK_BYTES, Disk};
use walrus_common::types::{Durability, Epoch};

use super::marks::Marks;
use super::read_footer;
use super::scan::{WINDOW_BYTES, scan};
use crate::flush::background;
use crate::format::FileHeader;
use crate::segment::state::{Contents, State};
use crate::write::reuse;
use crate::{Observer, Recovered, Segment, SegmentSpec, Shared, StoreError};

/// See [`crate::Store::open_replica`].
pub(crate) fn reopen(
    shared: &Arc<Shared>,
    spec: SegmentSpec,
    observer: Arc<dyn Observer>,
) -> Result<(Segment, Recovered), StoreError> {
    let (segment, recovered) = recover(shared, spec, Some(observer))?;
    let entry = shared.fences.get(spec.uid);
    #[cfg(feature = "sim")]
    segment.trace_step(walrus_common::sim::steps::Step::Found {
        length: recovered.count,
        epoch: entry.map_or(Epoch::NONE, |entry| entry.fence_epoch),
    });
    if segment.sealed_count().is_none() && entry.is_some_and(|entry| recovered.count < entry.length_min) {
        // Records are gone, for example with the journal or the file itself. The next appends would hide that.
        shared.fences.record([spec.uid], |entry| entry.suspect = true)?;
    }
    segment.inner().state().restore(entry);
    Ok((segment, recovered))
}

/// See [`crate::Store::recover`].
pub(crate) fn recover(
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
    let failed = |error| StoreError::io(format!("recovering {}", shared.files.path(spec.uid).display()), error);
    let open = |state, epoch, possible_loss| {
        let segment = Segment::new(shared, spec, state, observer);
        let corrupt_ranges = segment.inner().state().corrupt_ranges().to_vec();
        let count = segment.local_end();
        (segment, Recovered { count, epoch, possible_loss, corrupt_ranges })
    };
    let empty = || State::recovered(0, Contents::default());

    let has_failed = spec.durability == Durability::Synced && shared.suspect_files.lock().contains(&spec.uid);
    if has_failed && !shared.journal.write_again(shared, spec.uid).map_err(failed)? {
        shared.fences.record([spec.uid], |entry| entry.suspect = true)?;
    }
    shared.reused.take_over(spec.uid).map_err(failed)?;
    let file = match shared.files.get(spec.uid) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(open(empty(), Epoch::NONE, possible_loss(0)));
        }
        Err(error) => return Err(failed(error)),
    };

    let was_suspect = shared.is_suspect(spec.uid);
    if was_suspect {
        rewrite(&file, &*shared.disk).map_err(failed)?;
        shared.open_segments.forget(spec.uid);
        shared.suspect_files.lock().remove(&spec.uid);
    }

    if let Some((footer, index)) = read_footer(&file, &*shared.disk, spec.uid).map_err(failed)? {
        if was_suspect {
            // The rewrite made the entire file durable.
            shared.fences.forget(&[spec.uid])?;
        }
        // Open it as sealed, even if this node's metadata has not caught up with the seal. The fence entry is gone by
        // now, so the sealed count is what rejects a stale leader.
        let contents = Contents { index, data_end: footer.data_end, corrupt_ranges: Vec::new() };
        return Ok(open(State::finished(footer.count, contents), footer.epoch, false));
    }

    // Startup overlooks a reused file that has lost its second name, for example in a copy of the directory.
    reuse::trim_by_marks(&shared.files, &*shared.disk, spec.uid, shared.machine_crashed, false).map_err(failed)?;
    if spec.durability == Durability::Synced {
        evict_unflushed(&file, &*shared.disk).map_err(failed)?;
    }
    let (scan, summarizer) = scan(&file, shared, &spec, u64::MAX).map_err(failed)?;
    if scan.torn_bytes > 0 {
        tracing::info!(segment = %spec.uid, torn_bytes = scan.torn_bytes, "truncating a torn tail");
    }
    if scan.count == 0 {
        // Even the header may be torn, so let the first append recreate the file.
        let mut state = empty();
        state.record_torn_file();
        return Ok(open(state, Epoch::NONE, possible_loss(0)));
    }

    if scan.header_corrupt {
        repair_header(shared, &spec, &file)?;
    }
    shared.files.truncate(spec.uid, scan.contents.data_end).map_err(failed)?;

    // A truncation must be fsynced, or the torn bytes could reappear after records that are appended later.
    let is_unchanged = scan.torn_bytes == 0 && !scan.header_corrupt && !shared.open_segments.has_writer(spec.uid);
    let on_device = is_unchanged && shared.flushed.lock().has(spec.uid);
    let may_be_short = possible_loss(scan.count) || scan.header_corrupt;
    let (segment, recovered) = open(State::recovered(scan.count, scan.contents), scan.epoch, may_be_short);
    *segment.inner().summarizer.lock() = summarizer;

    // Make the recovered records durable before reporting them, so that another crash cannot take them back.
    if on_device {
        background::mark(segment.inner()).map_err(failed)?;
    } else if let Err(error) = background::flush(segment.inner()) {
        // Without this flag, a retry would read the pages from the cache and its fsync would appear to succeed.
        shared.fences.record([spec.uid], |entry| entry.suspect = true)?;
        return Err(failed(error));
    }

    // This must follow the fsync, because the journal drops the copies of a handle that has been replaced.
    shared.open_segments.track(segment.inner());
    Ok((segment, recovered))
}

/// Evicts the clean pages above the flushed mark. A write that failed in an earlier process has left its pages clean, so
/// a scan would find a batch that is not on the device, and no fsync would put it there.
fn evict_unflushed(file: &File, disk: &dyn Disk) -> io::Result<()> {
    let flushed = Marks::read(file, disk)?.flushed.position;
    if flushed < file.metadata()?.len() {
        // The kernel evicts only whole folios.
        let start = flushed / CHUNK_BYTES * CHUNK_BYTES;
        disk.evict(file, start, i64::MAX as u64 - start);
    }
    Ok(())
}

/// Rewrites a corrupt file header. Marks the replica suspect first, because the flushed mark in the same page is lost
/// too, and with it the only evidence of how long the file was.
fn repair_header(shared: &Shared, spec: &SegmentSpec, file: &File) -> Result<(), StoreError> {
    tracing::error!(segment = %spec.uid, "repairing a corrupt file header; the replica may have lost its last records");
    shared.fences.record([spec.uid], |entry| entry.suspect = true)?;
    let header = FileHeader::new(*spec, shared.disk_id).encode();
    let written = shared.disk.write(file, 0, &mut [IoSlice::new(&header)], false);
    written.map_err(|error| StoreError::io(format!("repairing the header of segment {}", spec.uid), error))
}

/// Rewrites and fsyncs a file. After a failed fsync the kernel marks the pages clean, so the cache can hold data that
/// is not on the device, and another fsync alone would not write it.
pub(crate) fn rewrite(file: &File, disk: &dyn Disk) -> io::Result<()> {
    let mut position = 0;
    let length = file.metadata()?.len();
    while position < length {
        let mut bytes = vec![0; WINDOW_BYTES.min(length - position) as usize];
        disk.read(file, position, &mut bytes)?;
        disk.write(file, position, &mut [IoSlice::new(&bytes)], false)?;
        position += bytes.len() as u64;
    }
    disk.flush(file)
}
