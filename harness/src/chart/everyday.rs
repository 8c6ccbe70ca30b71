//! The chart of the `everyday` workload: broker CPU usage by offered rate.

use walrus_drivers::{Deployment, Durability};

use super::curves::{series_over, set_markers};
use super::figure::{Axis, Figure, Panel, Plot};
use super::scale::number_label;
use crate::results::csv::SummaryRow;
use crate::results::units::three_digits;
use crate::results::{RowGroup, labels};

/// Returns the figure of cores used, with one panel per cluster size.
pub(crate) fn cores(groups: &[RowGroup<'_>]) -> Option<Figure> {
    let rows: Vec<&RowGroup<'_>> = groups.iter().filter(|group| group.key.workload == "everyday").collect();
    let rows = labels::panel_groups(rows.into_iter(), Durability::PageCache, Deployment::Networked);
    let rows: Vec<&RowGroup<'_>> = rows.into_iter().filter(|group| labels::takes_all(group)).collect();
    let first = &rows.first()?.key;
    let mut rates: Vec<f64> = rows.iter().map(|group| group.key.offered_per_s as f64).collect();
    rates.sort_by(f64::total_cmp);
    rates.dedup();
    let mut sizes: Vec<u32> = rows.iter().map(|group| group.key.nodes).collect();
    sizes.sort_unstable();
    sizes.dedup();
    let panels = sizes.iter().map(|nodes| {
        let of_size: Vec<&RowGroup<'_>> = rows.iter().copied().filter(|group| group.key.nodes == *nodes).collect();
        let mut series = series_over(&of_size, |key| key.offered_per_s as f64, SummaryRow::server_cores);
        set_markers(&mut series);
        let title = if *nodes == 1 { "One node".to_owned() } else { format!("{nodes} nodes, total") };
        Panel { title, plot: Plot::Lines(series), ceiling: None }
    });
    let (durability, places) = (first.durability, [first.deployment]);
    Some(Figure {
        stem: labels::stem("cores", durability, &places),
        workload: first.workload.clone(),
        title: labels::title("Broker CPU by load", durability, &places),
        subtitle: format!(
            "{} · {}\nmarker: median, small dot: one repeat · lower is better",
            labels::durability_meaning(durability),
            labels::load(first)
        ),
        x: Axis::log("offered records per second (logarithmic)", number_label, &rates),
        y: Axis::log("cores used by the brokers (logarithmic)", three_digits, &[]),
        panels: panels.collect(),
        note: "A line ends at the highest tested rate at which its system accepted all records.".to_owned(),
        caption: "Most brokers run far below their maximum throughput. Each broker runs at a fixed rate until its CPU \
            time per record is stable, and is then measured. The client's CPU time is not included."
            .to_owned(),
    })
}
