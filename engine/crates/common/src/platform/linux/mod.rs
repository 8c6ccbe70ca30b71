//! What is specific to Linux. `macos.rs` has the same items.

mod disk;
mod mapping;
mod mount;

use rustix::time::ClockId;

pub use self::disk::RealDisk;
pub use self::mapping::Mapping;
pub(super) use self::mount::id as mount_id;

/// A write with `O_DSYNC` also flushes the drive's cache.
pub const DSYNC_IS_DURABLE: bool = true;
/// A monotonic clock that includes the time in suspend.
pub(super) const CLOCK: ClockId = ClockId::Boottime;

pub(super) fn boot_id() -> Option<String> {
    Some(std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?.trim().to_owned())
}

/// Returns the limit on a process's open files that applies besides its hard limit.
pub(super) fn open_files_max() -> Option<u64> {
    None
}

/// Returns the number of voluntary context switches of this thread.
pub fn times_slept() -> i64 {
    // SAFETY: an all-zero `rusage` is a valid value of that plain C struct.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: fills in `usage`, which lives through the call.
    unsafe { libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage) };
    usage.ru_nvcsw
}
