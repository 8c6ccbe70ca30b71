//! Maps a range of a file, so that it can be verified and sent without a copy.
//!
//! Touching a mapped page that cannot be read raises `SIGBUS`, which would kill the node. The process therefore touches
//! the pages only within [`Mapping::load`], where a handler catches that signal. Afterwards, only system calls access
//! them, and those return an error instead.

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr::null_mut;
use std::sync::OnceLock;
use std::sync::atomic::{Ordering, compiler_fence};

use memmap2::{Advice, MmapOptions, MmapRaw};

use super::RealDisk;
use crate::platform::disk::{CHUNK_BYTES, Disk, PAGE_BYTES};

/// The largest pipe that an unprivileged process gets by default (`fs.pipe-max-size`).
const PIPE_BYTES: usize = 1 << 20;
/// A pipe has one slot per page, and each piece takes at least one.
const PIECES_MAX: usize = PIPE_BYTES / PAGE_BYTES as usize;

/// The cached pages of a range of a file. It keeps a deleted file alive, and its pages count as resident memory.
#[derive(Debug)]
pub struct Mapping {
    memory: MmapRaw,
    /// The file position of the first byte.
    position: u64,
}

impl Mapping {
    /// Returns the number of bytes that a mapping of `range` takes. It begins at a chunk, so that one entry of the page
    /// table can map a whole folio.
    pub fn bytes_for(range: &Range<u64>) -> usize {
        (range.end - range.start + range.start % CHUNK_BYTES) as usize
    }

    /// Loads `range` in large folios, maps it, and passes its bytes to `inspect`. Waits for the device.
    ///
    /// Returns `None` if the file cannot be mapped or a page cannot be read. In the second case, the bytes may turn into
    /// zeros while `inspect` runs.
    pub fn load<T>(file: &File, range: &Range<u64>, inspect: impl FnOnce(&[u8]) -> T) -> Option<(Self, T)> {
        let skipped = (range.start % CHUNK_BYTES) as usize;
        let length = (range.end - range.start) as usize;
        let position = range.start - skipped as u64;
        let memory = MmapOptions::new().offset(position).len(Self::bytes_for(range)).map_raw_read_only(file).ok()?;

        if memory.advise(Advice::HugePage).is_err() {
            RealDisk.read_ahead(file, range.start, length as u64);
        }
        // Before Linux 5.14, the advice is invalid, and `inspect` faults the pages in.
        let populated = memory.advise_range(Advice::PopulateRead, skipped, length);
        if populated.is_err_and(|error| error.kind() != io::ErrorKind::InvalidInput) {
            return None;
        }

        let guard = Guard::new(&memory)?;
        // SAFETY: the range lies within the mapping, and the guard keeps all of it readable. The store never changes
        // the bytes of a written batch, and the result is discarded if the handler has replaced them.
        let found = inspect(unsafe { std::slice::from_raw_parts(memory.as_ptr().add(skipped), length) });
        // Without this, the compiler could move the reads behind the end of the guard.
        let found = std::hint::black_box(found);
        guard.finish().then_some((Mapping { memory, position }, found))
    }

    /// Sends the start of the concatenated `ranges` of the file to a non-blocking socket, and returns its length.
    ///
    /// Like `sendfile`, this passes references to the pages. It needs the same few system calls for any number of
    /// ranges. Where a sandbox forbids those, or no descriptor is free, it copies the bytes.
    pub fn send(&self, socket: BorrowedFd<'_>, ranges: impl Iterator<Item = Range<u64>>) -> io::Result<usize> {
        let pieces: Vec<_> = ranges.take(PIECES_MAX).map(|range| self.piece(&range)).collect();
        match splice(socket, &pieces) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => copy(socket, &pieces),
            sent => sent,
        }
    }

    fn piece(&self, range: &Range<u64>) -> libc::iovec {
        let end = self.position + self.memory.len() as u64;
        assert!(
            self.position <= range.start && range.start <= range.end && range.end <= end,
            "the range must be mapped"
        );
        let start = self.memory.as_mut_ptr().wrapping_add((range.start - self.position) as usize);
        libc::iovec { iov_base: start.cast(), iov_len: (range.end - range.start) as usize }
    }
}

/// Each call has a pipe of its own. What the socket does not accept is dropped with it, so it cannot reach another client.
fn splice(socket: BorrowedFd<'_>, pieces: &[libc::iovec]) -> io::Result<usize> {
    let (reader, writer) = io::pipe()?;
    let reader = reader.as_raw_fd();
    let writer = writer.as_raw_fd();
    let flags = libc::SPLICE_F_NONBLOCK;
    // SAFETY: the descriptors stay open until the function returns, and the kernel only reads the pieces.
    unsafe {
        checked(libc::fcntl(writer, libc::F_SETPIPE_SZ, PIPE_BYTES as c_int) as isize)?;
        let piped = checked(libc::vmsplice(writer, pieces.as_ptr(), pieces.len(), flags))?;
        checked(libc::splice(reader, null_mut(), socket.as_raw_fd(), null_mut(), piped, flags))
    }
}

fn copy(socket: BorrowedFd<'_>, pieces: &[libc::iovec]) -> io::Result<usize> {
    // SAFETY: the kernel only reads the pieces.
    checked(unsafe { libc::writev(socket.as_raw_fd(), pieces.as_ptr(), pieces.len() as c_int) })
}

fn checked(result: isize) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}

thread_local! {
    /// The address and length of the mapping that this thread is reading, until one of its pages has failed.
    static GUARDED: Cell<Option<(usize, usize)>> = const { Cell::new(None) };
}

/// The action that the handler has replaced, or `None` if it could not be installed.
static PREVIOUS: OnceLock<Option<libc::sigaction>> = OnceLock::new();

/// Catches this thread's faults in one mapping.
struct Guard;

impl Guard {
    fn new(memory: &MmapRaw) -> Option<Self> {
        PREVIOUS.get_or_init(install_handler).as_ref()?;
        let outer = GUARDED.replace(Some((memory.as_ptr().addr(), memory.len())));
        assert!(outer.is_none(), "a thread reads one mapping at a time");
        compiler_fence(Ordering::SeqCst);
        Some(Guard)
    }

    /// Returns true if no page has failed.
    fn finish(self) -> bool {
        compiler_fence(Ordering::SeqCst);
        let is_intact = GUARDED.get().is_some();
        drop(self);
        is_intact
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        GUARDED.set(None);
    }
}

fn install_handler() -> Option<libc::sigaction> {
    // SAFETY: an all-zero `sigaction` is valid, and the handler has the signature that `SA_SIGINFO` requires.
    unsafe {
        let [mut action, mut previous]: [libc::sigaction; 2] = std::mem::zeroed();
        action.sa_sigaction = on_bus_error as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        (libc::sigaction(libc::SIGBUS, &raw const action, &raw mut previous) == 0).then_some(previous)
    }
}

/// Replaces a guarded mapping with zeros, so that the failed instruction succeeds when it is repeated. Passes any other
/// `SIGBUS` to the previous action, which normally ends the process.
extern "C" fn on_bus_error(signal: c_int, info: *mut libc::siginfo_t, _context: *mut c_void) {
    // SAFETY: the kernel passes a valid `info`. The calls are plain system calls, and so are safe in a handler. Only
    // this thread refers to the memory that is replaced.
    unsafe {
        // A process has sent the signal. No instruction will raise it again, so the node would go on without a handler.
        if (*info).si_code <= 0 {
            libc::signal(signal, libc::SIG_DFL);
            libc::raise(signal);
            return;
        }
        let flags = libc::MAP_FIXED | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        let is_replaced = GUARDED.take().is_some_and(|(start, length)| {
            (start..start + length).contains(&(*info).si_addr().addr())
                && libc::mmap(start as *mut c_void, length, libc::PROT_READ, flags, -1, 0) != libc::MAP_FAILED
        });
        if !is_replaced && let Some(Some(previous)) = PREVIOUS.get() {
            libc::sigaction(signal, previous, null_mut());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    /// Begins within a page, and crosses the end of a chunk.
    const RANGE: Range<u64> = CHUNK_BYTES + 70_001..2 * CHUNK_BYTES + 100;

    fn contents(range: Range<u64>) -> Vec<u8> {
        range.map(|position| (position % 251) as u8).collect()
    }

    fn file() -> File {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&contents(0..RANGE.end)).unwrap();
        file
    }

    #[test]
    fn a_page_that_fails_before_or_during_the_inspection_fails_only_the_load() {
        for _ in 0..2 {
            let file = file();
            assert!(Mapping::load(&file, &RANGE, <[u8]>::to_vec).unwrap().1 == contents(RANGE));
            let truncate_and_read = |bytes: &[u8]| file.set_len(RANGE.start).map(|()| bytes.to_vec());
            assert!(Mapping::load(&file, &RANGE, truncate_and_read).is_none());
            assert!(Mapping::load(&file, &RANGE, <[u8]>::to_vec).is_none());
        }
    }

    #[test]
    fn a_full_socket_gets_each_range_once_and_nothing_between_them() {
        type Send = fn(&Mapping, BorrowedFd<'_>, &[Range<u64>]) -> io::Result<usize>;
        let spliced: Send = |mapping, socket, ranges| mapping.send(socket, ranges.iter().cloned());
        let copied: Send = |mapping, socket, ranges| copy(socket, &[mapping.piece(&ranges[0])]);
        let (mapping, ()) = Mapping::load(&file(), &RANGE, |_| ()).unwrap();
        for send in [spliced, copied] {
            let mut ranges: Vec<_> = RANGE.step_by(3000).map(|start| start..RANGE.end.min(start + 2900)).collect();
            let expected: Vec<u8> = ranges.iter().cloned().flat_map(contents).collect();
            let (sender, mut receiver) = UnixStream::pair().unwrap();
            sender.set_nonblocking(true).unwrap();
            let mut bytes = Vec::new();
            while !ranges.is_empty() {
                let mut sent = send(&mapping, sender.as_fd(), &ranges).unwrap_or_else(|error| {
                    assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
                    (&mut receiver).take(2000).read_to_end(&mut bytes).map(|_| 0).unwrap()
                }) as u64;
                ranges.retain_mut(|range| {
                    let step = sent.min(range.end - range.start);
                    range.start += step;
                    sent -= step;
                    range.start < range.end
                });
            }
            drop(sender);
            receiver.read_to_end(&mut bytes).unwrap();
            assert!(bytes == expected);
        }
    }

    #[test]
    fn a_page_that_fails_later_fails_only_the_send() {
        let (file, (sender, _receiver)) = (file(), UnixStream::pair().unwrap());
        let (mapping, ()) = Mapping::load(&file, &RANGE, |_| ()).unwrap();
        file.set_len(0).unwrap();
        let error = mapping.send(sender.as_fd(), std::iter::once(RANGE)).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EFAULT));
    }
}
