//! Loads and checks the file of a segment that the metadata shows as sealed. It may lack its footer, or records.

use std::io;

use super::read_footer;
use super::scan::scan;
use crate::StoreError;
use crate::flush::background::{self, with_sticky_failure};
use crate::segment::Inner;
use crate::segment::state::Contents;

/// Loads the index of a sealed segment on first use, from the footer or by scanning the file.
pub(crate) fn load_if_sealed(segment: &Inner) -> Result<(), StoreError> {
    let Some(count) = segment.state().count_to_load() else { return Ok(()) };
    let shared = &segment.shared;
    let path = shared.files.path(segment.spec.uid);
    let failed = |error| StoreError::io(format!("opening {}", path.display()), error);
    let file = shared.files.get(segment.spec.uid).map_err(failed)?;
    let loaded = match read_footer(&file, &*shared.disk, segment.spec.uid).map_err(failed)? {
        Some((footer, index)) if footer.count == count => {
            Contents { index, data_end: footer.data_end, corrupt_ranges: Vec::new() }
        }
        _ => {
            tracing::info!(segment = %segment.spec.uid, "opening a sealed segment that has no valid footer");
            let (scan, summarizer) = scan(&file, shared, &segment.spec, count).map_err(failed)?;
            *segment.summarizer.lock() = summarizer;
            scan.contents
        }
    };
    segment.state().load(loaded);
    Ok(())
}

/// A summary of a sealed segment's file.
#[derive(Debug, Default)]
pub(crate) struct Held {
    /// Number of records in the file, capped at the sealed count.
    pub(crate) count: u64,
    has_corruption: bool,
    /// The file has a footer, which implies that its data was fsynced.
    ended: bool,
}

/// Returns true if a sealed segment's file holds all `count` records without corruption. Fsyncs it if necessary.
pub(crate) fn is_complete(segment: &Inner, count: u64) -> Result<bool, StoreError> {
    let held = held(segment, count)?;
    let is_complete = held.count >= count && !held.has_corruption;
    if is_complete && !held.ended && count > 0 {
        // An earlier incarnation may have left the data in the page cache only.
        let shared = &segment.shared;
        let flush = || shared.disk.flush(&*shared.files.get(segment.spec.uid)?);
        let flushed = match shared.reused.get(segment.spec.uid) {
            // A power failure cuts a reused file at its flushed mark, which only the handle that wrote it can advance.
            Some(writer) => background::flush(&writer),
            None => with_sticky_failure(segment, flush),
        };
        flushed.map_err(|error| StoreError::io(format!("fsyncing segment {}", segment.spec.uid), error))?;
    }
    Ok(is_complete)
}

/// Inspects the file of a sealed segment up to record `count`.
pub(crate) fn held(segment: &Inner, count: u64) -> Result<Held, StoreError> {
    let shared = &segment.shared;
    let path = shared.files.path(segment.spec.uid);
    let failed = |error| StoreError::io(format!("checking {}", path.display()), error);
    let file = match shared.files.get(segment.spec.uid) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Held::default()),
        Err(error) => return Err(failed(error)),
    };
    if let Some((footer, _)) = read_footer(&file, &*shared.disk, segment.spec.uid).map_err(failed)? {
        return Ok(Held { count: footer.count.min(count), has_corruption: false, ended: true });
    }
    let (found, _) = scan(&file, shared, &segment.spec, count).map_err(failed)?;
    Ok(Held { count: found.count.min(count), has_corruption: !found.contents.corrupt_ranges.is_empty(), ended: false })
}
