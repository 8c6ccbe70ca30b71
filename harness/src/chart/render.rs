//! Lays out and draws a [`Figure`], with its panels side by side.

use super::canvas::{Align, Canvas, DrawResult, Font, Marker, Stroke};
use super::columns::Columns;
use super::figure::{Bar, Ceiling, Figure, Panel, Plot, Series};
use super::scale::Scale;
use super::theme;

/// Width of a figure in CSS pixels. On a phone it scrolls horizontally.
const WIDTH: f64 = 1040.0;
const PLOT_HEIGHT: f64 = 300.0;
const MARGIN: f64 = 18.0;
const TEXT_WIDTH: f64 = WIDTH - 2.0 * MARGIN;
/// Width reserved for tick labels and the rotated axis label, left of the first panel in a row.
const Y_AXIS_WIDTH: f64 = 66.0;
/// Font size for crowded tick labels.
const CROWDED_PX: f64 = 10.5;
const PANEL_GAP: f64 = 34.0;
/// Minimum fraction of a row that a panel gets, so that its title fits.
const PANEL_SHARE_MIN: f64 = 0.32;

const TITLE: Font = Font::new(19.0, theme::INK).bold();
const PANEL_TITLE: Font = Font::new(14.5, theme::INK).bold();
const SMALL: Font = Font::new(12.5, theme::MUTED);

/// The position of one panel, in CSS pixels.
pub(crate) struct Frame {
    pub(crate) left: f64,
    pub(crate) right: f64,
    /// Top of the plot area.
    pub(crate) top: f64,
    pub(crate) bottom: f64,
    /// Top of the title and legend.
    head: f64,
    /// Whether this is the first panel in its row, which carries the y-axis labels.
    is_first: bool,
}

impl Frame {
    pub(crate) fn y(&self, scale: &Scale, value: f64) -> f64 {
        self.bottom - scale.position(value) * (self.bottom - self.top)
    }

    fn x(&self, scale: &Scale, value: f64) -> f64 {
        self.left + scale.position(value) * (self.right - self.left)
    }

    pub(crate) fn width(&self) -> f64 {
        self.right - self.left
    }
}

/// A figure with its scales.
struct Renderer<'f> {
    figure: &'f Figure,
    x: Scale,
    y: Scale,
}

/// Draws the figure as SVG.
pub(crate) fn svg(figure: &Figure) -> Result<String, String> {
    let (x, y) = (&figure.x, &figure.y);
    let renderer = Renderer {
        figure,
        x: Scale::over(x.kind, figure.x_values(), x.format, &x.fixed),
        y: Scale::over(y.kind, figure.y_values(), y.format, &y.fixed),
    };
    let layout = renderer.layout();
    let size = (WIDTH, layout.height);
    Canvas::svg(size, &figure.title, &figure.description(), |canvas| renderer.draw(canvas, &layout))
}

/// The computed positions of a figure's parts.
struct Layout {
    frames: Vec<Frame>,
    /// Top of the note.
    note: f64,
    height: f64,
}

impl Renderer<'_> {
    fn layout(&self) -> Layout {
        let mut y =
            MARGIN + lines_height(&self.figure.title, TITLE) + 2.0 + lines_height(&self.figure.subtitle, SMALL) + 12.0;
        let columns = self.figure.panels.len().min(2);
        let usable = TEXT_WIDTH - Y_AXIS_WIDTH;
        let width = (usable - PANEL_GAP * (columns - 1) as f64) / columns as f64;
        let mut frames = Vec::new();
        for row in self.figure.panels.chunks(columns) {
            let widths = widths(row, width);
            let head = row.iter().zip(&widths).map(|(p, width)| head_height(p, *width)).fold(0.0, f64::max);
            let foot = row.iter().zip(&widths).map(|(p, width)| self.foot_height(p, *width)).fold(0.0, f64::max);
            let (top, bottom) = (y + head, y + head + PLOT_HEIGHT);
            let mut left = MARGIN + Y_AXIS_WIDTH;
            for (column, width) in widths.iter().enumerate() {
                frames.push(Frame { left, right: left + width, top, bottom, head: y, is_first: column == 0 });
                left += width + PANEL_GAP;
            }
            y = bottom + foot + 14.0;
        }
        let height = y + lines_height(&self.figure.note, SMALL) + MARGIN * 0.7;
        Layout { frames, note: y, height }
    }

    fn foot_height(&self, panel: &Panel, width: f64) -> f64 {
        let line = SMALL.line_px();
        match &panel.plot {
            Plot::Bars(bars) => self.columns(bars).foot_height(width),
            Plot::Lines(_) => 10.0 + 2.0 * line,
        }
    }

    fn columns<'b>(&'b self, bars: &'b [Bar]) -> Columns<'b> {
        Columns { bars, scale: &self.y, format: self.figure.y.format }
    }

    fn draw(&self, canvas: &Canvas<'_>, layout: &Layout) -> DrawResult {
        let at = |y| (MARGIN, y);
        let (figure, width) = (self.figure, TEXT_WIDTH);
        let y = canvas.paragraph(at(MARGIN), width, &figure.title, TITLE)?;
        canvas.paragraph(at(y + 2.0), width, &figure.subtitle, SMALL)?;
        for (panel, frame) in figure.panels.iter().zip(&layout.frames) {
            self.panel(canvas, panel, frame)?;
        }
        if !figure.note.is_empty() {
            canvas.paragraph(at(layout.note), width, &figure.note, SMALL)?;
        }
        Ok(())
    }

    fn panel(&self, canvas: &Canvas<'_>, panel: &Panel, frame: &Frame) -> DrawResult {
        if !panel.title.is_empty() {
            let at = (frame.left, frame.head + PANEL_TITLE.line_px() / 2.0);
            canvas.text(at, &panel.title, PANEL_TITLE, Align::Start)?;
        }
        self.y_axis(canvas, frame)?;
        match &panel.plot {
            Plot::Bars(bars) => self.columns(bars).draw(canvas, frame)?,
            Plot::Lines(series) => self.lines(canvas, panel, series, frame)?,
        }
        let axis = Stroke::solid(theme::AXIS, 1.0);
        canvas.line(&[(frame.left, frame.bottom), (frame.right, frame.bottom)], axis)?;
        if let Some(ceiling) = &panel.ceiling {
            self.ceiling(canvas, ceiling, frame)?;
        }
        match &panel.plot {
            Plot::Bars(bars) => self.columns(bars).label(canvas, frame),
            Plot::Lines(_) => Ok(()),
        }
    }

    fn y_axis(&self, canvas: &Canvas<'_>, frame: &Frame) -> DrawResult {
        let font = SMALL;
        for (value, label) in &self.y.ticks {
            let y = frame.y(&self.y, *value);
            let grid = Stroke::solid(theme::GRID, 1.0);
            canvas.line(&[(frame.left, y), (frame.right, y)], grid)?;
            if frame.is_first {
                canvas.text((frame.left - 8.0, y), label, font, Align::End)?;
            }
        }
        if frame.is_first {
            let middle = f64::midpoint(frame.top, frame.bottom);
            canvas.text_up((MARGIN + 4.0, middle), &self.figure.y.label, font)?;
        }
        Ok(())
    }

    fn ceiling(&self, canvas: &Canvas<'_>, ceiling: &Ceiling, frame: &Frame) -> DrawResult {
        let y = frame.y(&self.y, ceiling.value);
        let stroke = Stroke { dash: Some((7.0, 4.0)), ..Stroke::solid(theme::CEILING, 1.5) };
        canvas.line(&[(frame.left, y), (frame.right, y)], stroke)?;
        let label = format!("{}: {}", ceiling.label, (self.figure.y.format)(ceiling.value));
        let font = SMALL;
        canvas.plate((frame.right - font.width(&label), y - 11.0), &label, font)
    }

    fn lines(&self, canvas: &Canvas<'_>, panel: &Panel, series: &[Series], frame: &Frame) -> DrawResult {
        self.x_axis(canvas, frame)?;
        let title = if panel.title.is_empty() { 0.0 } else { PANEL_TITLE.line_px() };
        legend(canvas, series, frame, frame.head + title + 2.0)?;
        for one in series {
            for shadow in &one.shadows {
                let path = self.path(shadow, frame);
                canvas.line(&path, Stroke { alpha: 0.35, ..Stroke::solid(one.tone, 1.0) })?;
            }
        }
        for one in series {
            canvas.line(&self.path(&one.points, frame), stroke_of(one))?;
            for dot in self.path(&one.dots, frame) {
                canvas.marker(dot, 1.8, Marker::Circle, one.tone)?;
            }
            if one.has_markers {
                for point in self.path(&one.points, frame) {
                    canvas.marker(point, 4.0, one.marker, one.tone)?;
                }
            }
        }
        Ok(())
    }

    fn path(&self, points: &[(f64, f64)], frame: &Frame) -> Vec<(f64, f64)> {
        points.iter().map(|(x, y)| (frame.x(&self.x, *x), frame.y(&self.y, *y))).collect()
    }

    fn x_axis(&self, canvas: &Canvas<'_>, frame: &Frame) -> DrawResult {
        let font = self.tick_font(frame);
        let mut free_from = f64::MIN;
        for (value, label) in &self.x.ticks {
            let x = frame.x(&self.x, *value);
            let tick = Stroke::solid(theme::AXIS, 1.0);
            canvas.line(&[(x, frame.bottom), (x, frame.bottom + 4.0)], tick)?;
            let half = font.width(label) / 2.0;
            // The last label must not run into the next panel, or off the page.
            let middle = x.min(frame.right + PANEL_GAP / 2.0 - half);
            if middle - half > free_from {
                let y = frame.bottom + 6.0 + font.line_px() / 2.0;
                canvas.text((middle, y), label, font, Align::Middle)?;
                free_from = middle + half;
            }
        }
        let middle = f64::midpoint(frame.left, frame.right);
        let font = SMALL;
        let y = frame.bottom + 8.0 + font.line_px() * 1.5;
        canvas.text((middle, y), &self.figure.x.label, font, Align::Middle)
    }

    /// Returns a smaller font if the tick labels would overlap. Labels that still overlap are omitted.
    fn tick_font(&self, frame: &Frame) -> Font {
        let small = SMALL;
        let ticks: Vec<(f64, f64)> =
            self.x.ticks.iter().map(|(value, label)| (frame.x(&self.x, *value), small.width(label))).collect();
        let is_crowded = ticks.windows(2).any(|t| t[1].0 - t[0].0 < f64::midpoint(t[0].1, t[1].1));
        if is_crowded { Font { px: CROWDED_PX, ..small } } else { small }
    }
}

fn lines_height(text: &str, font: Font) -> f64 {
    if text.is_empty() {
        return 0.0;
    }
    font.wrap(text, TEXT_WIDTH).len() as f64 * font.line_px()
}

fn head_height(panel: &Panel, width: f64) -> f64 {
    let title = if panel.title.is_empty() { 0.0 } else { PANEL_TITLE.line_px() };
    let legend = match &panel.plot {
        Plot::Bars(_) => 0.0,
        Plot::Lines(series) => legend_rows(series, width).len() as f64 * SMALL.line_px() + 4.0,
    };
    title + legend + 22.0
}

/// Wraps the legend entries into rows that fit `width`.
fn legend_rows(series: &[Series], width: f64) -> Vec<Vec<(f64, &Series)>> {
    let mut rows: Vec<Vec<(f64, &Series)>> = vec![Vec::new()];
    let mut x = 0.0;
    for one in series {
        let entry = 30.0 + SMALL.width(&one.label) + 14.0;
        if x > 0.0 && x + entry - 14.0 > width {
            rows.push(Vec::new());
            x = 0.0;
        }
        if let Some(row) = rows.last_mut() {
            row.push((x, one));
        }
        x += entry;
    }
    rows
}

fn legend(canvas: &Canvas<'_>, series: &[Series], frame: &Frame, top: f64) -> DrawResult {
    let font = Font { tone: theme::INK, ..SMALL };
    for (i, row) in legend_rows(series, frame.width()).into_iter().enumerate() {
        let y = top + (i as f64 + 0.5) * font.line_px();
        for (x, one) in row {
            let left = frame.left + x;
            canvas.line(&[(left, y), (left + 24.0, y)], stroke_of(one))?;
            if one.has_markers {
                canvas.marker((left + 12.0, y), 4.0, one.marker, one.tone)?;
            }
            canvas.text((left + 30.0, y), &one.label, font, Align::Start)?;
        }
    }
    Ok(())
}

/// Returns the widths of a row's panels, which average `mean`. Two bar panels share the row in proportion to their
/// number of bars, so that all labels get the same width.
fn widths(row: &[Panel], mean: f64) -> Vec<f64> {
    let [Panel { plot: Plot::Bars(left), .. }, Panel { plot: Plot::Bars(right), .. }] = row else {
        return vec![mean; row.len()];
    };
    let share = left.len() as f64 / (left.len() + right.len()).max(1) as f64;
    let share = share.clamp(PANEL_SHARE_MIN, 1.0 - PANEL_SHARE_MIN);
    vec![2.0 * mean * share, 2.0 * mean * (1.0 - share)]
}

fn stroke_of(series: &Series) -> Stroke {
    let dash = match series.marker {
        Marker::Circle => None,
        Marker::Square => Some((8.0, 4.0)),
        Marker::Triangle => Some((3.0, 3.0)),
        Marker::Diamond => Some((12.0, 3.0)),
    };
    Stroke { dash, ..Stroke::solid(series.tone, 2.0) }
}
