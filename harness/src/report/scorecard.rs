//! The scorecard: one column per system and one line per measure, shared by the page, Markdown and the terminal.
//!
//! **Invariant:** no loss is left out. The lines come from the cases that ran: one for each measure that has a chart
//! and each client that the columns share, and one for each loss in the tables of CPU time and memory. [`MAIN`] only
//! chooses which come first.
//!
//! A line compares rows that were driven by the same client with the same settings. Only if the columns share no client
//! anywhere in the run does it fall back to different clients, and then it says so.
//!
//! In a run with a baseline or a control, those rows are the second column.

use std::collections::HashSet;

use walrus_drivers::Deployment;

use super::line::{self, Category, Line};
use super::survival;
use super::view::{self, View};
use crate::chart::Tone;
use crate::results::case::Kind;
use crate::results::csv::Twin;
use crate::results::measure::Measure;
use crate::results::verdict::Verdict;
use crate::results::{RowGroup, RowKey, labels};

/// More columns do not fit a phone.
const COLUMNS_MAX: usize = 4;
/// Up to this many lines, the overview has all of them.
const OVERVIEW_LINES: usize = 20;
/// The titles of the cases that can supply a line at a fixed rate, in order of preference.
const FIXED_RATE: &[&str] = &["Typical workload", "Frequent rollovers", "Fixed rate", "Typical on three nodes"];
/// The same for the typical workload at full speed.
const FULL_SPEED: &[&str] = &["Typical workload at full speed", "Typical on three nodes at full speed"];
/// The workload whose charted measures are main lines too.
const MAIN_WORKLOAD: &str = "typical-zones";
/// The README shows this many losses in speed.
const LOSSES_MAX: usize = 3;
/// The README's first lines. They are fixed, so that a line stays when Walrus loses it.
const HEADLINES: [&str; 6] = [
    "Burst writes",
    "Sustained writes",
    "Reads from the disk",
    "End-to-end p99 latency",
    "Peak memory",
    "Restart after a crash",
];

/// A line's label, the titles of the cases that can supply it, and the measure.
type Source = (&'static str, &'static [&'static str], Measure);

/// The lines that come first, and that the overview does not fold. Those of the crash tests follow them.
const MAIN: [Source; 12] = [
    ("Burst writes", &["Burst writes"], Measure::RecordsPerS),
    ("Sustained writes", &["Sustained writes"], Measure::RecordsPerS),
    ("Writes with an fsync each", &["Writes with an fsync each"], Measure::RecordsPerS),
    ("Typical workload at full speed", FULL_SPEED, Measure::RecordsPerS),
    ("Replicated burst", &["Replicated burst"], Measure::RecordsPerS),
    ("Reads from the page cache", &["Reads from the page cache"], Measure::RecordsPerS),
    ("Reads from the disk", &["Reads from the disk"], Measure::RecordsPerS),
    ("End-to-end p99 latency", FIXED_RATE, Measure::P99Us),
    ("Longest gap at full speed", &["Sustained writes"], Measure::GapMs),
    ("Broker CPU at a fixed rate", FIXED_RATE, Measure::ServerCores),
    ("Peak memory", FIXED_RATE, Measure::MemoryMb),
    ("Failover time", &["Failover"], Measure::GapMs),
];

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

impl Column {
    /// Returns true if this is the column of the system with this display name.
    pub fn is(&self, name: &str, deployment: Deployment) -> bool {
        name == self.name && deployment == self.deployment
    }

    fn holds(&self, key: &RowKey) -> bool {
        self.is(labels::column_name(key), key.deployment)
    }
}

impl Scorecard {
    /// Builds the scorecard: the main lines, the other losses, and then the rest.
    pub fn of(view: &View<'_>) -> Self {
        let mut card = Self::empty(view);
        for (label, titles, measure) in MAIN {
            let of_title = |title: &&str| {
                // The label would hide what else varies.
                let mut cases: Vec<&RowKey> =
                    view.cases.iter().filter(|key| labels::case_title(key) == *title).collect();
                // Prefer the fewest replicas, and then the highest rate at which no system is saturated.
                cases.sort_by_key(|key| {
                    let is_saturated = card.choose(view, key, measure).iter().flatten().any(|g| view.is_saturated(g));
                    (key.case.replicas, is_saturated, std::cmp::Reverse(key.case.rate_per_s))
                });
                cases.into_iter().find_map(|case| Line::of(view, &card.choose(view, case, measure), measure, label))
            };
            match titles.iter().find_map(of_title) {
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
        // A control counts its verdicts, and lines that appear only if they are worse would inflate the count.
        let adds_losses = view.twin != Some(Twin::Control);
        for case in &view.cases {
            let charted = Measure::all_of_case(case).count();
            for (index, measure) in Measure::with_costs(case).into_iter().enumerate() {
                for line in self.lines_of(view, case, measure) {
                    let is_new = self.lines.iter().all(|known| known.source != line.source);
                    if is_new && (index < charted || adds_losses && line.is_loss()) {
                        self.lines.push(Line { is_main: index < charted && case.workload == MAIN_WORKLOAD, ..line });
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
            let label = format!("{title} ({})", line::client_name(&model.key));
            Line::of(view, &chosen, measure, &label).filter(|_| filled(&chosen) > 1)
        });
        Line::of(view, &self.choose(view, case, measure), measure, &title).into_iter().chain(shared).collect()
    }

    /// Returns the lines of [`HEADLINES`] that the run has.
    pub fn headlines(&self) -> Vec<&Line> {
        HEADLINES.iter().filter_map(|label| self.compared().find(|line| line.label == *label)).collect()
    }

    /// Returns the largest losses in speed, at most one for each category, and then the largest in CPU time.
    pub fn largest_losses(&self) -> Vec<&Line> {
        let mut losses: Vec<&Line> = self.compared().filter(|line| line.is_loss() && !line.is_size()).collect();
        losses.sort_by(|a, b| b.factor().total_cmp(&a.factor()));
        let (in_cpu, in_speed): (Vec<&Line>, Vec<&Line>) = losses.into_iter().partition(|line| line.is_cost());
        let mut categories = HashSet::new();
        let in_speed = in_speed.into_iter().filter(|line| categories.insert(line.category().name()));
        in_speed.take(LOSSES_MAX).chain(in_cpu.first().copied()).collect()
    }

    /// Returns the lines in which the first two columns both ran.
    pub fn compared(&self) -> impl Iterator<Item = &Line> {
        self.lines.iter().filter(|line| matches!(line.cells[..], [Some(_), Some(_), ..]))
    }

    /// Returns the lines for the chart of the whole result and for the terminal, by category. Of a long run, these are
    /// the main lines, every line that is worse, and each workload's first main figure and largest loss. A run of one
    /// workload shows the main figure of every case. Peak memory hardly differs between cases, so it has no further
    /// lines unless they are losses.
    #[must_use]
    pub fn overview(&self) -> Self {
        let is_main_figure =
            |line: &&Line| line.source.as_ref().is_some_and(|(measure, rows)| *measure == Measure::of_case(&rows[0]));
        let has_one_workload = self.lines.iter().all(|line| line.workload() == self.lines[0].workload());
        let is_shown = |line: &&Line| {
            let of_workload = || self.lines.iter().filter(|other| other.workload() == line.workload());
            let chosen = [of_workload().find(is_main_figure), line::largest(of_workload().filter(|it| it.is_loss()))];
            self.lines.len() <= OVERVIEW_LINES
                || line.is_main
                || has_one_workload && is_main_figure(line)
                || line.verdict() == Some(Verdict::Worse)
                || chosen.into_iter().flatten().any(|chosen| chosen.source == line.source)
        };
        let repeats_memory = |line: &&Line| {
            matches!(line.source, Some((Measure::MemoryMb, _)))
                && !(line.is_main || line.is_loss() || is_main_figure(line))
        };
        let mut lines: Vec<Line> =
            self.lines.iter().filter(is_shown).filter(|line| !repeats_memory(line)).cloned().collect();
        lines.sort_by_key(Line::category);
        Self { lines, ..Self::with_columns(self.columns.clone()) }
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
        let cases = view.cases.iter().filter(|key| key.case.kind != Kind::Failover && key.case.kind.needs_warm_up());
        let of_case =
            |case| Line::of(view, &card.choose(view, case, measure(case)), measure(case), &labels::case_title(case));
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

    /// Returns the rows of a case that fill the most columns, preferably those of [`View::preferred_client`].
    fn choose<'v>(&self, view: &'v View<'_>, case: &RowKey, measure: Measure) -> Chosen<'v> {
        let like = |model: &RowGroup<'_>| self.best(view, case, measure, |key| view.is_like(&model.key, key));
        let options = view.systems(case).into_iter().map(|model| (model, like(model)));
        let preferred = view.preferred_client(case);
        let fullest = options.min_by_key(|(model, row)| (usize::MAX - filled(row), model.key.client != preferred));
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
            let own = groups.iter().copied().filter(|g| column.holds(&g.key));
            view::representative(own.filter(|g| accepts(&g.key)), measure)
        };
        self.columns.iter().map(best_of).collect()
    }

    /// Returns true if two columns were driven by the same client in any case.
    fn shares_a_client(&self, view: &View<'_>) -> bool {
        let column = |key: &RowKey| self.columns.iter().position(|column| column.holds(key));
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

    /// Names the main lines and the categories in which the first two columns were not compared. A run of other
    /// workloads was not meant to supply any main line, so it only names categories.
    pub fn not_compared(&self) -> Vec<String> {
        let is_absent =
            |category: &Category| !self.lines.iter().any(|line| line.has_values() && line.category() == *category);
        let mut categories: Vec<Category> = Category::ALL.into_iter().filter(is_absent).collect();

        let mut names: Vec<&str> = Vec::new();
        if self.lines.iter().any(|line| line.is_main) {
            names.extend_from_slice(&self.missing);
            names.extend(
                self.lines.iter().filter(|line| line.is_main && !line.has_values()).map(|line| line.label.as_str()),
            );
            // The main lines cover the earlier categories.
            categories.retain(|category| *category > Category::Failures);
        }

        let categories: Vec<&str> = categories.into_iter().map(Category::name).collect();
        [names, categories].concat().into_iter().map(|name| name.to_lowercase().replace("cpu", "CPU")).collect()
    }
}

/// Returns the systems of a deployment: Walrus, Kafka, RocksDB and external clusters, or all if that leaves nothing to
/// compare.
fn columns(view: &View<'_>, deployment: Deployment) -> Vec<Column> {
    let under_test = view.results.rows.iter().filter(|row| row.ceiling.is_none() && row.twin != Some(Twin::Baseline));
    let rows = under_test.map(|row| (row.system.as_str(), row.deployment));
    let all = rows.chain(view.results.survival.iter().map(|row| (row.system.as_str(), row.deployment)));
    let mut systems: Vec<&str> = all.filter(|one| one.1 == deployment).map(|one| one.0).collect();
    systems.sort_by_key(|system| labels::rank(system));
    systems.dedup_by_key(|system| labels::system_name(system));
    if systems.iter().filter(|system| view.is_main(system)).count() >= 2 {
        systems.retain(|system| view.is_main(system));
    }
    let column = |system| Column { name: labels::system_name(system).into(), tone: view.tone(system), deployment };
    let mut columns: Vec<Column> = systems.into_iter().map(column).collect();
    let mut keys = view.groups.iter().map(|group| &group.key);
    if let Some(twin) = keys.find(|key| key.deployment == deployment && key.twin.is_some()) {
        let column = Column { name: labels::column_name(twin).into(), tone: view.row_tone(twin), deployment };
        columns.insert(columns.len().min(1), column);
    }
    columns.truncate(COLUMNS_MAX);
    columns
}

fn filled(chosen: &Chosen<'_>) -> usize {
    chosen.iter().flatten().count()
}
