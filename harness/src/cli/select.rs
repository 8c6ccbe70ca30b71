//! Narrows a plan to what can run on this machine or on remote clusters, and says why the rest cannot.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::Serialize;
use walrus_drivers::remote::RemoteCluster;
use walrus_drivers::{Tools, registry};
use walrus_faults::{DiskSize, Machine, MemoryLimit, slow_fsync};
use walrus_ssh::Entry;

use crate::host::proc::Device;
use crate::plan::profile::{RowName, natural_deployment};
use crate::plan::{Block, MODEL, Plan, limits, survival};
use crate::results::case::{Case, Kind};
use crate::results::survival::NAME as SURVIVAL;
use crate::run::hosts::Hosts;
use crate::run::preflight::Finding;

/// A workload, or a part of one, that cannot run. Listed in `env.json`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct Skipped {
    workload: String,
    /// Empty if it concerns all systems.
    system: String,
    reason: String,
}

impl Skipped {
    fn new(workload: &str, system: &str, reason: &str) -> Skipped {
        Skipped { workload: workload.into(), system: system.into(), reason: reason.into() }
    }
}

impl std::fmt::Display for Skipped {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "skipping {}: {}",
            format!("{} on {}", self.workload, self.system).trim_end_matches(" on "),
            self.reason
        )
    }
}

/// Removes the `missing` systems, the rows that a system cannot run, and TLS, a slow fsync and power cuts if
/// they are impossible.
pub(super) fn local(plan: &mut Plan, tools: &Tools, missing: &BTreeMap<String, Finding>) -> BTreeSet<Skipped> {
    let can_run = |name: &str, deployment, durability| {
        !missing.contains_key(name)
            && registry::find(tools, name, deployment).is_some_and(|system| system.offers(durability))
    };
    let mut skipped = BTreeSet::new();
    if !cfg!(feature = "tls") {
        let reason = "this build has no TLS; run: make bench-all TLS=1";
        let over_tls = plan.blocks.extract_if(.., |block| block.case.tls);
        skipped.extend(over_tls.map(|block| Skipped::new(&block.workload, "", reason)));
    }
    if plan.blocks.iter().any(|block| block.case.slow_fsync)
        && let Err(error) = tempfile::tempdir().and_then(|dir| slow_fsync::check(dir.path()))
    {
        let reason = format!("failed to delay fsyncs ({error}); that needs Linux 5.9 and permission to use seccomp");
        let slow = plan.blocks.extract_if(.., |block| block.case.slow_fsync);
        skipped.extend(slow.map(|block| Skipped::new(&block.workload, "", &reason)));
    }

    plan.retain(|row, block| {
        let system = registry::find(tools, &row.system, row.deployment).filter(|_| !missing.contains_key(&row.system));
        let Some(system) = system else { return false };
        let obstacle = limits::obstacle(system.as_ref(), row, &block.case);
        skipped.extend(obstacle.iter().map(|reason| Skipped::new(&block.workload, &row.to_string(), reason)));
        obstacle.is_none()
    });

    if plan.survival.iter().any(|round| round.trial.is_power_cut())
        && let Err(reason) = try_simulated_disk()
    {
        skipped.insert(Skipped::new(SURVIVAL, "", &reason));
        survival::without_power_cuts(&mut plan.survival);
    }
    survival::choose(&mut plan.survival, |name, setting| can_run(name, natural_deployment(name), setting.durability()));
    skipped
}

/// Lets a user without root give nodes their own links, if the plan has any. No thread may have been started yet.
pub(super) fn allow_networks(plan: &Plan) -> Result<(), String> {
    if !plan.blocks.iter().any(|block| block.case.has_links()) {
        return Ok(());
    }
    match walrus_faults::allow_networks() {
        // `with_hosts` reports the cases that this affects.
        Ok(()) | Err(walrus_faults::Error::NotAllowed) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

/// Prepares this process for the cases with disks, links or zones, and removes those whose hardware is impossible
/// here. If the profile allows it, such a case loses only its zones.
pub(super) fn with_hosts(plan: &mut Plan, bench_dir: &Path) -> Result<BTreeSet<Skipped>, String> {
    let dir = tempfile::tempdir_in(bench_dir).map_err(|error| format!("{}: {error}", bench_dir.display()))?;
    let obstacle = |case: &Case| match Hosts::prepare(case, dir.path()).err()? {
        walrus_faults::Error::NotAllowed => {
            let cause = if case.disk_bytes_per_s.is_some() {
                "a disk for each node needs root"
            } else {
                "links and zones need user namespaces or root"
            };
            Some(format!("{cause}; put sudo env \"PATH=$PATH\" \"HOME=$HOME\" before the command"))
        }
        error => Some(format!("failed to give a node its own disk, link or zone: {error}")),
    };

    let mut obstacles = BTreeMap::new();
    let mut skipped = BTreeSet::new();
    plan.blocks.retain_mut(|Block { workload, case, .. }| {
        let needs = [case.disk_bytes_per_s.is_some(), case.link_bytes_per_s.is_some(), case.zones.is_some()];
        let Some(reason) = obstacles.entry(needs).or_insert_with(|| obstacle(case)) else { return true };

        let is_optional = plan.profile.block.iter().any(|table| table.workload == *workload && table.zones_optional);
        // Without its zones, a case that the user has changed would not be what was asked for.
        if is_optional && case.varies.is_empty() && !case.has_own_cluster() {
            *case = case.without_zones();
            skipped.insert(Skipped::new(
                workload,
                "",
                &format!("only its zones, so it runs without a delay: {reason}"),
            ));
            return true;
        }
        skipped.insert(Skipped::new(workload, "", reason));
        false
    });

    let limits_memory = plan.blocks.iter().any(|block| block.case.memory_bytes.is_some());
    if limits_memory && let Err(error) = MemoryLimit::new(1 << 30) {
        let limited = plan.blocks.extract_if(.., |block| block.case.memory_bytes.is_some());
        skipped.extend(limited.map(|block| Skipped::new(&block.workload, "", &error.to_string())));
    }
    if Device::of(bench_dir).is_none() {
        let reason = "the directory has no block device whose writes could be counted; choose another BENCH_DIR";
        let needs_device = |case: &Case| case.kind == Kind::Wear && case.disk_bytes_per_s.is_none();
        let of_wear = plan.blocks.extract_if(.., |block| needs_device(&block.case));
        skipped.extend(of_wear.map(|block| Skipped::new(&block.workload, "", reason)));
    }
    Ok(skipped)
}

/// Mounts a disk, because even root cannot do that in most containers.
fn try_simulated_disk() -> Result<(), String> {
    let dir = tempfile::tempdir().map_err(|error| format!("failed to create a temporary directory: {error}"))?;
    // The thread takes its mount namespace with it when it ends.
    let mount = || Machine::start(dir.path(), DiskSize::bytes(64 << 20)).map(drop);
    match std::thread::scope(|scope| scope.spawn(mount).join()).expect("mounting does not panic") {
        Ok(()) => Ok(()),
        Err(walrus_faults::Error::NotAllowed) => Err("power cuts need root, so only SIGKILL is tested; to add them, \
            run: sudo env \"PATH=$PATH\" \"HOME=$HOME\" make bench-all OUT=results/latest"
            .into()),
        Err(error) => Err(format!("failed to set up power cuts, so only SIGKILL is tested: {error}")),
    }
}

/// Keeps the brokers of Walrus and Kafka, in the cases that can run on the `brokers` of a hosts file.
pub(super) fn on_hosts(plan: &mut Plan, brokers: &[Entry]) -> BTreeSet<Skipped> {
    let mut skipped = BTreeSet::new();
    if !std::mem::take(&mut plan.survival).is_empty() {
        skipped.insert(Skipped::new(SURVIVAL, "", "the crash tests run only on this machine"));
    }

    plan.blocks.retain_mut(|Block { workload, case, rows, has_ceilings, .. }| {
        let is_optional = plan.profile.block.iter().any(|table| table.workload == *workload && table.zones_optional);
        if is_optional && case.varies.is_empty() && !case.has_own_cluster() {
            *case = Case { about: case.about.clone(), ..case.without_zones() };
            skipped.insert(Skipped::new(workload, "", "only its modelled zones, which the hosts file replaces"));
        }
        if let Some(reason) = limits::hosts_obstacle(case, brokers) {
            skipped.insert(Skipped::new(workload, "", &reason));
            return false;
        }

        let raw = std::mem::take(has_ceilings).then(RowName::raw);
        for row in rows.extract_if(.., |row| !limits::is_managed(row)).chain(raw) {
            let reason = "only the brokers of Walrus and Kafka run on other hosts";
            skipped.insert(Skipped::new(workload, &row.system, reason));
        }
        !rows.is_empty()
    });
    plan.profile.raw_trials_max = 0;
    skipped
}

/// Replaces each row of the light client by that of librdkafka, unless that is there already.
fn with_librdkafka(rows: Vec<RowName>) -> Vec<RowName> {
    let mut replaced = Vec::new();
    for mut row in rows {
        let words: Vec<String> = row.words().into_iter().filter(|word| word != "light").collect();
        row.variant = words.join("-");
        if !replaced.contains(&row) {
            replaced.push(row);
        }
    }
    replaced
}

/// Gives each cluster the rows of `kafka`, in the cases that need nothing but Kafka requests.
pub(super) fn remote(plan: &mut Plan, clusters: &[RemoteCluster]) -> BTreeSet<Skipped> {
    let mut skipped = BTreeSet::new();
    if !std::mem::take(&mut plan.survival).is_empty() {
        skipped.insert(Skipped::new(SURVIVAL, "", "the harness cannot crash a remote broker or cut its power"));
    }

    let is_secured = clusters.iter().any(|cluster| cluster.properties.is_some());
    if is_secured {
        // That applies to all clusters, so that each row has its counterpart.
        plan.notes.push("librdkafka replaces the light client, which has neither TLS nor SASL".into());
    }

    let mut loads = Vec::new();
    for mut block in std::mem::take(&mut plan.blocks) {
        let of_each = |row: &RowName| -> Vec<RowName> {
            clusters.iter().map(|cluster| RowName { system: cluster.name.clone(), ..row.clone() }).collect()
        };
        let mut models: Vec<RowName> = block.rows.iter().filter(|row| row.system == MODEL).cloned().collect();
        if is_secured {
            models = with_librdkafka(models);
        }
        let rows: Vec<RowName> = models.iter().flat_map(of_each).collect();
        let has_nodes = block.case.nodes > 1;
        block.case.nodes = 1;
        block.case.replicas = 1;
        let varies: Vec<&str> = block.case.varied().filter(|key| !["nodes", "replicas"].contains(key)).collect();
        block.case.varies = varies.join(" ");

        let load = Case { title: String::new(), about: String::new(), varies: String::new(), ..block.case.clone() };
        let obstacle = match limits::remote_obstacle(&block.case, is_secured) {
            None if rows.is_empty() => Some("it has no row of `kafka`, whose clients a remote cluster gets"),
            None if loads.contains(&load) => Some("it would repeat another case, because all of them use REPLICAS"),
            obstacle => obstacle,
        };
        if let Some(reason) = obstacle {
            skipped.insert(Skipped::new(&block.workload, "", reason));
            continue;
        }

        if has_nodes {
            plan.notes
                .push(block.places.locate("the cluster's own brokers and REPLICAS replace `nodes` and `replicas`"));
        }
        loads.push(load);
        plan.blocks.push(Block { rows, has_ceilings: false, ..block });
    }

    // This machine only runs the clients, so its memory does not matter.
    plan.burst_bytes = plan.profile.burst_bytes_max;
    plan.profile.warm_memory_bytes = 0;
    plan.profile.raw_trials_max = 0;
    plan.dirty_bytes = 0;
    skipped
}
