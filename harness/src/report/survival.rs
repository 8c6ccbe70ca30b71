//! Presents the crash tests as a summary sentence and a table.

use maud::{Markup, html};

use super::html::{Cell, FilterTags, table_of};
use crate::results::labels::{slug, system_name};
use crate::results::stats::Spread;
use crate::results::survival::{Event, Outcome, Setting, SurvivalRow, outcomes};
use crate::results::units::{human, percent, three_digits};

/// Summarizes the worst loss in the earliest power cuts. Returns `None` if there were none.
pub fn sentence(rows: &[SurvivalRow]) -> Option<String> {
    let mut cuts = outcomes(rows);
    cuts.retain(|outcome| outcome.event() == Event::PowerCut && outcome.spread(SurvivalRow::lost_pct).is_some());
    let moment_s = cuts.iter().map(Outcome::moment_s).min()?;
    let lost = |setting: Setting| -> Vec<(String, f64)> {
        let these = cuts.iter().filter(|cut| cut.moment_s() == moment_s && cut.setting() == setting);
        these.filter_map(|cut| Some((name(cut), cut.spread(SurvivalRow::lost_pct)?.max))).collect()
    };
    let describe = |setting: Setting| -> Option<String> {
        let lost = lost(setting);
        let words: Vec<String> = lost.iter().map(|(name, pct)| format!("{name} {}", percent(*pct))).collect();
        match lost.iter().all(|(_, pct)| *pct == 0.0) {
            _ if lost.is_empty() => None,
            true => Some(format!("none {}", setting.phrase())),
            false => Some(format!("{} {}", words.join(", "), setting.phrase())),
        }
    };
    let parts: Vec<String> = [Setting::Defaults, Setting::Durable].into_iter().filter_map(describe).collect();
    Some(format!("worst-case loss of acknowledged records in a power cut after {moment_s} s: {}", parts.join(", and ")))
}

/// Renders the table, with one row per system, setting and event. The reader's system filter applies to it.
pub fn table(rows: &[SurvivalRow]) -> Markup {
    let tags = |outcome: &Outcome<'_>| FilterTags {
        system: slug(system_name(&outcome.rows[0].system)),
        ..FilterTags::default()
    };
    let lines: Vec<(FilterTags, Vec<Cell>)> =
        outcomes(rows).iter().map(|outcome| (tags(outcome), cells(outcome))).collect();
    let lines = lines.iter().map(|(tags, cells)| (tags.clone(), cells.as_slice()));
    let heads = [
        "System",
        "Setting",
        "Event",
        "#Acknowledged",
        "#Lost",
        "#Writes lost",
        "What survived",
        "Restarts",
        "#Recovery time",
        "Reports the loss",
    ];
    html! {
        (table_of("survival", "Acknowledged records that survived each crash", &heads, lines))
        p.small {
            "Every system is offered 10,000 records per second; slower ones acknowledge fewer. The power cut with \
             flushes ignored is a control experiment: it must lose records even with durable settings, which shows \
             that the test can detect data loss."
        }
    }
}

fn cells(outcome: &Outcome<'_>) -> Vec<Cell> {
    let event = match outcome.rows.len() {
        1 => format!("{} after {}\u{a0}s", outcome.event().label(), outcome.moment_s()),
        count => format!("{} after {}\u{a0}s, {count}\u{a0}times", outcome.event().label(), outcome.moment_s()),
    };
    let value = |value: fn(&SurvivalRow) -> Option<f64>, words: fn(f64) -> String| {
        Cell::number(outcome.spread(value).map_or_else(|| "–".to_owned(), |spread| range(spread, words)))
    };
    let lost = value(SurvivalRow::lost_pct, percent);
    vec![
        Cell::text(name(outcome)),
        Cell::text(outcome.setting().label()),
        Cell::text(event),
        value(|row| Some(row.records_acked as f64).filter(|acked| *acked > 0.0), human),
        lost,
        value(SurvivalRow::lost_s, seconds),
        Cell::text(left(outcome)),
        Cell::text(starts(outcome)),
        value(|row| row.serves_after_s, seconds),
        Cell::text(reports_loss(outcome)),
    ]
}

fn name(outcome: &Outcome<'_>) -> String {
    let system = &outcome.rows[0].system;
    let embedded = if system == "walrus-embedded" { ", embedded" } else { "" };
    format!("{}{embedded}", system_name(system))
}

/// Formats a spread as `3` or `2.8–3.2`.
fn range(spread: Spread, words: fn(f64) -> String) -> String {
    let (min, max) = (words(spread.min), words(spread.max));
    if min == max { max } else { format!("{}–{max}", min.trim_end_matches(" %").trim_end_matches(" s")) }
}

fn seconds(value: f64) -> String {
    format!("{} s", three_digits(value))
}

fn left(outcome: &Outcome<'_>) -> String {
    if let Some(failed) = outcome.rows.iter().find(|row| !row.error.is_empty()) {
        let what = if failed.is_dead() { "failed to restart" } else { "no result" };
        return format!("{what}: {}", failed.error);
    }
    let sum = |value: fn(&SurvivalRow) -> u64| outcome.rows.iter().map(|row| value(row)).sum::<u64>();
    let (acked, lost, holes) = (sum(|row| row.records_acked), sum(|row| row.lost), sum(|row| row.holes));
    let mut words = match (lost, holes) {
        (0, _) => "everything".to_owned(),
        _ if lost == acked => "nothing".to_owned(),
        (_, 0) => "a prefix".to_owned(),
        _ => "a part, with gaps".to_owned(),
    };
    for (count, what) in [(sum(|row| row.altered), "altered"), (sum(|row| row.invented), "never sent")] {
        if count > 0 {
            words.push_str(&format!(", {count} {what}"));
        }
    }
    words
}

fn starts(outcome: &Outcome<'_>) -> &'static str {
    let known: Vec<bool> = outcome.rows.iter().filter_map(|row| row.starts).collect();
    match known.iter().all(|starts| *starts) {
        _ if known.is_empty() => "–",
        true => "yes",
        false => "no",
    }
}

fn reports_loss(outcome: &Outcome<'_>) -> &'static str {
    let silent = |row: &&&SurvivalRow| row.reported_loss.is_empty();
    let lossy: Vec<&&SurvivalRow> = outcome.rows.iter().filter(|row| row.lost > 0).collect();
    match lossy.iter().filter(|row| silent(row)).count() {
        _ if lossy.is_empty() => "–",
        0 => "yes",
        _ => "no",
    }
}
