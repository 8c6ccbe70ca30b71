//! What a plan will cost before it starts. Time is rough: from rates that a small machine reaches. Disk is a promise:
//! loads and warm-ups end where it does.

use walrus_drivers::walrus::BASELINE;
use walrus_drivers::{Deployment, Durability};

use crate::plan::profile::{Profile, RowName};
use crate::plan::workload::Kind;
use crate::plan::{Block, Plan, page_cache_bytes};
use crate::results::survival;
use crate::run::warm_up::WarmUp;
use crate::worker::protocol::Load;

/// What the page cache takes before the device sets the pace.
const CACHE_BYTES: f64 = 3e9;
/// What a device writes in the long run, and what is read back.
const DEVICE_BYTES_PER_S: f64 = 600e6;
const READ_BYTES_PER_S: f64 = 800e6;
/// Memory that was given back to the host costs it a fault a page; some of it was not.
const WARMED_BYTES_PER_S: f64 = 1.5e9;
/// What the page cache is filled with before a run that goes on.
const FULL_CACHE_BYTES: f64 = 16e9;
/// A JVM until it is up, and until its topics are gone, beside its warm-up.
const JVM_START_S: f64 = 5.0;

/// What a plan, or one run of it, will cost.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Estimate {
    /// Seconds.
    pub seconds: f64,
    /// Bytes given to the disk over all runs.
    pub written_bytes: f64,
    /// Most bytes on the disk at one time, however fast the machine is.
    pub held_bytes: f64,
}

impl Estimate {
    fn add(&mut self, other: Estimate, times: f64) {
        self.seconds += other.seconds * times;
        self.written_bytes += other.written_bytes * times;
        self.held_bytes = self.held_bytes.max(other.held_bytes);
    }
}

/// How this machine has kept to the estimates so far.
#[derive(Debug, Clone, Copy, Default)]
pub struct Pace {
    estimated_s: f64,
    taken_s: f64,
}

impl Pace {
    /// Counted as if they had gone by as estimated, so that the first rows do not decide alone.
    const PRIOR_S: f64 = 120.0;

    /// Something has run.
    pub fn note(&mut self, estimated_s: f64, taken_s: f64) {
        self.estimated_s += estimated_s;
        self.taken_s += taken_s;
    }

    /// Seconds that work with this estimate is likely to take here.
    pub fn likely_s(self, estimated_s: f64) -> f64 {
        estimated_s * (self.taken_s + Pace::PRIOR_S) / (self.estimated_s + Pace::PRIOR_S)
    }
}

/// Cost of the whole plan.
pub fn of_plan(plan: &Plan) -> Estimate {
    let mut sum = Estimate { seconds: preparation_s(&plan.profile), ..Estimate::default() };
    for block in &plan.blocks {
        sum.add(of_block(plan, block), 1.0);
    }
    sum.seconds += crate::plan::survival::seconds(&plan.survival);
    sum
}

/// Cost of all repeats of a block.
pub fn of_block(plan: &Plan, block: &Block) -> Estimate {
    let raw = RowName { system: "raw".into(), deployment: Deployment::Embedded, variant: String::new() };
    let repeats = f64::from(block.repeats);
    let mut sum = Estimate::default();
    for row in &block.rows {
        sum.add(of_row(plan, block, row), repeats);
    }
    if block.has_ceilings {
        sum.add(of_row(plan, block, &raw), 2.0 * repeats);
    }
    sum
}

/// Seconds before the first row: memory is warmed, and the best `raw` is searched for two tiers,
/// with a window and with one record in flight.
fn preparation_s(profile: &Profile) -> f64 {
    let warming_s = profile.warm_memory_bytes as f64 / WARMED_BYTES_PER_S;
    warming_s + 4.0 * profile.raw_trials_max as f64 * profile.raw_trial_s
}

/// Cost of one run of one row.
pub fn of_row(plan: &Plan, block: &Block, row: &RowName) -> Estimate {
    let load = plan.load(&block.case, row);
    let habits = Habits::of(row, block.case.durability, jvm_start_s(plan, block)).on(block.case.nodes);
    let longest_s = load.seconds.unwrap_or(0.0);
    let offered = load.rate_per_s.map_or(f64::MAX, |rate| rate * block.case.record_bytes.mean());
    let bytes_per_s = habits.bytes_per_s.min(offered);
    let kind = block.case.kind;
    let most = match (load.payload_bytes, kind) {
        (_, Kind::Sustained) => CACHE_BYTES + DEVICE_BYTES_PER_S * longest_s,
        (Some(bytes), _) => bytes as f64,
        (None, _) => f64::MAX,
    };
    let bytes = (bytes_per_s * longest_s).min(most);
    let load_s =
        if load.payload_bytes.is_some() && !kind.is_closed_by_time() { bytes / bytes_per_s } else { longest_s };
    let stored = if row.system == "null" { 0.0 } else { bytes };
    let is_proved = !matches!(row.system.as_str(), "null" | "raw");
    let proof_s = if is_proved { bytes / READ_BYTES_PER_S + 0.5 } else { 0.0 };
    let writeback_s = stored.min(CACHE_BYTES) / DEVICE_BYTES_PER_S / 2.0;
    let warmed_bytes = match kind {
        Kind::Sustained => FULL_CACHE_BYTES,
        _ => page_cache_bytes(&block.case, &load) as f64,
    };
    let warm_up = WarmUp { window_s: plan.profile.warmup_window_s, s_max: plan.profile.warmup_s_max };
    let has_load_of_its_own = load.rate_per_s.is_some() || block.case.window_bytes.is_none();
    let settling_s = match kind {
        Kind::Steady => warm_up.at_a_rate().likely_s(),
        _ if has_load_of_its_own && row.system.starts_with("kafka") => warm_up.likely_s(),
        _ => 0.0,
    };
    let warming_s = warmed_bytes / WARMED_BYTES_PER_S + settling_s;
    Estimate {
        seconds: habits.start_s + warming_s + load_s + proof_s + writeback_s,
        written_bytes: stored * habits.amplification,
        held_bytes: (payload_max(&load) * habits.amplification).max(warm_up_max(warm_up, kind, row)),
    }
}

/// Bytes that a load cannot pass. Only the generator alone has no bound, and it stores nothing.
fn payload_max(load: &Load) -> f64 {
    let offered = load.rate_per_s.map(|rate| rate * load.record_bytes.mean() * load.seconds.unwrap_or(0.0));
    offered.or(load.payload_bytes.map(|bytes| bytes as f64)).unwrap_or(0.0)
}

/// The same for what comes before it.
fn warm_up_max(warm_up: WarmUp, kind: Kind, row: &RowName) -> f64 {
    match kind {
        Kind::Steady => warm_up.thorough().disk_bytes(),
        _ if row.system.starts_with("kafka") => warm_up.disk_bytes(),
        _ => 0.0,
    }
}

/// A broker is started and warmed once for all repeats of a block: it is killed in the last one, but in each failover.
fn jvm_start_s(plan: &Plan, block: &Block) -> f64 {
    let starts = if block.case.kind == Kind::Failover { 1.0 } else { 1.0 / f64::from(block.repeats) };
    1.0 + (JVM_START_S + plan.profile.warmup_s_max) * starts
}

impl Habits {
    /// The same for so many nodes on one machine, each of which stores everything.
    fn on(self, nodes: u32) -> Habits {
        let copies = f64::from(nodes.min(3));
        Habits {
            start_s: self.start_s * copies.sqrt(),
            bytes_per_s: self.bytes_per_s / copies,
            amplification: self.amplification * copies,
        }
    }
}

/// What is typical of a system on two cores.
struct Habits {
    start_s: f64,
    bytes_per_s: f64,
    amplification: f64,
}

impl Habits {
    fn of(row: &RowName, durability: Durability, jvm_start_s: f64) -> Habits {
        let is_vanilla = row.variant.contains("vanilla");
        let (start_s, bytes_per_s, amplification) = match row.system.as_str() {
            "null" => (0.2, 4e9, 0.0),
            "raw" => (0.3, 1.3e9, 1.0),
            "walrus" | "walrus-embedded" | BASELINE => (0.5, 900e6, 1.1),
            "kafka" | "kafka-java" => (jvm_start_s, 250e6, 1.1),
            "rocksdb" if is_vanilla => (0.5, 60e6, 2.2),
            "rocksdb" => (0.5, 200e6, 2.2),
            _ => (0.5, 180e6, 1.2),
        };
        let bytes_per_s = if durability == Durability::Synced { bytes_per_s / 4.0 } else { bytes_per_s };
        Habits { start_s, bytes_per_s, amplification }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::host::Throttle;
    use crate::plan::Wishes;

    fn plan(profile: &str) -> Plan {
        let throttle = Throttle { background_bytes: 2 << 30, dirty_bytes: 4 << 30, point_bytes: 3 << 30 };
        let wishes = Wishes { profile: profile.into(), ..Wishes::default() };
        Plan::make(&wishes, throttle).unwrap()
    }

    fn estimate(profile: &str) -> Estimate {
        of_plan(&plan(profile))
    }

    #[test]
    fn profiles_keep_their_promises_of_time() {
        let quick = estimate("quick");
        assert!(quick.seconds < 900.0, "{} s", quick.seconds);
        assert!(quick.written_bytes > 1e9);
        assert!(estimate("smoke").seconds < 330.0, "{} s", estimate("smoke").seconds);
        assert!(estimate("reference").seconds < 6000.0, "{} s", estimate("reference").seconds);
        assert!(estimate("full").seconds > 3600.0);
    }

    #[test]
    fn no_load_goes_on_beyond_the_disk_that_was_promised() {
        for profile in ["smoke", "quick", "reference", "full"] {
            let plan = plan(profile);
            let promised = of_plan(&plan).held_bytes;
            for (block, row) in plan.blocks.iter().flat_map(|block| block.rows.iter().map(move |row| (block, row))) {
                let load = plan.load(&block.case, row);
                let offered = load.rate_per_s.map(|rate| rate * load.seconds.unwrap() * load.record_bytes.mean());
                let payload = load.payload_bytes.map(|bytes| bytes as f64).or(offered);
                let copies = f64::from(block.case.nodes.min(3));
                assert!(row.system == "null" || payload.unwrap() * copies <= promised, "{profile}: {row:?}");
            }
        }
    }

    #[test]
    fn no_run_holds_more_than_a_small_disk() {
        assert!(estimate("full").held_bytes < 60e9, "{}", estimate("full").held_bytes);
        assert!(estimate("quick").held_bytes < 15e9);
    }

    #[test]
    fn the_time_left_follows_the_machine_but_not_one_slow_row() {
        let mut pace = Pace::default();
        pace.note(2.0, 10.0);
        assert!((100.0..110.0).contains(&pace.likely_s(100.0)));
        pace.note(1200.0, 2400.0);
        assert!((185.0..200.0).contains(&pace.likely_s(100.0)));
    }
}
