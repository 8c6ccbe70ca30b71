//! Draws the plots below the bars: throughput over time, and latency over the percentile.

use plotters::prelude::*;

use super::canvas::{Area, Drawn, bold, mesh, plain, take, write_at_right};
use super::{Plot, Series, Strip, Tone, curve, traffic};
use crate::results::units::{human, human_us, seconds, three_digits};

/// Heights in pixels: of a strip's name and its chart, of the percentile chart, of the horizontal axis, and of a line
/// of the legend.
const STRIP_NAME: u32 = 32;
const STRIP: u32 = 86;
const CURVES: u32 = 210;
pub(super) const AXIS: u32 = 26;
pub(super) const LEGEND: u32 = 18;
/// Widths in pixels: of the vertical axis, of the part of the last label that extends past the horizontal axis, and of
/// the space that each label on that axis needs.
pub(super) const LABELS: u32 = 50;
pub(super) const OVERHANG: u32 = 18;
pub(super) const LABEL_SPACING: u32 = 64;
/// A timeline is clipped at this multiple of the highest steady rate, because its peaks would flatten the rest.
const PEAK_SHOWN: f64 = 2.0;
/// The least width of a gap as a share of the timeline, so that a short one is still visible.
const GAP_WIDTH_MIN: f64 = 0.004;

/// The lengths of a line's dashes and of the spaces between them, in pixels.
pub(super) type Dashes = (u32, u32);
const SOLID: Dashes = (u16::MAX as u32, 0);
pub(super) const DASHED: Dashes = (7, 5);
const DOTTED: Dashes = (3, 4);

pub(super) fn height(plot: &Plot, width: u32) -> u32 {
    match plot {
        Plot::Timeline { strips, .. } => strips.len() as u32 * (STRIP_NAME + STRIP) + AXIS + LEGEND,
        Plot::Percentiles(series) => CURVES + AXIS + series.len() as u32 * LEGEND,
        Plot::Curves(curves) => curve::height(curves),
        Plot::Traffic(panels) => traffic::height(panels, width),
    }
}

pub(super) fn draw(area: &Area<'_>, plot: &Plot) -> Drawn {
    match plot {
        Plot::Timeline { strips, limit } => timeline(area, strips, limit.as_ref()),
        Plot::Percentiles(series) => percentiles(area, series),
        Plot::Curves(curves) => curve::draw(area, curves),
        Plot::Traffic(panels) => traffic::draw(area, panels),
    }
}

/// What the strips of a timeline share.
struct Frame {
    end_s: f64,
    /// The highest rate shown, in records per second.
    top: f64,
    /// The rate of the dashed line. Without it, each strip marks its own average.
    limit: Option<f64>,
}

fn timeline(area: &Area<'_>, strips: &[Strip], limit: Option<&(String, f64)>) -> Drawn {
    let legend = limit.map_or("average after the ramp", |limit| &limit.0);
    let limit = limit.map(|limit| limit.1);
    let end_s = strips.iter().flat_map(|strip| &strip.series.points).map(|point| point.0).fold(1.0, f64::max);
    let top = PEAK_SHOWN * strips.iter().map(|strip| strip.rate).chain(limit).fold(1.0, f64::max);
    let frame = Frame { end_s, top, limit };
    let mut rest = area.clone();
    for (place, strip) in strips.iter().enumerate() {
        let name = take(&mut rest, STRIP_NAME);
        name.draw_text(&strip.series.name, &bold(13, Tone::INK), (0, 16))?;
        let axis = if place + 1 == strips.len() { AXIS } else { 0 };
        let chart = take(&mut rest, STRIP + axis);
        strip_chart(&chart, strip, &frame, axis)?;
        if let Some((_, length_s)) = strip.gap {
            // On a phone, the name leaves no room beside it.
            let (area, y) = if area.dim_in_pixel().0 < 500 { (&chart, 10) } else { (&name, 16) };
            let words = format!("longest gap {}", seconds(length_s));
            write_at_right(&area.margin(0, 0, 0, OVERHANG), y, &words, &plain(12, Tone::WORSE))?;
        }
    }
    legend_line(&rest, legend, Tone::INK.rgb().into(), DASHED)
}

/// Draws one system's throughput. `axis` is the height of the time axis, or 0 for none.
fn strip_chart(area: &Area<'_>, strip: &Strip, frame: &Frame, axis: u32) -> Drawn {
    let &Frame { end_s, top, limit } = frame;
    let mut chart = ChartBuilder::on(area)
        .margin_right(OVERHANG)
        .y_label_area_size(LABELS)
        .x_label_area_size(axis)
        .build_cartesian_2d(0.0..end_s, 0.0..top)?;
    mesh(&mut chart)
        .disable_x_mesh()
        .x_labels((area.dim_in_pixel().0 / LABEL_SPACING).min(9) as usize)
        .y_labels(4)
        .x_label_formatter(&|at_s| format!("{} s", three_digits(*at_s)))
        .y_label_formatter(&|rate| human(*rate))
        .draw()?;
    // Each sample is the rate of the interval that it ends.
    let points = &strip.series.points;
    let starts = [0.0].into_iter().chain(points.iter().map(|point| point.0));
    let steps = starts.zip(points).flat_map(|(from_s, &(to_s, rate))| [(from_s, rate), (to_s, rate)]);
    chart.draw_series(AreaSeries::new(steps, 0.0, strip.series.tone.rgb().mix(0.8)))?;
    let shade = |from_s, to_s, colour: RGBAColor| Rectangle::new([(from_s, top), (to_s, 0.0)], colour.filled());
    if strip.ramp_s > 0.0 {
        chart.draw_series([shade(0.0, strip.ramp_s, Tone::PAPER.rgb().mix(0.65))])?;
        chart.draw_series([EmptyElement::at((0.0, 0.0)) + Text::new("ramp", (3, -9), plain(11, Tone::INK))])?;
    }
    chart.draw_series(strip.gap.map(|(start_s, length_s)| {
        shade(start_s, start_s + length_s.max(GAP_WIDTH_MIN * end_s), Tone::WORSE.rgb().mix(0.3))
    }))?;
    let rate = limit.unwrap_or(strip.rate);
    let line = [(0.0, rate), (end_s, rate)];
    chart.draw_series(DashedLineSeries::new(line, DASHED.0, DASHED.1, Tone::INK.rgb().into()))?;
    Ok(())
}

/// Returns the range of a logarithmic axis that shows the values of all `series`.
pub(super) fn whole_decades(series: &[Series]) -> std::ops::Range<f64> {
    // Ending at powers of ten gives the axis at least two labels. The margin keeps rounding from dropping either.
    let decades = || series.iter().flat_map(|line| &line.points).map(|point| point.1.log10());
    let low = decades().fold(f64::MAX, f64::min).floor();
    let high = decades().fold(low + 1.0, f64::max).ceil();
    0.999 * 10f64.powf(low)..1.001 * 10f64.powf(high)
}

fn percentiles(area: &Area<'_>, series: &[Series]) -> Drawn {
    let latencies = whole_decades(series).log_scale();
    let tail = (50.0..99.9).log_scale().zero_point(100.0).with_key_points(vec![50.0, 90.0, 99.0, 99.9]);
    let mut rest = area.clone();
    let mut chart = ChartBuilder::on(&take(&mut rest, CURVES + AXIS))
        .margin_top(12)
        .margin_right(OVERHANG)
        .y_label_area_size(LABELS)
        .x_label_area_size(AXIS)
        .build_cartesian_2d(tail, latencies)?;
    mesh(&mut chart)
        .y_labels(8)
        .x_label_formatter(&|percentile| format!("p{percentile}"))
        .y_label_formatter(&|us| human_us(*us))
        .draw()?;
    for (place, line) in series.iter().enumerate() {
        let dashes = dashes(series[..place].iter(), line.tone);
        let style = line.tone.rgb().stroke_width(3);
        chart.draw_series(DashedLineSeries::new(line.points.iter().copied(), dashes.0, dashes.1, style))?;
        legend_line(&take(&mut rest, LEGEND), &line.name, style, dashes)?;
    }
    Ok(())
}

/// Returns the dashes of a line that follows the `earlier` ones. Rows of one system share its colour, so their lines
/// differ in their dashes.
pub(super) fn dashes<'s>(earlier: impl Iterator<Item = &'s Series>, tone: Tone) -> Dashes {
    [SOLID, DASHED, DOTTED][earlier.filter(|other| other.tone == tone).count() % 3]
}

/// Names a line below its chart. The legend of `plotters` lies inside the chart, where it can cover the data.
pub(super) fn legend_line(area: &Area<'_>, name: &str, style: ShapeStyle, dashes: Dashes) -> Drawn {
    let left = LABELS as i32;
    let y = LEGEND as i32 / 2;
    area.draw(&plotters::element::DashedPathElement::new([(left, y), (left + 24, y)], dashes.0, dashes.1, style))?;
    area.draw_text(name, &plain(12, Tone::INK), (left + 32, y))
}
