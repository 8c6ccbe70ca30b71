//! Stops the machine's monotonic clock for this process, by overriding libc's `clock_gettime` at link time.
//!
//! *Invariant:* a seed's events do not depend on how fast the machine runs it. Tokio's clock is simulated only inside a
//! host's runtime. A crash drops the node's tasks outside it, so their destructors read this clock instead.

use std::ffi::c_int;
use std::sync::OnceLock;
use std::time::Instant;

use libc::{CLOCK_MONOTONIC, clockid_t, timespec};

type ClockGettime = unsafe extern "C" fn(clockid_t, *mut timespec) -> c_int;

static STOPPED_AT: OnceLock<timespec> = OnceLock::new();

/// Stops the clock for the rest of this process.
pub fn stop() {
    let mut now = timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` is valid for writes.
    assert_eq!(unsafe { clock_gettime(CLOCK_MONOTONIC, &raw mut now) }, 0);
    STOPPED_AT.get_or_init(|| now);

    let before = Instant::now();
    std::thread::yield_now();
    assert_eq!(Instant::now(), before, "the standard library reads another clock");
}

/// Overrides libc's `clock_gettime`.
///
/// # Safety
/// `time` must be valid for writes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    if let Some(stopped_at) = STOPPED_AT.get().filter(|_| clock == CLOCK_MONOTONIC) {
        // SAFETY: the caller guarantees that `time` is valid.
        unsafe { time.write(*stopped_at) };
        return 0;
    }
    // SAFETY: the name is a terminated string.
    let real = unsafe { libc::dlsym(libc::RTLD_NEXT, c"clock_gettime".as_ptr()) };
    assert!(!real.is_null(), "every C library has this function");
    // SAFETY: libc's `clock_gettime` has this type.
    let real: ClockGettime = unsafe { std::mem::transmute(real) };
    // SAFETY: the caller's arguments, unchanged.
    unsafe { real(clock, time) }
}
