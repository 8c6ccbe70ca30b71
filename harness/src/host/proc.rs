//! Reads process, block device and machine counters from `/proc` and `/sys`.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Attempts to read the counters of an `io_uring`.
const RING_READS_MAX: usize = 1000;

/// CPU, memory and write counters of a process. All are zero after it exits.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct ProcessUse {
    /// User and system time of all its threads.
    pub cpu: Duration,
    /// Bytes that the process caused to be written. Page-cache pages count when they become dirty.
    pub write_bytes: u64,
    /// Peak resident memory.
    pub rss_peak_bytes: u64,
}

impl ProcessUse {
    /// Reads the counters of `pid`.
    pub fn read(pid: u32) -> ProcessUse {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
        ProcessUse {
            cpu: cpu_clock(pid).unwrap_or_default(),
            write_bytes: field(&io, "write_bytes:").unwrap_or(0),
            rss_peak_bytes: field(&status, "VmHWM:").unwrap_or(0) * 1024,
        }
    }
}

impl std::iter::Sum for ProcessUse {
    fn sum<I: Iterator<Item = ProcessUse>>(all: I) -> ProcessUse {
        all.fold(ProcessUse::default(), |sum, one| ProcessUse {
            cpu: sum.cpu + one.cpu,
            write_bytes: sum.write_bytes + one.write_bytes,
            rss_peak_bytes: sum.rss_peak_bytes + one.rss_peak_bytes,
        })
    }
}

/// Returns the number of operations that a process has submitted to its open `io_uring` instances, or `None` if
/// it has none. The kernel is asked, because a broker may have fallen back to blocking calls.
pub fn io_uring_operations(pid: u32) -> Option<u64> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    let rings =
        descriptors.filter(|fd| fs::read_link(fd.path()).is_ok_and(|to| to == Path::new("anon_inode:[io_uring]")));
    let submitted = |ring: fs::DirEntry| {
        let info = ring.path().with_file_name("../fdinfo").join(ring.file_name());
        // The kernel leaves the counters out while a thread is submitting.
        (0..RING_READS_MAX).find_map(|_| field(&fs::read_to_string(&info).ok()?, "SqTail:")).unwrap_or(0)
    };
    rings.map(submitted).reduce(|sum, count| sum + count)
}

/// Resets the peak resident memory of `pid`, because a server may have served earlier runs.
pub fn reset_rss_peak(pid: u32) {
    // If the kernel does not allow this, the peak covers the lifetime of the process.
    let _ = fs::write(format!("/proc/{pid}/clear_refs"), "5");
}

/// Returns the CPU time of each thread of `pid`, by thread id.
pub fn thread_cpu(pid: u32) -> HashMap<u32, Duration> {
    let Ok(tasks) = fs::read_dir(format!("/proc/{pid}/task")) else { return HashMap::new() };
    tasks
        .flatten()
        .filter_map(|task| {
            let tid = task.file_name().to_str()?.parse().ok()?;
            Some((tid, cpu_of(&format!("/proc/{pid}/task/{tid}/stat"))?))
        })
        .collect()
}

/// Returns the CPU time of a process, including exited threads. `/proc/<pid>/stat` is too coarse: its 10 ms tick is
/// about what a broker uses per second under light load.
fn cpu_clock(pid: u32) -> Option<Duration> {
    let mut clock = 0;
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: both calls write only what their last argument points to.
    let is_read = unsafe {
        libc::clock_getcpuclockid(pid.cast_signed(), &raw mut clock) == 0
            && libc::clock_gettime(clock, &raw mut time) == 0
    };
    is_read.then(|| Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32))
}

/// Returns `utime + stime` from a `stat` file.
fn cpu_of(path: &str) -> Option<Duration> {
    let text = fs::read_to_string(path).ok()?;
    // The command name may hold spaces and parentheses; the numbers follow the last one.
    let numbers = &text[text.rfind(')')? + 1..];
    let mut fields = numbers.split_whitespace().skip(11);
    let ticks: u64 = fields.next()?.parse::<u64>().ok()? + fields.next()?.parse::<u64>().ok()?;
    // SAFETY: `sysconf` only queries a system constant.
    let ticks_per_s = unsafe { libc::sysconf(libc::_SC_CLK_TCK) };
    Some(Duration::from_secs_f64(ticks as f64 / u64::try_from(ticks_per_s).ok()? as f64))
}

/// Parses the number after `name` on the first line that starts with it.
fn field(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.starts_with(name))?;
    line[name.len()..].split_whitespace().next()?.parse().ok()
}

/// CPU time of the machine in ticks, since boot.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct MachineCpu {
    total: u64,
    stolen: u64,
    idle: u64,
}

impl MachineCpu {
    /// Reads `/proc/stat`.
    pub fn read() -> MachineCpu {
        let text = fs::read_to_string("/proc/stat").unwrap_or_default();
        let line = text.lines().next().unwrap_or_default();
        let ticks: Vec<u64> = line.split_whitespace().skip(1).filter_map(|t| t.parse().ok()).collect();
        // user nice system idle iowait irq softirq steal; guest time is part of user.
        let tick = |place: usize| ticks.get(place).copied().unwrap_or(0);
        MachineCpu { total: ticks.iter().take(8).sum(), stolen: tick(7), idle: tick(3) + tick(4) }
    }

    /// Returns the percentage of CPU time since `before` that the hypervisor gave to other guests.
    pub fn steal_pct_since(self, before: MachineCpu) -> f64 {
        let total = self.total.saturating_sub(before.total).max(1);
        self.stolen.saturating_sub(before.stolen) as f64 * 100.0 / total as f64
    }

    /// Returns the percentage of CPU time since `before` that was not idle, including stolen time.
    pub fn busy_pct_since(self, before: MachineCpu) -> f64 {
        let total = self.total.saturating_sub(before.total).max(1);
        100.0 - self.idle.saturating_sub(before.idle) as f64 * 100.0 / total as f64
    }
}

/// The block device that backs a directory.
#[derive(Debug, Clone)]
pub struct Device {
    /// Kernel name, as in `/proc/diskstats`.
    pub name: String,
}

/// Counters of a device since boot.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct DeviceUse {
    pub written_bytes: u64,
    pub read_bytes: u64,
    /// The time in which it had a request in flight.
    pub busy_ms: u64,
    /// Completed flush requests, or `None` if the kernel does not count them.
    pub flushes: Option<u64>,
}

impl Device {
    /// Returns the whole disk (not the partition) that holds `dir`, if there is one.
    pub fn of(dir: &Path) -> Option<Device> {
        let dev = fs::metadata(dir).ok()?.dev();
        let major = libc::major(dev);
        let minor = libc::minor(dev);
        let sys = fs::canonicalize(format!("/sys/dev/block/{major}:{minor}")).ok()?;
        // Flushes are counted for the whole disk, not for its partitions.
        let disk = if sys.join("partition").exists() { sys.parent()?.to_owned() } else { sys };
        Some(Device { name: disk.file_name()?.to_str()?.to_owned() })
    }

    /// Reads the current counters.
    pub fn read(&self) -> DeviceUse {
        let text = fs::read_to_string("/proc/diskstats").unwrap_or_default();
        let Some(numbers) = text.lines().find_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let is_ours = fields.get(2) == Some(&self.name.as_str());
            is_ours.then(|| fields[3..].iter().filter_map(|f| f.parse().ok()).collect::<Vec<u64>>())
        }) else {
            return DeviceUse::default();
        };
        let number = |place: usize| numbers.get(place).copied().unwrap_or(0);
        DeviceUse {
            written_bytes: number(6) * 512,
            read_bytes: number(2) * 512,
            busy_ms: number(9),
            flushes: numbers.get(15).copied(),
        }
    }

    /// Returns true if every fsync shows up in the flush counter. That is not the case if the device has no volatile
    /// cache, supports writes that bypass it (FUA), or is stacked on other devices (LVM, LUKS, RAID).
    pub fn counts_every_flush(&self) -> bool {
        let dir = PathBuf::from("/sys/block").join(&self.name);
        let is = |file: &str, wanted: &str| fs::read_to_string(dir.join(file)).is_ok_and(|text| text.trim() == wanted);
        dir.join("mq").exists() && is("queue/write_cache", "write back") && is("queue/fua", "0")
    }

    /// Returns `write back` if the device has a volatile write cache, and `write through` if not.
    pub fn cache_mode(&self) -> String {
        let path = PathBuf::from("/sys/block").join(&self.name).join("queue/write_cache");
        fs::read_to_string(path).map_or_else(|_| "unknown".into(), |text| text.trim().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_counters_of_this_process_advance() {
        let before = ProcessUse::read(std::process::id());
        while ProcessUse::read(std::process::id()).cpu < before.cpu + Duration::from_millis(20) {}
        assert!(before.rss_peak_bytes > 1 << 20);
        assert!(!thread_cpu(std::process::id()).is_empty());
        assert!(MachineCpu::read().total > 0);
    }

    #[test]
    fn a_missing_process_has_zero_counters() {
        assert_eq!(ProcessUse::read(u32::MAX - 1).cpu, Duration::ZERO);
    }
}
