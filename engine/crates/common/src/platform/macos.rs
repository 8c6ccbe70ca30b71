//! What is specific to macOS. Keep it small, because the tests on Linux cannot run it.

use std::ffi::CStr;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::time::ClockId;

pub use super::portable::PortableDisk as RealDisk;

/// A write with `O_DSYNC` may stay in the drive's cache. Only `F_FULLFSYNC` flushes that (`fcntl(2)`).
pub const DSYNC_IS_DURABLE: bool = false;
/// Unlike on Linux, this clock includes the time in suspend (`clock_gettime(3)`).
pub(super) const CLOCK: ClockId = ClockId::Monotonic;

/// No file is mapped, because macOS cannot pass the pages of a mapping to a socket.
#[derive(Debug)]
pub enum Mapping {}

impl Mapping {
    pub fn bytes_for(_range: &Range<u64>) -> usize {
        0
    }

    pub fn load<T>(_file: &File, _range: &Range<u64>, _inspect: impl FnOnce(&[u8]) -> T) -> Option<(Self, T)> {
        None
    }
}

pub(super) fn boot_id() -> Option<String> {
    let value = sysctl::<64>(c"kern.bootsessionuuid")?;
    Some(CStr::from_bytes_until_nul(&value).ok()?.to_str().ok()?.to_owned()).filter(|id| !id.is_empty())
}

/// The system's data volume stays mounted for a whole boot. Any other volume may have been unplugged.
pub(super) fn mount_id(dir: &Path) -> Option<u64> {
    let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
    (device(dir)? == device(Path::new("/private/var"))?).then_some(0)
}

/// Returns the limit on a process's open files that applies besides its hard limit, which is usually infinite.
pub(super) fn open_files_max() -> Option<u64> {
    sysctl(c"kern.maxfilesperproc").map(|value| u32::from_ne_bytes(value).into())
}

/// Returns 0, because macOS does not count the context switches of a thread.
pub fn times_slept() -> i64 {
    0
}

/// Returns a value of at most `N` bytes, followed by zeros.
fn sysctl<const N: usize>(name: &CStr) -> Option<[u8; N]> {
    let mut value = [0_u8; N];
    let mut length = N;
    // SAFETY: `name` ends in zero, and the call writes at most `length` bytes to `value`.
    let result = unsafe {
        libc::sysctlbyname(name.as_ptr(), value.as_mut_ptr().cast(), &raw mut length, std::ptr::null_mut(), 0)
    };
    (result == 0).then_some(value)
}
