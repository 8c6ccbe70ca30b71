//! Turns a profile and the command-line options into a plan: the list of blocks to run.
//!
//! A *case* is one combination of a workload's parameters. A *row* is a system in one variant. A *block* is a case with
//! all the rows that are compared in it. In each *round* of a block, every row runs once. The *ceilings* are
//! pseudo-systems that bound the results: `raw` is the bare hardware and `null` is the load generator alone.

pub mod division;
pub mod limits;
pub mod order;
pub mod profile;
pub mod resume;
pub mod search;
mod selection;
pub mod settings;
pub mod survival;
pub mod workload;

use std::collections::BTreeMap;
use std::path::PathBuf;

use walrus_drivers::walrus::BASELINE;
use walrus_drivers::{Ceiling, Deployment, registry};

use self::profile::{BlockTable, Profile, RowName};
use self::selection::Selection;
use self::workload::{Changes, Defined, Entry, Places, Workload};
use crate::host::Throttle;
use crate::results::case::{Case, Kind};
use crate::results::survival::NAME as SURVIVAL;
use crate::results::units::{exact, human_bytes};
use walrus_worker::protocol::Load;

/// The system whose rows a system runs if no workload lists it. A remote cluster also takes its client settings.
pub const MODEL: &str = "kafka";

/// Records per second on the quiet topic of a sustained run.
const QUIET_PER_S: f64 = 100.0;
/// What an `idle` case writes first, to show that its cluster works.
const IDLE_PAYLOAD_BYTES: u64 = 64 << 10;
/// No profile shrinks the retention of a partition below this, so that a segment stays larger than a batch.
const RETENTION_BYTES_MIN: u64 = 8 << 20;
/// The smallest segment that Kafka accepts.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;

/// Sustained write rate of the fastest system on a fast device.
const SUSTAINED_BYTES_PER_S: f64 = 1.5e9;

/// Disk budget of a timed closed loop, per second and in total. A faster system stops early, so that the disk estimate
/// printed before the run holds on any machine.
pub const TIMED_BYTES_PER_S: f64 = 3e9;
const TIMED_BYTES_MAX: f64 = 48e9;

/// The command-line options that shape the plan.
#[derive(Debug, Clone, Default)]
pub struct RunOptions {
    /// Name of the profile.
    pub profile: String,
    /// Names or paths of the workloads to run. Empty means those of the profile.
    pub workloads: Vec<String>,
    /// Parameters that replace those of the workloads, each as `KEY=VALUE`.
    pub overrides: Vec<String>,
    /// Systems to run in addition to the ceilings. Empty means all.
    pub systems: Vec<String>,
    /// Overrides the profile's number of rounds.
    pub rounds: Option<u32>,
    /// Whether each row of the broker also runs on a baseline build.
    pub has_baseline: bool,
    /// Whether each row also runs as its own control.
    pub has_control: bool,
    /// Directory of the system folders.
    pub systems_dir: Option<PathBuf>,
}

/// One case of a workload with the rows that are compared in it.
#[derive(Debug, Clone, Default)]
pub struct Block {
    /// Name of the workload.
    pub workload: String,
    pub case: Case,
    /// The rows to compare, excluding the embedded `raw`.
    pub rows: Vec<RowName>,
    pub rounds: u32,
    /// Whether the embedded `raw` runs before and after each round.
    pub has_ceilings: bool,
    /// Where the case was written.
    pub places: Places,
}

impl Block {
    /// Returns a key that is equal for the runs that can share a warm broker.
    pub fn broker(&self, row: &RowName) -> (String, Vec<String>, u32, [bool; 10]) {
        let case = &self.case;
        let driver = registry::driver(&row.system);
        let system = driver.as_ref().map_or(row.system.as_str(), |driver| driver.server_name()).to_owned();
        let prefix = format!("{system}.");
        let settings = case.settings().into_iter().filter(|(key, _)| key.starts_with(&prefix));
        (
            system,
            settings.map(|(key, value)| format!("{key}={value}")).collect(),
            case.nodes,
            [
                row.variant.contains("vanilla"),
                row.is_control,
                case.replicas > 1,
                case.has_own_cluster(),
                case.zones.is_some(),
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
    /// The text of each workload with all its parameters and overrides, by its name.
    pub resolved: BTreeMap<String, String>,
    /// What runs differently than a file says.
    pub notes: Vec<String>,
}

/// Time limit in seconds for writing the records that a case reads or compacts.
const FIXTURE_S_MAX: f64 = 120.0;
/// Groups have as long to catch up as they have paused, and these seconds more.
const CATCH_UP_EXTRA_S: f64 = 10.0;
/// A replicated load goes on for this long after its last timed record. Kafka's followers learn the high watermark
/// with the next records, or after `replica.fetch.wait.max.ms`. Their consumers would get the last records of every
/// round half a second late, which a lasting load never shows, and which is enough to decide a short round's p99.
const COOL_DOWN_S: f64 = 0.5;

impl Plan {
    /// Selects the blocks and rows for the given options.
    pub fn make(options: &RunOptions, throttle: Throttle) -> Result<Plan, String> {
        let profile = profile::find(&options.profile)?;
        let workloads = workloads(&profile, options)?;
        let mut plan = Plan {
            burst_bytes: throttle.burst_bytes(profile.burst_bytes_max),
            dirty_bytes: throttle.dirty_bytes,
            blocks: Vec::new(),
            survival: survival_subjects(&profile, options)?,
            resolved: BTreeMap::new(),
            notes: workloads.iter().filter_map(|workload| workload.translation.clone()).collect(),
            profile,
        };

        let selection = Selection::of(options, &workloads)?;
        for Workload { name, cases, .. } in &workloads {
            for defined in cases {
                plan.add_block(name, defined, &selection, options)?;
            }
        }
        for block in &mut plan.blocks {
            let changes =
                [fit_retention(&mut block.case, &plan.profile, throttle), fit_backlog(&mut block.case, &plan.profile)];
            plan.notes.extend(changes.into_iter().flatten().map(|change| block.places.locate(&change)));
        }
        plan.notes.dedup();

        if plan.blocks.is_empty() && plan.survival.is_empty() {
            return Err("no rows match the selection; `harness systems` lists the systems".into());
        }
        if options.has_baseline && !plan.blocks.iter().flat_map(|block| &block.rows).any(|row| row.system == BASELINE) {
            return Err("no rows can be compared with the baseline: only `walrus` rows use the broker binary \
                        (walrus-embedded is compiled into the harness); add --systems walrus"
                .into());
        }
        Ok(plan)
    }

    fn add_block(
        &mut self,
        workload: &str,
        defined: &Defined,
        selection: &Selection<'_>,
        options: &RunOptions,
    ) -> Result<(), String> {
        let Defined { case, places, .. } = defined;
        if self.blocks.iter().any(|block| block.workload == workload && block.case == *case) {
            return Err(places.locate("this case is listed twice; put its rows into one block"));
        }
        let rounds = options.rounds.or(defined.rounds).unwrap_or(self.profile.rounds);
        *self.resolved.entry(workload.to_owned()).or_default() += &format!("\n{}", defined.to_toml(rounds));

        let mut rows = selection.rows(&defined.rows);
        let wants_raw = options.systems.contains(&RowName::raw().system);
        let has_ceilings = self.profile.ceilings && has_ceilings(case);
        let has_subject = wants_raw || rows.iter().any(|row| !row.is_raw());
        let shows_disk_limit = case.kind == Kind::Sustained && has_subject && !options.has_baseline;
        if has_ceilings {
            keep_needed_ceilings(&mut rows);
        } else if !shows_disk_limit {
            rows.retain(|row| row.ceiling().is_none());
        }

        if options.has_baseline {
            add_baseline(&mut rows);
        }
        if options.has_control {
            add_controls(&mut rows);
        }
        if !rows.is_empty() || wants_raw && has_ceilings {
            let workload = workload.to_owned();
            self.blocks.push(Block {
                workload,
                case: case.clone(),
                rows,
                rounds,
                has_ceilings,
                places: places.clone(),
            });
        }
        Ok(())
    }

    /// Removes the rows that `keep` rejects, and any block that is then left with only ceilings.
    pub fn retain(&mut self, mut keep: impl FnMut(&RowName, &Block) -> bool) {
        self.blocks.retain_mut(|block| {
            let count = block.rows.len();
            block.rows = block.rows.iter().filter(|row| keep(row, block)).cloned().collect();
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
            (2.0 * self.profile.burst_bytes_max as f64 * case.body().compression_ratio(case.codec)) as u64
        } else {
            0
        }
    }

    /// Returns the load to apply to `row` in `case`.
    pub fn load(&self, case: &Case, row: &RowName) -> Load {
        let profile = &self.profile;
        let warmup_s = profile.open_warmup_s + f64::from(case.extra_warmup_s);
        let volume = self.burst_bytes * u64::from(case.volume_pct) / 100;

        let profile_s = match case.kind {
            Kind::Burst => profile.closed_s_max,
            Kind::ReadCold | Kind::ReadWarm | Kind::Compaction => FIXTURE_S_MAX,
            Kind::Sustained if !row.is_raw() => profile.sustained_s,
            Kind::Sustained | Kind::Saturation => profile.sustained_s / 3.0,
            Kind::Timed | Kind::Queue | Kind::Footprint => profile.timed_s,
            Kind::Tail | Kind::Ack | Kind::Wear => profile.open_s,
            Kind::CatchUp => warmup_s + 2.0 * case.lag_s().unwrap_or(0.0) + CATCH_UP_EXTRA_S,
            Kind::Backlog => profile.sustained_s,
            // These must have a `round_s`.
            Kind::Failover | Kind::Capacity | Kind::Fill | Kind::Idle => 0.0,
            // The first transactions also open the partitions, so a longer round dilutes that cost.
            Kind::Transactions => 2.0 * profile.timed_s,
        };
        let round_s = case.round_s.map_or(profile_s, |seconds| seconds.0);

        let payload_bytes = match case.kind {
            // A cluster on one machine writes every byte once per replica.
            Kind::Burst => Some(volume / u64::from(case.replicas)),
            // Every system must read the same volume, however long it takes to write.
            Kind::ReadCold | Kind::ReadWarm => Some(volume),
            Kind::Timed | Kind::Footprint => {
                payload_budget_bytes(round_s, row).map(|bytes| bytes / u64::from(case.replicas))
            }
            Kind::Idle => Some(IDLE_PAYLOAD_BYTES),
            Kind::Compaction => case.compaction_payload_bytes(),
            Kind::Queue => case.backlog_records.map(|records| records * case.keyed_record_bytes()),
            _ => None,
        };

        let first_event_s = case.events().first().map(|event| event.at.as_secs_f64());
        let seconds = if case.kind.is_steady() { warmup_s + round_s } else { round_s };
        let cools_down = case.kind == Kind::Tail && case.replicas > 1 && case.rate_per_s.is_some();
        Load {
            record_bytes: case.record_bytes(),
            body: case.body(),
            seconds: Some(if cools_down { seconds + COOL_DOWN_S } else { seconds }),
            payload_bytes,
            is_burst: case.kind == Kind::Burst,
            primes_partitions: case.prime_partitions,
            rate_per_s: case.rate_per_s.map(|rate| rate as f64),
            warmup_s: if case.rate_per_s.is_some() { warmup_s } else { case.extra_warmup_s.into() },
            timed_until_s: cools_down.then_some(seconds),
            tail: case.kind.is_end_to_end(),
            groups: case.groups,
            members: case.members,
            lag_bytes: case.lag_bytes,
            has_ramp: case.kind.has_ramp()
                || matches!(case.kind, Kind::Capacity | Kind::Timed) && case.extra_warmup_s > 0,
            fills_retention: case.fill_retention,
            quiet_per_s: (case.kind == Kind::Sustained && !row.is_raw()).then_some(QUIET_PER_S),
            pauses_after_s: first_event_s.or(case.kind.is_throttled().then_some(0.0)),
            ack_log: None,
        }
    }
}

/// Fits a retention that every round fills to the profile and the machine. It keeps its number of segments. Returns a
/// note if it has shrunk.
fn fit_retention(case: &mut Case, profile: &Profile, throttle: Throttle) -> Option<String> {
    let stated = case.filled_bytes()?;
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
    (fitted < stated).then(|| {
        let fitted = human_bytes(fitted as f64);
        format!(
            "`retention_bytes` shrinks to {fitted}, and the segments alike, to fit the profile's retention_bytes_max"
        )
    })
}

/// Limits the records that are drained or compacted to a burst. They keep their number of segments. Returns a note
/// if they have become fewer.
fn fit_backlog(case: &mut Case, profile: &Profile) -> Option<String> {
    let stated = case.backlog_records?;
    let fitted = stated.min(profile.burst_bytes_max / case.keyed_record_bytes());
    case.backlog_records = Some(fitted);
    scale_segments(case, stated, fitted);
    (fitted < stated)
        .then(|| format!("`backlog_records` shrinks to {}, to fit the profile's burst_bytes_max", exact(fitted)))
}

fn scale_segments(case: &mut Case, stated: u64, fitted: u64) {
    let scale = |bytes: u64| (u128::from(bytes) * u128::from(fitted) / u128::from(stated.max(1))) as u64;
    let bytes_min = SEGMENT_BYTES_MIN.max(2 * case.largest_batch_bytes());
    case.segment_bytes = case.segment_bytes.map(|bytes| scale(bytes).max(bytes_min.min(bytes)));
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
        Kind::Timed if case.is_one_in_flight() || load.has_ramp => 0,
        Kind::Timed => (load.seconds.unwrap_or(0.0) * SUSTAINED_BYTES_PER_S) as u64,
        _ => 0,
    }
}

/// Returns true if `raw` runs before and after the case, which applies to short closed loops on one node.
fn has_ceilings(case: &Case) -> bool {
    // Three replicas on one device cannot be compared with a ceiling that writes once, nor can compressed records
    // with one that writes all their bytes.
    case.nodes == 1
        && case.extra_warmup_s == 0
        && case.kafka_key().is_none()
        && case.segment_bytes.or(case.retention_bytes).is_none()
        && matches!(case.kind, Kind::Burst | Kind::Timed)
}

/// Loads the requested workloads, or else those of the profile. The profile's changes apply in both cases.
fn workloads(profile: &Profile, options: &RunOptions) -> Result<Vec<Workload>, String> {
    let mut tables = if options.workloads.is_empty() { profile.block.clone() } else { Vec::new() };
    let (drivers, sources) = workload::split_off_drivers(&options.workloads)?;
    for source in sources.into_iter().filter(|name| *name != SURVIVAL) {
        let count = tables.len();
        tables.extend(profile.block.iter().filter(|table| table.workload == *source).cloned());
        if tables.len() == count {
            tables.push(BlockTable { workload: source.clone(), ..BlockTable::default() });
        }
    }

    let of_user: Vec<Entry> =
        options.overrides.iter().map(|text| Entry::of_argument(text)).collect::<Result<_, _>>()?;
    if let Some(entry) = of_user.first().filter(|_| tables.is_empty()) {
        return Err(format!("{}: the crash tests take no parameters; change them in a profile", entry.place));
    }
    let place = format!("profile {}", options.profile);
    let load = |table: &BlockTable| {
        let only = Entry::of_table(&table.only, &place);
        let of_profile = Entry::of_table(&table.overrides, &place);
        workload::load_with(&table.workload, &drivers, &Changes { only, of_profile, of_user: of_user.clone() })
    };
    Ok(tables.iter().map(load).collect::<Result<Vec<_>, _>>()?.concat())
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
    Ok(table.map_or_default(|table| survival::rounds(&table, &options.systems)))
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
