//! A disk with a write speed and a share of the page cache of its own, so that several nodes on one machine do not
//! hide each other's load.
//!
//! ```text
//! server ──▶ ext4 ──▶ dirty pages, limited per device ──▶ throttle ──▶ loop device ──direct I/O──▶ a sparse file
//! ```

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::loop_device::{LoopControl, LoopDevice};
use crate::write_throttle::{self, WriteThrottle};
use crate::{Error, FileSystem, mounts};

const BLOCK_BYTES: u64 = 4096;
/// The unit of the counters in `/sys/block`.
const SECTOR_BYTES: u64 = 512;
/// Space beyond the disk's size, which a file occupies until [`ThrottledDisk::lift_limits`].
const RESERVE_BYTES: u64 = 64 << 20;

/// A mounted disk. Dropping it removes the mount, the device, its limits and its data.
#[derive(Debug)]
pub struct ThrottledDisk {
    at: PathBuf,
    throttle: WriteThrottle,
    device: LoopDevice,
}

impl ThrottledDisk {
    /// Mounts an empty disk of `bytes` at the existing directory `at`, whose own file system stores the data. The
    /// kernel slows writers to keep at most `dirty_bytes` of it dirty. The speed has no limit yet.
    ///
    /// Fails without root, before Linux 6.2, or without a cgroup controller for block I/O.
    pub fn mount(at: &Path, bytes: u64, dirty_bytes: u64) -> Result<Self, Error> {
        mounts::isolate_mounts()?;
        let device = LoopControl::lock()?.add()?;
        if device.get("bdi/max_bytes").is_err() {
            return Err(Error::Unsupported("limiting the dirty pages of a device needs Linux 6.2"));
        }
        // From here on, `Drop` cleans up after an error.
        let disk = ThrottledDisk { at: at.to_owned(), throttle: WriteThrottle::new(&device)?, device };

        // Without a name, the file is freed with the device's last user, also after a kill.
        let image = at.with_extension("image");
        let mounted = disk.mount_image(&image, bytes + RESERVE_BYTES);
        let removed = fs::remove_file(&image).map_err(Error::io(format!("remove {}", image.display())));
        mounted.and(removed)?;
        mounts::run(Command::new("fallocate").arg(format!("--length={RESERVE_BYTES}")).arg(disk.reserve()))?;

        // Without `strict_limit`, the kernel ignores a device's limit while the machine as a whole has room.
        disk.device.set("bdi/max_bytes", dirty_bytes)?;
        disk.device.set("bdi/strict_limit", 1)?;
        // Otherwise its limit would shrink with its share of the machine's writes, and the kernel would flush a slow
        // disk early. The margin covers a change of the machine's limit between the two calls. This fails if the disks
        // together ask for more than that limit, and they then share it.
        let _ = disk.device.set("bdi/min_bytes", dirty_bytes / 100 * 99);
        Ok(disk)
    }

    fn mount_image(&self, image: &Path, bytes: u64) -> Result<(), Error> {
        let created = File::create(image).and_then(|file| file.set_len(bytes.next_multiple_of(BLOCK_BYTES)));
        created.map_err(Error::io(format!("create {}", image.display())))?;
        FileSystem::Ext4.make(image, BLOCK_BYTES, None)?;
        // Only root could use reserved blocks, and only a server that does not ask for the free space would.
        mounts::run(Command::new("tune2fs").arg("-m0").arg(image))?;

        // Initializing the inode tables would take a part of the speed.
        let node = format!("/dev/{}", self.device.name());
        mounts::mount(&["-t", "ext4", "-o", &format!("loop={node},noatime,noinit_itable")], image, &self.at)?;
        mounts::run(Command::new("losetup").args(["--direct-io=on", &node]))
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.at
    }

    /// Returns the words that must precede the command of a process that writes to the disk. Its pid stays the same.
    pub fn command_prefix(&self) -> Vec<String> {
        self.throttle.command_prefix()
    }

    /// Limits the speed of writes. Reads have no limit.
    pub fn set_speed(&self, bytes_per_s: u64) -> Result<(), Error> {
        assert!(bytes_per_s > 0, "the kernel takes 0 for no limit");
        self.throttle.set(Some(bytes_per_s))
    }

    /// Removes the limit on the speed and frees a little space, so that even a server that has filled the disk can
    /// restart and return its records.
    pub fn lift_limits(&self) -> Result<(), Error> {
        self.throttle.set(None)?;
        match fs::remove_file(self.reserve()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(Error::io("free the disk's reserve")),
        }
    }

    /// Returns the bytes that the device has written, by the kernel's counter.
    pub fn written_bytes(&self) -> Result<u64, Error> {
        let counters = self.device.get("stat")?;
        let sectors = counters.split_whitespace().nth(6).and_then(|sectors| sectors.parse::<u64>().ok());
        Ok(SECTOR_BYTES * sectors.ok_or(Error::Unsupported("the kernel does not count the writes of a loop device"))?)
    }

    fn reserve(&self) -> PathBuf {
        self.at.join("reserve")
    }
}

impl Drop for ThrottledDisk {
    fn drop(&mut self) {
        // Unmounting writes the dirty pages back.
        let _ = self.throttle.set(None);
        mounts::detach(&self.at);
    }
}

/// Removes the devices, limits and control groups of processes that were killed. Does nothing without root.
pub fn remove_abandoned_disks() {
    if let Ok(control) = LoopControl::lock() {
        control.remove_unused();
        write_throttle::remove_unused_groups();
    }
}
