//! What a node stands on: the machine's clock, disk, network, threads, chance. In the simulation
//! ([`crate::sim`]) others take their place, and nothing above this room knows the difference.

pub mod allocator;
pub mod atomic_file;
pub mod clock;
pub mod disk;
pub mod exec;
pub mod fd_limit;
pub mod lock;
pub mod net;
pub mod random;

use std::sync::Arc;

use self::clock::{BootClock, Clock};
use self::disk::{Disk, RealDisk};

/// What a node has of the machine under it, beside the network. Tests put twins in their places.
#[derive(Clone)]
pub struct Platform {
    /// What leases are measured by.
    pub clock: Arc<dyn Clock>,
    /// Where records and promises are kept.
    pub disk: Arc<dyn Disk>,
}

impl Default for Platform {
    /// The real one.
    fn default() -> Self {
        Platform { clock: BootClock::shared(), disk: Arc::new(RealDisk) }
    }
}
