//! Two builds of the broker, side by side in one run: did this one get slower than the baseline?
//!
//! A pair is a row and its twin in the same repeat. Their ratio says how fast the row is, also where less is
//! better: below 1 this build is the slower one.

use serde::Serialize;
use walrus_drivers::walrus::BASELINE;

use super::html::{Cell, table};
use super::tables::{ratio, value};
use crate::report::compare::{aligned, work};
use crate::results::comparisons::Measure;
use crate::results::stats::{Better, PAIRS, Spread, paired_ratios, three_digits};
use crate::results::{Group, RowKey, labels, stats};

/// A median below this is a regression.
pub const BAR: f64 = 0.95;

const HEADS: [&str; 6] = ["work", "row", "this build", "baseline", "ratio: median (min–max)", "verdict"];

/// A row of this build and the same one of the baseline.
#[derive(Debug, Clone, Serialize)]
pub struct Twins {
    /// The load.
    pub work: String,
    /// The row.
    pub row: String,
    /// Compared quantity.
    pub measure: Measure,
    /// Median of this build.
    pub new_median: f64,
    /// Median of the baseline.
    pub old_median: f64,
    /// Speed of this build ÷ that of the baseline, pair by pair.
    pub speed: Spread,
    /// Pairs in which this build was the slower one.
    pub slower: usize,
}

/// What the pairs show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Enough pairs, and their median reaches the bar.
    NoRegression,
    /// Their median is below the bar, and so many of them agree that it is no chance.
    Regression,
    /// Their median is below the bar, but one build against itself might look like this, too.
    Unclear,
    /// Fewer than [`PAIRS`] show nothing.
    TooFewPairs,
}

impl Twins {
    /// The rule, in one place.
    pub fn change(&self) -> Change {
        match self.speed {
            speed if speed.count < PAIRS as usize => Change::TooFewPairs,
            speed if speed.median >= BAR => Change::NoRegression,
            speed if stats::is_no_chance(self.slower, speed.count) => Change::Regression,
            _ => Change::Unclear,
        }
    }

    fn verdict(&self) -> String {
        match self.change() {
            Change::NoRegression => "no regression".to_owned(),
            Change::Regression => format!("REGRESSION: below {BAR}"),
            Change::Unclear => format!("slower in {} of {}: unclear, take more pairs", self.slower, self.speed.count),
            Change::TooFewPairs => format!("{} of {PAIRS} pairs: too few to tell", self.speed.count),
        }
    }

    fn cells(&self) -> [String; 6] {
        [
            self.work.clone(),
            self.row.clone(),
            value(self.measure, self.new_median),
            value(self.measure, self.old_median),
            ratio(&self.speed),
            self.verdict(),
        ]
    }
}

/// Every row that both builds have.
pub fn twins(groups: &[Group<'_>]) -> Vec<Twins> {
    let old_of = |new: &Group<'_>| {
        let key = RowKey { system: BASELINE.to_owned(), ..new.key.clone() };
        groups.iter().find(|old| old.key == key)
    };
    let new = groups.iter().filter(|group| group.key.system == "walrus");
    new.filter_map(|new| compare(new, old_of(new)?)).collect()
}

fn compare(new: &Group<'_>, old: &Group<'_>) -> Option<Twins> {
    let measure = Measure::of_work(&new.key.workload, new.key.load_mode);
    let (new_values, old_values) = (new.repeats(|row| measure.of(row)), old.repeats(|row| measure.of(row)));
    let speeds = match measure.better() {
        Better::Higher => paired_ratios(&new_values, &old_values),
        Better::Lower => paired_ratios(&old_values, &new_values),
    };
    Some(Twins {
        work: work(&new.key),
        row: labels::variant_name(&new.key),
        measure,
        new_median: new.spread(|row| measure.of(row))?.median,
        old_median: old.spread(|row| measure.of(row))?.median,
        speed: Spread::of(&speeds)?,
        slower: speeds.iter().filter(|speed| **speed < 1.0).count(),
    })
}

/// The result in one sentence; `None` if there was no baseline.
pub fn sentence(twins: &[Twins]) -> Option<String> {
    let medians: Vec<f64> = twins.iter().map(|twins| twins.speed.median).collect();
    let Spread { min, max, count, .. } = Spread::of(&medians)?;
    let with = |change: Change| twins.iter().filter(|twins| twins.change() == change).count();
    let found = match (with(Change::Regression), with(Change::TooFewPairs) + with(Change::Unclear)) {
        (0, 0) => "no regression".to_owned(),
        (0, few) => format!("too few pairs to tell of {few}"),
        (slower, _) => format!("a regression in {slower}"),
    };
    let range = format!("{}–{}", three_digits(min), three_digits(max));
    Some(format!("Against the baseline, of {count} rows: {found} (medians {range})"))
}

/// For a terminal.
pub fn text(twins: &[Twins]) -> String {
    let rows: Vec<[String; 6]> = twins.iter().map(Twins::cells).collect();
    aligned(HEADS, &rows)
}

/// For a README.
pub fn markdown(twins: &[Twins]) -> String {
    let line = |cells: &[String]| format!("| {} |\n", cells.join(" | "));
    let head = format!("{}|{}\n", line(&HEADS.map(str::to_owned)), "---|".repeat(HEADS.len()));
    twins.iter().fold(head, |text, twins| text + &line(&twins.cells()))
}

/// For the page.
pub fn html(twins: &[Twins]) -> String {
    let row = |twins: &Twins| {
        let class = match twins.change() {
            Change::NoRegression => "faster",
            Change::Regression => "slower",
            Change::Unclear | Change::TooFewPairs => "none",
        };
        let [work, row, new, old, ratio, verdict] = twins.cells();
        let numbers = [new, old, ratio].map(Cell::number);
        [Cell::text(work), Cell::text(row)].into_iter().chain(numbers).chain([Cell::classed(verdict, class)]).collect()
    };
    let caption = format!(
        "This build of the broker ÷ the baseline, taken in each pair; below 1 this build is slower, also in latency. \
         A median below {BAR} over {PAIRS} pairs is a regression, if so many of them agree that it is no chance."
    );
    let rows: Vec<Vec<Cell>> = twins.iter().map(row).collect();
    table("", &caption, &["Work", "Row", "#This build", "#Baseline", "#Ratio", "Verdict"], &rows)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::results::csv::{LoadMode, SummaryRow};
    use crate::results::fixture::plain_row;

    /// The rows of one system, one a value.
    fn rows(system: &str, values: &[f64]) -> Vec<SummaryRow> {
        let row = |(repeat, value): (u32, &f64)| SummaryRow {
            repeat,
            p99_us: Some(*value),
            ..plain_row("writes-burst", system, "put-tuned", *value)
        };
        (1..).zip(values).map(row).collect()
    }

    fn compared(new: &[SummaryRow], old: &[SummaryRow]) -> Vec<Twins> {
        let group = |rows: &[SummaryRow]| RowKey::of(&rows[0]);
        let groups = [new, old].map(|rows| Group { key: group(rows), rows: rows.iter().collect() });
        twins(&groups)
    }

    #[test]
    fn nine_pairs_with_a_median_below_the_bar_are_a_regression() {
        let old = rows(BASELINE, &[1e6; 9]);
        // A bad and a good moment change nothing.
        let of = |usual: f64| {
            let new = rows("walrus", &[1e5, usual, usual, usual, usual, usual, usual, usual, 9e6]);
            compared(&new, &old)[0].change()
        };
        assert_eq!(of(0.94e6), Change::Regression);
        assert_eq!(of(0.96e6), Change::NoRegression);
    }

    #[test]
    fn pairs_that_disagree_show_no_regression() {
        let old = rows(BASELINE, &[1e6; 9]);
        // One build against itself, on a machine with good and bad moments.
        let new = rows("walrus", &[0.7e6, 0.8e6, 0.8e6, 0.9e6, 0.93e6, 0.94e6, 1.1e6, 1.2e6, 1.3e6]);
        let twins = compared(&new, &old);
        assert_eq!(twins[0].change(), Change::Unclear);
        assert!(text(&twins).contains("slower in 6 of 9"), "{}", text(&twins));
    }

    #[test]
    fn the_ratio_is_taken_within_each_pair() {
        // The machine got slower and slower, for both.
        let values: Vec<f64> = (1..=9).map(|repeat| 1e6 / f64::from(repeat)).collect();
        let twins = compared(&rows("walrus", &values), &rows(BASELINE, &values));
        assert_eq!((twins[0].speed.min.to_bits(), twins[0].speed.max.to_bits()), (1f64.to_bits(), 1f64.to_bits()));
    }

    #[test]
    fn fewer_pairs_tell_nothing_however_slow() {
        let twins = compared(&rows("walrus", &[1e5; 8]), &rows(BASELINE, &[1e6; 9]));
        assert_eq!(twins[0].change(), Change::TooFewPairs);
        assert!(text(&twins).contains("8 of 9 pairs"), "{}", text(&twins));
    }

    #[test]
    fn more_latency_is_a_regression_and_less_is_none() {
        let open = |system: &str, us: f64| {
            let mut rows = rows(system, &[us; 9]);
            rows.iter_mut().for_each(|row| row.load_mode = LoadMode::Open);
            rows
        };
        let change = |new: f64, old: f64| compared(&open("walrus", new), &open(BASELINE, old))[0].change();
        assert_eq!(change(1200.0, 1000.0), Change::Regression);
        assert_eq!(change(1000.0, 1200.0), Change::NoRegression);
    }

    #[test]
    fn the_sentence_counts_what_got_slower() {
        let slow = compared(&rows("walrus", &[8e5; 9]), &rows(BASELINE, &[1e6; 9]));
        let found = sentence(&slow).unwrap();
        assert!(found.contains("a regression in 1") && found.contains("0.8"), "{found}");
        assert_eq!(sentence(&[]), None);
    }
}
