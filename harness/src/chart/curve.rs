//! Draws a measure over a swept parameter, with a line and a band for each system.

use plotters::coord::ranged1d::ValueFormatter;
use plotters::prelude::*;

use super::canvas::{Area, Drawn, mesh, take};
use super::plots::{AXIS, DASHED, LABEL_SPACING, LABELS, LEGEND, OVERHANG, dashes, legend_line, whole_decades};
use super::{Series, Tone};

/// Height of the chart in pixels.
const CHART: u32 = 300;
/// The horizontal axis extends by this factor past the first and the last value.
const PADDING: f64 = 1.1;
/// If the values differ by more than this factor, the vertical axis is logarithmic.
const LINEAR_SPAN_MAX: f64 = 20.0;

/// The curves of one measure.
#[derive(Debug, Clone)]
pub struct Curves {
    /// The position and the label of each value of the parameter, in ascending order. The axis is logarithmic.
    pub ticks: Vec<(f64, String)>,
    /// Never empty.
    pub curves: Vec<Curve>,
    /// Formats a value on the vertical axis.
    pub format: fn(f64) -> String,
    /// A horizontal line with its label.
    pub limit: Option<(String, f64)>,
}

/// The medians of one system.
#[derive(Debug, Clone)]
pub struct Curve {
    pub series: Series,
    /// The lowest and the highest round at each point.
    pub band: Vec<(f64, f64)>,
}

pub(super) fn height(plot: &Curves) -> u32 {
    CHART + AXIS + (plot.curves.len() + usize::from(plot.limit.is_some())) as u32 * LEGEND
}

pub(super) fn draw(area: &Area<'_>, plot: &Curves) -> Drawn {
    let series: Vec<Series> = plot.curves.iter().map(|curve| curve.series.clone()).collect();
    let medians = || series.iter().flat_map(|line| &line.points).map(|point| point.1);
    let lowest = medians().fold(f64::MAX, f64::min);
    let highest = medians().fold(f64::MIN_POSITIVE, f64::max);
    if lowest > 0.0 && highest > LINEAR_SPAN_MAX * lowest {
        draw_with(area, plot, LogCoord::from(whole_decades(&series).log_scale()))
    } else {
        // A band beyond this is clipped, so that one outlier does not flatten the lines.
        draw_with(area, plot, plotters::coord::types::RangedCoordf64::from(0.0..1.2 * highest))
    }
}

fn draw_with<Y>(area: &Area<'_>, plot: &Curves, values: Y) -> Drawn
where
    Y: Ranged<ValueType = f64> + ValueFormatter<f64>,
{
    let shown = values.range();
    let ends = plot.ticks[0].0 / PADDING..plot.ticks[plot.ticks.len() - 1].0 * PADDING;
    let labelled = labelled(&plot.ticks, area.dim_in_pixel().0 - LABELS - OVERHANG);
    let positions = ends.clone().log_scale().with_key_points(labelled.iter().map(|tick| tick.0).collect());
    let label =
        |x: &f64| labelled.iter().find(|tick| tick.0.total_cmp(x).is_eq()).map_or_default(|tick| tick.1.clone());

    let mut rest = area.clone();
    let mut chart = ChartBuilder::on(&take(&mut rest, CHART + AXIS))
        .margin_top(12)
        .margin_right(OVERHANG)
        .y_label_area_size(LABELS)
        .x_label_area_size(AXIS)
        .build_cartesian_2d(positions, values)?;
    mesh(&mut chart).y_labels(8).x_label_formatter(&label).y_label_formatter(&|y| (plot.format)(*y)).draw()?;

    for Curve { series, band } in &plot.curves {
        let edges = || series.points.iter().zip(band);
        let top = edges().map(|(point, (_, max))| (point.0, max.min(shown.end)));
        let bottom = edges().rev().map(|(point, (min, _))| (point.0, min.max(shown.start)));
        chart.draw_series([Polygon::new(top.chain(bottom).collect::<Vec<_>>(), series.tone.rgb().mix(0.15))])?;
    }
    for (place, Curve { series, .. }) in plot.curves.iter().enumerate() {
        let dashes = dashes(plot.curves[..place].iter().map(|curve| &curve.series), series.tone);
        let colour = series.tone.rgb();
        chart.draw_series(DashedLineSeries::new(series.points.clone(), dashes.0, dashes.1, colour.stroke_width(2)))?;
        chart.draw_series(series.points.iter().map(|point| Circle::new(*point, 3, colour.filled())))?;
        legend_line(&take(&mut rest, LEGEND), &series.name, colour.stroke_width(2), dashes)?;
    }

    let Some((name, limit)) = plot.limit.as_ref().filter(|(_, limit)| shown.contains(limit)) else { return Ok(()) };
    let style = Tone::MUTED.rgb().into();
    chart.draw_series(DashedLineSeries::new([(ends.start, *limit), (ends.end, *limit)], DASHED.0, DASHED.1, style))?;
    legend_line(&rest, name, style, DASHED)
}

/// Returns the ticks that leave room for each other's labels on an axis of `width` pixels.
fn labelled(ticks: &[(f64, String)], width: u32) -> Vec<&(f64, String)> {
    let span = ticks[ticks.len() - 1].0 / ticks[0].0 * PADDING * PADDING;
    let factor_min = span.powf(0.8 * f64::from(LABEL_SPACING) / f64::from(width));
    let mut labelled: Vec<&(f64, String)> = Vec::new();
    for tick in ticks {
        if labelled.last().is_none_or(|last| tick.0 >= factor_min * last.0) {
            labelled.push(tick);
        }
    }
    labelled
}
