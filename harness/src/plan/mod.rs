//! From a profile and the user's wishes to the list of blocks, with what they cost.

pub mod profile;
pub mod resume;
pub mod settings;
pub mod survival;
pub mod workload;

use walrus_drivers::Deployment;
use walrus_drivers::walrus::BASELINE;

use self::profile::{BlockTable, Profile, RowName};
use self::workload::{Case, Kind};
use crate::host::Throttle;
use crate::results::stats::PAIRS;
use crate::results::survival;
use crate::worker::protocol::Load;

/// Length of a failover run in seconds: long enough for a broker whose session lasts 9 s.
pub const FAILOVER_S: f64 = 30.0;
/// When its leader is killed, in seconds.
pub const KILL_AT_S: f64 = 10.0;

/// Copies of a record, at most.
const COPIES_MAX: u32 = 3;
/// What the fastest system writes on a fast device in the long run.
const SUSTAINED_BYTES_PER_S: f64 = 1.5e9;

/// Disk that a closed loop may fill which ends by time, for each of its seconds and at most. A system that is faster ends
/// earlier: what is promised before the start must hold on any machine.
const TIMED_BYTES_PER_S: f64 = 3e9;
const TIMED_BYTES_MAX: f64 = 48e9;

/// What the user asked for on the command line.
#[derive(Debug, Clone, Default)]
pub struct Wishes {
    /// Name of the profile.
    pub profile: String,
    /// Only these workloads; empty: those of the profile.
    pub workloads: Vec<String>,
    /// Only these systems (and the ceilings); empty: all.
    pub systems: Vec<String>,
    /// Repeats instead of the profile's.
    pub repeats: Option<u32>,
    /// Seconds of timed runs instead of the profile's.
    pub seconds: Option<f64>,
    /// Run each row of `walrus` with another build of the broker, too.
    pub has_baseline: bool,
}

/// One case of a workload with the rows that are compared in it.
#[derive(Debug, Clone)]
pub struct Block {
    /// Name of the workload.
    pub workload: String,
    /// Its point.
    pub case: Case,
    /// Systems, without the embedded `raw`.
    pub rows: Vec<RowName>,
    /// How often.
    pub repeats: u32,
    /// Is the embedded `raw` run before and after?
    pub has_ceilings: bool,
    /// Blocks before it that do the same work with other rows, at another time, and so with other ceilings.
    pub earlier: usize,
}

/// Everything that will be run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Seconds and volumes.
    pub profile: Profile,
    /// Volume of a burst on this machine.
    pub burst_bytes: u64,
    /// In order.
    pub blocks: Vec<Block>,
    /// Who is killed, and loses its power.
    pub survival: Vec<survival::Subject>,
}

/// Longest time in which what is to be read is written.
const FIXTURE_S_MAX: f64 = 120.0;

impl Plan {
    /// Picks blocks and rows.
    pub fn make(wishes: &Wishes, throttle: Throttle) -> Result<Plan, String> {
        let mut profile = profile::find(&wishes.profile)?;
        if let Some(seconds) = wishes.seconds {
            profile.sustained_s = seconds;
            profile.timed_s = seconds;
            profile.open_s = seconds;
            profile.open_warmup_s = profile.open_warmup_s.min(seconds / 4.0);
        }
        let mut blocks = Vec::new();
        for table in tables(&profile, &wishes.workloads)? {
            add_blocks(&table, &profile, wishes, &mut blocks)?;
        }
        let survival = survival_subjects(&profile, wishes)?;
        if blocks.is_empty() && survival.is_empty() {
            return Err("no row is left; `harness systems` lists the systems".into());
        }
        if wishes.has_baseline && !blocks.iter().flat_map(|block| &block.rows).any(|row| row.system == BASELINE) {
            return Err("no row is left for the baseline: it takes the place of the broker, which only rows of \
                        `walrus` have (the engine of walrus-embedded is compiled into the harness); \
                        ask for --systems walrus"
                .into());
        }
        let burst_bytes = throttle.burst_bytes(profile.burst_bytes_max);
        Ok(Plan { profile, burst_bytes, blocks, survival })
    }

    /// Leaves rows out, and blocks that have nothing but ceilings then.
    pub fn retain(&mut self, keep: impl Fn(&RowName, &Case) -> bool) {
        self.blocks.retain_mut(|block| {
            let count = block.rows.len();
            block.rows.retain(|row| keep(row, &block.case));
            let is_whole = block.rows.len() == count;
            if block.has_ceilings {
                keep_needed_ceilings(&mut block.rows);
            }
            is_whole || block.rows.iter().any(|row| !matches!(row.system.as_str(), "raw" | "null"))
        });
    }

    /// How a row is loaded.
    pub fn load(&self, case: &Case, row: &RowName) -> Load {
        let profile = &self.profile;
        let (seconds, payload_bytes) = match case.kind {
            // A cluster on one machine writes every byte once a replica.
            Kind::Burst => (profile.closed_s_max, Some(self.burst_bytes / u64::from(case.nodes.min(COPIES_MAX)))),
            // What is read is the same in every system, however long it takes to write it.
            Kind::ReadCold | Kind::ReadWarm => (FIXTURE_S_MAX, Some(self.burst_bytes)),
            Kind::Volume => (profile.closed_s_max, Some(profile.volume_bytes.min(self.burst_bytes))),
            Kind::Sustained => (profile.sustained_s, room_bytes(profile.sustained_s, row)),
            Kind::Timed => (profile.timed_s, room_bytes(profile.timed_s, row)),
            Kind::Open | Kind::Steady | Kind::Tail => (profile.open_s, None),
            Kind::Failover => (FAILOVER_S, None),
        };
        Load {
            record_bytes: case.record_bytes,
            seconds: Some(seconds),
            payload_bytes,
            rate_per_s: case.rate_per_s,
            warmup_s: if case.rate_per_s.is_some() { profile.open_warmup_s } else { 0.0 },
            tail: case.kind == Kind::Tail,
            kill_at_s: (case.kind == Kind::Failover).then_some(KILL_AT_S),
            ledger: None,
        }
    }
}

/// Payload for which there is room on the disk in a loop of so many seconds.
fn room_bytes(seconds: f64, row: &RowName) -> Option<u64> {
    let copies = match row.system.as_str() {
        "null" => return None,
        // In its log and in a table.
        "rocksdb" => 2.0,
        _ => 1.0,
    };
    Some(((seconds * TIMED_BYTES_PER_S).min(TIMED_BYTES_MAX) / copies) as u64)
}

/// Bytes of page cache that a closed loop may fill, also on its way to the device; an open one, and one
/// record in flight, are slower than what the first use of memory costs.
pub fn page_cache_bytes(case: &Case, load: &Load) -> u64 {
    match case.kind {
        Kind::Burst | Kind::Volume => load.payload_bytes.unwrap_or(0) * u64::from(case.nodes.clamp(1, COPIES_MAX)),
        Kind::Timed if case.window_bytes.is_none() => 0,
        Kind::Sustained | Kind::Timed => (load.seconds.unwrap_or(0.0) * SUSTAINED_BYTES_PER_S) as u64,
        _ => 0,
    }
}

/// Closed loops that write have ceilings to be compared with.
fn has_ceilings(case: &Case) -> bool {
    // Three copies on one device are no match for a ceiling that writes once.
    case.nodes == 1 && matches!(case.kind, Kind::Burst | Kind::Sustained | Kind::Timed | Kind::Volume)
}

/// The profile's tables for the workloads asked for. A workload that the profile does not have
/// takes its rows from `full`.
fn tables(profile: &Profile, workloads: &[String]) -> Result<Vec<BlockTable>, String> {
    if workloads.is_empty() {
        return Ok(profile.block.clone());
    }
    let full = profile::find("full")?;
    let mut tables = Vec::new();
    for name in workloads.iter().filter(|name| *name != survival::NAME) {
        workload::find(name, &[]).map_err(|error| error.to_string())?;
        let of = |profile: &Profile| -> Vec<BlockTable> {
            profile.block.iter().filter(|table| table.workload == *name).cloned().collect()
        };
        let found = Some(of(profile)).filter(|own| !own.is_empty()).unwrap_or_else(|| of(&full));
        if found.is_empty() {
            return Err(format!("no profile has rows for workload {name}"));
        }
        tables.extend(found);
    }
    Ok(tables)
}

/// Who is crashed: if the profile says so, or if it was asked for.
fn survival_subjects(profile: &Profile, wishes: &Wishes) -> Result<Vec<survival::Subject>, String> {
    let is_asked = wishes.workloads.iter().any(|name| name == survival::NAME);
    if wishes.has_baseline || !(is_asked || wishes.workloads.is_empty()) {
        return Ok(Vec::new());
    }
    let table = match &profile.survival {
        None if is_asked => profile::find("full")?.survival,
        table => table.clone(),
    };
    Ok(table.map(|table| survival::subjects(&table, &wishes.systems)).unwrap_or_default())
}

fn add_blocks(table: &BlockTable, profile: &Profile, wishes: &Wishes, blocks: &mut Vec<Block>) -> Result<(), String> {
    let workload = workload::find(&table.workload, &table.rates_per_s).map_err(|e| e.to_string())?;
    let mut rows: Vec<RowName> = table.rows.iter().map(|row| RowName::parse(row)).collect::<Result<_, _>>()?;
    add_newcomers(&mut rows, profile, &wishes.systems);
    for case in workload.cases.into_iter().filter(|case| table.wants(case)) {
        let mut chosen: Vec<RowName> = rows.clone();
        chosen.retain(|row| is_wanted(row, &case, &wishes.systems));
        let pairs = wishes.has_baseline.then_some(PAIRS);
        let repeats = wishes.repeats.or(pairs).or(table.repeats).unwrap_or(profile.repeats);
        let has_ceilings = profile.ceilings && has_ceilings(&case);
        if has_ceilings {
            keep_needed_ceilings(&mut chosen);
        } else {
            chosen.retain(|row| !matches!(row.system.as_str(), "raw" | "null"));
        }
        if wishes.has_baseline {
            add_baseline(&mut chosen);
        }
        let only_raw = wishes.systems.iter().any(|name| name == "raw") && has_ceilings;
        if !chosen.is_empty() || only_raw {
            let workload = workload.name.clone();
            let is_same = |block: &&Block| block.workload == workload && block.case.key() == case.key();
            let earlier = blocks.iter().filter(is_same).count();
            blocks.push(Block { workload, case, rows: chosen, repeats, has_ceilings, earlier });
        }
    }
    Ok(())
}

/// A system that was asked for and is not in the profile, since somebody has just added its folder, runs beside Kafka.
fn add_newcomers(rows: &mut Vec<RowName>, profile: &Profile, systems: &[String]) {
    let kafka = rows.iter().find(|row| row.system == "kafka" && row.variant == "tuned").cloned();
    let newcomers = systems.iter().filter(|system| !profile.has(system));
    let row = |system: &String| Some(RowName { system: system.clone(), ..kafka.clone()? });
    rows.extend(newcomers.filter_map(row).collect::<Vec<_>>());
}

/// Systems that can run as a cluster: only drivers in Rust know how to start one.
const CLUSTERED: [&str; 4] = ["walrus", "walrus-kafka", "kafka", "kafka-java"];

fn is_wanted(row: &RowName, case: &Case, systems: &[String]) -> bool {
    let is_asked = systems.is_empty() || systems.contains(&row.system) || row.system == "raw";
    let is_possible = case.nodes == 1 || CLUSTERED.contains(&row.system.as_str());
    is_asked && is_possible && (case.systems.is_empty() || case.systems.contains(&row.system))
}

/// The embedded `raw` is run before and after the block anyway; the networked one only makes sense
/// beside networked rows.
fn keep_needed_ceilings(rows: &mut Vec<RowName>) {
    let is_raw = |row: &RowName| row.system == "raw";
    let networked = |row: &RowName| row.deployment == Deployment::Networked;
    let has_networked = rows.iter().any(|row| networked(row) && !is_raw(row));
    rows.retain(|row| !is_raw(row) || (networked(row) && has_networked));
}

/// A twin for each row of the broker. All twins come last: as rows are rotated, and if nothing else is run, each row
/// is ahead of its twin every other time, and both come after the same row.
fn add_baseline(rows: &mut Vec<RowName>) {
    let of_broker = rows.iter().filter(|row| row.system == "walrus");
    let twins: Vec<RowName> = of_broker.map(|row| RowName { system: BASELINE.into(), ..row.clone() }).collect();
    rows.extend(twins);
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use walrus_drivers::Durability;

    use super::*;

    const THROTTLE: Throttle = Throttle { background_bytes: 2 << 30, dirty_bytes: 4 << 30, point_bytes: 3 << 30 };

    fn plan(profile: &str, workloads: &[&str], systems: &[&str]) -> Plan {
        let words = |list: &[&str]| list.iter().map(|&word| word.to_owned()).collect();
        let wishes = Wishes {
            profile: profile.into(),
            workloads: words(workloads),
            systems: words(systems),
            ..Wishes::default()
        };
        Plan::make(&wishes, THROTTLE).unwrap()
    }

    #[test]
    fn chosen_systems_keep_their_ceilings() {
        let plan = plan("reference", &["writes-burst"], &["walrus", "kafka"]);
        let names: Vec<&str> = plan.blocks[0].rows.iter().map(|row| row.system.as_str()).collect();
        assert!(names.contains(&"walrus") && names.contains(&"kafka") && names.contains(&"raw"));
        assert!(!names.contains(&"rocksdb") && !names.contains(&"null"));
    }

    #[test]
    fn the_page_cache_is_warmed_for_what_all_copies_fill() {
        let filled = |workload: &str| {
            let plan = plan("reference", &[workload], &["walrus"]);
            let Block { case, rows, .. } = plan.blocks.last().unwrap();
            page_cache_bytes(case, &plan.load(case, &rows[0])).div_ceil(1 << 20)
        };
        let burst = plan("reference", &["writes-burst"], &["walrus"]).burst_bytes >> 20;
        assert_eq!((filled("writes-burst"), filled("cluster")), (burst, burst));
        assert!(filled("writes") > burst, "a long run goes on where a burst ends");
        assert!(filled("writes-synced") > 0, "what is flushed at once goes through the page cache as well");
        assert_eq!(filled("latency"), 0);
    }

    #[test]
    fn no_profile_runs_sustained_writes_for_less_than_a_minute() {
        for profile in ["smoke", "quick", "baseline", "reference", "full"] {
            // A workload that is requested by name is planned even if the profile does not list it.
            let plan = plan(profile, &["writes"], &["walrus"]);
            let Block { case, rows, .. } = &plan.blocks[0];
            assert!(plan.load(case, &rows[0]).seconds >= Some(60.0), "{profile}");
        }
    }

    #[test]
    fn embedded_systems_alone_need_no_networked_ceiling() {
        let plan = plan("quick", &["writes-burst"], &["rocksdb"]);
        assert!(plan.blocks[0].rows.iter().all(|row| row.system == "rocksdb"));
    }

    #[test]
    fn a_workload_that_the_profile_lacks_comes_from_full() {
        let plan = plan("smoke", &["sizes"], &[]);
        assert_eq!(plan.blocks.len(), 9);
        let Block { case, rows, .. } = &plan.blocks[0];
        assert_eq!(plan.load(case, &rows[0]).payload_bytes, Some(33_554_432));
    }

    #[test]
    fn a_profile_may_take_some_cases_of_a_workload() {
        let plan = plan("reference", &["scaling"], &[]);
        let points: Vec<(u32, u32)> = plan.blocks.iter().map(|b| (b.case.producers, b.case.topics)).collect();
        assert_eq!(points, [(10, 10), (10, 1000)]);
    }

    #[test]
    fn a_system_that_no_profile_knows_runs_where_kafka_does() {
        let plan = plan("quick", &[], &["mine"]);
        let names: Vec<&str> = plan.blocks.iter().map(|block| block.workload.as_str()).collect();
        assert_eq!(names, ["writes-burst", "writes-synced", "writes-synced", "latency", "latency"]);
        assert!(plan.blocks.iter().all(|block| block.rows.iter().filter(|row| row.system == "mine").count() == 1));
    }

    #[test]
    fn a_block_goes_with_its_last_system() {
        let mut plan = plan("reference", &["writes-burst", "writes-synced"], &["walrus", "nats"]);
        plan.retain(|row, case| {
            row.system != "walrus" && (row.system != "nats" || case.durability != Durability::Synced)
        });
        let systems = |block: &Block| block.rows.iter().map(|row| row.system.clone()).collect::<Vec<_>>();
        assert_eq!(plan.blocks.iter().map(systems).collect::<Vec<_>>(), [["raw", "nats"]]);
    }

    #[test]
    fn chosen_workloads_keep_the_order_of_the_command_line() {
        let plan = plan("quick", &["writes", "writes-burst"], &["walrus"]);
        let names: Vec<&str> = plan.blocks.iter().map(|block| block.workload.as_str()).collect();
        assert_eq!(names, ["writes", "writes-burst"]);
    }

    fn with_baseline(profile: &str, systems: &[&str]) -> Result<Plan, String> {
        let systems = systems.iter().map(|&name| name.to_owned()).collect();
        let wishes = Wishes { profile: profile.into(), systems, has_baseline: true, ..Wishes::default() };
        Plan::make(&wishes, THROTTLE)
    }

    #[test]
    fn each_row_of_the_broker_has_a_twin_and_is_first_every_other_time() {
        for block in with_baseline("baseline", &["walrus"]).unwrap().blocks {
            assert_eq!(block.repeats, PAIRS);
            let count = block.rows.len();
            for (new, row) in block.rows.iter().enumerate().filter(|(_, row)| row.system == "walrus") {
                let twin = RowName { system: BASELINE.into(), ..row.clone() };
                let old = block.rows.iter().position(|row| *row == twin).unwrap();
                // `Session` begins each repeat with the next row.
                let turn = |place: usize, first: usize| (place + count - first) % count;
                let ahead = (0..count).filter(|&first| turn(new, first) < turn(old, first)).count();
                assert_eq!(ahead * 2, count, "{row:?}");
            }
        }
    }

    #[test]
    fn other_systems_run_beside_the_twins_and_have_none() {
        let plan = with_baseline("quick", &["walrus", "kafka"]).unwrap();
        let count = |name: &str| plan.blocks[0].rows.iter().filter(|row| row.system == name).count();
        assert_eq!((count("walrus"), count(BASELINE), count("kafka")), (1, 1, 1));
    }

    #[test]
    fn the_embedded_engine_has_no_baseline_and_that_is_said() {
        let error = with_baseline("quick", &["walrus-embedded"]).unwrap_err();
        assert!(error.contains("compiled into the harness"), "{error}");
    }

    #[test]
    fn the_profile_of_baselines_runs_no_ceilings() {
        let plan = with_baseline("baseline", &["walrus"]).unwrap();
        assert!(plan.blocks.iter().all(|block| !block.has_ceilings && block.rows.iter().all(|r| r.system != "raw")));
        let seconds = crate::run::estimate::of_plan(&plan).seconds;
        assert!(seconds < 1500.0, "{seconds} s");
    }
}
