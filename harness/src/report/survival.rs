//! Presents the crash tests: three lines of the scorecard, a chart of the losses, and a table of all crashes.

use maud::{Html, html};
use walrus_drivers::Deployment;

use super::html::table;
use super::line::Line;
use super::scorecard::Column;
use super::view::View;
use crate::chart::{Bar, Figure, Section};
use crate::results::labels::{self, count};
use crate::results::measure::Reading;
use crate::results::stats::Spread;
use crate::results::survival::{Event, Outcome, Setting, SurvivalRow, outcomes};
use crate::results::units::{seconds, thousands};

/// Returns the scorecard's lines for the restart time and the loss windows, each with its label.
pub fn lines(rows: &[SurvivalRow], columns: &[Column]) -> [(&'static str, Line); 3] {
    let line = |label: &'static str, about: &str, note: &str, setting, read: fn(&[&SurvivalRow]) -> Option<Reading>| {
        let cell = |column: &Column| {
            let own = rows.iter().filter(|row| column.is(labels::system_name(&row.system), row.deployment));
            read(&own.filter(|row| row.setting == setting && row.nodes == 1).collect::<Vec<_>>())
        };
        (label, Line::of_crashes(label, about, note, columns.iter().map(cell).collect()))
    };
    let has_kafka = columns.iter().any(|column| column.name == "Kafka");
    let writeback = if has_kafka { "Kafka relies on replicas, not on fsync" } else { "" };
    [
        line("Restart after a crash", "one node, default settings", "", Setting::Defaults, restart),
        line("Writes lost in a power cut", "one node, default settings, worst cut", writeback, Setting::Defaults, loss),
        line("Synced writes lost in a power cut", "one node, worst cut", "", Setting::Durable, loss),
    ]
}

fn restart(rows: &[&SurvivalRow]) -> Option<Reading> {
    if rows.iter().any(|row| row.is_dead()) {
        return Some(Reading::failed());
    }
    // The systems go through the same crashes in the same order, so a crash's position identifies its round.
    Reading::of((1..).zip(rows).filter_map(|(round, row)| Some((round, row.serves_after_s?))), seconds)
}

/// Returns the worst loss in the power cuts among `rows`.
fn loss(rows: &[&SurvivalRow]) -> Option<Reading> {
    worst_loss(&rows.iter().copied().filter(|row| row.event == Event::PowerCut).collect::<Vec<_>>())
}

fn worst_loss(rows: &[&SurvivalRow]) -> Option<Reading> {
    let losses = rows.iter().filter_map(|row| Some((row, row.lost_s()?)));
    let (worst, lost_s) = losses.max_by(|a, b| a.1.total_cmp(&b.1))?;
    let is_everything = worst.lost_pct() >= Some(100.0);
    let is_silent = rows.iter().any(|row| row.lost > 0 && row.reported_loss.is_empty());
    let (text, detail) = match lost_s {
        0.0 => ("none".to_owned(), ""),
        _ if worst.is_dead() => ("everything".to_owned(), "did not restart"),
        _ => (
            format!("{}{}", if is_everything { "at least " } else { "" }, seconds(lost_s)),
            if is_silent { "loss not reported" } else { "loss reported" },
        ),
    };
    // If everything was lost, a later cut could have lost more.
    Some(Reading { is_lower_bound: is_everything, detail: detail.to_owned(), ..Reading::of([(1, lost_s)], |_| text)? })
}

/// Names the nodes that crashed: `one node`, `1 of 3 nodes`.
fn nodes(row: &SurvivalRow) -> String {
    if row.nodes == 1 { "one node".to_owned() } else { format!("{} of {} nodes", row.nodes_cut, row.nodes) }
}

/// Returns the chart of each system's worst loss, with a section for each setting and number of nodes.
pub fn figure(view: &View<'_>) -> Option<Figure> {
    let mut cuts: Vec<&SurvivalRow> = view.results.survival.iter().filter(|row| row.event == Event::PowerCut).collect();
    let place = |row: &SurvivalRow| (row.setting == Setting::Durable, row.nodes, row.nodes_cut);
    cuts.sort_by_key(|row| (place(row), labels::rank(&row.system), &row.system));
    let bar = |rows: &[&SurvivalRow]| {
        let embedded = if rows[0].deployment == Deployment::Embedded { "embedded, " } else { "" };
        Some(Bar {
            name: labels::system_name(&rows[0].system).to_owned(),
            variant: format!("{embedded}{}", count(rows.len(), "cut")),
            tone: view.tone(&rows[0].system),
            reading: worst_loss(rows)?,
        })
    };
    let section = |rows: &[&SurvivalRow]| {
        let bars: Vec<Bar> = rows.chunk_by(|a, b| a.system == b.system).filter_map(bar).collect();
        let setting =
            if rows[0].setting == Setting::Durable { "Fsync before each acknowledgement" } else { "Default settings" };
        (!bars.is_empty()).then(|| Section { title: format!("{setting}, {}", nodes(rows[0])), bars, ratio: None })
    };
    let sections: Vec<Section> = cuts.chunk_by(|a, b| place(a) == place(b)).filter_map(section).collect();
    (!sections.is_empty()).then(|| Figure {
        title: "Writes lost in a power cut".to_owned(),
        subtitle: "Seconds of acknowledged writes that were missing after the worst cut. Lower is better.\n\
            Without fsync, the loss depends on the kernel's writeback. “At least” means that everything was lost.\n\
            Each system has its own client: the text protocol for Walrus, and librdkafka for Kafka."
            .to_owned(),
        sections,
        tick: Some(seconds),
        plot: None,
    })
}

/// Renders the table of all crashes.
pub fn crashes(rows: &[SurvivalRow]) -> Html {
    let heads =
        ["System", "Settings", "Crash", "#After", "#Times", "#Writes lost", "#Records lost", "#Restart", "Outcome"];
    html! {
        h3 { "Crash tests" }
        @if rows.iter().any(|row| row.event == Event::LyingDisk) {
            p.muted {
                "The power cut with flushes ignored is a control: it must lose records even with durable settings, \
                 which shows that the test can detect a loss."
            }
        }
        (table("Crash tests", &heads, &outcomes(rows).iter().map(cells).collect::<Vec<_>>()))
    }
}

fn cells(outcome: &Outcome<'_>) -> Vec<String> {
    let first = outcome.rows[0];
    let value = |value: fn(&SurvivalRow) -> Option<f64>, format: fn(f64) -> String| match outcome.spread(value) {
        None => "–".to_owned(),
        Some(Spread { min, max, .. }) if format(min) == format(max) => format(max),
        Some(Spread { min, max, .. }) => format!("{}–{}", format(min), format(max)),
    };
    let loss = worst_loss(&outcome.rows);
    let mut findings: Vec<String> = loss.iter().map(|loss| loss.detail.clone()).collect();
    let sum = |value: fn(&SurvivalRow) -> u64| outcome.rows.iter().map(|row| value(row)).sum::<u64>();
    let damage = [
        (sum(|r| r.holes), "lost before later records"),
        (sum(|r| r.altered), "altered"),
        (sum(|r| r.invented), "never sent"),
    ];
    findings
        .extend(damage.iter().filter(|(records, _)| *records > 0).map(|(records, what)| format!("{records} {what}")));
    findings.extend(outcome.rows.iter().map(|row| row.error.clone()).find(|error| !error.is_empty()));
    findings.retain(|finding| !finding.is_empty());
    vec![
        first.system.clone(),
        outcome.setting().label().trim_end_matches(" settings").to_owned(),
        format!("{}, {}", outcome.event().label(), nodes(first)),
        value(|row| Some(row.after_s.round()), seconds),
        outcome.rows.len().to_string(),
        loss.map_or("–".to_owned(), |loss| loss.text),
        value(|row| row.lost_pct().map(|_| row.lost as f64), thousands),
        value(|row| row.serves_after_s, seconds),
        findings.join("; "),
    ]
}
