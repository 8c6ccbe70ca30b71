//! The scorecard: one column per system and one line per measure, shared by the page, Markdown and the terminal.
//!
//! A line compares rows that were driven by the same client with the same settings. Only if the columns share no client
//! anywhere in the run does it fall back to different clients, and then it has no ratio.

use walrus_drivers::Deployment;

use super::survival;
use super::view::{self, Client, View};
use crate::chart::Tone;
use crate::results::csv::LoadMode;
use crate::results::measure::{Caveat, Measure, Ratio, Reading};
use crate::results::stats::Better;
use crate::results::units::seconds;
use crate::results::{ALTERNATING, RowGroup, RowKey, ZSTD, labels};

/// More columns do not fit a phone.
const COLUMNS_MAX: usize = 4;
/// The workloads that can supply a line at a fixed rate, in order of preference.
const FIXED_RATE: &[&str] = &["typical", "latency", "everyday"];
const TLS: &[&str] = &["typical-tls"];
const TIERED: &[&str] = &["typical-tiered"];
const TRANSACTIONS: &[&str] = &["transactions"];
const COMPACTION: &[&str] = &["compaction"];
const QUIET_PARTITIONS: &[&str] = &["quiet-partitions"];
const CODECS: &[&str] = &["codecs"];
const QUEUE: &[&str] = &["queue"];
/// The default run leaves these workloads out, so the scorecard does not list their lines as missing.
const OPTIONAL: [&[&str]; 7] = [TLS, TIERED, TRANSACTIONS, COMPACTION, QUIET_PARTITIONS, CODECS, QUEUE];
/// The README's lines. They are fixed, so that a line stays when Walrus loses it. A test demands one that it loses.
const HEADLINES: [&str; 6] = [
    "Burst writes",
    "Sustained writes",
    "End-to-end p99 latency",
    "Peak memory",
    "Commit p99 latency, two ids",
    "Restart after a crash",
];

/// A line's label, the workloads that can supply it, the cases that qualify, and the measure.
type Source = (&'static str, &'static [&'static str], fn(&RowKey) -> bool, Measure);

const SOURCES: [Source; 41] = [
    ("Burst writes", &["writes-burst"], is_closed, Measure::RecordsPerS),
    ("Sustained writes", &["sustained"], is_closed, Measure::RecordsPerS),
    ("Typical workload", &["typical"], is_closed, Measure::RecordsPerS),
    ("Typical workload over TLS", TLS, is_closed, Measure::RecordsPerS),
    ("Replicated burst", &["cluster"], is_closed, Measure::RecordsPerS),
    ("Reads from the page cache", &["read"], |case| case.phase == "warm", Measure::RecordsPerS),
    ("End-to-end p99 latency", FIXED_RATE, |case| case.load_mode == LoadMode::Tail, Measure::P99Us),
    ("Longest gap at full speed", &["sustained"], is_closed, Measure::GapMs),
    ("Broker CPU", FIXED_RATE, |case| case.offered_per_s > 0, Measure::ServerCores),
    ("Broker CPU over TLS", TLS, is_closed, Measure::CpuPerMillion),
    ("Peak memory", FIXED_RATE, |case| case.offered_per_s > 0, Measure::MemoryMb),
    ("Failover time", &["failover"], |_| true, Measure::GapMs),
    ("Catching up from the bucket", TIERED, |_| true, Measure::DrainPerS),
    ("p99 latency beside catching up", TIERED, |_| true, Measure::P99Us),
    ("Transactions", TRANSACTIONS, |case| case.phase.is_empty(), Measure::CommitsPerS),
    ("Transactions, two ids each", TRANSACTIONS, |case| case.phase == ALTERNATING, Measure::CommitsPerS),
    ("Commit p99 latency, two ids", TRANSACTIONS, |case| case.phase == ALTERNATING, Measure::P99Us),
    ("Compaction speed", COMPACTION, |case| case.phase.is_empty(), Measure::CompactedMbPerS),
    ("Compaction per broker CPU", COMPACTION, |case| case.phase.is_empty(), Measure::CompactedMbPerCpuS),
    ("Memory added by compaction", COMPACTION, |case| case.phase.is_empty(), Measure::AddedMemoryMb),
    ("Compaction speed, zstd", COMPACTION, |case| case.phase == ZSTD, Measure::CompactedMbPerS),
    ("Compaction per broker CPU, zstd", COMPACTION, |case| case.phase == ZSTD, Measure::CompactedMbPerCpuS),
    ("Size after compaction, zstd", COMPACTION, |case| case.phase == ZSTD, Measure::SizeAfterMb),
    ("Quiet partitions, CPU", QUIET_PARTITIONS, |_| true, Measure::CpuPerMillion),
    ("Quiet partitions, p99", QUIET_PARTITIONS, |_| true, Measure::P99Us),
    ("Writes with gzip", CODECS, |case| case.phase == "gzip", Measure::UncompressedMbPerS),
    ("Broker CPU with gzip", CODECS, |case| case.phase == "gzip", Measure::CpuPerMillion),
    ("Writes with snappy", CODECS, |case| case.phase == "snappy", Measure::UncompressedMbPerS),
    ("Broker CPU with snappy", CODECS, |case| case.phase == "snappy", Measure::CpuPerMillion),
    ("Writes with lz4", CODECS, |case| case.phase == "lz4", Measure::UncompressedMbPerS),
    ("Broker CPU with lz4", CODECS, |case| case.phase == "lz4", Measure::CpuPerMillion),
    ("Writes with zstd", CODECS, |case| case.phase == "zstd", Measure::UncompressedMbPerS),
    ("Broker CPU with zstd", CODECS, |case| case.phase == "zstd", Measure::CpuPerMillion),
    ("Queue, 1 worker, polls of 500", QUEUE, is_queue::<1, 500>, Measure::RecordsPerS),
    ("Queue per broker CPU, 1 worker, polls of 500", QUEUE, is_queue::<1, 500>, Measure::RecordsPerCpuS),
    ("Queue, 100 workers, polls of 500", QUEUE, is_queue::<100, 500>, Measure::RecordsPerS),
    ("Queue per broker CPU, 100 workers, polls of 500", QUEUE, is_queue::<100, 500>, Measure::RecordsPerCpuS),
    ("Queue, 1 worker, polls of 1", QUEUE, is_queue::<1, 1>, Measure::RecordsPerS),
    ("Queue per broker CPU, 1 worker, polls of 1", QUEUE, is_queue::<1, 1>, Measure::RecordsPerCpuS),
    ("Queue, 100 workers, polls of 1", QUEUE, is_queue::<100, 1>, Measure::RecordsPerS),
    ("Queue per broker CPU, 100 workers, polls of 1", QUEUE, is_queue::<100, 1>, Measure::RecordsPerCpuS),
];

fn is_closed(case: &RowKey) -> bool {
    case.load_mode == LoadMode::Closed
}

fn is_queue<const WORKERS: u64, const POLL_RECORDS: u64>(case: &RowKey) -> bool {
    case.queue == Some((WORKERS, POLL_RECORDS))
}

/// A table of values with a bar for each.
#[derive(Debug, Clone)]
pub struct Scorecard {
    pub columns: Vec<Column>,
    pub lines: Vec<Line>,
    /// The labels of the lines that this run cannot supply.
    pub missing: Vec<&'static str>,
}

/// A system.
#[derive(Debug, Clone)]
pub struct Column {
    pub name: String,
    pub tone: Tone,
    deployment: Deployment,
}

/// One measure under one load.
#[derive(Debug, Clone)]
pub struct Line {
    pub label: String,
    /// The conditions: client, load and repeats.
    pub about: String,
    pub better: Better,
    /// One cell for each column. `None` if the system did not run.
    pub cells: Vec<Option<Reading>>,
}

impl Column {
    pub fn holds(&self, system: &str, deployment: Deployment) -> bool {
        labels::system_name(system) == self.name && deployment == self.deployment
    }
}

impl Line {
    /// Returns the first column ÷ the second.
    pub fn ratio(&self) -> Option<Ratio> {
        Ratio::of(self.cells.first()?.as_ref()?, self.cells.get(1)?.as_ref()?, self.better)
    }

    /// Returns the length of a cell's bar, from 0 to 1.
    pub fn share(&self, cell: &Reading) -> f64 {
        let most = self.cells.iter().flatten().map(|cell| cell.spread.median).fold(f64::MIN_POSITIVE, f64::max);
        cell.spread.median / most
    }
}

impl Scorecard {
    /// Builds the scorecard of the overview.
    pub fn of(view: &View<'_>) -> Self {
        let mut card = Self::empty(view);
        for (label, workloads, qualifies, measure) in SOURCES {
            let of_workload = |workload: &&str| {
                let mut cases: Vec<&RowKey> =
                    view.cases.iter().filter(|case| case.workload == *workload && qualifies(case)).collect();
                // Prefer the fewest replicas, and then the highest rate at which no system is saturated.
                cases.sort_by_key(|case| {
                    let is_saturated = card.choose(view, case, measure).iter().flatten().any(|g| view.is_saturated(g));
                    (case.replicas, is_saturated, std::cmp::Reverse(case.offered_per_s))
                });
                cases.into_iter().find_map(|case| card.line(view, case, measure, label))
            };
            match workloads.iter().find_map(of_workload) {
                Some(line) => card.lines.push(line),
                None if OPTIONAL.contains(&workloads) => {}
                None => card.missing.push(label),
            }
        }
        for (label, line) in survival::lines(&view.results.survival, &card.columns) {
            if line.cells.iter().any(Option::is_some) { card.lines.push(line) } else { card.missing.push(label) }
        }
        card
    }

    /// Returns the lines that the README shows.
    #[must_use]
    pub fn headlines(mut self) -> Self {
        self.lines.retain(|line| HEADLINES.contains(&line.label.as_str()));
        self
    }

    /// Returns the main lines and the lines of the optional workloads, so that the overview can stay short. If a run
    /// has only optional workloads, those are its main lines.
    pub fn split(&self) -> (Self, Self) {
        let is_optional = |line: &Line| {
            SOURCES.iter().any(|(label, workloads, ..)| *label == line.label && OPTIONAL.contains(workloads))
        };
        let has_main = !self.lines.iter().all(is_optional);
        let (optional, main) = self.lines.iter().cloned().partition(|line| has_main && is_optional(line));
        let card = |lines| Self { columns: self.columns.clone(), lines, missing: Vec::new() };
        (card(main), card(optional))
    }

    /// Builds a table of one kind of measure, with a line for each case.
    pub fn of_all_cases(view: &View<'_>, measure: fn(&RowKey) -> Measure) -> Self {
        let mut card = Self::empty(view);
        let cases = view.cases.iter().filter(|case| !case.workload.starts_with("failover"));
        card.lines = cases.filter_map(|case| card.line(view, case, measure(case), "")).collect();
        card
    }

    /// Chooses the columns: Walrus, Kafka and external clusters, or other systems if that leaves nothing to compare.
    fn empty(view: &View<'_>) -> Self {
        let rows = view.results.rows.iter().map(|row| (row.system.as_str(), row.deployment));
        let mut all: Vec<_> =
            rows.chain(view.results.survival.iter().map(|row| (row.system.as_str(), row.deployment))).collect();
        all.retain(|(system, _)| labels::is_system(system));
        all.sort_by_key(|(system, _)| labels::rank(system));
        let [networked, embedded] = [Deployment::Networked, Deployment::Embedded].map(|deployment| {
            let mut systems: Vec<&str> = all.iter().filter(|one| one.1 == deployment).map(|one| one.0).collect();
            systems.dedup_by_key(|system| labels::system_name(system));
            if systems.iter().filter(|system| view.is_main(system)).count() >= 2 {
                systems.retain(|system| view.is_main(system));
            }
            let column =
                |system| Column { name: labels::system_name(system).into(), tone: view.tone(system), deployment };
            systems.into_iter().take(COLUMNS_MAX).map(column).collect::<Vec<_>>()
        });
        let columns = if networked.len() >= embedded.len().min(2) { networked } else { embedded };
        Self { columns, lines: Vec::new(), missing: Vec::new() }
    }

    /// Returns the row that each column contributes to a case.
    fn choose<'v>(&self, view: &'v View<'_>, case: &RowKey, measure: Measure) -> Vec<Option<&'v RowGroup<'v>>> {
        let (groups, any) = (view.systems(case), |_: &RowKey| true);
        let best = |accepts: &dyn Fn(&RowKey) -> bool| -> Vec<Option<&RowGroup<'_>>> {
            let best_of = |column: &Column| {
                // Walrus shows its slowest failover and every other system its fastest.
                let is_ours = case.workload.starts_with("failover") && column.name == "Walrus";
                let sign = if (measure.better() == Better::Higher) == is_ours { -1.0 } else { 1.0 };
                let score = |g: &RowGroup<'_>| {
                    let spread = g.spread(|row| measure.of(row).filter(|_| row.is_valid()));
                    spread.map_or(f64::MIN, |spread| sign * spread.median)
                };
                let own = groups.iter().copied().filter(|g| column.holds(&g.key.system, g.key.deployment));
                own.filter(|g| accepts(&g.key)).max_by(|a, b| score(a).total_cmp(&score(b)))
            };
            self.columns.iter().map(best_of).collect()
        };
        let filled = |row: &[Option<&RowGroup<'_>>]| row.iter().flatten().count();
        let options = groups.iter().map(|model| (model, best(&|key| view.is_like(&model.key, key))));
        let like =
            options.min_by_key(|(model, row)| (usize::MAX - filled(row), view.client(&model.key) != Client::Light));
        match like {
            Some((_, row)) if filled(&row) >= self.columns.len().min(2) => row,
            _ if self.shares_a_client(view) && filled(&best(&any)) > 1 => vec![None; self.columns.len()],
            _ => best(&any),
        }
    }

    /// Returns true if two columns were driven by the same client in any case.
    fn shares_a_client(&self, view: &View<'_>) -> bool {
        let column = |key: &RowKey| self.columns.iter().position(|column| column.holds(&key.system, key.deployment));
        view.cases.iter().any(|case| {
            let groups = view.systems(case);
            let keys = || groups.iter().map(|group| &group.key).filter(|key| column(key).is_some());
            keys().any(|a| keys().any(|b| column(a) != column(b) && view.is_like(a, b)))
        })
    }

    /// Builds a line. An empty `label` stands for the name of the case.
    fn line(&self, view: &View<'_>, case: &RowKey, measure: Measure, label: &str) -> Option<Line> {
        let chosen = self.choose(view, case, measure);
        let groups: Vec<&RowGroup<'_>> = chosen.iter().flatten().copied().collect();
        let first = groups.first()?;
        let is_like = groups.iter().all(|group| view.is_like(&first.key, &group.key));
        let read = |group: &RowGroup<'_>| {
            let mut reading = view.read(group, measure)?;
            if !is_like {
                reading.caveats.push(Caveat::OTHER_CLIENT);
            }
            Some(reading)
        };
        let cells: Vec<Option<Reading>> = chosen.iter().map(|group| read((*group)?)).collect();
        let length = first.spread(|row| Some(row.duration_s)).map(|length| seconds(length.median.round()));
        let about = [
            (!label.is_empty() && case.workload == "typical" && case.offered_per_s > 0).then(|| case.workload.clone()),
            is_like.then(|| view.client(&first.key).name().to_owned()),
            Some(labels::conditions(case).collect::<Vec<_>>().join(", ")).filter(|words| !words.is_empty()),
            length.filter(|_| {
                let shows_length = matches!(measure, Measure::RecordsPerS | Measure::UncompressedMbPerS);
                !shows_length && case.workload != "compaction" && first.rows[0].duration_s >= 1.0
            }),
            Some(view::repeats(&groups)),
        ];
        cells.iter().any(Option::is_some).then(|| Line {
            label: if label.is_empty() { labels::case_title(case) } else { label.to_owned() },
            about: about.into_iter().flatten().collect::<Vec<_>>().join(", "),
            better: measure.better(),
            cells,
        })
    }

    /// Returns the heading of the ratio column, or `None` if there is only one system.
    pub fn ratio_name(&self) -> Option<String> {
        Some(format!("{} ÷ {}", self.columns.first()?.name, self.columns.get(1)?.name))
    }

    /// Returns the title of the report.
    pub fn title(&self) -> String {
        let names: Vec<&str> = self.columns.iter().map(|column| column.name.as_str()).collect();
        if names.len() > 1 { names.join(" vs ") } else { format!("{} benchmark", names.first().unwrap_or(&"Walrus")) }
    }

    /// Counts the wins and losses of the first column in one sentence. Returns `None` if no line has a verdict.
    pub fn tally(&self) -> Option<String> {
        let standings: Vec<&str> = self.lines.iter().filter_map(Line::ratio).map(|ratio| ratio.standing).collect();
        let [better, worse, similar] =
            ["better", "worse", "similar"].map(|word| standings.iter().filter(|standing| **standing == word).count());
        let verdicts = better + worse + similar;
        let rest = match self.lines.len() - verdicts {
            0 => String::new(),
            rest => format!(", with no verdict in {rest}"),
        };
        (verdicts > 0).then(|| {
            let (name, better) = (&self.columns[0].name, labels::count(better, "row"));
            let similar = if similar == 0 { String::new() } else { format!(", similar in {similar}") };
            format!("{name} is better in {better}{similar} and worse in {worse}{rest}.")
        })
    }

    /// Names the lines that this run cannot supply.
    pub fn not_measured(&self) -> Option<String> {
        (!self.missing.is_empty()).then(|| {
            format!("Not compared in this run: {}.", self.missing.join("; ").to_lowercase().replace("cpu", "CPU"))
        })
    }
}
