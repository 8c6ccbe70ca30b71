//! Draws runs on nodes with hardware of their own: each result against its limit, beside the nodes' traffic over time.
//!
//! ```text
//! Walrus, rotate=always    57 MB/s     ██▄  ▄██▄  ▄██     one lane for each node,
//! ███████████████████████ |            ▄██▄  ▄██▄  ▄█     as high as its device's speed
//! ```

use plotters::prelude::*;

use super::canvas::{Area, Drawn, bold, plain, take, write_at_right};
use super::{Bar, Tone, wrap};

/// Heights in pixels: of a case's title, of a line of text, of a run's name with its bar, and of a lane.
const TITLE: u32 = 34;
const LINE: u32 = 16;
const RESULT: u32 = 36;
const LANE: u32 = 9;
/// The space in pixels between the two columns, and below a run.
const GAP: u32 = 20;
const SPACING: u32 = 10;
/// In a narrower image, the lanes are below the result.
const TWO_COLUMNS_MIN: u32 = 600;
/// A generous mean width of a letter in pixels.
const LETTER: f64 = 6.4;

/// The runs of one case.
#[derive(Debug, Clone)]
pub struct Panel {
    pub title: String,
    pub about: String,
    /// The value at which the bars have a mark.
    pub limit: Option<f64>,
    /// The start of the measured part, and the end of the time axis.
    pub ramp_s: f64,
    pub end_s: f64,
    pub runs: Vec<Lanes>,
}

/// One run.
#[derive(Debug, Clone)]
pub struct Lanes {
    pub result: Bar,
    /// For each node, the end of each interval in seconds, and the share of the device's speed that was used in it.
    pub nodes: Vec<Vec<(f64, f64)>>,
    /// The times of the events in seconds.
    pub events_s: Vec<f64>,
}

pub(super) fn height(panels: &[Panel], width: u32) -> u32 {
    let of_panel = |panel: &Panel| {
        let runs: u32 = panel.runs.iter().map(|run| run_height(run, width)).sum();
        TITLE + LINE * lines(&panel.about, width).len() as u32 + SPACING + runs + LINE
    };
    panels.iter().map(of_panel).sum()
}

fn lines(text: &str, width: u32) -> Vec<String> {
    text.lines().flat_map(|line| wrap(line, (f64::from(width) / LETTER) as usize)).collect()
}

fn result_width(width: u32) -> u32 {
    if width < TWO_COLUMNS_MIN { width } else { width * 9 / 20 }
}

fn result_height(run: &Lanes, width: u32) -> u32 {
    RESULT + LINE * lines(&run.result.reading.detail, result_width(width)).len() as u32
}

fn run_height(run: &Lanes, width: u32) -> u32 {
    let lanes = LANE * run.nodes.len() as u32;
    let result = result_height(run, width);
    SPACING + if width < TWO_COLUMNS_MIN { result + lanes } else { result.max(lanes) }
}

pub(super) fn draw(area: &Area<'_>, panels: &[Panel]) -> Drawn {
    let width = area.dim_in_pixel().0;
    let lanes_left = if width < TWO_COLUMNS_MIN { 0 } else { result_width(width) + GAP };
    let mut rest = area.clone();
    for panel in panels {
        let title = take(&mut rest, TITLE);
        title.draw(&Rectangle::new([(0, 7), (width as i32, 8)], Tone::RULE.rgb().filled()))?;
        title.draw_text(&panel.title, &bold(14, Tone::INK), (0, 24))?;
        write_lines(&mut rest, &panel.about)?;
        take(&mut rest, SPACING);

        for run in &panel.runs {
            let row = take(&mut rest, run_height(run, width));
            let lanes_top = if lanes_left == 0 { result_height(run, width) } else { 0 };
            result(&row.split_horizontally(result_width(width)).0, panel, &run.result)?;
            lanes(&row.margin(lanes_top, 0, lanes_left, 0), panel, run)?;
        }

        let axis = take(&mut rest, LINE).margin(0, 0, lanes_left, 0);
        axis.draw_text("0 s", &plain(11, Tone::MUTED), (0, 2))?;
        write_at_right(&axis, 2, &format!("{:.0} s", panel.end_s), &plain(11, Tone::MUTED))?;
    }
    Ok(())
}

fn write_lines(rest: &mut Area<'_>, text: &str) -> Drawn {
    let lines = lines(text, rest.dim_in_pixel().0);
    lines.iter().try_for_each(|line| take(rest, LINE).draw_text(line, &plain(12, Tone::MUTED), (0, 8)))
}

fn result(area: &Area<'_>, panel: &Panel, bar: &Bar) -> Drawn {
    let name = format!("{}, {}", bar.name, bar.variant);
    area.draw_text(name.trim_end_matches(", "), &plain(13, Tone::INK), (0, 7))?;
    write_at_right(area, 7, &bar.reading.text, &bold(13, Tone::INK))?;

    let values = panel.runs.iter().map(|run| run.result.reading.spread.median);
    let scale = values.chain(panel.limit).fold(f64::MIN_POSITIVE, f64::max);
    let x = |value: f64| (value / scale * f64::from(area.dim_in_pixel().0 - 2)) as i32;
    area.draw(&Rectangle::new([(0, 19), (x(bar.reading.spread.median), 31)], bar.tone.rgb().filled()))?;
    if let Some(limit) = panel.limit {
        area.draw(&Rectangle::new([(x(limit), 16), (x(limit) + 2, 34)], Tone::INK.rgb().filled()))?;
    }

    write_lines(&mut area.margin(RESULT, 0, 0, 0), &bar.reading.detail)
}

fn lanes(area: &Area<'_>, panel: &Panel, run: &Lanes) -> Drawn {
    let width = area.dim_in_pixel().0 as i32;
    let x = |at_s: f64| ((at_s / panel.end_s).min(1.0) * f64::from(width)) as i32;
    let full = LANE as i32 - 2;

    for (base, points) in (full..).step_by(LANE as usize).zip(&run.nodes) {
        area.draw(&Rectangle::new([(0, base - full), (width, base)], Tone::RULE.rgb().mix(0.6).filled()))?;

        // The outline has corners only where the height changes, which keeps the file small.
        let mut outline = vec![(0, base)];
        let mut from = (0, base);
        for &(to_s, share) in points {
            let y = base - (share.min(1.0) * f64::from(full)).round() as i32;
            if y != from.1 {
                outline.extend([from, (from.0, y)]);
            }
            from = (x(to_s), y);
        }
        outline.extend([from, (from.0, base)]);
        area.draw(&Polygon::new(outline, run.result.tone.rgb().filled()))?;
    }

    let bottom = (LANE as usize * run.nodes.len()) as i32;
    area.draw(&Rectangle::new([(0, 0), (x(panel.ramp_s), bottom)], Tone::PAPER.rgb().mix(0.5).filled()))?;
    for at_s in &run.events_s {
        area.draw(&Rectangle::new([(x(*at_s), 0), (x(*at_s) + 1, bottom)], Tone::INK.rgb().filled()))?;
    }
    Ok(())
}
