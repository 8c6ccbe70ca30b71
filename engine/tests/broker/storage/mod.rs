//! Segments and data directories: retention, crashes, disk faults and earlier versions.

mod corruption;
mod data_directory;
#[cfg(target_os = "linux")]
mod disk_full;
mod earlier_version;
#[cfg(target_os = "linux")]
mod file_systems;
mod killed;
mod power_loss;
mod retention;
mod revision_d547933;
mod rollover;
#[cfg(target_os = "linux")]
mod space;
mod stalled_disk;
mod tools;
mod writeback;
