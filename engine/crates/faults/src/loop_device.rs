//! Loop devices that exist only while they are used.
//!
//! The kernel keeps the limits of a loop device after its file is detached, so the next program to get `/dev/loop0`
//! would inherit them. These devices therefore have numbers of their own, and are removed together with their limits.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::Error;

/// The requests of `/dev/loop-control`; see loop(4).
const LOOP_CTL_ADD: libc::Ioctl = 0x4c80;
const LOOP_CTL_REMOVE: libc::Ioctl = 0x4c81;
/// Far above the numbers that the kernel assigns by itself.
const NUMBERS: Range<u32> = 77_000..78_000;
/// The kernel releases the files of a killed process in the background, so its device stays busy for a moment.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(20);

/// The right to add and remove devices. Without it, one process could take the device that another has added, but not
/// yet attached, for an abandoned one.
pub(crate) struct LoopControl(File);

impl LoopControl {
    pub(crate) fn lock() -> Result<Self, Error> {
        let file = File::open("/dev/loop-control").map_err(Error::io("open /dev/loop-control"))?;
        file.lock().map_err(Error::io("lock /dev/loop-control"))?;
        Ok(LoopControl(file))
    }

    /// Adds a device, which stays open so that no other process removes it.
    pub(crate) fn add(self) -> Result<LoopDevice, Error> {
        let failed = || Error::io("add a loop device");
        let number = NUMBERS.clone().find(|number| !sys_dir(*number).exists());
        let number = number.ok_or_else(|| failed()(io::ErrorKind::QuotaExceeded.into()))?;
        self.request(LOOP_CTL_ADD, number).map_err(failed())?;

        let path = format!("/dev/loop{number}");
        let opened = File::open(&path).inspect_err(|_| drop(self.request(LOOP_CTL_REMOVE, number)));
        Ok(LoopDevice { number, held: Some(opened.map_err(Error::io(format!("open {path}")))?) })
    }

    /// Removes the devices of killed processes. The kernel refuses that for one that is open or attached.
    pub(crate) fn remove_unused(&self) {
        for number in NUMBERS.filter(|number| sys_dir(*number).exists()) {
            let _ = self.request(LOOP_CTL_REMOVE, number);
        }
    }

    fn request(&self, request: libc::Ioctl, number: u32) -> io::Result<()> {
        // SAFETY: both requests take a number, and access no memory.
        let result = unsafe { libc::ioctl(self.0.as_raw_fd(), request, libc::c_ulong::from(number)) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}

/// A device that is removed on drop. Its file system must be unmounted by then.
#[derive(Debug)]
pub(crate) struct LoopDevice {
    number: u32,
    held: Option<File>,
}

impl LoopDevice {
    /// Returns the name in `/dev` and in `/sys/block`.
    pub(crate) fn name(&self) -> String {
        format!("loop{}", self.number)
    }

    /// Reads an attribute in `/sys/block`.
    pub(crate) fn get(&self, attribute: &str) -> Result<String, Error> {
        let path = sys_dir(self.number).join(attribute);
        Ok(fs::read_to_string(&path).map_err(Error::io(format!("read {}", path.display())))?.trim().to_owned())
    }

    pub(crate) fn set(&self, attribute: &str, value: u64) -> Result<(), Error> {
        let path = sys_dir(self.number).join(attribute);
        fs::write(&path, value.to_string()).map_err(Error::io(format!("write {value} to {}", path.display())))
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let Ok(control) = LoopControl::lock() else { return };
        self.held = None;

        let deadline = Instant::now() + REMOVE_TIMEOUT;
        let is_busy = |error: io::Error| error.raw_os_error() == Some(libc::EBUSY);
        while control.request(LOOP_CTL_REMOVE, self.number).is_err_and(is_busy) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

fn sys_dir(number: u32) -> PathBuf {
    PathBuf::from(format!("/sys/block/loop{number}"))
}
