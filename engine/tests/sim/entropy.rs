//! Makes the randomness of dependencies deterministic. Hash maps and Raft's election timeouts get random bytes from
//! libc. The functions here override libc's at link time and return bytes derived from the seed.

use std::ffi::{c_int, c_long, c_uint, c_void};

use walrus_common::sim::random;

/// Overrides libc's `getrandom`.
///
/// # Safety
/// `buffer` must be valid for writes of `length` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, _flags: c_uint) -> isize {
    if length > 0 {
        // SAFETY: the caller guarantees that the buffer has this length.
        random::fill(unsafe { std::slice::from_raw_parts_mut(buffer.cast(), length) });
    }
    length as isize
}

/// Overrides libc's `getentropy`.
///
/// # Safety
/// `buffer` must be valid for writes of `length` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getentropy(buffer: *mut c_void, length: usize) -> c_int {
    // SAFETY: both functions have the same requirements.
    unsafe { getrandom(buffer, length, 0) };
    0
}

type Syscall = unsafe extern "C" fn(c_long, ...) -> c_long;

/// Overrides libc's `syscall` to intercept `SYS_getrandom`, and forwards all other calls. The fixed signature works
/// because a system call has at most six arguments, which are passed the same way to a variadic function.
///
/// # Safety
/// The same requirements as for the requested system call.
#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn syscall(
    number: c_long,
    first: c_long,
    second: c_long,
    third: c_long,
    fourth: c_long,
    fifth: c_long,
    sixth: c_long,
) -> c_long {
    if number == libc::SYS_getrandom {
        // SAFETY: the first two arguments of this system call are a buffer and its length.
        return unsafe { getrandom(first as *mut c_void, second as usize, third as c_uint) } as c_long;
    }
    // SAFETY: the name is a terminated string.
    let real = unsafe { libc::dlsym(libc::RTLD_NEXT, c"syscall".as_ptr()) };
    assert!(!real.is_null(), "every C library has this function");
    // SAFETY: libc's `syscall` has this type.
    let real: Syscall = unsafe { std::mem::transmute(real) };
    // SAFETY: the caller's arguments, unchanged.
    unsafe { real(number, first, second, third, fourth, fifth, sixth) }
}
