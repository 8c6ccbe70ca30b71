//! Keeps a statically linked glibc from loading the host's name service modules.
//!
//! `/etc/nsswitch.conf` often names modules such as `myhostname` or `mdns4_minimal`. Even a static glibc would load
//! them, and with them the host's glibc, which works only if both have the same version. `files` and `dns` are built in
//! since glibc 2.34.

/// Restricts a static build to `/etc/hosts`, DNS, `/etc/passwd` and `/etc/group`. Does nothing in other builds. Call it
/// first in `main`, before any lookup.
pub fn use_builtin_services() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    if cfg!(target_feature = "crt-static") {
        use std::ffi::{c_char, c_int};

        unsafe extern "C" {
            // From <nss.h>.
            fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
        }
        let users = [c"passwd", c"group", c"initgroups"].map(|database| (database, c"files"));
        for (database, services) in [(c"hosts", c"files dns")].into_iter().chain(users) {
            // SAFETY: Both arguments are static C strings. If the call fails, the host's configuration stays in effect.
            unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
        }
    }
}
