//! The I/O backends that carry out queued writes: io_uring, blocking system calls, and the simulation.

#[cfg(not(feature = "sim"))]
mod blocking;
#[cfg(not(feature = "sim"))]
#[cfg_attr(not(target_os = "linux"), path = "no_eventfd.rs")]
mod eventfd;
#[cfg(feature = "sim")]
pub(crate) mod sim;
#[cfg(not(feature = "sim"))]
pub(crate) mod threads;
#[cfg(all(target_os = "linux", not(feature = "sim")))]
mod uring;
#[cfg(not(feature = "sim"))]
mod workers;

#[cfg(feature = "sim")]
pub(crate) use self::sim::{self as threads, Driver};
#[cfg(not(feature = "sim"))]
pub(crate) use self::workers::Driver;
