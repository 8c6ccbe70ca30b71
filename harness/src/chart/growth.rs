//! Draws how costs grow with the size of a cluster, in one small chart per cost.
//!
//! Both axes are logarithmic, so a constant cost is flat, a linear one is straight, and a quadratic one twice as steep.

use plotters::prelude::*;

use super::canvas::{Area, Drawn, bold, mesh, plain, render, take};
use super::svg::{MARGIN, TITLE, WIDTH, standalone};
use super::{Series, Tone};
use crate::results::units::human;

const COLUMNS: usize = 3;
/// Heights in pixels.
const LEGEND: u32 = 26;
const PANEL: u32 = 210;
const PANEL_TITLE: u32 = 30;
/// The width of an entry of the legend in pixels.
const LEGEND_ENTRY: i32 = 130;
/// The horizontal axis extends by this factor past the first and the last size.
const PADDING: f64 = 1.2;

/// One cost. Each series has at least one point, and all coordinates are positive.
#[derive(Debug)]
pub struct Panel {
    pub title: String,
    pub series: Vec<Series>,
}

/// Draws the panels as a standalone image.
pub fn image(title: &str, panels: &[Panel]) -> String {
    let rows = panels.len().div_ceil(COLUMNS);
    let height = 2 * MARGIN + TITLE + LEGEND + rows as u32 * PANEL;
    let drawing = render((WIDTH, height), |area| {
        area.fill(&Tone::PAPER.rgb())?;
        let mut rest = area.margin(MARGIN, MARGIN, MARGIN, MARGIN);
        take(&mut rest, TITLE).draw_text(title, &bold(21, Tone::INK), (0, 10))?;
        legend(&take(&mut rest, LEGEND), panels)?;
        rest.split_evenly((rows, COLUMNS)).into_iter().zip(panels).try_for_each(|(area, panel)| draw(area, panel))
    });
    standalone(title, height, &drawing)
}

fn legend(area: &Area<'_>, panels: &[Panel]) -> Drawn {
    let mut named: Vec<&str> = Vec::new();
    for series in panels.iter().flat_map(|panel| &panel.series) {
        if !named.contains(&&*series.name) {
            let left = named.len() as i32 * LEGEND_ENTRY;
            area.draw(&Circle::new((left + 5, 10), 5, series.tone.rgb().filled()))?;
            area.draw_text(&series.name, &plain(13, Tone::INK), (left + 16, 10))?;
            named.push(&series.name);
        }
    }
    let note = "Lower is better. Both axes are logarithmic, and values of zero are left out.";
    area.draw_text(note, &plain(13, Tone::MUTED), (named.len() as i32 * LEGEND_ENTRY, 10))
}

fn draw(mut area: Area<'_>, panel: &Panel) -> Drawn {
    take(&mut area, PANEL_TITLE).draw_text(&panel.title, &bold(12, Tone::INK), (0, 16))?;
    let points = || panel.series.iter().flat_map(|series| &series.points);
    let mut sizes: Vec<f64> = points().map(|point| point.0).collect();
    sizes.sort_by(f64::total_cmp);
    sizes.dedup();
    let sizes = (sizes[0] / PADDING..sizes[sizes.len() - 1] * PADDING).log_scale().with_key_points(sizes);
    let mut chart = ChartBuilder::on(&area)
        .margin_top(6)
        .margin_right(24)
        .y_label_area_size(44)
        .x_label_area_size(24)
        .build_cartesian_2d(sizes, super::plots::whole_decades(&panel.series).log_scale())?;
    let label = |value: &f64| human(*value);
    mesh(&mut chart).y_labels(6).x_label_formatter(&label).y_label_formatter(&label).draw()?;
    for Series { tone, points, .. } in &panel.series {
        chart.draw_series(LineSeries::new(points.iter().copied(), tone.rgb().stroke_width(2)))?;
        chart.draw_series(points.iter().map(|point| Circle::new(*point, 4, tone.rgb().filled())))?;
    }
    Ok(())
}
