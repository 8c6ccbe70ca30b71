//! Reads the state of Linux's page cache. On other systems, nothing is known.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::memory::MemoryLimit;

const MILLION: u64 = 1_000_000;
/// The layout of a block device's statistics, from the kernel's `Documentation/block/stat.rst`.
const WRITTEN_SECTORS_FIELD: usize = 6;
const SECTOR_BYTES: u64 = 512;

/// The amounts of dirty data, in bytes, at which the kernel starts writeback by itself (`vm.dirty_background_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Thresholds {
    /// For all processes together.
    pub machine: u64,
    /// For this process. It is lower in a container with a memory limit, and on a device with a limit of its own.
    pub process: u64,
}

/// Returns the kernel's current writeback thresholds for the files in `dir`, which need not exist yet.
pub fn writeback_thresholds(dir: &Path, memory: MemoryLimit) -> Option<Thresholds> {
    let available = meminfo_bytes("MemAvailable:")?.max(1);
    let fixed = number("/proc/sys/vm/dirty_background_bytes").filter(|bytes| *bytes > 0);
    let machine = fixed.or_else(|| Some(available / 100 * number("/proc/sys/vm/dirty_background_ratio")?))?;

    // The kernel scales the threshold by a control group's share of the memory.
    let allowed = available.min(memory.bytes() as u64);
    let of_group = u64::try_from(u128::from(machine) * u128::from(allowed) / u128::from(available)).ok()?;
    let of_device = machine.saturating_mul(device_share_ppm(dir).unwrap_or(MILLION)) / MILLION;
    Some(Thresholds { machine, process: of_group.min(of_device) })
}

/// Returns the share of the machine's thresholds that the device under `dir` may use, in parts per million.
fn device_share_ppm(dir: &Path) -> Option<u64> {
    let device = device_dir(dir)?;
    // A partition has the limit of its disk. Before Linux 6.2, that is only available in percent.
    ["bdi", "../bdi"].into_iter().find_map(|bdi| {
        let in_percent = || Some(number(&format!("{device}/{bdi}/max_ratio"))? * (MILLION / 100));
        number(&format!("{device}/{bdi}/max_ratio_fine")).or_else(in_percent)
    })
}

/// Returns the directory in sysfs of the device under `dir`. It does not exist if the file system has no single device.
fn device_dir(dir: &Path) -> Option<String> {
    let device = std::path::absolute(dir).ok()?.ancestors().find_map(|dir| fs::metadata(dir).ok())?.dev();
    Some(format!("/sys/dev/block/{}:{}", rustix::fs::major(device as _), rustix::fs::minor(device as _)))
}

/// The kernel's count of the bytes that have reached a device, whichever process wrote them.
#[derive(Debug)]
pub enum WriteCounter {
    /// The path of a block device's statistics.
    Device(PathBuf),
    /// The writeback of the whole machine. It stands in on btrfs, overlayfs and NFS, which name no device.
    Machine,
}

impl WriteCounter {
    /// Returns the counter for the files in `dir`, which need not exist yet.
    pub fn of(dir: &Path) -> Self {
        let statistics = device_dir(dir).map(|device| Path::new(&device).join("stat"));
        statistics.filter(|path| path.exists()).map_or(Self::Machine, Self::Device)
    }

    /// Returns the bytes that were written since some fixed time. Does not wait for the device, even if that hangs.
    pub fn bytes(&self) -> Option<u64> {
        match self {
            Self::Device(path) => {
                let text = fs::read_to_string(path).ok()?;
                let sectors: u64 = text.split_whitespace().nth(WRITTEN_SECTORS_FIELD)?.parse().ok()?;
                Some(sectors * SECTOR_BYTES)
            }
            Self::Machine => {
                let text = fs::read_to_string("/proc/vmstat").ok()?;
                let pages: u64 = text.lines().find_map(|line| line.strip_prefix("nr_written "))?.parse().ok()?;
                Some(pages * page_bytes() as u64)
            }
        }
    }
}

pub(super) fn page_bytes() -> usize {
    // SAFETY: `sysconf` takes no pointers.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as usize }
}

fn number(path: &str) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Returns the dirty data of all processes, in bytes.
pub fn dirty_bytes() -> Option<u64> {
    meminfo_bytes("Dirty:")
}

fn meminfo_bytes(label: &str) -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(label))?;
    Some(value.trim().trim_end_matches(" kB").parse::<u64>().ok()? * 1024)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn linux_reports_its_thresholds_and_dirty_data() {
        let thresholds = writeback_thresholds(Path::new("missing"), MemoryLimit::ASSUMED).expect("procfs is mounted");
        assert!(thresholds.process <= thresholds.machine && dirty_bytes().is_some());
    }

    #[test]
    fn a_file_system_without_a_device_gets_the_counter_of_the_machine() {
        let counter = WriteCounter::of(Path::new("/proc"));
        assert!(matches!(counter, WriteCounter::Machine) && counter.bytes().is_some());
    }

    #[test]
    fn the_counter_of_a_device_is_its_written_sectors() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        fs::write(&file, "   11 12 13 14   15 16 2048 18 0 20 21\n").expect("is writable");
        assert_eq!(WriteCounter::Device(file.path().to_owned()).bytes(), Some(1 << 20));
    }
}
