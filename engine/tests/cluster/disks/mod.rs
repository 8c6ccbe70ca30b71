//! Disks that are full, stalled or replaced, or that lose power.

mod disk_full;
mod empty_disk;
mod lost_majority;
mod placement;
mod power_loss;
mod pressure;
mod replace_nodes;
mod stalled_disk;
mod volumes;
