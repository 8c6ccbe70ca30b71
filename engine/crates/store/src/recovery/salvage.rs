//! Salvages the readable parts of a file that has bad sectors.

use std::fs::File;
use std::io::{self, IoSlice};
use std::time::{Duration, Instant};

use walrus_common::platform::disk::{CHUNK_BYTES, Disk, PAGE_BYTES};
use walrus_common::types::SegmentUid;

use crate::format::DATA_START;
use crate::{Shared, StoreError};

/// Size of one read.
const WINDOW_BYTES: u64 = 1024 * 1024;
/// Timeout for finding a file's bad pages. A device can retry one page for seconds while requests wait for the replica.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);

/// How long read errors are retried before they count as permanent. This outlasts a device reset. Tests do not wait.
const RETRY_PERIOD: Duration = match (cfg!(feature = "sim"), cfg!(test)) {
    (true, _) => Duration::MAX,
    (false, true) => Duration::ZERO,
    (false, false) => Duration::from_secs(30),
};

/// Sleeps before a retry. The simulation cannot block, so its startup fails instead and the next one retries.
fn wait_before_retry() -> io::Result<()> {
    if cfg!(feature = "sim") {
        return Err(io::Error::from_raw_os_error(libc::EIO));
    }
    std::thread::sleep(Duration::from_secs(1));
    Ok(())
}

/// See [`crate::Store::salvage`].
pub(crate) fn salvage(shared: &Shared, uid: SegmentUid) -> Result<(), StoreError> {
    let failed = |error| StoreError::io(format!("salvaging {}", shared.files.path(uid).display()), error);
    let file = shared.files.get(uid).map_err(failed)?;
    let pages = Pages::scan(&file, &*shared.disk, SCAN_TIMEOUT).map_err(failed)?;
    if pages.unreadable.is_empty() {
        return Ok(());
    }
    // The unreadable records may have been acknowledged.
    shared.fences.record([uid], |entry| entry.suspect = true)?;
    pages.blank(&file, &*shared.disk).map_err(failed)
}

/// The result of scanning a file for unreadable pages.
#[derive(Debug, Default)]
struct Pages {
    unreadable: Vec<u64>,
    /// Position of a readable page.
    intact: Option<u64>,
}

/// Reads a file, substituting zeros for pages that stay unreadable for [`RETRY_PERIOD`]. Also returns whether every
/// page was read. Fails if none was.
pub(crate) fn read_with_holes(file: &File, disk: &dyn Disk) -> io::Result<(Vec<u8>, bool)> {
    let (began, length) = (Instant::now(), file.metadata()?.len() as usize);
    loop {
        let (mut bytes, mut read_some, mut is_complete) = (vec![0; length], false, true);
        read_pieces(file, disk, Duration::MAX, |position, piece| match piece {
            Some(piece) => {
                bytes[position as usize..][..piece.len()].copy_from_slice(piece);
                read_some = true;
            }
            None => is_complete = false,
        })?;
        if !is_complete && !read_some {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        if is_complete || began.elapsed() >= RETRY_PERIOD {
            return Ok((bytes, is_complete));
        }
        wait_before_retry()?;
    }
}

/// Zeroes the pages of a segment file that stay unreadable for [`RETRY_PERIOD`]. Also zeroes the file header, which
/// makes the next open scan the entire file and mark the replica suspect. Fails if no page is readable.
pub(crate) fn zero_unreadable(file: &File, disk: &dyn Disk) -> io::Result<()> {
    let began = Instant::now();
    let pages = loop {
        let pages = Pages::scan(file, disk, Duration::MAX)?;
        if pages.unreadable.is_empty() {
            return Ok(());
        }
        pages.try_device(file, disk)?;
        if began.elapsed() >= RETRY_PERIOD {
            break pages;
        }
        wait_before_retry()?;
    };
    // Zero the header first, so that recovery cannot mistake a zeroed page for the end of the data.
    disk.write(file, 0, &mut [IoSlice::new(&[0; DATA_START as usize])], true)?;
    pages.blank(file, disk)
}

/// Returns true if the error comes from the device (`EIO`).
pub(crate) fn is_unreadable(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EIO)
}

/// Passes each piece of the file and its position to `take`, with `None` for an unreadable page. Fails if locating the
/// unreadable pages takes longer than `time_max`.
fn read_pieces(
    file: &File,
    disk: &dyn Disk,
    time_max: Duration,
    mut take: impl FnMut(u64, Option<&[u8]>),
) -> io::Result<()> {
    let (mut time_left, length) = (time_max, file.metadata()?.len());
    let (mut buffer, mut warned) = (vec![0; length.min(WINDOW_BYTES) as usize], false);
    for start in (0..length).step_by(WINDOW_BYTES as usize) {
        let end = length.min(start + WINDOW_BYTES);
        let window = &mut buffer[..(end - start) as usize];
        if is_readable(file, disk, start, window)? {
            take(start, Some(window));
            continue;
        }
        if !std::mem::replace(&mut warned, true) {
            tracing::warn!(
                position = start,
                length,
                "failed to read part of a file; scanning it page by page, which may be slow"
            );
        }
        let began = Instant::now();
        // Where the device cannot be read directly, each page needs a folio of its own.
        disk.evict(file, start / CHUNK_BYTES * CHUNK_BYTES, CHUNK_BYTES);
        for page in (start..end).step_by(PAGE_BYTES as usize) {
            if began.elapsed() > time_left {
                return Err(io::Error::other("timed out while scanning for unreadable pages"));
            }
            let piece = &mut buffer[..PAGE_BYTES.min(end - page) as usize];
            let is_intact = is_page_readable(file, disk, page, piece)?;
            take(page, is_intact.then_some(piece));
        }
        time_left = time_left.saturating_sub(began.elapsed());
    }
    Ok(())
}

impl Pages {
    fn scan(file: &File, disk: &dyn Disk, time_max: Duration) -> io::Result<Pages> {
        let mut pages = Pages::default();
        read_pieces(file, disk, time_max, |position, piece| match piece {
            Some(_) => pages.intact = Some(position),
            None => pages.unreadable.push(position),
        })?;
        Ok(pages)
    }

    /// Checks that the device can read and write. If it is only offline, its records must not be overwritten with
    /// zeros.
    fn try_device(&self, file: &File, disk: &dyn Disk) -> io::Result<()> {
        let intact = self.intact.ok_or_else(|| io::Error::other("no page of the file is readable"))?;
        let mut byte = [0];
        if !is_page_readable(file, disk, intact, &mut byte)? {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        disk.write(file, intact, &mut [IoSlice::new(&byte)], true)
    }

    /// Overwrites the unreadable pages with zeros, which makes the device remap the bad sectors.
    fn blank(&self, file: &File, disk: &dyn Disk) -> io::Result<()> {
        self.try_device(file, disk)?;
        // Round up to full pages, so that the kernel need not read them first. The extra page invalidates the footer.
        file.set_len(file.metadata()?.len().next_multiple_of(PAGE_BYTES) + PAGE_BYTES)?;
        for page in &self.unreadable {
            // Check again, because the error may have been transient.
            if !is_page_readable(file, disk, *page, &mut [0; PAGE_BYTES as usize])? {
                disk.write(file, *page, &mut [IoSlice::new(&[0; PAGE_BYTES as usize])], false)?;
            }
        }
        disk.flush(file)
    }
}

/// Reads from the start of a page, from the device or else from the page cache. The cache alone cannot tell that a page is
/// bad: any consumer may load the large folio around a bad sector again, and the intact pages in it would be zeroed.
fn is_page_readable(file: &File, disk: &dyn Disk, page: u64, buffer: &mut [u8]) -> io::Result<bool> {
    if disk.read_from_device(file, page, buffer) {
        return Ok(true);
    }
    disk.read_ahead(file, page, PAGE_BYTES);
    is_readable(file, disk, page, buffer)
}

fn is_readable(file: &File, disk: &dyn Disk, position: u64, buffer: &mut [u8]) -> io::Result<bool> {
    match disk.read(file, position, buffer) {
        Err(error) if is_unreadable(&error) => Ok(false),
        read => read.map(|()| true),
    }
}
