//! Reads the CPU time and the memory of a process.

use std::time::Duration;

/// Returns the CPU time of a process, user and system combined.
pub fn cpu_time(pid: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("it runs");
    // The name, in brackets, may hold spaces; user and system time are the 12th and 13th word after it.
    let (_, words) = stat.rsplit_once(')').expect("a name in brackets");
    let ticks: u32 = words.split_whitespace().skip(11).take(2).map(|word| word.parse::<u32>().expect("ticks")).sum();
    // SAFETY: `sysconf` has no preconditions.
    let ticks_per_second = unsafe { libc::sysconf(libc::_SC_CLK_TCK) } as u32;
    Duration::from_secs(1) * ticks / ticks_per_second
}

/// Returns the resident memory of a process in MiB.
pub fn resident_mb(pid: u32) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("its size");
    line.split_whitespace().next().and_then(|word| word.parse::<f64>().ok()).expect("a number") / 1024.0
}
