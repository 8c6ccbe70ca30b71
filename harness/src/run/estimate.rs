//! Estimates the time and disk space that a plan needs.
//!
//! The time is a rough guess from the rates of a small machine. The disk space is an upper bound, because loads and
//! warm-ups stop when they reach it.

use walrus_drivers::walrus::BASELINE;
use walrus_drivers::{Ceiling, Durability};

use crate::plan::profile::{Profile, RowName, needs_warm_up};
use crate::plan::{Block, Plan, TIMED_BYTES_PER_S, page_cache_bytes, search};
use crate::results::case::{Case, Kind};
use crate::run::warm_up::WarmUp;
use walrus_worker::protocol::Load;

/// Bytes that the page cache absorbs before the device becomes the bottleneck.
const CACHE_BYTES: f64 = 3e9;
/// Sustained write and read rates.
const DEVICE_BYTES_PER_S: f64 = 600e6;
const READ_BYTES_PER_S: f64 = 800e6;
/// Rate of pre-faulting memory, when only some of the pages fault in the host.
const WARMED_BYTES_PER_S: f64 = 1.5e9;
/// Seconds to start a JVM and to restart it after SIGKILL, excluding the warm-up.
const JVM_START_S: f64 = 15.0;
/// Payload rate of producers that compress, with or without consumers.
const KEYED_BYTES_PER_S: f64 = 200e6;
/// Seconds to create a partition, to connect to it for verification, and to delete it.
const PARTITION_S: f64 = 0.02;
/// Rate of small batches.
const BATCHES_PER_S: f64 = 15e3;
/// Payload rate of small transactions.
const TRANSACTIONS_BYTES_PER_S: f64 = 3e6;

/// The estimated cost of a plan or of one run.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Estimate {
    pub seconds: f64,
    /// Total bytes written over all runs.
    pub written_bytes: f64,
    /// Peak disk usage in bytes, on a machine of any speed.
    pub held_bytes: f64,
}

impl Estimate {
    fn add(&mut self, other: Estimate, times: f64) {
        self.seconds += other.seconds * times;
        self.written_bytes += other.written_bytes * times;
        self.held_bytes = self.held_bytes.max(other.held_bytes);
    }
}

/// Compares actual with estimated durations, to correct the estimate of the remaining time.
#[derive(Debug, Clone, Copy, Default)]
pub struct Pace {
    estimated_s: f64,
    taken_s: f64,
}

impl Pace {
    /// Seconds assumed to have run exactly as estimated, so that the first rows do not dominate.
    const PRIOR_S: f64 = 120.0;

    /// Records a finished run.
    pub fn record(&mut self, estimated_s: f64, taken_s: f64) {
        self.estimated_s += estimated_s;
        self.taken_s += taken_s;
    }

    /// Scales an estimate by the pace observed so far.
    pub fn likely_s(self, estimated_s: f64) -> f64 {
        estimated_s * (self.taken_s + Pace::PRIOR_S) / (self.estimated_s + Pace::PRIOR_S)
    }
}

/// Estimates the cost of the whole plan.
pub fn of_plan(plan: &Plan) -> Estimate {
    let mut sum = Estimate { seconds: preparation_s(&plan.profile), ..Estimate::default() };
    for block in &plan.blocks {
        sum.add(of_block(plan, block), 1.0);
    }
    sum.seconds += crate::plan::survival::seconds(&plan.survival);
    sum
}

/// Estimates the cost of all rounds of a block.
pub fn of_block(plan: &Plan, block: &Block) -> Estimate {
    let raw = RowName::raw();
    let rounds = f64::from(block.rounds);
    let mut sum = Estimate::default();
    for row in &block.rows {
        sum.add(of_row(plan, block, row), rounds);
        if block.case.search_rate {
            // The last steps are near the system's limit, and the fastest possible one decides the disk space.
            let fastest = search::step(block, search::rate_max(&block.case));
            sum.add(of_row(plan, &fastest, row), rounds * search::LIKELY_STEPS);
        }
    }
    if block.has_ceilings {
        sum.add(of_row(plan, block, &raw), 2.0 * rounds);
    }
    sum
}

/// Estimates the seconds for warming memory and for four `raw` searches: two durability levels, each with a window and
/// with one record in flight.
fn preparation_s(profile: &Profile) -> f64 {
    let warming_s = profile.warm_memory_bytes as f64 / WARMED_BYTES_PER_S;
    warming_s + 4.0 * profile.raw_trials_max as f64 * profile.raw_trial_s
}

/// Estimates the cost of one run of one row.
pub fn of_row(plan: &Plan, block: &Block, row: &RowName) -> Estimate {
    let case = &block.case;
    let load = plan.load(&block.case, row);
    let longest_s = load.length_s();
    let warm_up = WarmUp { window_s: plan.profile.warmup_window_s, s_max: plan.profile.warmup_s_max };
    let model = CostModel::of(row, case.durability, jvm_start_s(plan, block, row)).on(case.replicas);
    let compressed = case.stored_record_bytes() / case.record_bytes().mean();

    let full_speed = full_speed(case, &model);
    let bytes_per_s = load.rate_per_s.map_or(full_speed, |rate| (rate * case.record_bytes().mean()).min(full_speed));
    // The payload that retention keeps, which a ramp has to write first.
    let kept = case.filled_bytes().map(|bytes| bytes as f64 * case.all_partitions() as f64 / compressed);
    let ramp_bytes = kept.unwrap_or(0.0);
    let bytes = ramp_bytes + (bytes_per_s * longest_s).min(load.payload_bytes.map_or(f64::MAX, |bytes| bytes as f64));
    let backlog = plan.backlog_bytes(case) as f64;
    let load_s = ramp_bytes / full_speed + (bytes - ramp_bytes) / bytes_per_s + backlog / KEYED_BYTES_PER_S;

    let idle_s = if case.kind == Kind::Idle { longest_s + f64::from(case.extra_warmup_s) } else { 0.0 };
    let drain_s = if case.kind == Kind::Queue || case.read_back { longest_s } else { 0.0 };
    let reads = match case.kind {
        _ if row.ceiling().is_some() => 0.0,
        Kind::ReadWarm | Kind::ReadCold => 2.0,
        Kind::Compaction => 3.0,
        _ => 1.0,
    };
    let read_s = drain_s + reads * (0.5 + (bytes.min(kept.unwrap_or(bytes)) + backlog) / READ_BYTES_PER_S);

    let offloaded = if case.tiered { backlog } else { 0.0 };
    let written_bytes = (bytes + backlog + offloaded) * compressed * model.amplification;
    let writeback_s = written_bytes.min(CACHE_BYTES) / DEVICE_BYTES_PER_S / 2.0;

    let warms_up = needs_warm_up(&row.system) && case.kind.needs_warm_up();
    let load_warm_up_s = if warms_up { warm_up.likely_s() / f64::from(block.rounds) } else { 0.0 };
    let read_into_cache = if case.kind == Kind::ReadCold { bytes } else { 0.0 };
    let warming_s = (page_cache_bytes(case, &load) as f64 + read_into_cache) / WARMED_BYTES_PER_S + load_warm_up_s;

    let held_bytes = case.disk_bytes_max().map_or(payload_max(&load) * model.amplification, |bytes| bytes as f64);
    let held_bytes = held_bytes.max(throttled_bytes_max(case, longest_s).unwrap_or(0.0));
    Estimate {
        seconds: model.start_s
            + case.all_partitions() as f64 * PARTITION_S
            + warming_s
            + load_s
            + idle_s
            + read_s
            + writeback_s,
        written_bytes,
        held_bytes: held_bytes.max(if warms_up { warm_up.disk_bytes() } else { 0.0 }),
    }
}

/// Returns the most that the nodes' own disks or links take in a closed loop of `seconds`.
fn throttled_bytes_max(case: &Case, seconds: f64) -> Option<f64> {
    let bytes_per_s = case.disk_bytes_per_s.or(case.link_bytes_per_s).filter(|_| case.kind.is_throttled())?;
    let (disk_bytes, dirty_bytes) = case.disk_sizes().unwrap_or((u64::MAX, 0));
    Some(f64::from(case.all_nodes()) * (bytes_per_s as f64 * seconds + dirty_bytes as f64).min(disk_bytes as f64))
}

/// Returns the payload bytes per second that a closed loop reaches.
fn full_speed(case: &Case, model: &CostModel) -> f64 {
    let replicas = f64::from(case.replicas);
    match case.kind {
        Kind::Capacity | Kind::Fill => case.write_limit().unwrap_or(f64::MAX).min(model.bytes_per_s),
        Kind::Sustained => DEVICE_BYTES_PER_S / replicas,
        Kind::Transactions => TRANSACTIONS_BYTES_PER_S,
        _ if case.is_one_in_flight() => BATCHES_PER_S * case.record_bytes().mean(),
        _ if case.groups > 0 => KEYED_BYTES_PER_S / replicas / f64::from(case.groups).sqrt(),
        Kind::Compaction => model.bytes_per_s,
        _ if case.codec.is_some() => KEYED_BYTES_PER_S,
        _ => case.batch_bytes.map_or(model.bytes_per_s, |bytes| f64::from(bytes) * BATCHES_PER_S),
    }
}

/// Returns the maximum payload of a load in bytes, or 0 if retention bounds it, the system is `null`, or the load
/// is small transactions.
fn payload_max(load: &Load) -> f64 {
    let bytes_per_s = load.rate_per_s.map(|rate| (rate * load.record_bytes.mean()).min(TIMED_BYTES_PER_S));
    let offered = bytes_per_s.map(|bytes_per_s| bytes_per_s * load.seconds.unwrap_or(0.0));
    offered.or(load.payload_bytes.map(|bytes| bytes as f64)).unwrap_or(0.0)
}

/// Returns the JVM start-up time per run. The first row that uses a broker pays for its start and warm-up, once for all
/// rounds, unless every run has its own cluster.
fn jvm_start_s(plan: &Plan, block: &Block, row: &RowName) -> f64 {
    if block.case.has_own_cluster() {
        return JVM_START_S + if block.case.kind.needs_warm_up() { plan.profile.warmup_s_max } else { 0.0 };
    }

    let mut uses = plan.blocks.iter().flat_map(|block| block.rows.iter().map(move |row| (block, row)));
    let broker = block.broker(row);
    let first = uses.find(|(other, other_row)| other.broker(other_row) == broker);
    if !first.is_some_and(|(first, first_row)| std::ptr::eq(first, block) && first_row == row) {
        return 2.0;
    }
    2.0 + (JVM_START_S + plan.profile.warmup_s_max) / f64::from(block.rounds)
}

impl CostModel {
    /// Scales the model to this many replicas on one machine.
    fn on(self, replicas: u32) -> CostModel {
        let replicas = f64::from(replicas);
        CostModel {
            start_s: self.start_s * replicas.sqrt(),
            bytes_per_s: self.bytes_per_s / replicas,
            amplification: self.amplification * replicas,
        }
    }
}

/// Typical costs of a system on two cores.
struct CostModel {
    start_s: f64,
    bytes_per_s: f64,
    amplification: f64,
}

impl CostModel {
    fn of(row: &RowName, durability: Durability, jvm_start_s: f64) -> CostModel {
        let is_vanilla = row.variant.contains("vanilla");
        let (start_s, bytes_per_s, amplification) = match row.system.as_str() {
            _ if row.ceiling() == Some(Ceiling::Generator) => (0.2, 4e9, 0.0),
            _ if row.is_raw() => (0.3, 1.3e9, 1.0),
            "walrus" | "walrus-kafka" | "walrus-embedded" | BASELINE => (0.5, 900e6, 1.1),
            system if needs_warm_up(system) => (jvm_start_s, 550e6, 1.1),
            "rocksdb" if is_vanilla => (0.5, 60e6, 2.2),
            "rocksdb" => (0.5, 200e6, 2.2),
            _ => (0.5, 180e6, 1.2),
        };
        let bytes_per_s = if durability == Durability::Synced { bytes_per_s / 4.0 } else { bytes_per_s };
        CostModel { start_s, bytes_per_s, amplification }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::host::Throttle;
    use crate::plan::RunOptions;

    fn plan(profile: &str) -> Plan {
        let throttle = Throttle { background_bytes: 2 << 30, dirty_bytes: 4 << 30, point_bytes: 3 << 30 };
        let options = RunOptions { profile: profile.into(), ..RunOptions::default() };
        Plan::make(&options, throttle).unwrap()
    }

    fn estimate(profile: &str) -> Estimate {
        of_plan(&plan(profile))
    }

    #[test]
    fn profiles_take_about_as_long_as_advertised() {
        let quick = estimate("quick");
        assert!(quick.seconds < 900.0, "{} s", quick.seconds);
        assert!(quick.written_bytes > 1e9);
        assert!(estimate("smoke").seconds < 600.0, "{} s", estimate("smoke").seconds);
        assert!(estimate("reference").seconds < 10_800.0, "{} s", estimate("reference").seconds);
    }

    #[test]
    fn no_load_exceeds_the_estimated_disk_space() {
        for profile in ["smoke", "quick", "reference"] {
            let plan = plan(profile);
            let estimated = of_plan(&plan).held_bytes;
            for (block, row) in plan.blocks.iter().flat_map(|block| block.rows.iter().map(move |row| (block, row))) {
                let load = plan.load(&block.case, row);
                let offered = load.rate_per_s.map(|rate| rate * load.seconds.unwrap() * load.record_bytes.mean());
                let payload = load.payload_bytes.map(|bytes| bytes as f64).or(offered);
                let replicas = f64::from(block.case.replicas);
                let held =
                    block.case.disk_bytes_max().map(|bytes| bytes as f64).or(payload.map(|bytes| bytes * replicas));
                let is_small = row.ceiling() == Some(Ceiling::Generator) || block.case.kind == Kind::Transactions;
                assert!(is_small || held.unwrap() <= estimated, "{profile}: {row:?}");
            }
        }
    }

    #[test]
    fn every_profile_fits_on_a_small_disk() {
        assert!(estimate("reference").held_bytes < 25e9, "{}", estimate("reference").held_bytes);
        assert!(estimate("quick").held_bytes < 16e9);
    }

    #[test]
    fn the_time_left_follows_the_machine_but_not_one_slow_row() {
        let mut pace = Pace::default();
        pace.record(2.0, 10.0);
        assert!((100.0..110.0).contains(&pace.likely_s(100.0)));
        pace.record(1200.0, 2400.0);
        assert!((185.0..200.0).contains(&pace.likely_s(100.0)));
    }
}
