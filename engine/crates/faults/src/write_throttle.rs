//! Limits the write speed of a device with either version of control groups.
//!
//! Most writes reach a device through writeback, and the versions differ in which group they charge for it. Version 1
//! charges the root group, so the limit is set there. Version 2 has no limits in its root, and charges the group that
//! dirtied the pages, provided that it has the memory controller too. There, the writers must join a group.

use std::fs;
use std::path::{Path, PathBuf};

use crate::Error;
use crate::loop_device::LoopDevice;
use crate::memory_limit::joining;

const ROOT: &str = "/sys/fs/cgroup";
const V1_LIMITS: &str = "/sys/fs/cgroup/blkio/blkio.throttle.write_bps_device";
/// A group's name is this, followed by the name of its device.
const GROUP_PREFIX: &str = "walrus-disk-";

/// The limit of one device. The kernel forgets it when the device is removed.
#[derive(Debug)]
pub(crate) struct WriteThrottle {
    /// `major:minor`.
    device: String,
    /// The directory of the writers' group, in version 2.
    group: Option<PathBuf>,
}

impl WriteThrottle {
    /// Prepares a throttle that has no limit yet.
    pub(crate) fn new(device: &LoopDevice) -> Result<Self, Error> {
        let mut throttle = WriteThrottle { device: device.get("dev")?, group: None };
        if Path::new(V1_LIMITS).exists() {
            return Ok(throttle);
        }

        let controllers = Path::new(ROOT).join("cgroup.subtree_control");
        if !controllers.exists() {
            return Err(Error::Unsupported("the control groups in /sys/fs/cgroup have no controller for block I/O"));
        }
        // They stay enabled, because other groups may come to rely on them. By themselves they limit nothing.
        fs::write(controllers, "+io +memory").map_err(Error::io("enable the cgroup controllers io and memory"))?;

        let group = Path::new(ROOT).join(format!("{GROUP_PREFIX}{}", device.name()));
        fs::create_dir_all(&group).map_err(Error::io(format!("create {}", group.display())))?;
        throttle.group = Some(group);
        Ok(throttle)
    }

    /// Sets the limit, or removes it.
    pub(crate) fn set(&self, bytes_per_s: Option<u64>) -> Result<(), Error> {
        let (file, limit) = match (&self.group, bytes_per_s) {
            (None, limit) => (PathBuf::from(V1_LIMITS), limit.unwrap_or(0).to_string()),
            (Some(group), Some(limit)) => (group.join("io.max"), format!("wbps={limit}")),
            (Some(group), None) => (group.join("io.max"), "wbps=max".to_owned()),
        };
        fs::write(&file, format!("{} {limit}", self.device)).map_err(Error::io(format!("write {}", file.display())))
    }

    /// Returns the words that precede a command so that the limit applies to it.
    pub(crate) fn command_prefix(&self) -> Vec<String> {
        self.group.as_deref().map_or_default(joining)
    }
}

impl Drop for WriteThrottle {
    fn drop(&mut self) {
        if let Some(group) = &self.group {
            // If a writer is still exiting, `remove_unused_groups` gets the group later.
            let _ = fs::remove_dir(group);
        }
    }
}

/// Removes the groups whose device is gone.
pub(crate) fn remove_unused_groups() {
    for entry in fs::read_dir(ROOT).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let device = name.to_str().and_then(|name| name.strip_prefix(GROUP_PREFIX));
        if device.is_some_and(|device| !Path::new("/sys/block").join(device).exists()) {
            let _ = fs::remove_dir(entry.path());
        }
    }
}
