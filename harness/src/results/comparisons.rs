//! Decides which rows are compared: like with like, and each competitor at its best.
//!
//! Rows are comparable if they have the same [`ComparisonKey`]. Each Walrus mode (`PUT`, `APPEND`, embedded) is
//! compared with the best row of each competitor, regardless of client, backend or settings. Default settings are also
//! compared with default settings. Walrus driven by Kafka's client is compared only with Kafka under the same client
//! and client settings.

use serde::Serialize;
use walrus_drivers::{Deployment, Durability};

use crate::results::csv::{LoadMode, SummaryRow};
use crate::results::stats::{Better, Spread, Verdict, paired_ratio};
use crate::results::units::human;
use crate::results::{Results, RowGroup, RowKey, labels};

/// A comparison of Walrus with one competitor under the same load.
#[derive(Debug, Clone, Serialize)]
pub struct Comparison {
    pub workload: String,
    /// Distinguishes cases of one workload: `warm` or `cold` for reads, the topic count, or the rate. May be empty.
    pub phase: String,
    #[serde(rename = "tier")]
    pub durability: Durability,
    pub deployment: Deployment,
    /// Label of the Walrus row.
    pub ours: String,
    /// Label of the competitor's row.
    pub theirs: String,
    /// Name of one of [`MODES`], [`KAFKAS_CLIENT`] or empty (embedded).
    pub mode: String,
    /// The competitor: `kafka`, `rocksdb`, `upstream`.
    #[serde(rename = "rival")]
    pub competitor: String,
    /// Whether both rows use default settings.
    pub is_vanilla: bool,
    /// Whether each producer has only one record in flight.
    pub is_one_in_flight: bool,
    pub measure: Measure,
    pub ours_median: f64,
    pub theirs_median: f64,
    /// Ours ÷ theirs, computed per repeat.
    pub ratio: Spread,
    pub verdict: Verdict,
    /// Notes that qualify the ratio, such as `Kafka's client was the bottleneck`.
    pub caveats: Vec<String>,
}

/// A quantity that rows are compared by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Measure {
    /// Acknowledged (or read) records per second.
    RecordsPerS,
    /// 99th percentile of latency in µs.
    P99Us,
    /// Cores that the server keeps busy.
    ServerCores,
    /// Longest time in ms for which a topic accepted no writes after its leader was killed.
    GapMs,
}

impl Measure {
    /// Returns the measure by which a workload is judged.
    pub fn of_work(workload: &str, load_mode: LoadMode) -> Self {
        if workload.starts_with("failover") {
            Self::GapMs
        } else if workload == EVERYDAY {
            Self::ServerCores
        } else if matches!(load_mode, LoadMode::Open | LoadMode::Tail) {
            Self::P99Us
        } else {
            Self::RecordsPerS
        }
    }

    /// Returns the value of this measure in `row`.
    pub fn of(self, row: &SummaryRow) -> Option<f64> {
        match self {
            Self::RecordsPerS => Some(row.records_per_s),
            Self::P99Us => row.p99_us,
            Self::ServerCores => row.server_cores(),
            Self::GapMs => row.flag_value("gap_ms"),
        }
    }

    /// Returns the direction in which this measure improves.
    pub fn better(self) -> Better {
        match self {
            Self::RecordsPerS => Better::Higher,
            Self::P99Us | Self::ServerCores | Self::GapMs => Better::Lower,
        }
    }
}

/// What two rows must have in common to be compared.
#[derive(Debug, Clone, PartialEq)]
struct ComparisonKey {
    workload: String,
    phase: String,
    durability: Durability,
    deployment: Deployment,
    load: (u32, u32, u64, u64),
    cluster: (u32, u32),
    is_one_in_flight: bool,
    load_mode: LoadMode,
}

impl ComparisonKey {
    fn of(key: &RowKey) -> Self {
        Self {
            workload: key.workload.clone(),
            phase: phase(key),
            durability: key.durability,
            deployment: key.deployment,
            load: (key.producers, key.topics, key.record_bytes, key.offered_per_s),
            cluster: (key.nodes, key.replicas),
            is_one_in_flight: key.is_one_in_flight(),
            load_mode: key.load_mode,
        }
    }
}

/// The workloads in the comparison table, in display order. `scaling` and `sizes` are better read as curves, so the
/// table has only the highest topic count of `scaling`.
const WORKLOADS: [&str; 10] = [
    "writes-burst",
    EVERYDAY,
    "writes",
    "writes-synced",
    "latency",
    "read",
    SCALING,
    "cluster",
    "failover",
    "failover-1000",
];
const SCALING: &str = "scaling";
const EVERYDAY: &str = "everyday";
/// The rate of the `everyday` workload that the table shows.
const EVERYDAY_PER_S: u64 = 10_000;
/// Minimum topic count for a `scaling` case to appear in the table.
const MANY_TOPICS: u32 = 100;
/// The ways of writing to Walrus, with the variant keywords that identify them. The first match applies. Each mode is
/// compared separately, so that a row that waits for more replicas or also loses the Raft leader is not hidden by an
/// easier one.
const MODES: [(&str, &[&str]); 6] = [
    ("direct-all", &["direct", "all"]),
    ("all", &["all"]),
    ("direct", &["direct"]),
    ("raft", &["raft"]),
    ("put", &["put"]),
    ("append", &["append"]),
];
/// The mode in which Kafka's client drives our broker.
pub const KAFKAS_CLIENT: &str = "kafka's client";

/// Returns the names of the competitors in `rows`. Kafka's two clients count as one competitor.
fn competitors<'a>(rows: &[&'a RowGroup<'a>]) -> Vec<&'a str> {
    let mut competitors: Vec<&RowGroup<'_>> =
        rows.iter().copied().filter(|g| labels::is_system(g) && !labels::is_walrus(&g.key)).collect();
    competitors.sort_by_key(|g| (labels::rank(&g.key).0, labels::system_name(&g.key.system)));
    let mut names: Vec<&str> = competitors.iter().map(|g| labels::system_name(&g.key.system)).collect();
    names.dedup();
    names
}

/// The throughput that a system retains when the same records are spread over more topics.
#[derive(Debug, Clone)]
pub struct TopicScaling {
    /// Label of the row.
    pub row: String,
    pub deployment: Deployment,
    /// The smaller topic count.
    pub few: u32,
    /// Median records per second with `few` topics.
    pub few_median: f64,
    /// The larger topic count.
    pub many: u32,
    /// Median records per second with `many` topics.
    pub many_median: f64,
    /// Throughput with `many` ÷ throughput with `few`, computed per repeat.
    pub ratio: Spread,
}

/// Minimum topic count for the reference point. With a single topic, all producers contend for it.
const FEW_TOPICS: u32 = 10;

/// Compares each `scaling` row at each topic count with the same row at the smallest count.
pub fn topic_scaling(groups: &[RowGroup<'_>]) -> Vec<TopicScaling> {
    let scaling: Vec<&RowGroup<'_>> = groups
        .iter()
        .filter(|g| g.key.workload == SCALING && g.key.topics >= FEW_TOPICS && labels::is_system(g))
        .collect();
    let with_few = |many: &RowGroup<'_>| {
        let same = scaling.iter().filter(|few| RowKey { topics: many.key.topics, ..few.key.clone() } == many.key);
        same.min_by_key(|few| few.key.topics).copied()
    };
    scaling.iter().filter_map(|many| topic_scaling_of(with_few(many)?, many)).collect()
}

fn topic_scaling_of(few: &RowGroup<'_>, many: &RowGroup<'_>) -> Option<TopicScaling> {
    if few.key.topics == many.key.topics {
        return None;
    }
    let value = |row: &SummaryRow| Some(row.records_per_s);
    Some(TopicScaling {
        row: labels::full_name(&many.key),
        deployment: many.key.deployment,
        few: few.key.topics,
        few_median: few.median_per_s(),
        many: many.key.topics,
        many_median: many.median_per_s(),
        ratio: paired_ratio(&many.repeats(value), &few.repeats(value))?,
    })
}

/// Returns all comparisons of a run. Sustained writes get an extra comparison of their second half, listed first,
/// because by then the page cache is full and the rate is steady.
pub fn of_run(results: &Results, groups: &[RowGroup<'_>]) -> Vec<Comparison> {
    let with_half = |whole: Comparison| {
        let half = if whole.workload == "writes" { second_half(results, groups, &whole) } else { None };
        half.into_iter().chain([whole])
    };
    comparisons(groups).into_iter().flat_map(with_half).collect()
}

fn second_half(results: &Results, groups: &[RowGroup<'_>], whole: &Comparison) -> Option<Comparison> {
    let row = |name: &str| {
        let same = |g: &&RowGroup<'_>| g.key.workload == whole.workload && g.key.deployment == whole.deployment;
        groups.iter().filter(same).find(|g| labels::full_name(&g.key) == name)
    };
    let (ours, theirs) = (row(&whole.ours)?, row(&whole.theirs)?);
    let value = |row: &SummaryRow| results.second_half_per_s(row);
    let ratio = paired_ratio(&ours.repeats(value), &theirs.repeats(value))?;
    Some(Comparison {
        phase: "second half".to_owned(),
        ours_median: ours.spread(value)?.median,
        theirs_median: theirs.spread(value)?.median,
        verdict: Verdict::of(&ratio, whole.measure.better()),
        ratio,
        ..whole.clone()
    })
}

/// Returns the comparisons for all workloads in [`WORKLOADS`].
pub fn comparisons(groups: &[RowGroup<'_>]) -> Vec<Comparison> {
    let mut all = Vec::new();
    for workload in WORKLOADS {
        let in_table = |name: &str| name == workload || (workload == "read" && name.starts_with("read"));
        let of_workload: Vec<&RowGroup<'_>> =
            groups.iter().filter(|g| in_table(&g.key.workload) && labels::is_system(g)).collect();
        let mut cases: Vec<ComparisonKey> = Vec::new();
        for case in of_workload.iter().map(|g| ComparisonKey::of(&g.key)) {
            if !cases.contains(&case) {
                cases.push(case);
            }
        }
        cases.sort_by_key(|a| (a.deployment == Deployment::Embedded, a.is_one_in_flight));
        for case in cases.iter().filter(|case| is_in_table(case, &of_workload)) {
            let rows: Vec<&RowGroup<'_>> =
                of_workload.iter().copied().filter(|g| ComparisonKey::of(&g.key) == *case).collect();
            all.extend(compare_case(&rows, case));
        }
    }
    all
}

/// Returns true if the table includes this case; the charts include all of them. For `latency` that is the rate closest
/// to half of Kafka's knee, and for `scaling` the highest topic count that a competitor ran.
fn is_in_table(case: &ComparisonKey, groups: &[&RowGroup<'_>]) -> bool {
    if case.workload == SCALING {
        return many_topics(groups, case.deployment) == Some(case.load.1);
    }
    if case.workload == EVERYDAY {
        return case.load.3 == EVERYDAY_PER_S;
    }
    if case.load_mode != LoadMode::Open || case.workload != "latency" {
        return true;
    }
    let of_durability: Vec<&RowGroup<'_>> =
        groups.iter().copied().filter(|g| g.key.durability == case.durability).collect();
    labels::half_knee(&of_durability).is_none_or(|rate| rate == case.load.3)
}

fn many_topics(groups: &[&RowGroup<'_>], deployment: Deployment) -> Option<u32> {
    let of_competitors = groups.iter().filter(|g| g.key.deployment == deployment && !labels::is_walrus(&g.key));
    of_competitors.map(|g| g.key.topics).filter(|topics| *topics >= MANY_TOPICS).max()
}

/// Returns the label that distinguishes the cases of one workload.
fn phase(key: &RowKey) -> String {
    let rate = format!("{}/s offered", human(key.offered_per_s as f64));
    match key.workload.as_str() {
        SCALING => topics(key.topics),
        EVERYDAY if key.nodes > 1 => format!("{} nodes, {rate}", key.nodes),
        EVERYDAY => format!("one node, {rate}"),
        "latency" | "cluster" if key.offered_per_s > 0 => rate,
        _ => key.phase.to_owned(),
    }
}

/// Formats a topic count.
pub fn topics(count: u32) -> String {
    format!("{count} topics")
}

fn compare_case(rows: &[&RowGroup<'_>], case: &ComparisonKey) -> Vec<Comparison> {
    let measure = Measure::of_work(&case.workload, case.load_mode);
    let mut all = Vec::new();
    for is_vanilla in [false, true] {
        for mode in ["put", "append", "direct", "all", "direct-all", "raft", KAFKAS_CLIENT, ""] {
            let is_ours = |g: &&&RowGroup<'_>| labels::is_walrus(&g.key) && mode_of(&g.key) == mode;
            let Some(ours) = best(rows.iter().filter(is_ours), measure, is_vanilla) else {
                continue;
            };
            for competitor in competitors(rows) {
                let is_theirs = |g: &&&RowGroup<'_>| {
                    labels::system_name(&g.key.system) == competitor && is_comparable(&ours.key, &g.key, case)
                };
                let Some(theirs) = best(rows.iter().filter(is_theirs), measure, is_vanilla) else {
                    continue;
                };
                // If only default settings were run, they are also the best, and the pair would appear twice.
                let is_duplicate = |c: &Comparison, all: &[Comparison]| {
                    all.iter().any(|old| (&old.ours, &old.theirs) == (&c.ours, &c.theirs))
                };
                let new = compare(ours, theirs, case, measure, is_vanilla);
                all.extend(new.filter(|c| !is_duplicate(c, &all)));
            }
        }
    }
    all
}

fn is_comparable(ours: &RowKey, theirs: &RowKey, case: &ComparisonKey) -> bool {
    let only_brokers_differ = theirs.system == "kafka" && theirs.variant == ours.variant;
    (only_brokers_differ || !labels::has_kafkas_client(ours)) && has_as_much_in_flight(theirs, case)
}

/// Returns false for a synced `RocksDB` `Put` in a windowed case. That call blocks until its fsync, so it only ever has
/// one record in flight.
fn has_as_much_in_flight(key: &RowKey, case: &ComparisonKey) -> bool {
    let waits_for_each = key.system == "rocksdb" && key.has("put") && case.durability == Durability::Synced;
    case.is_one_in_flight || !waits_for_each
}

fn compare(
    ours: &RowGroup<'_>,
    theirs: &RowGroup<'_>,
    case: &ComparisonKey,
    measure: Measure,
    is_vanilla: bool,
) -> Option<Comparison> {
    let value = |row: &SummaryRow| measure.of(row);
    let ratio = paired_ratio(&ours.repeats(value), &theirs.repeats(value))?;
    Some(Comparison {
        workload: case.workload.clone(),
        phase: case.phase.clone(),
        durability: case.durability,
        deployment: case.deployment,
        ours: labels::full_name(&ours.key),
        theirs: labels::full_name(&theirs.key),
        mode: mode_of(&ours.key).to_owned(),
        competitor: theirs.key.system.replace("-java", ""),
        is_vanilla,
        is_one_in_flight: case.is_one_in_flight,
        measure,
        ours_median: ours.spread(value)?.median,
        theirs_median: theirs.spread(value)?.median,
        verdict: Verdict::of(&ratio, measure.better()),
        ratio,
        caveats: [ours, theirs].into_iter().flat_map(caveats).collect(),
    })
}

/// Describes the flags that qualify a row's results, with the number of affected repeats if only some have the flag.
pub fn caveats(group: &RowGroup<'_>) -> Vec<String> {
    let (name, all) = (labels::system_name(&group.key.system), group.rows.len());
    let client = match group.key.system.as_str() {
        "walrus-kafka" => "librdkafka was the bottleneck, not the Walrus broker".to_owned(),
        "redis" | "valkey" | "nats" => format!("the benchmark's own {name} client was the bottleneck"),
        _ => format!("{name}'s client was the bottleneck"),
    };
    let describe = |(flag, words): (&str, String)| match group.rows.iter().filter(|row| row.has_flag(flag)).count() {
        0 => None,
        flagged if flagged == all => Some(words),
        flagged => Some(format!("{words} in {flagged} of {all} repeats")),
    };
    let flags = [
        ("client-bound", client),
        ("warm-up-cut", format!("{name}'s warm-up was cut short")),
        ("refused", format!("{name} rejected writes")),
    ];
    let fell_behind = (group.key.offered_per_s > 0 && !labels::takes_all(group))
        .then(|| format!("{name} could not sustain this rate, so its latency only reflects the length of the run"));
    flags.into_iter().filter_map(describe).chain(fell_behind).collect()
}

fn mode_of(key: &RowKey) -> &'static str {
    if labels::has_kafkas_client(key) {
        return KAFKAS_CLIENT;
    }
    let fits = |words: &[&str]| key.system == "walrus" && words.iter().all(|word| key.has(word));
    MODES.into_iter().find(|(_, words)| fits(words)).map_or("", |(mode, _)| mode)
}

/// Returns the row with the best median. Considers only default settings if `is_vanilla`, and otherwise all rows, since
/// the defaults may be the fastest. Skips rows with far fewer repeats than the others, which could not show a
/// difference.
fn best<'g, 'a: 'g>(
    rows: impl Iterator<Item = &'g &'g RowGroup<'a>>,
    measure: Measure,
    is_vanilla: bool,
) -> Option<&'g RowGroup<'a>> {
    let rows: Vec<&RowGroup<'_>> = rows.copied().filter(|g| !is_vanilla || g.key.has("vanilla")).collect();
    let min_repeats = labels::min_repeats(&rows);
    rows.into_iter()
        .filter(|g| g.rows.len() >= min_repeats)
        .filter_map(|g| Some((g, g.spread(|row| measure.of(row))?.median)))
        .max_by(|(_, a), (_, b)| match measure.better() {
            Better::Higher => a.total_cmp(b),
            Better::Lower => b.total_cmp(a),
        })
        .map(|(group, _)| group)
}
