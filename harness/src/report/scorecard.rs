//! The scorecard: one column per system and one line per measure, shared by the page, Markdown and the terminal.
//!
//! **Invariant:** no loss is left out. The lines come from the cases that ran: one for each measure that has a chart
//! and each client that the columns share, and one for each loss in the tables of CPU time and memory. [`MAIN`] only
//! chooses which come first.
//!
//! A line compares rows that were driven by the same client with the same settings. Only if the columns share no client
//! anywhere in the run does it fall back to different clients, and then it has no ratio.

use walrus_drivers::Deployment;

use super::survival;
use super::view::{self, Client, View};
use crate::chart::Tone;
use crate::results::csv::LoadMode;
use crate::results::measure::{Caveat, Measure, Reading};
use crate::results::stats::Better;
use crate::results::units::seconds;
use crate::results::verdict::{Ratio, Standing};
use crate::results::{RowGroup, RowKey, labels};

/// More columns do not fit a phone.
const COLUMNS_MAX: usize = 4;
/// The workloads that can supply a line at a fixed rate, in order of preference.
const FIXED_RATE: &[&str] = &["typical", "latency", "everyday"];
/// The README's lines. They are fixed, so that a line stays when Walrus loses it. The worst loss follows them.
const HEADLINES: [&str; 6] = [
    "Burst writes",
    "Sustained writes",
    "Reads from the disk",
    "End-to-end p99 latency",
    "Peak memory",
    "Restart after a crash",
];

/// A line's label, the workloads that can supply it, the cases that qualify, and the measure.
type Source = (&'static str, &'static [&'static str], fn(&RowKey) -> bool, Measure);

/// The lines that come first, and that the overview does not fold. Those of the crash tests follow them.
const MAIN: [Source; 11] = [
    ("Burst writes", &["writes-burst"], is_closed, Measure::RecordsPerS),
    ("Sustained writes", &["sustained"], is_closed, Measure::RecordsPerS),
    ("Typical workload", &["typical"], is_closed, Measure::RecordsPerS),
    ("Replicated burst", &["cluster"], is_closed, Measure::RecordsPerS),
    ("Reads from the page cache", &["read"], |case| case.phase == "warm", Measure::RecordsPerS),
    ("Reads from the disk", &["read"], |case| case.phase == "cold", Measure::RecordsPerS),
    ("End-to-end p99 latency", FIXED_RATE, |case| case.load_mode == LoadMode::Tail, Measure::P99Us),
    ("Longest gap at full speed", &["sustained"], is_closed, Measure::GapMs),
    ("Broker CPU", FIXED_RATE, |case| case.offered_per_s > 0, Measure::ServerCores),
    ("Peak memory", FIXED_RATE, |case| case.offered_per_s > 0, Measure::MemoryMb),
    ("Failover time", &["failover"], |_| true, Measure::GapMs),
];

fn is_closed(case: &RowKey) -> bool {
    case.load_mode == LoadMode::Closed
}

/// The row that each column contributes to a line.
type Chosen<'v> = Vec<Option<&'v RowGroup<'v>>>;

/// A table of values with a bar for each.
#[derive(Debug, Clone)]
pub struct Scorecard {
    pub columns: Vec<Column>,
    pub lines: Vec<Line>,
    /// The labels of the main lines that this run cannot supply.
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
    /// The measure and the rows that the cells come from. `None` for the crash tests.
    source: Option<(Measure, Vec<RowKey>)>,
    is_main: bool,
}

impl Column {
    pub fn holds(&self, system: &str, deployment: Deployment) -> bool {
        labels::system_name(system) == self.name && deployment == self.deployment
    }
}

impl Line {
    /// Creates a line of the crash tests, in which lower is better.
    pub fn of_crashes(label: &str, about: &str, cells: Vec<Option<Reading>>) -> Self {
        Self { label: label.into(), about: about.into(), better: Better::Lower, cells, source: None, is_main: true }
    }

    /// Returns true if the first column is worse than the second.
    pub fn is_loss(&self) -> bool {
        self.ratio().is_some_and(|ratio| ratio.standing == Standing::Worse)
    }

    /// Returns the factor between the first two columns, which is at least 1 whichever is ahead.
    fn difference(&self) -> f64 {
        let medians = self.cells.iter().take(2).flatten().map(|cell| cell.spread.median);
        medians.clone().fold(0.0, f64::max) / medians.fold(f64::INFINITY, f64::min)
    }

    fn workload(&self) -> &str {
        self.source.as_ref().map_or(crate::results::survival::NAME, |(_, rows)| &rows[0].workload)
    }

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
    /// Builds the scorecard: the main lines, the other losses, and then the rest.
    pub fn of(view: &View<'_>) -> Self {
        let mut card = Self::empty(view);
        for (label, workloads, qualifies, measure) in MAIN {
            let of_workload = |workload: &&str| {
                let mut cases: Vec<&RowKey> =
                    view.cases.iter().filter(|case| case.workload == *workload && qualifies(case)).collect();
                // Prefer the fewest replicas, and then the highest rate at which no system is saturated.
                cases.sort_by_key(|case| {
                    let is_saturated = card.choose(view, case, measure).iter().flatten().any(|g| view.is_saturated(g));
                    (case.replicas, is_saturated, std::cmp::Reverse(case.offered_per_s))
                });
                cases.into_iter().find_map(|case| line(view, &card.choose(view, case, measure), measure, label))
            };
            match workloads.iter().find_map(of_workload) {
                Some(line) => card.lines.push(Line { is_main: true, ..line }),
                None => card.missing.push(label),
            }
        }
        for (label, line) in survival::lines(&view.results.survival, &card.columns) {
            if line.cells.iter().any(Option::is_some) { card.lines.push(line) } else { card.missing.push(label) }
        }
        card.add_all_cases(view);
        card
    }

    /// Builds the comparisons of the embedded systems. It has no lines if they are the columns of [`Scorecard::of`].
    pub fn of_embedded(view: &View<'_>) -> Self {
        let mut card = Self::with_columns(columns(view, Deployment::Embedded));
        if Self::empty(view).columns.iter().all(|column| column.deployment != Deployment::Embedded) {
            card.add_all_cases(view);
            card.lines.retain(|line| line.cells.iter().flatten().count() > 1);
        }
        card
    }

    /// Adds every comparison of the run that has no line yet.
    fn add_all_cases(&mut self, view: &View<'_>) {
        for case in &view.cases {
            let mut measures: Vec<Measure> = Measure::all_of_case(case).collect();
            let charted = measures.len();
            if !measures.iter().any(|measure| measure.is_cpu()) {
                measures.push(Measure::cpu(case));
            }
            measures.push(Measure::MemoryMb);
            for (index, measure) in measures.into_iter().enumerate() {
                for line in self.lines_of(view, case, measure) {
                    let is_new = self.lines.iter().all(|known| known.source != line.source);
                    if is_new && (index < charted || line.is_loss()) {
                        self.lines.push(line);
                    }
                }
            }
        }
        self.lines.sort_by_key(|line| (!line.is_main, !line.is_main && !line.is_loss()));
    }

    /// Returns the preferred line of a case, and one for each client and settings that two columns share. Some of them
    /// may have the same source.
    fn lines_of(&self, view: &View<'_>, case: &RowKey, measure: Measure) -> Vec<Line> {
        let title = view::title(case, measure);
        let shared = view.systems(case).into_iter().filter_map(|model| {
            let chosen = self.best(view, case, measure, |key| view.is_like(&model.key, key));
            let label = format!("{title} ({})", view.client(&model.key).name());
            line(view, &chosen, measure, &label).filter(|_| filled(&chosen) > 1)
        });
        line(view, &self.choose(view, case, measure), measure, &title).into_iter().chain(shared).collect()
    }

    /// Returns the lines that the README shows. The label of the worst loss says that it is.
    #[must_use]
    pub fn headlines(mut self) -> Self {
        let losses = self.lines.iter().filter(|line| line.is_loss());
        let worst = losses.max_by(|a, b| a.difference().total_cmp(&b.difference())).cloned();
        let find = |label: &&str| self.lines.iter().find(|line| line.label == *label).cloned();
        self.lines = HEADLINES.iter().filter_map(find).collect();
        if let Some(worst) = worst {
            self.lines.retain(|line| (&line.label, &line.source) != (&worst.label, &worst.source));
            self.lines.push(Line { label: format!("{} (the worst loss)", worst.label), ..worst });
        }
        self
    }

    /// Returns the main lines and the others, so that the overview can stay short. If a run has no main line, the
    /// others take their place.
    pub fn split(&self) -> (Self, Self) {
        let has_main = self.lines.iter().any(|line| line.is_main);
        let (main, others) = self.lines.iter().cloned().partition(|line| line.is_main || !has_main);
        let card = |lines| Self { lines, ..Self::with_columns(self.columns.clone()) };
        (card(main), card(others))
    }

    /// Builds a table of one kind of measure, with a line for each case.
    pub fn of_all_cases(view: &View<'_>, measure: fn(&RowKey) -> Measure) -> Self {
        let mut card = Self::empty(view);
        let cases = view.cases.iter().filter(|case| !case.workload.starts_with("failover"));
        let of_case =
            |case| line(view, &card.choose(view, case, measure(case)), measure(case), &labels::case_title(case));
        card.lines = cases.filter_map(of_case).collect();
        card
    }

    /// Chooses the columns: the brokers, or the embedded systems if that leaves nothing to compare.
    fn empty(view: &View<'_>) -> Self {
        let networked = columns(view, Deployment::Networked);
        let embedded = columns(view, Deployment::Embedded);
        Self::with_columns(if networked.len() >= embedded.len().min(2) { networked } else { embedded })
    }

    fn with_columns(columns: Vec<Column>) -> Self {
        Self { columns, lines: Vec::new(), missing: Vec::new() }
    }

    /// Returns the rows of a case that fill the most columns, preferably those of the light client.
    fn choose<'v>(&self, view: &'v View<'_>, case: &RowKey, measure: Measure) -> Chosen<'v> {
        let like = |model: &RowGroup<'_>| self.best(view, case, measure, |key| view.is_like(&model.key, key));
        let options = view.systems(case).into_iter().map(|model| (model, like(model)));
        let fullest =
            options.min_by_key(|(model, row)| (usize::MAX - filled(row), view.client(&model.key) != Client::Light));
        let any = self.best(view, case, measure, |_| true);
        match fullest {
            Some((_, row)) if filled(&row) >= self.columns.len().min(2) => row,
            _ if filled(&any) > 1 && self.shares_a_client(view) => vec![None; self.columns.len()],
            _ => any,
        }
    }

    /// Returns each column's [`view::representative`] among the rows of a case that `accepts` selects.
    fn best<'v>(
        &self,
        view: &'v View<'_>,
        case: &RowKey,
        measure: Measure,
        accepts: impl Fn(&RowKey) -> bool,
    ) -> Chosen<'v> {
        let groups = view.systems(case);
        let best_of = |column: &Column| {
            let own = groups.iter().copied().filter(|g| column.holds(&g.key.system, g.key.deployment));
            view::representative(own.filter(|g| accepts(&g.key)), measure)
        };
        self.columns.iter().map(best_of).collect()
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

    /// Returns the heading of the ratio column, or `None` if there is only one system.
    pub fn ratio_name(&self) -> Option<String> {
        Some(format!("{} ÷ {}", self.columns.first()?.name, self.columns.get(1)?.name))
    }

    /// Returns the title of the report.
    pub fn title(&self) -> String {
        let names: Vec<&str> = self.columns.iter().map(|column| column.name.as_str()).collect();
        if names.len() > 1 { names.join(" vs ") } else { format!("{} benchmark", names.first().unwrap_or(&"Walrus")) }
    }

    /// Counts the first column's wins and losses by workload, so that one with many lines does not weigh more. A single
    /// lost line makes a workload a loss. Returns `None` if no line has a verdict.
    pub fn tally(&self) -> Option<String> {
        let mut workloads: Vec<&str> = self.lines.iter().map(Line::workload).collect();
        workloads.sort_unstable();
        workloads.dedup();
        let total = workloads.len();
        let [worse, better, similar] = [Standing::Worse, Standing::Better, Standing::Similar].map(|standing| {
            let has_standing = |workload: &mut &str| {
                let lines = self.lines.iter().filter(|line| line.workload() == *workload);
                lines.filter_map(Line::ratio).any(|ratio| ratio.standing == standing)
            };
            workloads.extract_if(.., has_standing).collect::<Vec<_>>()
        });
        if workloads.len() == total {
            return None;
        }
        let mut text =
            format!("Of {}, {} is better in {}", labels::count(total, "workload"), self.columns[0].name, better.len());
        if !similar.is_empty() {
            text += &format!(", similar in {}", similar.len());
        }
        text += &match worse.len() {
            0 => " and worse in 0".to_owned(),
            count => format!(" and at least partly worse in {count} ({})", worse.join(", ")),
        };
        if !workloads.is_empty() {
            text += &format!(", with no verdict in {}", workloads.len());
        }
        Some(text + ".")
    }

    /// Names the lines that this run cannot supply.
    pub fn not_measured(&self) -> Option<String> {
        (!self.missing.is_empty()).then(|| {
            format!("Not compared in this run: {}.", self.missing.join("; ").to_lowercase().replace("cpu", "CPU"))
        })
    }
}

/// Returns the systems of a deployment: Walrus, Kafka, RocksDB and external clusters, or all if that leaves nothing to
/// compare.
fn columns(view: &View<'_>, deployment: Deployment) -> Vec<Column> {
    let rows = view.results.rows.iter().map(|row| (row.system.as_str(), row.deployment));
    let all = rows.chain(view.results.survival.iter().map(|row| (row.system.as_str(), row.deployment)));
    let mut systems: Vec<&str> =
        all.filter(|one| one.1 == deployment && labels::is_system(one.0)).map(|one| one.0).collect();
    systems.sort_by_key(|system| labels::rank(system));
    systems.dedup_by_key(|system| labels::system_name(system));
    if systems.iter().filter(|system| view.is_main(system)).count() >= 2 {
        systems.retain(|system| view.is_main(system));
    }
    let column = |system| Column { name: labels::system_name(system).into(), tone: view.tone(system), deployment };
    systems.into_iter().take(COLUMNS_MAX).map(column).collect()
}

fn filled(chosen: &Chosen<'_>) -> usize {
    chosen.iter().flatten().count()
}

/// Builds a line. Returns `None` if no row has the measure.
fn line(view: &View<'_>, chosen: &Chosen<'_>, measure: Measure, label: &str) -> Option<Line> {
    let groups: Vec<&RowGroup<'_>> = chosen.iter().flatten().copied().collect();
    let first = groups.first()?;
    let case = first.key.case();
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
    let conditions: Vec<String> = labels::conditions(&case).filter(|words| !label.contains(words)).collect();
    let about = [
        (case.workload == "typical" && !label.starts_with(&labels::case_title(&case))).then(|| case.workload.clone()),
        is_like.then(|| view.client(&first.key).name().to_owned()),
        Some(conditions.join(", ")).filter(|words| !words.is_empty()),
        length.filter(|_| {
            let shows_length = matches!(measure, Measure::RecordsPerS | Measure::UncompressedMbPerS);
            !shows_length && case.workload != "compaction" && first.rows[0].duration_s >= 1.0
        }),
        Some(view::repeats(&groups)),
    ];
    cells.iter().any(Option::is_some).then(|| Line {
        label: label.to_owned(),
        about: about.into_iter().flatten().collect::<Vec<_>>().join(", "),
        better: measure.better(),
        cells,
        source: Some((measure, groups.iter().map(|group| group.key.clone()).collect())),
        is_main: false,
    })
}
