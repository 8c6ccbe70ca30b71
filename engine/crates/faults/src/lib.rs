//! Fault injection for real processes: power cuts, stalled disks, full disks and wrong clocks.
//!
//! | Item | Purpose |
//! |---|---|
//! | [`Machine`] | A directory that can lose power, for any server, with an optional adjustable clock |
//! | [`DiskStall`] | Blocks all writes to a disk |
//! | [`FullDisk`] | Takes all free space on a machine's disk |
//! | [`MemoryLimit`] | The memory limit of a container |
//! | [`slow_fsync`] | Delays every fsync of a process, without root |
//! | [`SmallDisk`] | A file system that can run out of space or inodes |
//! | [`ThrottledDisk`], [`ThrottledLink`] | A disk and a network link for one node, each with a speed of its own. A link can also be cut |
//! | [`Zones`] | A delay, a speed and a loss between groups of such links |
//!
//! All mounts are made in a private mount namespace (see [`isolate_mounts`]), so none outlives the process, even if it
//! is killed. This requires Linux and root. Tests that may run without root use [`or_skip`]. Links and
//! zones also work after [`allow_networks`].
#![cfg(target_os = "linux")]

mod error;
mod file_system;
mod full;
mod loop_device;
mod machine;
mod memory_limit;
mod mounts;
pub mod slow_fsync;
mod small_disk;
mod stall;
mod throttled_disk;
mod throttled_link;
mod wall_clock;
mod write_throttle;

pub use error::{Error, or_skip};
pub use file_system::FileSystem;
pub use full::FullDisk;
pub use machine::{DiskCache, DiskSize, Machine, cut_power};
pub use memory_limit::MemoryLimit;
pub use mounts::isolate_mounts;
pub use small_disk::SmallDisk;
pub use stall::DiskStall;
pub use throttled_disk::{ThrottledDisk, remove_abandoned_disks};
pub use throttled_link::{ThrottledLink, ZoneLink, ZoneTraffic, Zones, allow_networks, isolate_network};
