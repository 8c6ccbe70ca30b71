//! Runs a server as if its disk took longer for every fsync. Needs Linux 5.9, but neither root nor any help from the
//! server. Suites in other languages use the program `slow-fsync`.
//!
//! ```text
//! server's thread ──seccomp──▶ receiver ──queue──▶ responder: waits for the delay, then lets the call continue
//! ```
//!
//! Concurrent calls wait side by side, as on a network disk.
//!
//! | A server that syncs with | is |
//! |---|---|
//! | `fsync`, `fdatasync`, `syncfs`, `msync(MS_SYNC)`, `pwritev2(RWF_DSYNC or RWF_SYNC)` | delayed |
//! | `pwrite` to a file that was opened with `O_DSYNC` or `O_SYNC` | delayed |
//! | io_uring or Linux AIO, whose requests no filter can see | denied them, so it falls back to the calls above |
//! | another kind of write to such a file | not delayed, because intercepting every write would slow all of them |
//!
//! The harness detects the last case by comparing [`Delayed::calls`] with the flushes of the device.

use std::fs::{self, File};
use std::io::{self, IoSlice};
use std::mem::offset_of;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};

use rustix::io::{ReadWriteFlags, pwritev2};

/// The time that the benchmark and [`check`] add to each call.
pub const DELAY: Duration = Duration::from_millis(4);

/// The calls that have been delayed, in all processes together.
#[derive(Debug, Clone, Copy)]
pub struct Delayed {
    pub calls: u64,
    /// The sum of their delays. On a busy machine each is longer than was asked for.
    pub waited: Duration,
}

static DELAYED: Mutex<Delayed> = Mutex::new(Delayed { calls: 0, waited: Duration::ZERO });

impl Delayed {
    /// Returns the totals since this process started.
    pub fn read() -> Delayed {
        *DELAYED.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns what has been added since this reading.
    #[must_use]
    pub fn elapsed(self) -> Delayed {
        let now = Delayed::read();
        Delayed { calls: now.calls - self.calls, waited: now.waited.saturating_sub(self.waited) }
    }
}

/// Returns true if the child process `pid` has a filter that this process lacks, and false if the kernel does not tell.
pub fn applies_to(pid: u32) -> bool {
    let filters = |pid| proc_field(&format!("/proc/{pid}/status"), "Seccomp_filters:", 10);
    filters(pid).zip(filters(std::process::id())).is_some_and(|(theirs, ours)| theirs > ours)
}

/// Syncs a file in `dir` in several ways under the filter, and leaves the file there.
///
/// Fails if the kernel or a container forbids the filter, if a call is not delayed, or if io_uring remains available.
pub fn check(dir: &Path) -> io::Result<()> {
    type Call<'a> = &'a dyn Fn() -> io::Result<()>;
    let probe = || {
        apply_to_this_thread(|| DELAY)?;
        let path = dir.join("probe");
        let file = File::create(&path)?;
        let synced = File::options().write(true).custom_flags(libc::O_DSYNC).open(&path)?;
        let ways: [(&str, Call<'_>); 4] = [
            ("fsync", &|| file.sync_all()),
            ("fdatasync", &|| file.sync_data()),
            ("O_DSYNC", &|| synced.write_all_at(b"x", 0)),
            ("RWF_DSYNC", &|| Ok(pwritev2(&file, &[IoSlice::new(b"x")], 0, ReadWriteFlags::DSYNC).map(drop)?)),
        ];
        for (name, sync) in ways {
            let before = Delayed::read();
            let started = Instant::now();
            sync()?;
            // The time alone would prove nothing on a disk that is slow anyway.
            if started.elapsed() < DELAY || before.elapsed().calls == 0 {
                return Err(io::Error::other(format!("{name} was not delayed")));
            }
        }

        // SAFETY: the kernel rejects the null pointer with `EFAULT`, if the call gets past the filter.
        unsafe { libc::syscall(libc::SYS_io_uring_setup, 0_usize, std::ptr::null_mut::<u8>()) };
        let is_denied = io::Error::last_os_error().raw_os_error() == Some(libc::ENOSYS);
        if is_denied { Ok(()) } else { Err(io::Error::other("io_uring is still available")) }
    };
    std::thread::scope(|scope| scope.spawn(probe).join()).expect("the probe does not panic")
}

/// Installs the filter for the calling thread and all that it starts, and spawns two threads that serve it until this
/// process ends. It cannot be removed.
///
/// `delay` is called once for each fsync, and must not sync a file itself.
pub fn apply_to_this_thread(mut delay: impl FnMut() -> Duration + Send + 'static) -> io::Result<()> {
    let listener = Arc::new(install(&mut filter())?);
    let (queue, waiting) = mpsc::channel::<(u64, Instant)>();
    let responder = Arc::clone(&listener);
    // Both threads inherit the filter, so they would wait for themselves if they ever synced a file.
    std::thread::Builder::new().name("fsync-responder".into()).spawn(move || {
        // Except just after the delay has changed, all calls wait equally long, so the queue is ordered by deadline.
        for (id, received) in waiting {
            std::thread::sleep(delay().saturating_sub(received.elapsed()));
            let mut delayed = DELAYED.lock().unwrap_or_else(PoisonError::into_inner);
            delayed.calls += 1;
            delayed.waited += received.elapsed();
            drop(delayed);
            resume(&responder, id);
        }
    })?;
    std::thread::Builder::new().name("fsync-receiver".into()).spawn(move || {
        // After an error both threads end and close the listener. The server's calls then fail instead of hanging.
        while let Ok(call) = receive(&listener) {
            if is_sync(&call) {
                let _ = queue.send((call.id, Instant::now()));
            } else {
                resume(&listener, call.id);
            }
        }
    })?;
    Ok(())
}

/// Returns the BPF program. It is no security boundary, so it ignores the calling conventions of other architectures.
fn filter() -> Vec<libc::sock_filter> {
    let instruction = |code: u32, k: u32, jf: u8| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let load = |offset: usize| instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset as u32, 0);
    let or_skip = |test: u32, value: u32, count: u8| instruction(libc::BPF_JMP | test | libc::BPF_K, value, count);
    let verdict = |action: u32| instruction(libc::BPF_RET | libc::BPF_K, action, 0);
    let number = |call: libc::c_long| u32::try_from(call).expect("system calls have small numbers");
    let notify = verdict(libc::SECCOMP_RET_USER_NOTIF);
    let deny = verdict(libc::SECCOMP_RET_ERRNO | libc::ENOSYS.unsigned_abs());
    let allow = verdict(libc::SECCOMP_RET_ALLOW);

    let mut program = vec![load(offset_of!(libc::seccomp_data, nr))];
    for (call, action) in [
        (libc::SYS_fsync, notify),
        (libc::SYS_fdatasync, notify),
        (libc::SYS_syncfs, notify),
        (libc::SYS_pwrite64, notify),
        (libc::SYS_io_uring_setup, deny),
        (libc::SYS_io_setup, deny),
    ] {
        program.extend([or_skip(libc::BPF_JEQ, number(call), 1), action]);
    }
    for (call, argument, flags) in
        [(libc::SYS_msync, 2, libc::MS_SYNC), (libc::SYS_pwritev2, 5, libc::RWF_DSYNC | libc::RWF_SYNC)]
    {
        let low_half =
            offset_of!(libc::seccomp_data, args) + 8 * argument + 4 * usize::from(cfg!(target_endian = "big"));
        let has_flag = or_skip(libc::BPF_JSET, flags.unsigned_abs(), 1);
        program.extend([or_skip(libc::BPF_JEQ, number(call), 4), load(low_half), has_flag, notify, allow]);
    }
    program.push(allow);
    program
}

/// Installs a filter for the calling thread, and returns the descriptor that receives its notifications.
fn install(filter: &mut [libc::sock_filter]) -> io::Result<OwnedFd> {
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // Without `SPEC_ALLOW`, some kernels would also turn on a costly mitigation of speculative execution.
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    // SAFETY: the kernel copies the program during the call, and returns a new descriptor that nothing else owns.
    unsafe {
        // If this fails, so does the next call.
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_usize, 0_usize, 0_usize, 0_usize);
        match libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program) {
            -1 => Err(io::Error::last_os_error()),
            descriptor => Ok(OwnedFd::from_raw_fd(descriptor as i32)),
        }
    }
}

/// Waits for the next intercepted call.
fn receive(listener: &OwnedFd) -> io::Result<libc::seccomp_notif> {
    loop {
        // SAFETY: all zeros are a valid notification, and the kernel writes only within it.
        unsafe {
            let mut call: libc::seccomp_notif = std::mem::zeroed();
            if libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call) == 0 {
                return Ok(call);
            }
        }
        let error = io::Error::last_os_error();
        // `ENOENT` means that a signal has interrupted the caller, which then repeats its call or dies.
        if !matches!(error.raw_os_error(), Some(libc::EINTR | libc::ENOENT)) {
            return Err(error);
        }
    }
}

/// Lets an intercepted call run. Does nothing if a signal has interrupted it meanwhile.
fn resume(listener: &OwnedFd, id: u64) {
    let flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32;
    let mut response = libc::seccomp_notif_resp { id, val: 0, error: 0, flags };
    // SAFETY: the kernel accesses only the response.
    let mut send = || unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut response) };
    while send() != 0 && io::Error::last_os_error().kind() == io::ErrorKind::Interrupted {}
}

/// Returns false for a `pwrite` to an ordinary file, which the filter cannot tell from one that syncs.
fn is_sync(call: &libc::seccomp_notif) -> bool {
    let flags = || proc_field(&format!("/proc/{}/fdinfo/{}", call.pid, call.data.args[0] as u32), "flags:", 8);
    // `O_SYNC` includes the bit of `O_DSYNC`.
    libc::c_long::from(call.data.nr) != libc::SYS_pwrite64 || flags().is_none_or(|flags| flags & libc::O_DSYNC != 0)
}

fn proc_field(path: &str, name: &str, radix: u32) -> Option<i32> {
    let text = fs::read_to_string(path).ok()?;
    i32::from_str_radix(text.lines().find_map(|line| line.strip_prefix(name))?.trim(), radix).ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Write as _;

    use super::*;

    /// The counters are global, so this is a single test.
    #[test]
    fn only_syncs_are_delayed() {
        let dir = tempfile::tempdir().unwrap();
        if let Err(error) = check(dir.path()) {
            assert!(error.raw_os_error().is_some(), "{error}");
            // The test framework captures `println!`, and CI has to see this line.
            return writeln!(io::stderr(), "SKIPPED: seccomp is not available: {error}").unwrap();
        }
        assert_eq!(Delayed::read().calls, 4);

        let plain = File::create(dir.path().join("plain")).unwrap();
        let write = move || {
            apply_to_this_thread(|| DELAY).unwrap();
            plain.write_all_at(b"x", 0).unwrap();
            pwritev2(&plain, &[IoSlice::new(b"x")], 0, ReadWriteFlags::empty()).unwrap();
        };
        std::thread::spawn(write).join().unwrap();
        assert_eq!(Delayed::read().calls, 4);
    }
}
