//! A node's interface to the operating system: clock, disk, network, threads and randomness. The simulation
//! (`crate::sim`) replaces them without any change to the layers above.

pub mod allocator;
pub mod atomic_file;
pub mod clock;
pub mod disk;
pub mod exec;
pub mod fd_limit;
#[cfg(target_os = "linux")]
mod linux;
pub mod local_users;
#[cfg(target_os = "macos")]
mod macos;
pub mod memory;
pub mod net;
pub mod nss;
pub mod page_cache;
mod portable;
pub mod random;
#[cfg(not(feature = "sim"))]
mod resolver;

use std::sync::Arc;

use self::clock::{BootClock, Clock};
use self::disk::{Disk, RealDisk};
#[cfg(target_os = "linux")]
use self::linux as os;
#[cfg(target_os = "macos")]
use self::macos as os;

/// The clock and disk of a node. Tests substitute their own.
#[derive(Clone)]
pub struct Platform {
    /// The clock that times leases.
    pub clock: Arc<dyn Clock>,
    /// The disk that stores segments and fence entries.
    pub disk: Arc<dyn Disk>,
}

impl Default for Platform {
    /// Returns the real clock and disk.
    fn default() -> Self {
        Platform { clock: BootClock::shared(), disk: Arc::new(RealDisk) }
    }
}
