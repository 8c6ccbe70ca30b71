//! What is left of acknowledged records after a power cut: a bar a system, a panel a setting.

use super::figure::{Axis, Bar, Figure, Panel, Plot};
use super::scale::Kind;
use super::theme;
use crate::report::survival::percent;
use crate::results::stats::Spread;
use crate::results::survival::{Event, Outcome, Setting, outcomes};
use crate::results::{Results, labels};

/// One figure for each moment of the cuts. The first one belongs beside the headline's speeds.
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
    for setting in [Setting::Shipped, Setting::Durable] {
        let here = cuts.iter().filter(|cut| cut.moment_s() == moment_s && cut.setting() == setting);
        let bars: Vec<Bar> = here.filter_map(|cut| bar(cut)).collect();
        repeats = repeats.max(bars.iter().map(|bar| bar.repeats.len()).max().unwrap_or(0));
        if !bars.is_empty() {
            let title = match setting {
                Setting::Shipped => "As shipped",
                Setting::Durable => "Flushed before each acknowledgement",
            };
            panels.push(Panel { title: title.to_owned(), plot: Plot::Bars(bars), ceiling: None });
        }
    }
    let note = without_durable(cuts, moment_s);
    let cuts = if repeats == 1 { "one cut".to_owned() } else { format!("{repeats} cuts, a dot each") };
    (!panels.is_empty()).then(|| Figure {
        workload: crate::results::survival::NAME.to_owned(),
        stem: format!("survival-after-{moment_s}s"),
        title: format!("What survives a power cut {moment_s} s after writing began"),
        subtitle: format!("10,000 records a second are offered; who is slower acknowledged fewer · {cuts} · higher is better"),
        x: Axis::linear("system", percent),
        y: Axis {
            label: "acknowledged records that are left".to_owned(),
            kind: Kind::Linear,
            format: percent,
            fixed: vec![0.0, 25.0, 50.0, 75.0, 100.0],
        },
        panels,
        note,
        reading:
            "An acknowledgement is worth what is left of the record when the machine loses its power. Who answers \
            before the disk has a record is fast, and loses what was written last. Everybody is offered the same pace; not everybody keeps it. \
            A single node is tried here; Kafka's makers advise copies on other machines instead of flushes."
                .to_owned(),
    })
}

/// Says who has a bar only as shipped.
fn without_durable(cuts: &[&Outcome<'_>], moment_s: u64) -> String {
    let shown = |setting: Setting| -> Vec<&str> {
        let here = cuts.iter().filter(|cut| cut.moment_s() == moment_s && cut.setting() == setting);
        here.filter(|cut| bar(cut).is_some()).map(|cut| cut.rows[0].system.as_str()).collect()
    };
    let durable = shown(Setting::Durable);
    let missing: Vec<&str> = shown(Setting::Shipped)
        .into_iter()
        .filter(|system| !durable.contains(system))
        .map(labels::system_name)
        .collect();
    // Late cuts are for systems as shipped only.
    if durable.is_empty() || missing.is_empty() {
        return String::new();
    }
    format!("Without a durable setting, or without a result in it: {}.", missing.join(", "))
}

fn bar(cut: &Outcome<'_>) -> Option<Bar> {
    let left: Vec<f64> = cut.rows.iter().filter_map(|row| row.lost_pct()).map(|lost| 100.0 - lost).collect();
    let median = Spread::of(&left)?.median;
    let embedded = (cut.rows[0].system == "walrus-embedded").then(|| "embedded".to_owned());
    let label = std::iter::once(labels::system_name(&cut.rows[0].system).to_owned()).chain(embedded).collect();
    Some(Bar { label, tone: theme::of_system(&cut.rows[0].system), median, repeats: left, lower_part: None })
}
