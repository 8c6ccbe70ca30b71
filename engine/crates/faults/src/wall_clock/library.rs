//! An `LD_PRELOAD` library, compiled at run time by `mod.rs`. It shifts `CLOCK_REALTIME` by the number of seconds
//! currently stored in the file named by `MACHINE_CLOCK`. Other clocks are unchanged.

use std::ffi::{c_char, c_int, c_long, c_void};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;

const CLOCK_REALTIME: c_int = 0;
/// `RTLD_NEXT`: resolves a symbol in the next library, which is libc.
const NEXT: *mut c_void = std::ptr::without_provenance_mut(usize::MAX);

#[repr(C)]
pub struct Time {
    seconds: c_long,
    nanoseconds: c_long,
}

type ClockGettime = unsafe extern "C" fn(c_int, *mut Time) -> c_int;

unsafe extern "C" {
    fn dlsym(library: *mut c_void, name: *const c_char) -> *mut c_void;
}

/// # Safety
/// The same requirements as for libc's `clock_gettime`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: c_int, time: *mut Time) -> c_int {
    static SYSTEM: OnceLock<ClockGettime> = OnceLock::new();
    // SAFETY: the C library has this function, of this type.
    let system = SYSTEM.get_or_init(|| unsafe { std::mem::transmute(dlsym(NEXT, c"clock_gettime".as_ptr())) });
    // SAFETY: the caller meets the requirements of `clock_gettime`.
    let result = unsafe { system(clock, time) };
    if clock == CLOCK_REALTIME && result == 0 {
        // SAFETY: the successful call has just initialized `*time`.
        unsafe { (*time).seconds += seconds_ahead() };
    }
    result
}

fn seconds_ahead() -> c_long {
    static FILE: OnceLock<Option<File>> = OnceLock::new();
    let file = FILE.get_or_init(|| File::open(std::env::var_os("MACHINE_CLOCK")?).ok());
    let mut seconds = [0; size_of::<c_long>()];
    let read = file.as_ref().is_some_and(|file| file.read_exact_at(&mut seconds, 0).is_ok());
    if read { c_long::from_ne_bytes(seconds) } else { 0 }
}
