//! Everyday load: how many cores the broker keeps busy at each rate.

use walrus_drivers::{Deployment, Durability};

use super::curves::{series_over, set_markers};
use super::figure::{Axis, Figure, Panel, Plot};
use super::scale::number_label;
use crate::results::csv::SummaryRow;
use crate::results::stats::three_digits;
use crate::results::{Group, labels};

/// The figure by which people pay for machines: a panel for one node, and one for a cluster.
pub(crate) fn cores(groups: &[Group<'_>]) -> Option<Figure> {
    let rows: Vec<&Group<'_>> = groups.iter().filter(|group| group.key.workload == "everyday").collect();
    let rows = labels::panel_groups(rows.into_iter(), Durability::PageCache, Deployment::Networked);
    let rows: Vec<&Group<'_>> = rows.into_iter().filter(|group| labels::takes_all(group)).collect();
    let first = &rows.first()?.key;
    let mut rates: Vec<f64> = rows.iter().map(|group| group.key.offered_per_s as f64).collect();
    rates.sort_by(f64::total_cmp);
    rates.dedup();
    let mut sizes: Vec<u32> = rows.iter().map(|group| group.key.nodes).collect();
    sizes.sort_unstable();
    sizes.dedup();
    let panels = sizes.iter().map(|nodes| {
        let of_size: Vec<&Group<'_>> = rows.iter().copied().filter(|group| group.key.nodes == *nodes).collect();
        let mut series = series_over(&of_size, |key| key.offered_per_s as f64, SummaryRow::server_cores);
        set_markers(&mut series);
        let title = if *nodes == 1 { "One node".to_owned() } else { format!("{nodes} nodes, all together") };
        Panel { title, plot: Plot::Lines(series), ceiling: None }
    });
    let (durability, places) = (first.durability, [first.deployment]);
    Some(Figure {
        stem: labels::stem("cores", durability, &places),
        workload: first.workload.clone(),
        title: labels::title("Cores for your load", durability, &places),
        subtitle: format!(
            "{} · {}\nmark: median, small dot: one repeat · lower is better",
            labels::tier_meaning(durability),
            labels::load(first)
        ),
        x: Axis::log("offered records per second (logarithmic)", number_label, &rates),
        y: Axis::log("cores that the brokers keep busy (logarithmic)", three_digits, &[]),
        panels: panels.collect(),
        note: "A line ends at the last rate at which its system was run and took all records.".to_owned(),
        reading: "Most brokers run far below what they can do. Each one runs at a rate until what a record costs it \
                  has settled; then its processor time is taken, without the client's."
            .to_owned(),
    })
}
