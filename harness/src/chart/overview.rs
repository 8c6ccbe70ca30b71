//! Draws the whole result as a forest plot: a row for each line, with a dot and an interval on a logarithmic axis.
//!
//! ```text
//!                  Walrus    Kafka     ← Kafka is better | Walrus is better →
//! Burst writes     1.4 M/s   870 k/s                     |   ─●─                1.63, better
//! ```
//!
//! Right of the middle always favours the first system, whether its measure is better high or low. In a narrow image,
//! the label, the values and the dot of a row are stacked.

use std::ops::Range;

use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::canvas::{Area, Drawn, bold, plain, take, write_at_right};
use super::{Tone, wrap};
use crate::results::verdict::{Ratio, Verdict};

/// Heights in pixels: of a line of text, of the space between rows, of a group's heading, and of an axis.
const LINE: u32 = 15;
const SPACE: u32 = 8;
const HEADING: u32 = 24;
const AXIS: u32 = 20;
/// Widths in pixels: of a value, of an answer, of half a label on the axis, and of a character in a wide font.
const VALUE: u32 = 104;
const ANSWER: u32 = 124;
const OVERHANG: u32 = 16;
const CHARACTER: f64 = 6.5;
/// Below this width in pixels, rows are stacked.
const STACKED_BELOW: u32 = 900;
/// The labelled factors of each possible axis. A longer axis would shrink an interval of ±10% to the size of its dot.
const AXES: [[f64; 2]; 3] = [[1.2, 1.5], [2.0, 4.0], [3.0, 10.0]];

/// The chart of the whole result.
#[derive(Debug, Clone)]
pub struct Overview {
    pub title: String,
    /// The names and the colours of the two systems.
    pub systems: [(String, Tone); 2],
    /// The rows under each heading.
    pub groups: Vec<(&'static str, Vec<Row>)>,
}

/// One comparison.
#[derive(Debug, Clone)]
pub struct Row {
    pub label: String,
    /// May be empty.
    pub note: String,
    pub values: [String; 2],
    /// `None` if the values cannot be compared.
    pub ratio: Option<Ratio>,
}

impl Overview {
    /// Explains the marks.
    pub const LEGEND: &str = "Ratio: the first value ÷ the second. Line: 95% interval. Hollow dot: fewer than six \
        runs, so no verdict. Arrow: beyond the axis. Rates such as k/s count records.";

    pub fn rows(&self) -> impl Iterator<Item = &Row> {
        self.groups.iter().flat_map(|(_, rows)| rows)
    }
}

/// The places of a chart's parts at one width. All lengths are in pixels.
pub(super) struct Layout<'o> {
    overview: &'o Overview,
    is_stacked: bool,
    label_width: u32,
    /// The left edge of the first value.
    values_x: u32,
    /// The ends of the axis.
    axis_x: Range<u32>,
    /// One of [`AXES`].
    factors: [f64; 2],
}

impl<'o> Layout<'o> {
    pub(super) fn new(overview: &'o Overview, width: u32) -> Self {
        let ratios = overview.rows().filter_map(|row| row.ratio);
        let ends = ratios.flat_map(|ratio| ratio.interval.map_or([ratio.value; 2], Into::into));
        let largest = ends.map(|end| end.max(end.recip())).fold(1.0, f64::max);
        let factors = AXES.into_iter().find(|[_, end]| largest <= *end).unwrap_or(AXES[AXES.len() - 1]);
        let is_stacked = width < STACKED_BELOW;
        if is_stacked {
            let axis_x = OVERHANG..width - OVERHANG;
            return Self { overview, is_stacked, label_width: width, values_x: 0, axis_x, factors };
        }
        let label_width = width / 3;
        let values_x = label_width + SPACE;
        let axis_x = values_x + 2 * VALUE + OVERHANG..width - ANSWER - OVERHANG;
        Self { overview, is_stacked, label_width, values_x, axis_x, factors }
    }

    pub(super) fn height(&self) -> u32 {
        let rows: u32 = self.overview.rows().map(|row| self.row_height(row)).sum();
        (3 + u32::from(self.is_stacked)) * AXIS + self.overview.groups.len() as u32 * HEADING + rows
    }

    pub(super) fn draw(&self, area: &Area<'_>) -> Drawn {
        let mut rest = area.clone();
        self.sides(&take(&mut rest, AXIS))?;
        let axis = take(&mut rest, AXIS);
        self.axis(&axis)?;
        let names = if self.is_stacked { take(&mut rest, AXIS) } else { axis };
        self.values(&names, AXIS as i32 / 2, &self.overview.systems.clone().map(|(name, _)| name), bold)?;
        write_at_right(&names, AXIS as i32 / 2, "Ratio", &bold(12, Tone::MUTED))?;
        for (name, rows) in &self.overview.groups {
            let heading = take(&mut rest, HEADING);
            heading.margin(1, 1, 0, 0).fill(&Tone::RULE.rgb().mix(0.6))?;
            heading.draw_text(name, &bold(13, Tone::INK), (4, HEADING as i32 / 2))?;
            for row in rows {
                self.row(&take(&mut rest, self.row_height(row)), row)?;
            }
        }
        self.axis(&rest)
    }

    /// Returns the lines of a row's label and note, each with its style.
    fn label(&self, row: &Row) -> Vec<(String, TextStyle<'static>)> {
        let characters = (f64::from(self.label_width) / CHARACTER) as usize;
        let label = wrap(&row.label, characters).into_iter().map(|line| (line, plain(12, Tone::INK)));
        label
            .chain(wrap(&row.note, characters * 12 / 11).into_iter().map(|line| (line, plain(11, Tone::MUTED))))
            .collect()
    }

    fn row_height(&self, row: &Row) -> u32 {
        (self.label(row).len() as u32 + if self.is_stacked { 2 } else { 0 }) * LINE + SPACE
    }

    /// Returns the position of a factor in favour of the first system. One beyond the axis is placed at its end.
    fn x(&self, factor: f64) -> i32 {
        let end = self.factors[1];
        let scale = LogCoord::from((end.recip()..end).log_scale());
        scale.map(&factor.clamp(end.recip(), end), (self.axis_x.start as i32, self.axis_x.end as i32))
    }

    /// Returns the position and the label of each tick.
    fn ticks(&self) -> impl Iterator<Item = (i32, String)> {
        let both_sides = |factor: f64| [factor, factor.recip()].map(|place| (self.x(place), format!("{factor}×")));
        self.factors.into_iter().flat_map(both_sides).chain([(self.x(1.0), "same".to_owned())])
    }

    /// Says which side of the axis favours which system.
    fn sides(&self, area: &Area<'_>) -> Drawn {
        let [(first, first_tone), (second, second_tone)] = &self.overview.systems;
        let y = AXIS as i32 / 2;
        let ends_here = bold(13, *second_tone).pos(Pos::new(HPos::Right, VPos::Center));
        area.draw_text(&format!("← {second} is better"), &ends_here, (self.x(1.0) - 8, y))?;
        area.draw_text(&format!("{first} is better →"), &bold(13, *first_tone), (self.x(1.0) + 8, y))
    }

    fn axis(&self, area: &Area<'_>) -> Drawn {
        let y = AXIS as i32 / 2;
        let centred = plain(11, Tone::MUTED).pos(Pos::new(HPos::Center, VPos::Center));
        self.ticks().try_for_each(|(x, label)| area.draw_text(&label, &centred, (x, y)))
    }

    /// Writes a text for each system, in its colour.
    fn values(
        &self,
        area: &Area<'_>,
        y: i32,
        texts: &[String; 2],
        style: fn(u32, Tone) -> TextStyle<'static>,
    ) -> Drawn {
        for (column, (text, (_, tone))) in (0..).zip(texts.iter().zip(&self.overview.systems)) {
            area.draw_text(text, &style(12, *tone), ((self.values_x + column * VALUE) as i32, y))?;
        }
        Ok(())
    }

    fn row(&self, area: &Area<'_>, row: &Row) -> Drawn {
        let (width, height) = area.dim_in_pixel();
        let mut rest = area.margin(SPACE / 2, 0, 0, 0);
        for (text, style) in self.label(row) {
            take(&mut rest, LINE).draw_text(&text, &style, (0, LINE as i32 / 2))?;
        }
        let values = if self.is_stacked { take(&mut rest, LINE) } else { area.clone() };
        let y = values.dim_in_pixel().1 as i32 / 2;
        self.values(&values, y, &row.values, plain)?;
        let bottom = [(0, height as i32), (width as i32, height as i32)];
        area.draw(&PathElement::new(bottom, Tone::RULE.rgb().mix(0.6)))?;
        let Some(ratio) = &row.ratio else { return write_at_right(&values, y, "no ratio", &plain(12, Tone::MUTED)) };
        let tone = Tone::of_verdict(ratio.verdict);
        let style = if matches!(ratio.verdict, Some(Verdict::Better | Verdict::Worse)) { bold } else { plain };
        write_at_right(&values, y, &ratio.answer(), &style(12, tone))?;
        self.mark(if self.is_stacked { &rest } else { area }, ratio)
    }

    /// Draws the grid, the interval and the dot of a row. They take the colour of the system that is ahead.
    fn mark(&self, area: &Area<'_>, ratio: &Ratio) -> Drawn {
        let height = area.dim_in_pixel().1 as i32;
        let middle = self.x(1.0);
        for (x, _) in self.ticks() {
            let tone = if x == middle { Tone::MUTED } else { Tone::RULE };
            area.draw(&PathElement::new([(x, 0), (x, height)], tone.rgb()))?;
        }
        let lead = ratio.lead();
        let colour = if lead.is_eq() { Tone::MUTED } else { self.overview.systems[usize::from(lead.is_lt())].1 }.rgb();
        let x = self.x(ratio.oriented(ratio.value));
        let y = height / 2;
        // A faint bar from the middle shows the side at a glance, also where the axis has scrolled out of view.
        area.draw(&PathElement::new([(middle, y), (x, y)], colour.mix(0.18).stroke_width(10)))?;
        if let Some((low, high)) = ratio.interval {
            area.draw(&PathElement::new(
                [low, high].map(|end| (self.x(ratio.oriented(end)), y)),
                colour.stroke_width(2),
            ))?;
        }
        let inside = if ratio.interval.is_some() { colour } else { Tone::PAPER.rgb() };
        if ratio.factor() > self.factors[1] {
            let arrow = [(x, y), (x, y - 5), (x + 9 * (x - middle).signum(), y), (x, y + 5), (x, y)];
            area.draw(&Polygon::new(arrow, inside))?;
            return area.draw(&PathElement::new(arrow, colour.stroke_width(2)));
        }
        area.draw(&Circle::new((x, y), 4, colour.filled()))?;
        area.draw(&Circle::new((x, y), 3, inside.filled()))
    }
}
