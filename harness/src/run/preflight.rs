//! Checks that the machine can run the plan. Each finding includes a remedy.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use walrus_drivers::{Tools, registry};

use walrus_ssh::check::Survey;
use walrus_worker::meminfo;

use crate::host::mount::{Mount, free_bytes};
use crate::host::proc::MachineCpu;
use crate::plan::profile::{natural_deployment, needs_warm_up};
use crate::plan::{Block, Plan, settings};
use crate::results::BUSY_WARNING;
use crate::results::case::Case;
use crate::run::{self, Env, Task, estimate, setup};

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
/// The least memory of a producer or a consumer: its records or fetches, its buffers and its threads.
const CLIENT_BYTES: u64 = 12 << 20;
/// The least memory of a broker for each replica, and of a worker for each pair of a partition and a producer or group.
const PARTITION_BYTES: u64 = 16 << 10;
/// Descriptors of a client with its connection, and those that a process needs besides its clients and partitions.
const CLIENT_DESCRIPTORS: u64 = 6;
const OTHER_DESCRIPTORS: u64 = 200;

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

/// Checks the machine, each system's settings, and that each case fits. With a `survey`, the brokers run on its hosts.
pub fn check(plan: &Plan, env: &Env, survey: Option<&Survey>) -> Vec<Finding> {
    let descriptors_max = raise_descriptor_limit();
    let mut findings: Vec<Finding> = few_descriptors(descriptors_max).into_iter().chain(busy()).collect();
    // Remote clusters store nothing on this machine.
    let is_local = env.tools.clusters.is_empty() && survey.is_none();
    if is_local {
        findings.extend([memory(plan), filesystem(&env.bench_dir)].into_iter().flatten());
    }
    if env.tools.clusters.is_empty() {
        findings.extend(profiles(plan, env.tools.systems_dir.as_deref()));
    }

    findings.extend(survey.iter().flat_map(|survey| survey.warnings.iter().cloned().map(warning)));

    let mut problems = Vec::new();
    for block in &plan.blocks {
        let held_bytes = estimate::of_block(plan, block).held_bytes;
        let of_disk = match survey {
            Some(survey) => disk_of_hosts(held_bytes, &block.case, survey),
            None => is_local.then(|| disk(held_bytes, &env.bench_dir)).flatten(),
        };
        let of_size = size(block, is_local, meminfo::bytes("MemTotal"), descriptors_max);
        let found = of_size.or(of_disk).into_iter().chain(unknown_settings(block, env));
        problems.extend(found.map(|problem| block.places.locate(&problem)));
    }
    problems.dedup();
    findings.into_iter().chain(problems.into_iter().map(fatal)).collect()
}

fn disk(held_bytes: f64, dir: &Path) -> Option<String> {
    too_little_space(held_bytes, &dir.parent().unwrap_or(dir).display().to_string(), free_bytes(dir)?, "BENCH_DIR=")
}

fn disk_of_hosts(held_bytes: f64, case: &Case, survey: &Survey) -> Option<String> {
    // No host stores more than one replica of a record.
    let held_bytes = held_bytes / f64::from(case.replicas);
    survey.brokers().take(case.all_nodes() as usize).find_map(|(entry, facts)| {
        too_little_space(held_bytes, &format!("{} on {entry}", entry.dir()), facts.free_bytes()?, "`dir`")
    })
}

/// Returns a problem if a directory is too small. `option` chooses another one.
fn too_little_space(held_bytes: f64, dir: &str, free_bytes: u64, option: &str) -> Option<String> {
    let needed = held_bytes + 1e9;
    let free = free_bytes as f64;
    (free < needed).then(|| {
        format!(
            "a round needs up to {:.1} GB, but {dir} has {:.1} GB free; choose another directory with {option}, or write \
             less, as with a lower `rate_per_s`, `round_s`, `lag_bytes`, `retention_bytes` or `segment_bytes`",
            needed / 1e9,
            free / 1e9,
        )
    })
}

/// Returns a problem if the clients and partitions of a block cannot fit, even on an otherwise idle machine.
fn size(block: &Block, is_local: bool, memory_bytes: u64, descriptors_max: u64) -> Option<String> {
    let case = &block.case;
    let clients = u64::from(case.producers) + case.consumers();
    let has_jvm = is_local && block.rows.iter().any(|row| needs_warm_up(&row.system));
    let replicas = if is_local { case.partition_replicas() } else { 0 };
    let streams = case.all_partitions() * u64::from(case.producers.div_ceil(case.topics) + case.groups);
    let remedy = "lower `topics`, `partitions`, `producers`, `groups`, `members` or `nodes`";

    let heaps = if has_jvm { u64::from(case.all_nodes()) * BROKER_BYTES } else { 0 };
    let needed = clients * CLIENT_BYTES + (replicas + streams) * PARTITION_BYTES + heaps;
    if needed > memory_bytes {
        let [needed, present] = [needed, memory_bytes].map(|bytes| bytes as f64 / 1e9);
        return Some(format!(
            "this case needs at least {needed:.1} GB of memory, but the machine has {present:.1}; {remedy}"
        ));
    }

    // Kafka keeps a file open for each partition, and maps its two indexes.
    let of_broker = if has_jvm { replicas / u64::from(case.nodes) } else { 0 };
    let descriptors = of_broker.max(clients * CLIENT_DESCRIPTORS) + OTHER_DESCRIPTORS;
    if descriptors > descriptors_max {
        return Some(format!(
            "this case opens {descriptors} files, but the limit is {descriptors_max}; raise ulimit -Hn, or {remedy}"
        ));
    }
    let maps_max: u64 = std::fs::read_to_string("/proc/sys/vm/max_map_count").ok()?.trim().parse().ok()?;
    (2 * of_broker > maps_max)
        .then(|| format!("Kafka would map more files than vm.max_map_count allows; raise it, or {remedy}"))
}

/// Asks the systems of a block about each further setting of its case.
fn unknown_settings(block: &Block, env: &Env) -> Vec<String> {
    let problem = |(key, value): (String, serde_json::Value)| {
        let case = Case { settings: String::new(), ..block.case.clone() }.with(&key, &value).ok()?;
        block.rows.iter().find_map(|row| {
            let system = registry::find(&env.tools, &row.system, row.deployment)?;
            let setup = setup::setup(env, &Task { case: case.clone(), ..Task::new(block, row, 1, "") }).ok()?;
            system.check_settings(&setup).err().map(|error| format!("`{key}` is refused: {error}"))
        })
    };
    block.case.settings().into_iter().filter_map(problem).collect()
}

fn memory(plan: &Plan) -> Option<Finding> {
    let available = meminfo::bytes("MemAvailable");
    let brokers = plan.blocks.iter().filter(|block| block.rows.iter().any(|row| needs_warm_up(&row.system)));
    let more_brokers = brokers.map(|block| u64::from(block.case.all_nodes() - 1)).max().unwrap_or(0);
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

/// Raises the soft descriptor limit to the hard limit, and returns it.
fn raise_descriptor_limit() -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: both calls only read and write the struct that is passed.
    unsafe {
        libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit);
        limit.rlim_cur = limit.rlim_max;
        libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit);
    }
    limit.rlim_max
}

fn few_descriptors(limit: u64) -> Option<Finding> {
    (limit < DESCRIPTORS_MIN).then(|| {
        warning(format!(
            "the open file limit is {limit}, but rows with many topics need {DESCRIPTORS_MIN}; raise `ulimit -Hn`"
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
            "{BUSY_WARNING} ({busy_pct:.0} % CPU usage), which will distort the results; stop other programs"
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
        assert!(disk(1e18, Path::new("/")).is_some_and(|problem| problem.contains("BENCH_DIR")));
        if Mount::of(Path::new("/dev/shm")).is_some_and(|mount| mount.kind == "tmpfs") {
            assert!(filesystem(Path::new("/dev/shm")).is_some_and(|f| f.is_fatal));
        }
    }
}
