//! Writes the summary, index and footer of sealed segments.

use std::io::{self, IoSlice};
use std::sync::Arc;

use parking_lot::Mutex;

use super::background::{each, flush, with_sticky_failure};
use crate::Shared;
use crate::format::{BATCH_HEADER_BYTES, BatchHeader, Crc, DATA_START, FlushedMark, Footer, MARK_POSITION};
use crate::segment::Inner;
use crate::segment::summary::Summarizer;
use crate::write::reuse;

/// Writes the footers of `segments`, and removes the fence entries of those that succeeded.
pub(crate) fn write_all(shared: &Shared, segments: &[Arc<Inner>]) {
    let ended = Mutex::new(Vec::with_capacity(segments.len()));
    each(segments, |segment| {
        let count = segment.state().sealed_count().unwrap_or(0);
        // An empty segment is removed from its partition, and its file is deleted.
        match (count > 0).then(|| write(segment, count)) {
            Some(Ok(())) => return ended.lock().push(segment.spec.uid),
            // No data is lost: without a footer, the next open rebuilds the index by scanning.
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(segment = %segment.spec.uid, %error, "failed to write the segment footer");
                if segment.state().fsync_failed() {
                    // Failing the handle makes its owner reopen the replica.
                    segment.fail(&error, "fsync");
                }
            }
            // A segment that is empty or was deleted in the meantime needs no footer.
            _ => {}
        }
        segment.state().give_up_footer(count == 0);
        segment.waiters.wake_all();
    });
    // The footer now rejects stale leaders, so the fence entries can go. One fsync covers all of them.
    if let Err(error) = shared.fences.forget(&ended.lock()) {
        tracing::warn!(%error, "failed to remove the fence entries of finished segments");
    }
}

/// Fsyncs the data, truncates the file at the sealed count, then writes and fsyncs the summary, index and footer.
fn write(segment: &Arc<Inner>, count: u64) -> io::Result<()> {
    segment.drain();
    if segment.state().needs_repair(count) {
        // A footer would make the replica look complete.
        return Err(io::Error::other("corrupt records must be repaired first"));
    }

    reuse::trim(segment)?;
    // Recovery has already fsynced a recovered segment.
    if !segment.state().is_fsynced() {
        flush(segment)?;
    }

    let shared = &segment.shared;
    let data_end = data_end(segment, count)?;
    let mut index = segment.state().index().clone();
    index.cut(data_end);
    let entries = index.entries();
    let summary = segment.summarizer.lock().summary(count).pruned().encode();
    let footer = Footer {
        uid: segment.spec.uid,
        epoch: segment.spec.epoch,
        count,
        data_end,
        entries: entries.len() as u32,
        summary_bytes: summary.len() as u32,
        summary_crc: Crc::of(&summary),
    };
    let bytes = [summary, footer.encode(entries)].concat();

    let file = shared.files.truncate(segment.spec.uid, data_end)?;
    if data_end < segment.state().data_end() {
        // A mark past the cut would make every reader of the footer walk all batches to confirm it.
        let mark = FlushedMark { position: data_end, index: count }.encode();
        shared.disk.write(&file, MARK_POSITION, &mut [IoSlice::new(&mark)], false)?;
    }
    shared.disk.write(&file, data_end, &mut [IoSlice::new(&bytes)], false)?;
    // Release the space that was reserved past the end.
    file.set_len(data_end + bytes.len() as u64)?;
    with_sticky_failure(segment, || shared.health.background_fsyncs.time(|| shared.disk.flush(&file)))?;

    *segment.summarizer.lock() = Summarizer::new(&shared.summary_budget);
    shared.open_segments.forget(segment.spec.uid);
    segment.state().record_footer(data_end);
    segment.waiters.wake_all();
    Ok(())
}

/// Returns the file position at which the batches below `count` end.
fn data_end(segment: &Inner, count: u64) -> io::Result<u64> {
    let (mut position, end) = {
        let state = segment.state();
        if segment.local_end() == count {
            return Ok(state.data_end());
        }
        (state.index().position_before(count - 1).unwrap_or(DATA_START), state.data_end())
    };
    let file = segment.shared.files.get(segment.spec.uid)?;
    let mut header = [0; BATCH_HEADER_BYTES];
    while position < end {
        segment.shared.disk.read(&file, position, &mut header)?;
        let header = BatchHeader::decode(&header).map_err(io::Error::other)?;
        position += header.total_bytes();
        if header.end_index() >= count {
            break;
        }
    }
    Ok(position)
}
