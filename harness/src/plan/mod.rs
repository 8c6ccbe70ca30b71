//! Turns a profile and the command-line options into a plan: the list of blocks to run.
//!
//! A *case* is one combination of a workload's parameters. A *row* is a system in one variant. A *block* is a case with
//! all the rows that are compared in it. In each *round* of a block, every row runs once. The *ceilings* are
//! pseudo-systems that bound the results: `raw` is the bare hardware and `null` is the load generator alone.

pub mod order;
pub mod profile;
pub mod resume;
pub mod settings;
pub mod survival;
pub mod workload;

use std::path::PathBuf;

use walrus_drivers::folder::Folder;
use walrus_drivers::protocol::Protocol;
use walrus_drivers::walrus::BASELINE;
use walrus_drivers::{Ceiling, Deployment, Durability, registry};

use self::profile::{BlockTable, Profile, RowName};
use crate::host::Throttle;
use crate::results::case::{Case, Kind};
use crate::results::survival::NAME as SURVIVAL;
use walrus_worker::protocol::Load;

/// The system whose rows a system runs if no profile lists it. A remote cluster also takes its client settings.
pub const MODEL: &str = "kafka";

/// Duration of a failover run in seconds. It must outlast Kafka's default broker session timeout of 9 s.
pub const FAILOVER_S: f64 = 30.0;
/// Seconds into a failover run at which the leader is killed.
pub const KILL_AT_S: f64 = 10.0;

/// Records per second on the quiet topic of a sustained run.
const QUIET_PER_S: f64 = 100.0;
/// No profile shrinks the retention of a partition below this, so that a segment stays larger than a batch.
const RETENTION_BYTES_MIN: u64 = 8 << 20;

/// Sustained write rate of the fastest system on a fast device.
const SUSTAINED_BYTES_PER_S: f64 = 1.5e9;

/// Disk budget of a timed closed loop, per second and in total. A faster system stops early, so that the disk estimate
/// printed before the run holds on any machine.
const TIMED_BYTES_PER_S: f64 = 3e9;
const TIMED_BYTES_MAX: f64 = 48e9;

/// The command-line options that shape the plan.
#[derive(Debug, Clone, Default)]
pub struct RunOptions {
    /// Name of the profile.
    pub profile: String,
    /// Workloads to run. Empty means those of the profile.
    pub workloads: Vec<String>,
    /// Systems to run in addition to the ceilings. Empty means all.
    pub systems: Vec<String>,
    /// Overrides the profile's number of rounds.
    pub rounds: Option<u32>,
    /// Overrides the profile's durations.
    pub seconds: Option<f64>,
    /// Whether each row of the broker also runs on a baseline build.
    pub has_baseline: bool,
    /// Whether each row also runs as its own control.
    pub has_control: bool,
    /// Directory of the system folders.
    pub systems_dir: Option<PathBuf>,
}

/// One case of a workload with the rows that are compared in it.
#[derive(Debug, Clone)]
pub struct Block {
    /// Name of the workload.
    pub workload: String,
    pub case: Case,
    /// The rows to compare, excluding the embedded `raw`.
    pub rows: Vec<RowName>,
    pub rounds: u32,
    /// Whether the embedded `raw` runs before and after each round.
    pub has_ceilings: bool,
}

impl Block {
    /// Returns a key that is equal for the runs that can share a warm broker.
    pub fn broker(&self, row: &RowName) -> (String, Durability, u32, [bool; 8]) {
        let case = &self.case;
        let driver = registry::driver(&row.system);
        let system = driver.as_ref().map_or(row.system.as_str(), |driver| driver.server_name()).to_owned();
        (
            system,
            case.durability,
            case.nodes,
            [
                row.variant.contains("vanilla"),
                row.is_control,
                case.kind == Kind::Failover,
                case.kind == Kind::Compaction,
                case.kind == Kind::Queue,
                case.tls,
                case.tiered,
                case.slow_fsync,
            ],
        )
    }
}

/// Everything that a run will execute.
#[derive(Debug, Clone)]
pub struct Plan {
    pub profile: Profile,
    /// Volume of a burst on this machine.
    pub burst_bytes: u64,
    /// The most dirty pages that the kernel allows, in bytes.
    pub dirty_bytes: u64,
    /// The blocks, in execution order.
    pub blocks: Vec<Block>,
    /// The crash tests.
    pub survival: Vec<survival::Round>,
}

/// Time limit in seconds for writing the records that a case reads or compacts.
const FIXTURE_S_MAX: f64 = 120.0;

impl Plan {
    /// Selects the blocks and rows for the given options.
    pub fn make(options: &RunOptions, throttle: Throttle) -> Result<Plan, String> {
        let mut profile = profile::find(&options.profile)?;
        if let Some(seconds) = options.seconds {
            profile.sustained_s = seconds;
            profile.timed_s = seconds;
            profile.open_s = seconds;
            profile.open_warmup_s = profile.open_warmup_s.min(seconds / 4.0);
        }

        let mut blocks = Vec::new();
        for table in tables(&profile, &options.workloads)? {
            add_blocks(&table, &profile, options, &mut blocks)?;
        }
        let burst_bytes = throttle.burst_bytes(profile.burst_bytes_max);
        for Block { case, .. } in &mut blocks {
            fit_retention(case, &profile, throttle);
            fit_backlog(case, &profile);
        }

        let survival = survival_subjects(&profile, options)?;
        if blocks.is_empty() && survival.is_empty() {
            return Err("no rows match the selection; `harness systems` lists the systems".into());
        }
        if options.has_baseline && !blocks.iter().flat_map(|block| &block.rows).any(|row| row.system == BASELINE) {
            return Err("no rows can be compared with the baseline: only `walrus` rows use the broker binary \
                        (walrus-embedded is compiled into the harness); add --systems walrus"
                .into());
        }
        Ok(Plan { profile, burst_bytes, dirty_bytes: throttle.dirty_bytes, blocks, survival })
    }

    /// Removes the rows that `keep` rejects, and any block that is then left with only ceilings.
    pub fn retain(&mut self, keep: impl Fn(&RowName, &Case) -> bool) {
        self.blocks.retain_mut(|block| {
            let count = block.rows.len();
            block.rows.retain(|row| keep(row, &block.case));
            let is_whole = block.rows.len() == count;
            if block.has_ceilings {
                keep_needed_ceilings(&mut block.rows);
            }
            is_whole || block.rows.iter().any(|row| row.ceiling().is_none())
        });
    }

    /// Returns true if a sustained case retains so little that its data can be deleted before it reaches the disk.
    pub fn fits_in_cache(&self, case: &Case) -> bool {
        let retained = case.retention_bytes.unwrap_or(0) * case.partition_replicas();
        case.kind == Kind::Sustained && retained < self.dirty_bytes / 10 * 9
    }

    /// Returns the payload bytes of the topic that is read beside the load, or 0 if the case has none.
    pub fn backlog_bytes(&self, case: &Case) -> u64 {
        if case.kind == Kind::Backlog {
            2 * self.profile.burst_bytes_max * case.body.compression_ratio(case.codec)
        } else {
            0
        }
    }

    /// Returns the load to apply to `row` in `case`.
    pub fn load(&self, case: &Case, row: &RowName) -> Load {
        let profile = &self.profile;
        let warmup_s = profile.open_warmup_s + f64::from(case.extra_warmup_s);
        let volume = self.burst_bytes * u64::from(case.volume_pct) / 100;

        let (seconds, payload_bytes) = match case.kind {
            // A cluster on one machine writes every byte once per replica.
            Kind::Burst => (profile.closed_s_max, Some(volume / u64::from(case.replicas))),
            // Every system must read the same volume, however long it takes to write.
            Kind::ReadCold | Kind::ReadWarm => (FIXTURE_S_MAX, Some(volume)),
            Kind::Sustained if !row.is_raw() => (profile.sustained_s, None),
            Kind::Sustained | Kind::Saturation => (profile.sustained_s / 3.0, None),
            Kind::Timed => (profile.timed_s, payload_budget_bytes(profile.timed_s, row)),
            Kind::Tail => (warmup_s + profile.open_s, None),
            Kind::Backlog => (warmup_s + profile.sustained_s, None),
            Kind::Failover => (FAILOVER_S, None),
            // The first transactions also open the partitions, so a longer round dilutes that cost.
            Kind::Transactions => (2.0 * profile.timed_s, None),
            Kind::Compaction => (FIXTURE_S_MAX, case.compaction_payload_bytes()),
            Kind::Queue => (profile.timed_s, case.backlog_records.map(|records| records * case.keyed_record_bytes())),
        };

        Load {
            record_bytes: case.record_bytes(),
            body: case.body,
            seconds: Some(seconds),
            payload_bytes,
            is_burst: case.kind == Kind::Burst,
            primes_partitions: case.prime_partitions,
            rate_per_s: case.rate_per_s.map(|rate| rate as f64),
            warmup_s: if case.rate_per_s.is_some() { warmup_s } else { 0.0 },
            tail: case.kind.is_end_to_end(),
            groups: case.groups,
            has_ramp: case.retention_bytes.is_some(),
            quiet_per_s: (case.kind == Kind::Sustained && !row.is_raw()).then_some(QUIET_PER_S),
            kill_at_s: (case.kind == Kind::Failover).then_some(KILL_AT_S),
            ack_log: None,
        }
    }
}

/// Fits the retention to the profile and the machine. It keeps its number of segments.
fn fit_retention(case: &mut Case, profile: &Profile, throttle: Throttle) {
    let Some(stated) = case.retention_bytes else { return };
    let bytes_max = profile.retention_bytes_max / case.partition_replicas();
    let fitted = if case.outgrow_cache {
        // Keep more than the kernel lets become dirty. Otherwise data could be deleted without ever reaching the disk.
        let dirty_bytes = (throttle.dirty_bytes / case.partition_replicas()).next_multiple_of(128 << 20);
        dirty_bytes.min(bytes_max).max(stated)
    } else {
        stated.min(bytes_max.max(RETENTION_BYTES_MIN))
    };
    case.retention_bytes = Some(fitted);
    scale_segments(case, stated, fitted);
}

/// Limits the records that are drained or compacted to a burst. They keep their number of segments.
fn fit_backlog(case: &mut Case, profile: &Profile) {
    let Some(stated) = case.backlog_records else { return };
    let fitted = stated.min(profile.burst_bytes_max / case.keyed_record_bytes());
    case.backlog_records = Some(fitted);
    scale_segments(case, stated, fitted);
}

fn scale_segments(case: &mut Case, stated: u64, fitted: u64) {
    let scale = |bytes: u64| (u128::from(bytes) * u128::from(fitted) / u128::from(stated.max(1))) as u64;
    case.segment_bytes = case.segment_bytes.map(scale);
}

/// Returns the payload limit that keeps a run of `seconds` within its disk budget.
fn payload_budget_bytes(seconds: f64, row: &RowName) -> Option<u64> {
    if row.ceiling() == Some(Ceiling::Generator) {
        return None;
    }
    // RocksDB stores each record in its WAL and in an SST file.
    let amplification = if row.system == "rocksdb" { 2.0 } else { 1.0 };
    Some(((seconds * TIMED_BYTES_PER_S).min(TIMED_BYTES_MAX) / amplification) as u64)
}

/// Returns how many bytes of page cache to pre-fault for a run. Open loops and runs with one record in flight need
/// none, because they are too slow for page faults to matter. A ramp faults its pages before the measurement.
pub fn page_cache_bytes(case: &Case, load: &Load) -> u64 {
    match case.kind {
        Kind::Burst => load.payload_bytes.unwrap_or(0) * u64::from(case.replicas),
        Kind::Timed if case.is_one_in_flight() => 0,
        Kind::Timed => (load.seconds.unwrap_or(0.0) * SUSTAINED_BYTES_PER_S) as u64,
        _ => 0,
    }
}

/// Returns true if `raw` runs before and after the case, which applies to short closed loops on one node.
fn has_ceilings(case: &Case) -> bool {
    // Three replicas on one device cannot be compared with a ceiling that writes once, nor can compressed records
    // with one that writes all their bytes.
    case.nodes == 1 && !case.needs_kafka_protocol() && matches!(case.kind, Kind::Burst | Kind::Timed)
}

/// Returns the profile's tables for the requested workloads. Those that it lacks come from `reference`.
fn tables(profile: &Profile, workloads: &[String]) -> Result<Vec<BlockTable>, String> {
    if workloads.is_empty() {
        return Ok(profile.block.clone());
    }
    let reference = profile::find("reference")?;
    let mut tables = Vec::new();
    for name in workloads.iter().filter(|name| *name != SURVIVAL) {
        workload::find(name, &[]).map_err(|error| error.to_string())?;
        let of = |profile: &Profile| -> Vec<BlockTable> {
            profile.block.iter().filter(|table| table.workload == *name).cloned().collect()
        };
        let found = Some(of(profile)).filter(|own| !own.is_empty()).unwrap_or_else(|| of(&reference));
        if found.is_empty() {
            return Err(format!("no profile has rows for workload {name}"));
        }
        tables.extend(found);
    }
    Ok(tables)
}

/// Returns the crash tests that the profile or the command line asks for.
fn survival_subjects(profile: &Profile, options: &RunOptions) -> Result<Vec<survival::Round>, String> {
    let is_asked = options.workloads.iter().any(|name| name == SURVIVAL);
    if options.has_baseline || options.has_control || !(is_asked || options.workloads.is_empty()) {
        return Ok(Vec::new());
    }
    let table = match &profile.survival {
        None if is_asked => profile::find("reference")?.survival,
        table => table.clone(),
    };
    Ok(table.map(|table| survival::rounds(&table, &options.systems)).unwrap_or_default())
}

fn add_blocks(
    table: &BlockTable,
    profile: &Profile,
    options: &RunOptions,
    blocks: &mut Vec<Block>,
) -> Result<(), String> {
    let workload = workload::find(&table.workload, &table.rates_per_s).map_err(|e| e.to_string())?;
    let rows: Vec<RowName> = table.rows.iter().map(|row| RowName::parse(row)).collect::<Result<_, _>>()?;
    let wants_raw = options.systems.contains(&RowName::raw().system);
    for (case, systems) in workload.cases.into_iter().filter(|(case, _)| table.wants(case)) {
        let mut chosen: Vec<RowName> = rows.clone();
        add_custom_systems(&mut chosen, &case, profile, options);
        chosen.retain(|row| is_wanted(row, &case, options) && (systems.is_empty() || systems.contains(&row.system)));

        let rounds = options.rounds.or(table.rounds).unwrap_or(profile.rounds);
        let has_ceilings = profile.ceilings && has_ceilings(&case);
        let has_subject = wants_raw || chosen.iter().any(|row| !row.is_raw());
        let shows_disk_limit = case.kind == Kind::Sustained && has_subject && !options.has_baseline;
        if has_ceilings {
            keep_needed_ceilings(&mut chosen);
        } else if !shows_disk_limit {
            chosen.retain(|row| row.ceiling().is_none());
        }

        if options.has_baseline {
            add_baseline(&mut chosen);
        }
        if options.has_control {
            add_controls(&mut chosen);
        }

        let only_raw = wants_raw && has_ceilings;
        if !chosen.is_empty() || only_raw {
            if blocks.iter().any(|block| block.workload == workload.name && block.case.key() == case.key()) {
                return Err(format!("workload {} is listed twice; put its rows into one block", workload.name));
            }
            blocks.push(Block { workload: workload.name.clone(), case, rows: chosen, rounds, has_ceilings });
        }
    }
    Ok(())
}

/// Adds requested systems that the profile does not list, such as a newly added one, to every block that has Kafka.
/// Only those with Kafka's protocol can use the light client, retention, compression and consumer groups.
fn add_custom_systems(rows: &mut Vec<RowName>, case: &Case, profile: &Profile, options: &RunOptions) {
    let model = rows.iter().find(|row| row.system == MODEL && row.variant.ends_with("tuned"));
    let Some(model) = model.cloned() else { return };
    for system in options.systems.iter().filter(|system| !profile.has(system)) {
        let folder = Folder::read(options.systems_dir.as_deref(), system);
        if folder.is_ok_and(|folder| folder.protocol == Some(Protocol::Kafka)) {
            rows.push(RowName { system: system.clone(), ..model.clone() });
        } else if case.retention_bytes.is_none() && !case.needs_kafka_protocol() {
            rows.push(RowName { system: system.clone(), variant: "tuned".into(), ..model.clone() });
        }
    }
}

/// Returns true if the row can run on several nodes. Only drivers written in Rust can start a cluster.
fn can_be_cluster(row: &RowName) -> bool {
    let driver = registry::driver(&row.system);
    driver.is_some_and(|driver| driver.deployment() == Deployment::Networked && driver.ceiling().is_none())
}

fn is_wanted(row: &RowName, case: &Case, options: &RunOptions) -> bool {
    let systems = &options.systems;
    let is_paired = options.has_baseline && has_baseline_row(row) && systems.iter().any(|name| name == "walrus");
    let is_asked = systems.is_empty() || systems.contains(&row.system) || row.is_raw() || is_paired;
    is_asked && (case.nodes == 1 || can_be_cluster(row))
}

/// Removes `raw` rows that are not needed. The embedded one runs before and after the block anyway, and the networked
/// one is only useful next to networked rows.
fn keep_needed_ceilings(rows: &mut Vec<RowName>) {
    let networked = |row: &RowName| row.deployment == Deployment::Networked;
    let has_networked = rows.iter().any(|row| networked(row) && !row.is_raw());
    rows.retain(|row| !row.is_raw() || (networked(row) && has_networked));
}

/// Returns true if the row uses the broker's binary.
fn has_baseline_row(row: &RowName) -> bool {
    matches!(row.system.as_str(), "walrus" | "walrus-kafka")
}

/// Appends an identical twin for each row of a system. Any difference between the two is the error of the method.
fn add_controls(rows: &mut Vec<RowName>) {
    let twin = |row: &RowName| RowName { is_control: true, ..row.clone() };
    let controls: Vec<RowName> = rows.iter().filter(|row| row.ceiling().is_none()).map(twin).collect();
    rows.extend(controls);
}

/// Appends a baseline row for each row of the broker.
fn add_baseline(rows: &mut Vec<RowName>) {
    let of_broker = rows.iter().filter(|row| has_baseline_row(row));
    let baseline_rows: Vec<RowName> = of_broker.map(|row| RowName { system: BASELINE.into(), ..row.clone() }).collect();
    rows.extend(baseline_rows);
}

#[cfg(test)]
mod tests;
