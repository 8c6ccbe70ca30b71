//! Reads the state of Linux's page cache. On other systems, nothing is known.

use std::fs;

/// The amounts of dirty data, in bytes, at which the kernel starts writeback by itself (`vm.dirty_background_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Thresholds {
    /// For all processes together.
    pub machine: u64,
    /// For this process. It is lower in a container with a memory limit.
    pub process: u64,
}

/// Returns the kernel's current writeback thresholds.
pub fn writeback_thresholds() -> Option<Thresholds> {
    let number = |path: &str| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok();
    let available = meminfo_bytes("MemAvailable:")?.max(1);
    let fixed = number("/proc/sys/vm/dirty_background_bytes").filter(|bytes| *bytes > 0);
    let machine = fixed.or_else(|| Some(available / 100 * number("/proc/sys/vm/dirty_background_ratio")?))?;
    // The kernel scales the threshold by a control group's share of the memory.
    let allowed = number("/sys/fs/cgroup/memory.max").map_or(available, |limit| limit.min(available));
    let process = u64::try_from(u128::from(machine) * u128::from(allowed) / u128::from(available)).ok()?;
    Some(Thresholds { machine, process })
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
        let thresholds = writeback_thresholds().expect("procfs is mounted");
        assert!(thresholds.process <= thresholds.machine && dirty_bytes().is_some());
    }
}
