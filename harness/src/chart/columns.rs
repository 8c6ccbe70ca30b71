//! Draws the bars of a panel.

use super::canvas::{Align, Canvas, DrawResult, Font, Marker};
use super::figure::Bar;
use super::render::Frame;
use super::scale::Scale;
use super::theme;

/// Distance from the centre of a value label to the bar or dot below it.
const LABEL_ABOVE: f64 = 12.0;
/// Opacity of the client's share of a cost, and of the remainder.
const ALPHAS: (f64, f64) = (0.45, 0.88);

/// Bars with the scale of their values.
pub(crate) struct Columns<'b> {
    pub(crate) bars: &'b [Bar],
    pub(crate) scale: &'b Scale,
    /// Formats the value labels.
    pub(crate) format: fn(f64) -> String,
}

/// Returns the font for a line of a bar's label.
fn name_font(is_system: bool) -> Font {
    if is_system { Font::new(12.5, theme::INK).bold() } else { Font::new(12.5, theme::MUTED) }
}

/// Wraps a bar's label. Each line is paired with whether it is part of the system's name.
fn name_lines(bar: &Bar, width: f64) -> Vec<(bool, String)> {
    let mut lines = Vec::new();
    for (i, text) in bar.label.iter().enumerate() {
        lines.extend(name_font(i == 0).wrap(text, width).into_iter().map(|line| (i == 0, line)));
    }
    lines
}

impl Columns<'_> {
    /// Returns the height of the labels below the plot.
    pub(crate) fn foot_height(&self, width: f64) -> f64 {
        let step = width / self.bars.len().max(1) as f64;
        let lines = self.bars.iter().map(|bar| name_lines(bar, step - 4.0).len()).max();
        8.0 + lines.unwrap_or(0) as f64 * name_font(false).line_px()
    }

    /// Returns the centre of each bar, and half the bar width.
    fn places(&self, frame: &Frame) -> (impl Iterator<Item = (f64, &Bar)>, f64) {
        let step = frame.width() / self.bars.len().max(1) as f64;
        let left = frame.left;
        let middles = self.bars.iter().enumerate().map(move |(i, bar)| (left + (i as f64 + 0.5) * step, bar));
        (middles, (step * 0.3).min(34.0))
    }

    /// Draws the bars on an existing grid.
    pub(crate) fn draw(&self, canvas: &Canvas<'_>, frame: &Frame) -> DrawResult {
        let (places, half) = self.places(frame);
        for (middle, bar) in places {
            let y = |value: f64| frame.y(self.scale, value);
            for (low, high, alpha) in parts(bar) {
                canvas.rect((middle - half, y(high)), (middle + half, y(low)), bar.tone, alpha)?;
            }
        }
        Ok(())
    }

    /// Draws the dots, values and labels of the bars on top of any lines.
    pub(crate) fn label(&self, canvas: &Canvas<'_>, frame: &Frame) -> DrawResult {
        let step = frame.width() / self.bars.len().max(1) as f64;
        let (places, half) = self.places(frame);
        for (middle, bar) in places {
            let y = |value: f64| frame.y(self.scale, value);
            let value = Font::new(13.0, theme::INK).bold();
            let text = (self.format)(bar.median);
            let dots: Vec<f64> = bar.repeats.iter().map(|repeat| y(*repeat)).collect();
            let left = middle - value.width(&text) / 2.0;
            canvas.plate((left, free_above(y(bar.median), &dots)), &text, value)?;
            for (offset, value) in spread_dots(&bar.repeats, half) {
                canvas.marker((middle + offset, y(value)), 2.8, Marker::Circle, theme::INK)?;
            }
            let mut below = frame.bottom + 8.0;
            for (is_system, line) in name_lines(bar, step - 4.0) {
                let font = name_font(is_system);
                canvas.text((middle, below + font.line_px() / 2.0), &line, font, Align::Middle)?;
                below += font.line_px();
            }
        }
        Ok(())
    }
}

/// Returns a bar's sections as `(from, to, opacity)`. The client's share of a cost is lighter.
fn parts(bar: &Bar) -> Vec<(f64, f64, f64)> {
    let (pale, strong) = ALPHAS;
    bar.lower_part
        .map_or_else(|| vec![(0.0, bar.median, strong)], |part| vec![(0.0, part, pale), (part, bar.median, strong)])
}

/// Returns the y position of a value label: as close above the bar as possible without covering a dot.
fn free_above(end: f64, dots: &[f64]) -> f64 {
    let mut middle = end - LABEL_ABOVE;
    let mut rising: Vec<f64> = dots.to_vec();
    rising.sort_by(|a, b| b.total_cmp(a));
    for dot in rising {
        if (dot - middle).abs() < LABEL_ABOVE {
            middle = dot - LABEL_ABOVE;
        }
    }
    middle
}

/// Spreads the repeats across the bar's width, so that equal values do not overlap.
fn spread_dots(repeats: &[f64], half: f64) -> impl Iterator<Item = (f64, f64)> + '_ {
    let step = (half * 1.2 / repeats.len().max(1) as f64).min(9.0);
    let first = -step * repeats.len().saturating_sub(1) as f64 / 2.0;
    repeats.iter().enumerate().map(move |(i, value)| (first + step * i as f64, *value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_label_stays_near_its_bar_and_avoids_dots() {
        // An outlier far above the bar does not move the label.
        let px = |end, dots: &[f64]| free_above(end, dots).round() as i64;
        assert_eq!(px(100.0, &[100.0, 103.0, 20.0]), 88);
        assert_eq!(px(100.0, &[100.0, 95.0]), 83);
        assert_eq!(px(100.0, &[100.0, 92.0, 80.0]), 68);
    }
}
