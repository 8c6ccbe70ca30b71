//! Which rows are compared with which: like with like, each competitor at its best.
//!
//! Rows meet in an *arena*: same workload, tier, deployment, load, offered rate, and the same
//! class of records in flight. In it each of our modes (`PUT`, `APPEND`, embedded) meets the best
//! row of each competitor, whichever client, backend or settings that is; and default settings
//! meet default settings. Driven by Kafka's client, our broker meets Kafka's alone, with the same
//! client and the same settings of it.

use serde::Serialize;
use walrus_drivers::{Deployment, Durability};

use crate::results::csv::{LoadMode, SummaryRow};
use crate::results::stats::{Better, Spread, Verdict, human, paired_ratio};
use crate::results::{Group, Results, RowKey, labels};

/// Ours against one competitor in one arena.
#[derive(Debug, Clone, Serialize)]
pub struct Comparison {
    /// Workload.
    pub workload: String,
    /// What tells works of one name apart: `warm` or `cold` for reads, the number of topics, the rate; else empty.
    pub phase: String,
    /// What an ack promises.
    #[serde(rename = "tier")]
    pub durability: Durability,
    /// In process or through a socket.
    pub deployment: Deployment,
    /// Our row.
    pub ours: String,
    /// The competitor's row.
    pub theirs: String,
    /// Name of one of [`MODES`], [`KAFKAS_CLIENT`] or empty (embedded).
    pub mode: String,
    /// The competitor: `kafka`, `rocksdb`, `upstream`.
    pub rival: String,
    /// Both with default settings?
    pub is_vanilla: bool,
    /// One record in flight a producer?
    pub is_one_in_flight: bool,
    /// Compared quantity.
    pub measure: Measure,
    /// Our median.
    pub ours_median: f64,
    /// Their median.
    pub theirs_median: f64,
    /// Ours ÷ theirs, repeat by repeat.
    pub ratio: Spread,
    /// What the repeats show.
    pub verdict: Verdict,
    /// What the ratio does not tell by itself: `Kafka's client was the limit`.
    pub caveats: Vec<String>,
}

/// A quantity that rows are compared by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Measure {
    /// Acknowledged (or read) records a second.
    RecordsPerS,
    /// 99th percentile of latency in µs.
    P99Us,
    /// Cores that the server keeps busy.
    ServerCores,
    /// Longest time in ms that a topic took no writes, after its leader was killed.
    GapMs,
}

impl Measure {
    /// What counts in a workload under this load.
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

    /// Its value in a row.
    pub fn of(self, row: &SummaryRow) -> Option<f64> {
        match self {
            Self::RecordsPerS => Some(row.records_per_s),
            Self::P99Us => row.p99_us,
            Self::ServerCores => row.server_cores(),
            Self::GapMs => row.mark_value("gap_ms"),
        }
    }

    /// Which way it is better.
    pub fn better(self) -> Better {
        match self {
            Self::RecordsPerS => Better::Higher,
            Self::P99Us | Self::ServerCores | Self::GapMs => Better::Lower,
        }
    }
}

/// What two rows must have in common to be compared.
#[derive(Debug, Clone, PartialEq)]
struct Arena {
    workload: String,
    phase: String,
    durability: Durability,
    deployment: Deployment,
    load: (u32, u32, u64, u64),
    cluster: (u32, u32),
    is_one_in_flight: bool,
    load_mode: LoadMode,
}

impl Arena {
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

/// The workloads whose comparisons stand in the table, in its order. Scaling and sizes are
/// curves, where a ratio at each point would say less: of them only the end of many topics is told.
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
/// Of everyday rates this one is told in the table.
const EVERYDAY_PER_S: u64 = 10_000;
/// Fewer topics than this are not many.
const MANY_TOPICS: u32 = 100;
/// Ways to write to Walrus, each of which meets the competitors on its own, with the words of their variants. The first that fits
/// counts: who waits for more copies, or loses Raft's leader as well, is not to be beaten by who does not.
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

/// The competitors among these rows, by name: both clients of Kafka are one.
fn rivals<'a>(rows: &[&'a Group<'a>]) -> Vec<&'a str> {
    let mut rivals: Vec<&Group<'_>> =
        rows.iter().copied().filter(|g| labels::is_system(g) && !labels::is_walrus(&g.key)).collect();
    rivals.sort_by_key(|g| (labels::rank(&g.key).0, labels::system_name(&g.key.system)));
    let mut names: Vec<&str> = rivals.iter().map(|g| labels::system_name(&g.key.system)).collect();
    names.dedup();
    names
}

/// What a system keeps of its throughput when the same records go to more topics.
#[derive(Debug, Clone)]
pub struct Kept {
    /// The row.
    pub row: String,
    /// In process or through a socket.
    pub deployment: Deployment,
    /// Fewer topics.
    pub few: u32,
    /// Records a second to them, median.
    pub few_median: f64,
    /// More topics.
    pub many: u32,
    /// Records a second to them, median.
    pub many_median: f64,
    /// More ÷ fewer, repeat by repeat.
    pub ratio: Spread,
}

/// The fewest topics that others are compared with: in a single one all producers meet.
const FEW_TOPICS: u32 = 10;

/// Each row of `scaling` at each number of topics, against itself at the fewest.
pub fn kept(groups: &[Group<'_>]) -> Vec<Kept> {
    let scaling: Vec<&Group<'_>> = groups
        .iter()
        .filter(|g| g.key.workload == SCALING && g.key.topics >= FEW_TOPICS && labels::is_system(g))
        .collect();
    let with_few = |many: &Group<'_>| {
        let same = scaling.iter().filter(|few| RowKey { topics: many.key.topics, ..few.key.clone() } == many.key);
        same.min_by_key(|few| few.key.topics).copied()
    };
    scaling.iter().filter_map(|many| kept_of(with_few(many)?, many)).collect()
}

fn kept_of(few: &Group<'_>, many: &Group<'_>) -> Option<Kept> {
    if few.key.topics == many.key.topics {
        return None;
    }
    let value = |row: &SummaryRow| Some(row.records_per_s);
    Some(Kept {
        row: labels::full_name(&many.key),
        deployment: many.key.deployment,
        few: few.key.topics,
        few_median: few.median_per_s(),
        many: many.key.topics,
        many_median: many.median_per_s(),
        ratio: paired_ratio(&many.repeats(value), &few.repeats(value))?,
    })
}

/// Every comparison of a run. Of writes that go on, the second half comes first: by then the page cache has taken what it can,
/// and that pace lasts.
pub fn of_run(results: &Results, groups: &[Group<'_>]) -> Vec<Comparison> {
    let with_half = |whole: Comparison| {
        let half = if whole.workload == "writes" { second_half(results, groups, &whole) } else { None };
        half.into_iter().chain([whole])
    };
    comparisons(groups).into_iter().flat_map(with_half).collect()
}

fn second_half(results: &Results, groups: &[Group<'_>], whole: &Comparison) -> Option<Comparison> {
    let row = |name: &str| {
        let same = |g: &&Group<'_>| g.key.workload == whole.workload && g.key.deployment == whole.deployment;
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

/// Every comparison that the groups allow.
pub fn comparisons(groups: &[Group<'_>]) -> Vec<Comparison> {
    let mut all = Vec::new();
    for workload in WORKLOADS {
        let in_table = |name: &str| name == workload || (workload == "read" && name.starts_with("read"));
        let of_workload: Vec<&Group<'_>> =
            groups.iter().filter(|g| in_table(&g.key.workload) && labels::is_system(g)).collect();
        let mut arenas: Vec<Arena> = Vec::new();
        for arena in of_workload.iter().map(|g| Arena::of(&g.key)) {
            if !arenas.contains(&arena) {
                arenas.push(arena);
            }
        }
        arenas.sort_by_key(|a| (a.deployment == Deployment::Embedded, a.is_one_in_flight));
        for arena in arenas.iter().filter(|arena| is_told(arena, &of_workload)) {
            let rows: Vec<&Group<'_>> = of_workload.iter().copied().filter(|g| Arena::of(&g.key) == *arena).collect();
            all.extend(in_arena(&rows, arena));
        }
    }
    all
}

/// Of the latency rates only the one next to half of Kafka's knee is told, of scaling only the most
/// topics that more than one system has; the charts have all.
fn is_told(arena: &Arena, groups: &[&Group<'_>]) -> bool {
    if arena.workload == SCALING {
        return many_topics(groups, arena.deployment) == Some(arena.load.1);
    }
    if arena.workload == EVERYDAY {
        return arena.load.3 == EVERYDAY_PER_S;
    }
    if arena.load_mode != LoadMode::Open || arena.workload != "latency" {
        return true;
    }
    let of_tier: Vec<&Group<'_>> = groups.iter().copied().filter(|g| g.key.durability == arena.durability).collect();
    labels::half_knee(&of_tier).is_none_or(|rate| rate == arena.load.3)
}

fn many_topics(groups: &[&Group<'_>], deployment: Deployment) -> Option<u32> {
    let of_a_rival = groups.iter().filter(|g| g.key.deployment == deployment && !labels::is_walrus(&g.key));
    of_a_rival.map(|g| g.key.topics).filter(|topics| *topics >= MANY_TOPICS).max()
}

/// What tells works of one name apart.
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

/// The number of topics in words.
pub fn topics(count: u32) -> String {
    format!("{count} topics")
}

fn in_arena(rows: &[&Group<'_>], arena: &Arena) -> Vec<Comparison> {
    let measure = Measure::of_work(&arena.workload, arena.load_mode);
    let mut all = Vec::new();
    for is_vanilla in [false, true] {
        for mode in ["put", "append", "direct", "all", "direct-all", "raft", KAFKAS_CLIENT, ""] {
            let is_ours = |g: &&&Group<'_>| labels::is_walrus(&g.key) && mode_of(&g.key) == mode;
            let Some(ours) = best(rows.iter().filter(is_ours), measure, is_vanilla) else {
                continue;
            };
            for rival in rivals(rows) {
                let is_theirs =
                    |g: &&&Group<'_>| labels::system_name(&g.key.system) == rival && may_meet(&ours.key, &g.key, arena);
                let Some(theirs) = best(rows.iter().filter(is_theirs), measure, is_vanilla) else {
                    continue;
                };
                // Where only default settings were run, they are the best ones too.
                let is_told = |c: &Comparison, all: &[Comparison]| {
                    all.iter().any(|old| (&old.ours, &old.theirs) == (&c.ours, &c.theirs))
                };
                let new = compare(ours, theirs, arena, measure, is_vanilla);
                all.extend(new.filter(|c| !is_told(c, &all)));
            }
        }
    }
    all
}

fn may_meet(ours: &RowKey, theirs: &RowKey, arena: &Arena) -> bool {
    let only_brokers_differ = theirs.system == "kafka" && theirs.variant == ours.variant;
    (only_brokers_differ || !labels::has_kafkas_client(ours)) && has_as_much_in_flight(theirs, arena)
}

/// A synced `Put` of `RocksDB` returns after its flush, so it has one record in flight in any window.
fn has_as_much_in_flight(key: &RowKey, arena: &Arena) -> bool {
    let waits_for_each = key.system == "rocksdb" && key.has("put") && arena.durability == Durability::Synced;
    arena.is_one_in_flight || !waits_for_each
}

fn compare(
    ours: &Group<'_>,
    theirs: &Group<'_>,
    arena: &Arena,
    measure: Measure,
    is_vanilla: bool,
) -> Option<Comparison> {
    let value = |row: &SummaryRow| measure.of(row);
    let ratio = paired_ratio(&ours.repeats(value), &theirs.repeats(value))?;
    Some(Comparison {
        workload: arena.workload.clone(),
        phase: arena.phase.clone(),
        durability: arena.durability,
        deployment: arena.deployment,
        ours: labels::full_name(&ours.key),
        theirs: labels::full_name(&theirs.key),
        mode: mode_of(&ours.key).to_owned(),
        rival: theirs.key.system.replace("-java", ""),
        is_vanilla,
        is_one_in_flight: arena.is_one_in_flight,
        measure,
        ours_median: ours.spread(value)?.median,
        theirs_median: theirs.spread(value)?.median,
        verdict: Verdict::of(&ratio, measure.better()),
        ratio,
        caveats: [ours, theirs].into_iter().flat_map(caveats).collect(),
    })
}

/// What the marks of a row say about its figures, in words, with the number of repeats if not all of them have the mark.
pub fn caveats(group: &Group<'_>) -> Vec<String> {
    let (name, all) = (labels::system_name(&group.key.system), group.rows.len());
    let client = match group.key.system.as_str() {
        "walrus-kafka" => "librdkafka was the limit, not Walrus's broker".to_owned(),
        "redis" | "valkey" | "nats" => format!("the benchmark's own client for {name} was the limit"),
        _ => format!("{name}'s client was the limit"),
    };
    let told = |(mark, words): (&str, String)| match group.rows.iter().filter(|row| row.has_mark(mark)).count() {
        0 => None,
        marked if marked == all => Some(words),
        marked => Some(format!("{words} in {marked} of {all} repeats")),
    };
    let marks = [
        ("client-bound", client),
        ("warm-up-cut", format!("{name}'s warm-up was cut short")),
        ("refused", format!("{name} refused writes")),
    ];
    let fell_behind = (group.key.offered_per_s > 0 && !labels::takes_all(group))
        .then(|| format!("{name} fell behind this rate, so that its latency tells how long the run was"));
    marks.into_iter().filter_map(told).chain(fell_behind).collect()
}

fn mode_of(key: &RowKey) -> &'static str {
    if labels::has_kafkas_client(key) {
        return KAFKAS_CLIENT;
    }
    let fits = |words: &[&str]| key.system == "walrus" && words.iter().all(|word| key.has(word));
    MODES.into_iter().find(|(_, words)| fits(words)).map_or("", |(mode, _)| mode)
}

/// The best row by median: among rows with default settings only, or among all, as default
/// settings may turn out to be the better ones. A row that was run far less often than others shows
/// no difference, so it counts only where there is no other.
fn best<'g, 'a: 'g>(
    rows: impl Iterator<Item = &'g &'g Group<'a>>,
    measure: Measure,
    is_vanilla: bool,
) -> Option<&'g Group<'a>> {
    let rows: Vec<&Group<'_>> = rows.copied().filter(|g| !is_vanilla || g.key.has("vanilla")).collect();
    let often = labels::often(&rows);
    rows.into_iter()
        .filter(|g| g.rows.len() >= often)
        .filter_map(|g| Some((g, g.spread(|row| measure.of(row))?.median)))
        .max_by(|(_, a), (_, b)| match measure.better() {
            Better::Higher => a.total_cmp(b),
            Better::Lower => b.total_cmp(a),
        })
        .map(|(group, _)| group)
}
