//! Segments and data directories: retention, crashes, disk faults and other releases.

mod archived_directory;
mod corruption;
mod data_directory;
#[cfg(target_os = "linux")]
mod disk_full;
mod erasure;
#[cfg(target_os = "linux")]
mod file_systems;
mod killed;
mod other_releases;
mod power_loss;
mod retention;
mod rollover;
#[cfg(target_os = "linux")]
mod space;
mod stalled_disk;
mod tools;
mod writeback;
