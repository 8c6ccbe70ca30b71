//! Private mount namespaces, whose mounts disappear with the last process that uses them.

use std::cell::Cell;
use std::ffi::{CStr, CString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::Error;

/// Timeout for unmounting a busy file system. Killed processes take a moment to release it.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(20);

/// Moves the calling thread into a private mount namespace, unless it has done so already. Threads and processes that
/// it starts afterwards inherit the namespace. The kernel unmounts everything when the last of them exits.
///
/// The constructors in this crate call it implicitly. A multithreaded program must call it before spawning threads, so
/// that they all see the same mounts.
pub fn isolate_mounts() -> Result<(), Error> {
    thread_local! { static DONE: Cell<bool> = const { Cell::new(false) }; }
    if DONE.get() {
        return Ok(());
    }
    // After `allow_networks`, the kernel would grant the namespace, but no block device and no disk's file system.
    if !rustix::process::geteuid().is_root() {
        return Err(Error::NotAllowed);
    }
    match unshare_mounts() {
        Ok(()) => {
            DONE.set(true);
            Ok(())
        }
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => Err(Error::NotAllowed),
        Err(error) => Err(Error::io("create a mount namespace")(error)),
    }
}

/// Enters a copy of the current mount namespace. Unmounts in the parent propagate to the copy, so that it keeps no file
/// system alive; new mounts do not propagate back. Does not allocate, because it also runs between `fork` and `exec`.
pub(crate) fn unshare_mounts() -> io::Result<()> {
    // SAFETY: a plain system call; it changes what this thread sees, and nothing in memory.
    check(unsafe { libc::unshare(libc::CLONE_NEWNS) })?;
    change(None, c"/", libc::MS_REC | libc::MS_SLAVE)?;
    change(None, c"/", libc::MS_REC | libc::MS_SHARED)
}

/// Bind-mounts the file `from` over the file `at`. Does not allocate.
pub(crate) fn bind(from: &CStr, at: &CStr) -> io::Result<()> {
    change(Some(from), at, libc::MS_BIND)
}

fn change(from: Option<&CStr>, at: &CStr, flags: libc::c_ulong) -> io::Result<()> {
    let from = from.map_or(std::ptr::null(), CStr::as_ptr);
    // SAFETY: the strings are terminated and live over the call; these flags use neither type nor data.
    check(unsafe { libc::mount(from, at.as_ptr(), std::ptr::null(), flags, std::ptr::null()) })
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Runs `mount` with `arguments`, followed by the source and the mount point.
pub(crate) fn mount(arguments: &[&str], source: &Path, at: &Path) -> Result<(), Error> {
    run(Command::new("mount").args(arguments).arg(source).arg(at))
}

/// Unmounts `at`, retrying while it is busy.
pub(crate) fn unmount(at: &Path) -> Result<(), Error> {
    let path = c_path(at);
    let deadline = Instant::now() + UNMOUNT_TIMEOUT;
    loop {
        // SAFETY: the string is terminated and lives over the call.
        match check(unsafe { libc::umount2(path.as_ptr(), 0) }) {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(1));
            }
            result => return result.map_err(Error::io(format!("unmount {}", at.display()))),
        }
    }
}

/// Unmounts `at` lazily: the kernel releases the file system once it is no longer in use.
pub(crate) fn detach(at: &Path) {
    let path = c_path(at);
    // SAFETY: the string is terminated and outlives the call. Failure means that nothing was mounted.
    unsafe { libc::umount2(path.as_ptr(), libc::MNT_DETACH) };
}

pub(crate) fn c_path(path: &Path) -> CString {
    CString::new(path.as_os_str().as_bytes()).expect("a path has no zero bytes")
}

/// Runs a system tool and returns an error unless it succeeds.
pub(crate) fn run(command: &mut Command) -> Result<(), Error> {
    let reason = match command.output() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Error::Tool { command: format!("{command:?}"), reason })
}
