//! What the writers notice when the Raft leader dies, and when a leader outlives its lease.

use super::{Evidence, section};
use crate::report::view::{self, View};
use crate::report::{figures, hosts};
use crate::results::csv::SummaryRow;
use crate::results::events::Happened;
use crate::results::measure::{Measure, Reading};
use crate::results::units::{exact, seconds, thousands};
use crate::results::{Results, RowGroup, RowKey, labels};

/// The seconds after a kill in which throughput is measured. An election takes about as long.
const ELECTION_S: f64 = 2.0;

pub(super) fn raft(view: &View<'_>, cases: &[&RowKey]) -> Evidence {
    let entries = |group: &RowGroup<'_>| Reading::of(group.rounds(|row| row.raft_entries_per_million), thousands);
    let share = |group: &RowGroup<'_>| {
        Reading::of(group.rounds(|row| share_after_kill(view.results, row)), |share| format!("{:.0}%", 100.0 * share))
    };
    let pause = |group: &RowGroup<'_>| view::read(group, Measure::GapMs);
    let clause = |group: &RowGroup<'_>| {
        Some(format!(
            "{} logs {} Raft entries per million records, and when its Raft leader is killed, writers get {} of their \
             rate over the next {ELECTION_S} s and pause for at most {}",
            labels::column_name(&group.key),
            entries(group)?.text,
            share(group)?.text,
            pause(group)?.text
        ))
    };

    let mut evidence = with_conditions(view, cases);
    evidence.about += "Kafka's controller is off its data path too. Most of its entries are no-ops, twice a second.";
    for case in cases {
        let title = |name: &str| format!("{}: {name}", labels::case_title(case));
        evidence.sections.extend([
            section(view, case, title("Raft entries per million records"), entries),
            section(view, case, title(&format!("share of the offered rate in the next {ELECTION_S} s")), share),
            section(view, case, title("longest time without an acknowledgement"), pause),
            section(view, case, title("p99 to the acknowledgement"), |group| view::read(group, Measure::P99Us)),
        ]);
        let valid = view.systems(case).into_iter().filter(|group| group.rows[0].is_valid());
        evidence.clauses.extend(valid.filter_map(clause));
    }
    evidence
}

fn share_after_kill(results: &Results, row: &SummaryRow) -> Option<f64> {
    let killed_s = results.time_of(row, Happened::Killed)?;
    let (records_per_s, _) = results.rates_between(row, killed_s..=killed_s + ELECTION_S)?;
    Some(records_per_s / row.case.rate_per_s? as f64)
}

pub(super) fn leases(view: &View<'_>, cases: &[&RowKey]) -> Evidence {
    let results = view.results;
    let replaced = |group: &RowGroup<'_>| Reading::of(group.rounds(|row| replaced_after_s(results, row)), seconds);
    let pause = |group: &RowGroup<'_>| Some(Reading { detail: damage(group)?, ..view::read(group, Measure::GapMs)? });

    // A row that lost records has failed, and is the very answer to this question.
    let clause = |group: &RowGroup<'_>| {
        let name = labels::column_name(&group.key);
        let records = exact(group.rows.iter().map(|row| row.records_acked).sum());
        let outcome = format!("{} of {records} acknowledged records", damage(group)?);
        let pause = seconds(group.spread(|row| row.gap_ms)?.median / 1e3);
        Some(match replaced(group).filter(|reading| reading.rounds.len() == group.rows.len()) {
            Some(after) => format!(
                "{name} replaced the frozen leader after {}, its clients paused for {pause}, and it {outcome}",
                after.text
            ),
            None => format!("{name} {outcome}, but did not replace a frozen leader, so its fencing was not tested"),
        })
    };

    let mut evidence = with_conditions(view, cases);
    evidence.about += "A client waits for its frozen leader until it answers or the request times out. Kafka fences with \
        leader epochs.";
    for case in cases {
        let title = |name: &str| format!("{}: {name}", labels::case_title(case));
        evidence.sections.extend([
            section(view, case, title("time until another node leads"), replaced),
            section(view, case, title("longest time without an acknowledgement"), pause),
        ]);
        evidence.clauses.extend(view.systems(case).into_iter().filter_map(clause));
    }
    evidence
}

fn replaced_after_s(results: &Results, row: &SummaryRow) -> Option<f64> {
    Some(results.time_of(row, Happened::Replaced)? - results.time_of(row, Happened::Frozen)?)
}

/// Sums up all rounds: `lost 0 and doubled 0`. Returns `None` if one was not verified.
fn damage(group: &RowGroup<'_>) -> Option<String> {
    let lost: u64 = group.rows.iter().map(|row| row.lost_records).sum::<Option<_>>()?;
    let doubled: u64 = group.rows.iter().map(|row| row.duplicate_records).sum();
    Some(format!("lost {} and doubled {}", exact(lost), exact(doubled)))
}

/// Returns evidence that only describes the cases, with the timeline of the first.
fn with_conditions(view: &View<'_>, cases: &[&RowKey]) -> Evidence {
    let describe = |key: &&RowKey| {
        let groups = view.systems(key);
        format!("{}. {} {}\n", hosts::hardware(&groups[0].key.case), key.case.about, figures::marks(&groups))
    };
    Evidence {
        about: cases.iter().map(describe).collect(),
        plot: figures::timeline(view, cases[0]),
        ..Evidence::default()
    }
}
