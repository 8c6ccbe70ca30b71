//! Narrows a plan to what can run on this machine or on remote clusters, and says why the rest cannot.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use walrus_drivers::remote::RemoteCluster;
use walrus_drivers::{Durability, Tools, registry, slow_fsync};
use walrus_faults::{DiskSize, Machine};

use crate::plan::profile::{RowName, natural_deployment};
use crate::plan::{MODEL, Plan, survival};
use crate::results::case::{Case, Kind};
use crate::results::survival::NAME as SURVIVAL;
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
        write!(f, "skipping {}: {}", format!("{} {}", self.workload, self.system).trim_end(), self.reason)
    }
}

/// Removes the `missing` systems, the rows whose durability a system lacks, and TLS, a slow fsync and power cuts if
/// they are impossible.
pub(super) fn local(plan: &mut Plan, tools: &Tools, missing: &BTreeMap<String, Finding>) -> BTreeSet<Skipped> {
    let can_run = |name: &str, deployment, durability| {
        !missing.contains_key(name)
            && registry::find(tools, name, deployment).is_some_and(|system| system.offers(durability))
    };
    let mut skipped = BTreeSet::new();
    if !cfg!(feature = "tls") {
        let reason = "this build has no TLS; build with --features tls, or run: make bench-all WORKLOAD=typical-tls";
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
    for block in &plan.blocks {
        let present = block.rows.iter().filter(|row| !missing.contains_key(&row.system));
        let unable = present.filter(|row| !can_run(&row.system, row.deployment, block.case.durability));
        skipped.extend(unable.map(|row| Skipped::new(&block.workload, &row.system, "it has no setting for fsync")));
    }
    plan.retain(|row, case| can_run(&row.system, row.deployment, case.durability));
    if plan.survival.iter().any(|round| round.trial.is_power_cut())
        && let Err(reason) = try_simulated_disk()
    {
        skipped.insert(Skipped::new(SURVIVAL, "", &reason));
        survival::without_power_cuts(&mut plan.survival);
    }
    survival::choose(&mut plan.survival, |name, setting| can_run(name, natural_deployment(name), setting.durability()));
    skipped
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

/// Gives each cluster the rows of `kafka`, in the cases that need nothing but Kafka requests.
pub(super) fn remote(plan: &mut Plan, clusters: &[RemoteCluster]) -> BTreeSet<Skipped> {
    let mut skipped = BTreeSet::new();
    if !std::mem::take(&mut plan.survival).is_empty() {
        skipped.insert(Skipped::new(SURVIVAL, "", "the harness cannot crash a remote broker or cut its power"));
    }
    plan.blocks.retain_mut(|block| {
        let of_each = |row: &RowName| -> Vec<RowName> {
            clusters.iter().map(|cluster| RowName { system: cluster.name.clone(), ..row.clone() }).collect()
        };
        block.rows = block.rows.iter().filter(|row| row.system == MODEL).flat_map(of_each).collect();
        block.has_ceilings = false;
        let obstacle = obstacle(&block.case);
        skipped.extend(obstacle.map(|reason| Skipped::new(&block.workload, "", reason)));
        obstacle.is_none() && !block.rows.is_empty()
    });
    // This machine only runs the clients, so its memory does not matter.
    plan.burst_bytes = plan.profile.burst_bytes_max;
    plan.profile.warm_memory_bytes = 0;
    plan.profile.raw_trials_max = 0;
    plan.dirty_bytes = 0;
    skipped
}

/// Returns the reason why a case cannot run on a remote cluster, if there is one.
fn obstacle(case: &Case) -> Option<&'static str> {
    match case.kind {
        Kind::Failover => Some("the harness cannot kill a remote broker"),
        Kind::ReadCold => Some("cold reads need control over the brokers' page cache"),
        Kind::Compaction => Some("the harness cannot see when a remote broker has finished compacting"),
        Kind::Queue => Some("the light client supports share groups only on a single broker"),
        _ if case.durability == Durability::Synced => Some("a Kafka client can neither request nor observe an fsync"),
        _ if case.tls => Some("the harness has no certificate or login for a remote broker"),
        _ if case.tiered => Some("the harness cannot give a remote broker a bucket"),
        _ if case.slow_fsync => Some("the harness cannot delay the fsyncs of a remote broker"),
        _ if case.nodes > 1 => Some("its three-node cases would repeat other rows, which all use REPLICAS"),
        _ => None,
    }
}
