//! The metrics that Prometheus expects of every process.

use prometheus_client::metrics::counter::ConstCounter;

use super::Scrape;

/// Adds the standard process metrics, if `/proc` is available.
pub(super) fn add(out: &mut Scrape) {
    let Ok(memory) = std::fs::read_to_string("/proc/self/statm") else { return };
    // SAFETY: `sysconf` only returns a system constant and takes no pointers.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.max(0) as u64;
    if let Some(pages) = memory.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok()) {
        out.gauge("process_resident_memory_bytes", "Resident memory size in bytes", pages * page_bytes);
    }
    if let Some(cpu_s) = cpu_seconds() {
        let help = "Total user and system CPU time spent in seconds";
        out.add("process_cpu_seconds_total", help, ConstCounter::new(cpu_s));
    }
    if let Ok(open) = std::fs::read_dir("/proc/self/fd") {
        out.gauge("process_open_fds", "Number of open file descriptors", open.count() as u64);
    }
}

fn cpu_seconds() -> Option<f64> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writes.
    let failed = unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) } != 0;
    (!failed).then_some(time.tv_sec as f64 + time.tv_nsec as f64 * 1e-9)
}
