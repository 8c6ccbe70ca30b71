//! A line of the scorecard: one measure under one load, with a value for each system and the ratio of the first two.

use walrus_drivers::Client;

use super::view::{self, View};
use crate::results::case::Kind;
use crate::results::measure::{Measure, Reading};
use crate::results::stats::Better;
use crate::results::verdict::{Ratio, Verdict};
use crate::results::{RowGroup, RowKey, labels};

/// What a line is about, in the order of the overview.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Category {
    Writes,
    Reads,
    Latency,
    Cost,
    Failures,
    Transactions,
    Queues,
    Compaction,
}

impl Category {
    pub const ALL: [Self; 8] = [
        Self::Writes,
        Self::Reads,
        Self::Latency,
        Self::Cost,
        Self::Failures,
        Self::Transactions,
        Self::Queues,
        Self::Compaction,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Writes => "Writes",
            Self::Reads => "Reads",
            Self::Latency => "Latency",
            Self::Cost => "Cost",
            Self::Failures => "Failures",
            Self::Transactions => "Transactions",
            Self::Queues => "Queues",
            Self::Compaction => "Compaction",
        }
    }
}

/// One measure under one load.
#[derive(Debug, Clone)]
pub struct Line {
    pub label: String,
    /// The conditions: client, cluster, load, length and rounds.
    pub about: String,
    /// The client that drove all systems, or nothing if they differ.
    pub client: String,
    /// The nodes, the replicas and the length of a round. It is shown wherever the values are.
    pub extent: String,
    /// What differs between the systems, such as a guarantee. It is shown wherever the label is, and may be empty.
    pub note: String,
    pub better: Better,
    /// One cell for each column. `None` if the system did not run.
    pub cells: Vec<Option<Reading>>,
    /// The first column ÷ the second. `None` if one of them did not run, or if [`view::ratio`] has none.
    pub ratio: Option<Ratio>,
    /// The measure and the rows that the cells come from. `None` for the crash tests.
    pub source: Option<(Measure, Vec<RowKey>)>,
    /// Whether the page shows the line without a click.
    pub is_main: bool,
}

impl Line {
    /// Builds a line from the row of each column. Returns `None` if no row has the measure.
    pub fn of(view: &View<'_>, chosen: &[Option<&RowGroup<'_>>], measure: Measure, label: &str) -> Option<Self> {
        let groups: Vec<&RowGroup<'_>> = chosen.iter().flatten().copied().collect();
        let first = groups.first()?;
        let case = first.key.case_key();
        let kind = case.case.kind;
        let is_like = groups.iter().all(|group| view.is_like(&first.key, &group.key));
        let cells: Vec<Option<Reading>> = chosen.iter().map(|group| view::read((*group)?, measure)).collect();

        let cluster = view::cluster(&groups);
        let others = labels::conditions(&case.case).map(|(_, words)| words).filter(|words| !cluster.contains(words));
        let conditions: Vec<String> =
            cluster.iter().cloned().chain(others).filter(|words| !label.contains(words)).collect();
        let cells_show_length = matches!(measure, Measure::RecordsPerS | Measure::UncompressedMbPerS);
        let client = if is_like { client_name(&first.key) } else { String::new() };
        let about = [
            // Several workloads can supply a main line at a fixed rate, and its label does not say which one did.
            (kind.is_end_to_end() && !label.starts_with(&labels::case_title(&case))).then(|| case.workload.clone()),
            is_like.then(|| client.clone()),
            Some(conditions.join(", ")).filter(|words| !words.is_empty()),
            (!cells_show_length).then(|| view::length(&groups)),
            Some(view::rounds(&groups)),
        ];

        let mut notes = view::notes(&groups, measure);
        if !is_like {
            notes.push("the clients differ");
        }

        let ratio = match chosen {
            [Some(first), Some(second), ..] => view::ratio([first, second], measure),
            _ => None,
        };

        cells.iter().any(Option::is_some).then(|| Self {
            label: label.to_owned(),
            about: about.into_iter().flatten().collect::<Vec<_>>().join(", "),
            client,
            extent: view::extent(&groups),
            note: notes.join("; "),
            better: measure.better(),
            ratio,
            cells,
            source: Some((measure, groups.iter().map(|group| group.key.clone()).collect())),
            is_main: false,
        })
    }

    /// Creates a line of the crash tests, in which lower is better.
    pub fn of_crashes(label: &str, about: &str, note: &str, cells: Vec<Option<Reading>>) -> Self {
        let ratio = match &cells[..] {
            [Some(first), Some(second), ..] => Ratio::of(first, second, Better::Lower),
            _ => None,
        };
        Self {
            label: label.into(),
            about: about.into(),
            client: "each system's own client".into(),
            extent: "1 node, 1 replica".into(),
            note: note.into(),
            better: Better::Lower,
            ratio,
            cells,
            source: None,
            is_main: true,
        }
    }

    pub fn verdict(&self) -> Option<Verdict> {
        self.ratio?.verdict
    }

    /// Returns true if the first column is worse than the second, or behind it in too few runs for a verdict.
    pub fn is_loss(&self) -> bool {
        self.ratio.is_some_and(|ratio| ratio.lead().is_lt())
    }

    /// Returns true if the first two columns both have a value.
    pub fn has_values(&self) -> bool {
        matches!(&self.cells[..], [Some(first), Some(second), ..] if !first.is_failed() && !second.is_failed())
    }

    /// Returns true for a line about CPU time or space, as opposed to speed.
    pub fn is_cost(&self) -> bool {
        self.source.as_ref().is_some_and(|(measure, _)| measure.is_cpu() || measure.is_size())
    }

    /// Returns true for a line about memory or disk space.
    pub fn is_size(&self) -> bool {
        self.source.as_ref().is_some_and(|(measure, _)| measure.is_size())
    }

    /// Returns the factor between the first two columns, which is at least 1 whichever is ahead.
    pub fn factor(&self) -> f64 {
        self.ratio.map_or(1.0, |ratio| ratio.factor())
    }

    /// Returns the rows that the cells come from, in the order of the columns.
    pub fn rows(&self) -> &[RowKey] {
        self.source.as_ref().map_or(&[], |(_, rows)| rows)
    }

    pub fn workload(&self) -> &str {
        self.rows().first().map_or(crate::results::survival::NAME, |row| &row.workload)
    }

    pub fn category(&self) -> Category {
        let Some((measure, rows)) = &self.source else { return Category::Failures };
        match (rows[0].case.kind, measure) {
            (Kind::Transactions, _) => Category::Transactions,
            (Kind::Queue, _) => Category::Queues,
            (Kind::Compaction, _) => Category::Compaction,
            _ if self.is_cost() => Category::Cost,
            (Kind::Failover, _) => Category::Failures,
            (_, Measure::P99Us | Measure::QuietP99Us | Measure::GapMs) => Category::Latency,
            (Kind::ReadCold | Kind::ReadWarm, _) | (_, Measure::DrainPerS) => Category::Reads,
            _ => Category::Writes,
        }
    }

    /// Returns the conditions, followed by the note.
    pub fn description(&self) -> String {
        if self.note.is_empty() { self.about.clone() } else { format!("{}; {}", self.about, self.note) }
    }

    /// Returns what has to accompany the label where there is no room for all conditions.
    pub fn remark(&self) -> String {
        let client = if self.label.contains(&self.client) { "" } else { &self.client };
        let conditions = if client.is_empty() { self.extent.clone() } else { format!("{client}, {}", self.extent) };
        [conditions.as_str(), &self.note].into_iter().filter(|words| !words.is_empty()).collect::<Vec<_>>().join("; ")
    }

    /// Formats the value of a column where space is short.
    pub fn brief(&self, column: usize) -> String {
        match (&self.cells[column], &self.source) {
            (None, _) => "not run".to_owned(),
            (Some(cell), Some((measure, _))) if !cell.is_failed() => measure.brief(cell.spread.median),
            (Some(cell), _) => cell.text.clone(),
        }
    }

    /// Returns the length of a cell's bar, from 0 to 1.
    pub fn share(&self, cell: &Reading) -> f64 {
        let most = self.cells.iter().flatten().map(|cell| cell.spread.median).fold(f64::MIN_POSITIVE, f64::max);
        cell.spread.median / most
    }
}

/// Returns the line whose first two columns differ by the largest factor.
pub fn largest<'l>(lines: impl Iterator<Item = &'l Line>) -> Option<&'l Line> {
    lines.max_by(|a, b| a.factor().total_cmp(&b.factor()))
}

/// Names the client of a row, with its variant if that uses the client in a special way.
pub fn client_name(key: &RowKey) -> String {
    let client = labels::client_name(key.client);
    let is_special = key.client == Client::Own || key.has("idempotent") || key.has("vanilla");
    if is_special { format!("{client}, {}", labels::variant_name(key)) } else { client.to_owned() }
}
