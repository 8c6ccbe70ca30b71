//! Draws the bars of a figure. Each section is a chart, and all of them share the axis below the last one.

use plotters::prelude::*;

use super::canvas::{Area, Drawn, bold, mesh, plain, take, write_at_right};
use super::{Bar, Figure, Section, Tone};

/// Heights in pixels: of a section's heading, of a bar with the space around it, and of the axis.
const HEADING: u32 = 38;
const ROW: u32 = 42;
const AXIS: u32 = 24;
/// Widths in pixels: of the names before the bars, and of the values after the longest one.
const NAMES: u32 = 206;
const VALUES: u32 = 200;
/// The share of its row that a bar fills.
const THICKNESS: f64 = 0.62;
/// The least length of a bar as a share of the axis, so that a value of zero still shows its system's colour.
const LENGTH_MIN: f64 = 0.005;

pub(super) fn height(figure: &Figure) -> u32 {
    let axis = if figure.sections.is_empty() { 0 } else { AXIS };
    figure.sections.iter().map(|section| HEADING + ROW * section.bars.len() as u32).sum::<u32>() + axis
}

/// Draws the sections.
pub(super) fn draw(area: &Area<'_>, figure: &Figure) -> Drawn {
    let mut rest = area.clone();
    for (place, section) in figure.sections.iter().enumerate() {
        heading(&take(&mut rest, HEADING), section)?;
        let axis = if place + 1 == figure.sections.len() && figure.tick.is_some() { AXIS } else { 0 };
        let rows = take(&mut rest, ROW * section.bars.len() as u32 + axis);
        for (middle, bar) in (ROW as i32 / 2..).step_by(ROW as usize).zip(&section.bars) {
            rows.draw_text(&bar.name, &bold(14, Tone::INK), (0, middle - 8))?;
            rows.draw_text(&bar.variant, &plain(12, Tone::MUTED), (0, middle + 9))?;
        }
        chart(&rows, figure, section, axis)?;
    }
    Ok(())
}

fn heading(area: &Area<'_>, section: &Section) -> Drawn {
    let width = area.dim_in_pixel().0 as i32;
    area.draw(&Rectangle::new([(0, 7), (width, 8)], Tone::RULE.rgb().filled()))?;
    area.draw_text(&section.title, &bold(13, Tone::MUTED), (0, 25))?;
    let Some((label, ratio)) = &section.ratio else { return Ok(()) };
    let words = format!("{label} = {ratio}");
    write_at_right(area, 25, &words, &bold(13, Tone::of_verdict(ratio.verdict)))
}

/// Draws bars with their ranges and values. `axis` is the height of the axis, or 0 for none.
fn chart(area: &Area<'_>, figure: &Figure, section: &Section, axis: u32) -> Drawn {
    let bars = &section.bars;
    let scale = figure.scale(section);
    let mut chart = ChartBuilder::on(area)
        .margin_left(NAMES)
        .margin_right(VALUES)
        .x_label_area_size(axis)
        .build_cartesian_2d(0.0..scale, bars.len() as f64..0.0)?;
    mesh(&mut chart)
        .disable_mesh()
        .x_labels(6)
        .x_label_formatter(&|value| figure.tick.filter(|_| *value > 0.0).map_or("0".to_owned(), |tick| tick(*value)))
        .draw()?;
    let rows = || bars.iter().enumerate().map(|(row, bar)| (row as f64 + 0.5, bar));
    chart.draw_series(rows().map(|(y, bar)| {
        let length = bar.reading.spread.median.max(LENGTH_MIN * scale);
        Rectangle::new([(0.0, y - THICKNESS / 2.0), (length, y + THICKNESS / 2.0)], bar.tone.rgb().filled())
    }))?;
    chart.draw_series(rows().map(|(y, bar)| {
        let spread = bar.reading.spread;
        PathElement::new([(spread.min, y), (spread.max, y)], Tone::INK.rgb().mix(0.6).stroke_width(2))
    }))?;
    for (y, Bar { reading, .. }) in rows() {
        let value_y = if reading.detail.is_empty() { 0 } else { -7 };
        chart.draw_series([EmptyElement::at((reading.spread.max, y))
            + Text::new(reading.text.clone(), (12, value_y), bold(14, Tone::INK))
            + Text::new(reading.detail.clone(), (12, 9), plain(12, Tone::MUTED))])?;
    }
    Ok(())
}
