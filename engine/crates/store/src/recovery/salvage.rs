//! Saving what can be read of a segment's file when the device cannot read all of it.

use std::fs::File;
use std::io::{self, IoSlice};
use std::time::{Duration, Instant};

use walrus_common::platform::disk::Disk;
use walrus_common::types::SegmentUid;

use crate::format::DATA_START;
use crate::{Shared, StoreError};

/// Bytes that are read at once.
const WINDOW_BYTES: u64 = 1024 * 1024;
/// What cannot be read is given up in pieces of this size.
const PAGE_BYTES: u64 = 4096;
/// A device may try for seconds to read a single one, and others wait for this copy.
const LOOK_MAX: Duration = Duration::from_secs(10);

/// What passes, a device that is reset for instance, has passed after this. (Tests have no time for it.)
const PASSES: Duration = match (cfg!(feature = "sim"), cfg!(test)) {
    (true, _) => Duration::MAX,
    (false, true) => Duration::ZERO,
    (false, false) => Duration::from_secs(30),
};

/// Waits before another look. In the simulation no time passes here: its start fails, and the next one looks again.
fn look_again() -> io::Result<()> {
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
    let pages = Pages::look_at(&file, &*shared.disk, LOOK_MAX).map_err(failed)?;
    if pages.unreadable.is_empty() {
        return Ok(());
    }
    // What cannot be read may have been acknowledged.
    shared.fences.record([uid], |entry| entry.damaged = true)?;
    pages.blank(&file, &*shared.disk).map_err(failed)
}

/// What a device can read of a file.
#[derive(Debug, Default)]
struct Pages {
    unreadable: Vec<u64>,
    /// One that can be read.
    sound: Option<u64>,
}

/// Reads a file, with zeros in the place of what the device cannot read for as long as [`PASSES`]. False: there is some of that.
/// Fails if it can read nothing.
pub(crate) fn read_sound(file: &File, disk: &dyn Disk) -> io::Result<(Vec<u8>, bool)> {
    let (began, length) = (Instant::now(), file.metadata()?.len() as usize);
    loop {
        let (mut bytes, mut read_some, mut is_whole) = (vec![0; length], false, true);
        read_pieces(file, disk, Duration::MAX, |position, piece| match piece {
            Some(piece) => {
                bytes[position as usize..][..piece.len()].copy_from_slice(piece);
                read_some = true;
            }
            None => is_whole = false,
        })?;
        if !is_whole && !read_some {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        if is_whole || began.elapsed() >= PASSES {
            return Ok((bytes, is_whole));
        }
        look_again()?;
    }
}

/// Gives up what the device cannot read of a segment's file for as long as [`PASSES`], and its header with it: whoever opens a
/// file without one looks at all of it, and swears to nothing. Fails if the device can read nothing.
pub(crate) fn give_up_unreadable(file: &File, disk: &dyn Disk) -> io::Result<()> {
    let began = Instant::now();
    let pages = loop {
        let pages = Pages::look_at(file, disk, Duration::MAX)?;
        if pages.unreadable.is_empty() {
            return Ok(());
        }
        pages.try_device(file, disk)?;
        if began.elapsed() >= PASSES {
            break pages;
        }
        look_again()?;
    };
    // Before the others, so that nobody ever takes the zeros for an end.
    disk.write(file, 0, &mut [IoSlice::new(&[0; DATA_START as usize])], true)?;
    pages.blank(file, disk)
}

/// Is it the device that cannot read?
pub(crate) fn is_unreadable(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EIO)
}

/// Hands a file on piece by piece, each with its position; `None`: a page that the device cannot read. Fails if it takes longer
/// than `time_max` to find out which these are.
fn read_pieces(
    file: &File,
    disk: &dyn Disk,
    time_max: Duration,
    mut take: impl FnMut(u64, Option<&[u8]>),
) -> io::Result<()> {
    let (began, length) = (Instant::now(), file.metadata()?.len());
    let (mut buffer, mut told) = (vec![0; length.min(WINDOW_BYTES) as usize], false);
    for start in (0..length).step_by(WINDOW_BYTES as usize) {
        let end = length.min(start + WINDOW_BYTES);
        let window = &mut buffer[..(end - start) as usize];
        if is_readable(file, disk, start, window)? {
            take(start, Some(window));
            continue;
        }
        if !std::mem::replace(&mut told, true) {
            tracing::warn!(
                position = start,
                length,
                "the device cannot read all of a file; to find out what is left may take long"
            );
        }
        for page in (start..end).step_by(PAGE_BYTES as usize) {
            if began.elapsed() > time_max {
                return Err(io::Error::other("it takes too long to find out what can be read"));
            }
            let piece = &mut buffer[..PAGE_BYTES.min(end - page) as usize];
            let is_sound = is_readable(file, disk, page, piece)?;
            take(page, is_sound.then_some(piece));
        }
    }
    Ok(())
}

impl Pages {
    fn look_at(file: &File, disk: &dyn Disk, time_max: Duration) -> io::Result<Pages> {
        let mut pages = Pages::default();
        read_pieces(file, disk, time_max, |position, piece| match piece {
            Some(_) => pages.sound = Some(position),
            None => pages.unreadable.push(position),
        })?;
        Ok(pages)
    }

    /// A device that is away for a while must not find zeros for sound records when it comes back.
    fn try_device(&self, file: &File, disk: &dyn Disk) -> io::Result<()> {
        let sound = self.sound.ok_or_else(|| io::Error::other("nothing of it can be read"))?;
        let mut byte = [0];
        disk.read(file, sound, &mut byte)?;
        disk.write(file, sound, &mut [IoSlice::new(&byte)], true)
    }

    /// Puts zeros in the place of what cannot be read. (A bad sector is replaced when it is written to.)
    fn blank(&self, file: &File, disk: &dyn Disk) -> io::Result<()> {
        self.try_device(file, disk)?;
        // Whole pages, so that the kernel need not read them first; and a footer that is not at the end does not count.
        file.set_len(file.metadata()?.len().next_multiple_of(PAGE_BYTES) + PAGE_BYTES)?;
        for page in &self.unreadable {
            // The device may have been away for a while, and be back by now.
            if !is_readable(file, disk, *page, &mut [0; PAGE_BYTES as usize])? {
                disk.write(file, *page, &mut [IoSlice::new(&[0; PAGE_BYTES as usize])], false)?;
            }
        }
        disk.flush(file)
    }
}

fn is_readable(file: &File, disk: &dyn Disk, position: u64, buffer: &mut [u8]) -> io::Result<bool> {
    match disk.read(file, position, buffer) {
        Err(error) if is_unreadable(&error) => Ok(false),
        read => read.map(|()| true),
    }
}
