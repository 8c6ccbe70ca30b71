//! Charts of the records that survive a power cut, with one bar per system and one panel per setting.

use super::figure::{Axis, Bar, Figure, Panel, Plot};
use super::scale::Kind;
use super::theme;
use crate::results::stats::Spread;
use crate::results::survival::{Event, Outcome, Setting, outcomes};
use crate::results::units::percent;
use crate::results::{Results, labels};

/// Returns one figure per power-cut time. The earliest is part of the headline.
pub(crate) fn figures(results: &Results) -> Vec<Figure> {
    let outcomes = outcomes(&results.survival);
    let cuts: Vec<&Outcome<'_>> = outcomes.iter().filter(|outcome| outcome.event() == Event::PowerCut).collect();
    let mut moments: Vec<u64> = cuts.iter().map(|outcome| outcome.moment_s()).collect();
    moments.sort_unstable();
    moments.dedup();
    let mut figures: Vec<Figure> = moments.iter().filter_map(|moment| figure(&cuts, *moment)).collect();
    if let Some(first) = figures.first_mut() {
        first.stem = "headline-survival".to_owned();
    }
    figures
}

fn figure(cuts: &[&Outcome<'_>], moment_s: u64) -> Option<Figure> {
    let mut panels = Vec::new();
    let mut repeats = 0;
    for setting in [Setting::Defaults, Setting::Durable] {
        let here = cuts.iter().filter(|cut| cut.moment_s() == moment_s && cut.setting() == setting);
        let bars: Vec<Bar> = here.filter_map(|cut| bar(cut)).collect();
        repeats = repeats.max(bars.iter().map(|bar| bar.repeats.len()).max().unwrap_or(0));
        if !bars.is_empty() {
            let title = match setting {
                Setting::Defaults => "Default settings",
                Setting::Durable => "Fsync before each acknowledgement",
            };
            panels.push(Panel { title: title.to_owned(), plot: Plot::Bars(bars), ceiling: None });
        }
    }
    let note = without_durable(cuts, moment_s);
    let cuts = if repeats == 1 { "one cut".to_owned() } else { format!("{repeats} cuts, one dot each") };
    (!panels.is_empty()).then(|| Figure {
        workload: crate::results::survival::NAME.to_owned(),
        stem: format!("survival-after-{moment_s}s"),
        title: format!("What survives a power cut {moment_s} s after writing starts"),
        subtitle: format!("10,000 records/s offered; slower systems acknowledged fewer · {cuts} · higher is better"),
        x: Axis::linear("system", percent),
        y: Axis {
            label: "acknowledged records that survived".to_owned(),
            kind: Kind::Linear,
            format: percent,
            fixed: vec![0.0, 25.0, 50.0, 75.0, 100.0],
        },
        panels,
        note,
        caption:
            "A system that acknowledges before an fsync is faster, but loses its latest records in a power cut. All \
             systems are offered the same rate, though not all sustain it. This tests a single node; Kafka's \
             documentation recommends replication instead of fsync."
                .to_owned(),
    })
}

/// Returns a note that names the systems shown only with default settings.
fn without_durable(cuts: &[&Outcome<'_>], moment_s: u64) -> String {
    let shown = |setting: Setting| -> Vec<&str> {
        let here = cuts.iter().filter(|cut| cut.moment_s() == moment_s && cut.setting() == setting);
        here.filter(|cut| bar(cut).is_some()).map(|cut| cut.rows[0].system.as_str()).collect()
    };
    let durable = shown(Setting::Durable);
    let missing: Vec<&str> = shown(Setting::Defaults)
        .into_iter()
        .filter(|system| !durable.contains(system))
        .map(labels::system_name)
        .collect();
    // Late cuts run only with default settings.
    if durable.is_empty() || missing.is_empty() {
        return String::new();
    }
    format!("No durable settings, or no result with them: {}.", missing.join(", "))
}

fn bar(cut: &Outcome<'_>) -> Option<Bar> {
    let left: Vec<f64> = cut.rows.iter().filter_map(|row| row.lost_pct()).map(|lost| 100.0 - lost).collect();
    let median = Spread::of(&left)?.median;
    let embedded = (cut.rows[0].system == "walrus-embedded").then(|| "embedded".to_owned());
    let label = std::iter::once(labels::system_name(&cut.rows[0].system).to_owned()).chain(embedded).collect();
    Some(Bar { label, tone: theme::of_system(&cut.rows[0].system), median, repeats: left, lower_part: None })
}
