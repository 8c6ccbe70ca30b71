//! Checks that the machine can run the plan. Each finding includes a remedy.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use walrus_drivers::{Tools, registry};

use walrus_worker::meminfo;

use crate::host::mount::{Mount, free_bytes};
use crate::host::proc::MachineCpu;
use crate::plan::profile::{natural_deployment, needs_warm_up};
use crate::plan::{Plan, settings};
use crate::run;
use crate::run::estimate::{self, Estimate};

/// File descriptors needed for 1,000 topics and their clients.
const DESCRIPTORS_MIN: u64 = 16_384;
/// Memory needed by systems and clients, in addition to the page cache.
const MEMORY_BYTES_MIN: u64 = 3 << 30;

/// How long CPU usage is sampled.
const CPU_SAMPLE_TIME: Duration = Duration::from_millis(500);
/// Maximum CPU usage by other processes, in percent.
const BUSY_PCT_MAX: f64 = 20.0;

/// The heap of each broker of a Kafka cluster.
const BROKER_BYTES: u64 = 1 << 30;

/// A problem found by a preflight check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// Whether the problem prevents the run.
    pub is_fatal: bool,
    /// The problem and its remedy.
    pub text: String,
}

fn fatal(text: String) -> Finding {
    Finding { is_fatal: true, text }
}

fn warning(text: String) -> Finding {
    Finding { is_fatal: false, text }
}

/// Checks disk space, memory, file system, descriptor limit, CPU load and each system's settings.
pub fn check(plan: &Plan, dir: &Path, tools: &Tools) -> Vec<Finding> {
    let mut findings: Vec<Finding> = descriptors().into_iter().chain(busy()).collect();
    // Remote clusters store nothing on this machine.
    if tools.clusters.is_empty() {
        findings.extend([disk(&estimate::of_plan(plan), dir), memory(plan), filesystem(dir)].into_iter().flatten());
        findings.extend(profiles(plan, tools.systems_dir.as_deref()));
    }
    findings
}

fn disk(estimate: &Estimate, dir: &Path) -> Option<Finding> {
    let needed = estimate.held_bytes + 1e9;
    let free = free_bytes(dir)? as f64;
    (free < needed).then(|| {
        fatal(format!(
            "{} has {:.1} GB free but {:.1} GB are needed; free some space or choose another directory with BENCH_DIR=",
            dir.display(),
            free / 1e9,
            needed / 1e9
        ))
    })
}

fn memory(plan: &Plan) -> Option<Finding> {
    let available = meminfo::bytes("MemAvailable");
    let brokers = plan.blocks.iter().filter(|block| block.rows.iter().any(|row| needs_warm_up(&row.system)));
    let more_brokers = brokers.map(|block| u64::from(block.case.nodes - 1)).max().unwrap_or(0);
    // A burst is in the client's prebuilt batches and in the page cache.
    let needed = MEMORY_BYTES_MIN + 2 * plan.burst_bytes + more_brokers * BROKER_BYTES;
    (available < needed).then(|| {
        warning(format!(
            "{:.1} GB of memory are available but {:.1} GB are recommended; close other programs",
            available as f64 / 1e9,
            needed as f64 / 1e9
        ))
    })
}

fn filesystem(dir: &Path) -> Option<Finding> {
    let mount = Mount::of(dir)?;
    matches!(mount.kind.as_str(), "tmpfs" | "ramfs" | "devtmpfs").then(|| {
        fatal(format!(
            "{} is on {}, an in-memory file system, so page-cache and synced results would be wrong; choose a \
             directory on a disk with BENCH_DIR=",
            dir.display(),
            mount.kind
        ))
    })
}

/// Raises the soft descriptor limit to the hard limit, and warns if that is still too low.
fn descriptors() -> Option<Finding> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: both calls only read and write the struct that is passed.
    unsafe {
        libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit);
        limit.rlim_cur = limit.rlim_max;
        libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit);
    }
    (limit.rlim_max < DESCRIPTORS_MIN).then(|| {
        warning(format!(
            "the open file limit is {}, but rows with many topics need {DESCRIPTORS_MIN}; raise `ulimit -Hn`",
            limit.rlim_max
        ))
    })
}

/// Samples CPU usage briefly. The load average is unsuitable, because it still reflects the build that just ended.
fn busy() -> Option<Finding> {
    let before = MachineCpu::read();
    std::thread::sleep(CPU_SAMPLE_TIME);
    let busy_pct = MachineCpu::read().busy_pct_since(before);
    (busy_pct > BUSY_PCT_MAX).then(|| {
        warning(format!(
            "the machine is busy ({busy_pct:.0} % CPU usage), which will distort the results; stop other programs"
        ))
    })
}

/// Returns the planned systems that cannot run here, each with its cause and remedy.
pub fn missing(plan: &Plan, tools: &Tools) -> BTreeMap<String, Finding> {
    let rows = plan.blocks.iter().flat_map(|block| &block.rows);
    let crashed = plan.survival.iter().flat_map(|round| &round.systems);
    let crashed = crashed.map(|system| (system.clone(), natural_deployment(system)));
    let names: BTreeSet<_> = rows.map(|row| (row.system.clone(), row.deployment)).chain(crashed).collect();
    let reason = |name: &str, deployment| match registry::find(tools, name, deployment) {
        None => Some(run::unknown(name)),
        Some(system) => system.check(tools).err().map(|error| format!("{name} is missing: {error}")),
    };
    let finding = |(name, deployment)| Some((String::clone(&name), warning(reason(&name, deployment)?)));
    names.into_iter().filter_map(finding).collect()
}

/// Reports the planned systems whose settings cannot be read.
fn profiles(plan: &Plan, settings_dir: Option<&Path>) -> Vec<Finding> {
    let names: BTreeSet<&str> =
        plan.blocks.iter().flat_map(|block| &block.rows).map(|row| row.system.as_str()).collect();
    names.iter().filter_map(|name| Some(fatal(settings::read(settings_dir, name).err()?.to_string()))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_and_a_memory_disk_are_fatal() {
        let estimate = Estimate { seconds: 1.0, written_bytes: 1e18, held_bytes: 1e18 };
        let found = disk(&estimate, Path::new("/"));
        assert!(found.is_some_and(|f| f.is_fatal && f.text.contains("BENCH_DIR")));
        if Mount::of(Path::new("/dev/shm")).is_some_and(|mount| mount.kind == "tmpfs") {
            assert!(filesystem(Path::new("/dev/shm")).is_some_and(|f| f.is_fatal));
        }
    }
}
