//! Drawing primitives for an SVG image, in CSS pixels. Text is measured with an embedded font, so no system fonts are
//! needed.

use std::sync::OnceLock;

use maud::Render;
use plotters::backend::SVGBackend;
use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::theme;
use super::theme::Tone;

/// Drawing units per CSS pixel. Plotters rounds to whole units, so smaller units give smoother curves.
const UNITS: f64 = 2.0;
/// Converts an SVG font size (em) to the line height that plotters expects.
const LINE_PER_EM: f64 = 1.24;
/// Plotters' name for the embedded font, and the generic family in the SVG.
const FAMILY: &str = "sans-serif";
/// Allowance for browser fonts that are wider than the embedded one.
const BROWSER_WIDTH: f64 = 1.1;
/// The CSS font stack.
const FAMILY_CSS: &str = "system-ui,-apple-system,Segoe UI,Roboto,Helvetica,Arial,sans-serif";

/// Horizontal alignment of text relative to its anchor point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Align {
    Start,
    Middle,
    End,
}

/// A text style.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Font {
    /// Size in CSS pixels.
    pub(crate) px: f64,
    pub(crate) tone: Tone,
    pub(crate) bold: bool,
}

impl Font {
    /// Creates a regular-weight font.
    pub(crate) const fn new(px: f64, tone: Tone) -> Self {
        Self { px, tone, bold: false }
    }

    pub(crate) const fn bold(self) -> Self {
        Self { bold: true, ..self }
    }

    /// Returns the line height in CSS pixels.
    pub(crate) fn line_px(self) -> f64 {
        (self.px * 1.35).round()
    }

    fn style(self) -> FontStyle {
        if self.bold { FontStyle::Bold } else { FontStyle::Normal }
    }

    /// Returns the width of `text` in CSS pixels, with an allowance for wider browser fonts.
    pub(crate) fn width(self, text: &str) -> f64 {
        register_fonts();
        let desc = FontDesc::new(FontFamily::SansSerif, self.px * UNITS * LINE_PER_EM, self.style());
        let units = desc.box_size(text).map_or(text.len() as f64 * self.px, |(w, _)| f64::from(w));
        units / UNITS * BROWSER_WIDTH
    }

    /// Wraps `text` at spaces into lines of at most `width_px`.
    pub(crate) fn wrap(self, text: &str, width_px: f64) -> Vec<String> {
        text.split('\n').flat_map(|line| self.wrap_line(line, width_px)).collect()
    }

    fn wrap_line(self, text: &str, width_px: f64) -> Vec<String> {
        let mut lines: Vec<String> = Vec::new();
        for word in text.split(' ') {
            match lines.last_mut() {
                Some(line) if self.width(&format!("{line} {word}")) <= width_px => {
                    line.push(' ');
                    line.push_str(word);
                }
                _ => lines.push(word.to_owned()),
            }
        }
        lines
    }
}

/// Marker shapes, which distinguish series without relying on colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Marker {
    Circle,
    Square,
    Triangle,
    Diamond,
}

/// A line style.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stroke {
    pub(crate) tone: Tone,
    /// Width in CSS pixels.
    pub(crate) px: f64,
    /// Length of dash and gap in CSS pixels; `None` is solid.
    pub(crate) dash: Option<(f64, f64)>,
    /// Opacity from 0 to 1.
    pub(crate) alpha: f64,
}

impl Stroke {
    /// Creates a solid, opaque stroke.
    pub(crate) const fn solid(tone: Tone, px: f64) -> Self {
        Self { tone, px, dash: None, alpha: 1.0 }
    }

    fn style(self) -> ShapeStyle {
        self.tone.rgb().mix(self.alpha).stroke_width(units(self.px).unsigned_abs())
    }
}

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
/// The result of drawing, with the library's error as text.
pub(crate) type DrawResult = Result<(), String>;

/// The drawing surface of one image.
pub(crate) struct Canvas<'a> {
    area: Area<'a>,
}

impl Canvas<'_> {
    /// Draws an image of the given size in CSS pixels and returns it as SVG, with `title` and `desc` for screen
    /// readers.
    pub(crate) fn svg(
        (width, height): (f64, f64),
        title: &str,
        desc: &str,
        draw: impl FnOnce(&Canvas<'_>) -> DrawResult,
    ) -> Result<String, String> {
        register_fonts();
        let mut svg = String::new();
        let size = (units(width).unsigned_abs(), units(height).unsigned_abs());
        {
            let area = SVGBackend::with_string(&mut svg, size).into_drawing_area();
            area.fill(&theme::PAPER.rgb()).map_err(text)?;
            let canvas = Canvas { area };
            draw(&canvas)?;
            canvas.area.present().map_err(text)?;
        }
        Ok(decorate(&svg, size, (width, height), title, desc))
    }

    /// Draws a polyline.
    pub(crate) fn line(&self, points: &[(f64, f64)], stroke: Stroke) -> DrawResult {
        let Some(dash) = stroke.dash else {
            let path: Vec<(i32, i32)> = points.iter().map(|&p| at(p)).collect();
            return self.area.draw(&PathElement::new(path, stroke.style())).map_err(text);
        };
        for piece in dashes(points, dash) {
            let path: Vec<(i32, i32)> = piece.into_iter().map(at).collect();
            self.area.draw(&PathElement::new(path, stroke.style())).map_err(text)?;
        }
        Ok(())
    }

    /// Draws a filled rectangle between two corners.
    pub(crate) fn rect(&self, a: (f64, f64), b: (f64, f64), tone: Tone, alpha: f64) -> DrawResult {
        let style = tone.rgb().mix(alpha).filled();
        self.area.draw(&Rectangle::new([at(a), at(b)], style)).map_err(text)
    }

    /// Draws a marker with an outline in the background colour, so that overlapping markers stay distinct. `radius` is
    /// in CSS pixels.
    pub(crate) fn marker(&self, at_px: (f64, f64), radius: f64, marker: Marker, tone: Tone) -> DrawResult {
        self.shape(at_px, radius + 1.0, marker, theme::PAPER)?;
        self.shape(at_px, radius, marker, tone)
    }

    fn shape(&self, (x, y): (f64, f64), r: f64, marker: Marker, tone: Tone) -> DrawResult {
        let style = tone.rgb().filled();
        let corners: Vec<(f64, f64)> = match marker {
            Marker::Circle => {
                let circle = Circle::new(at((x, y)), units(r), style);
                return self.area.draw(&circle).map_err(text);
            }
            Marker::Square => {
                let h = r * 0.9;
                vec![(x - h, y - h), (x + h, y - h), (x + h, y + h), (x - h, y + h)]
            }
            Marker::Triangle => {
                vec![(x, y - r * 1.25), (x + r * 1.15, y + r * 0.9), (x - r * 1.15, y + r * 0.9)]
            }
            Marker::Diamond => {
                let h = r * 1.3;
                vec![(x, y - h), (x + h, y), (x, y + h), (x - h, y)]
            }
        };
        let corners: Vec<(i32, i32)> = corners.into_iter().map(at).collect();
        self.area.draw(&Polygon::new(corners, style)).map_err(text)
    }

    /// Draws one line of text, vertically centred on the point.
    pub(crate) fn text(&self, at_px: (f64, f64), words: &str, font: Font, align: Align) -> DrawResult {
        self.put(at_px, words, font, align, FontTransform::None)
    }

    /// Draws left-aligned text on a background that hides the lines behind it.
    pub(crate) fn plate(&self, (x, y): (f64, f64), words: &str, font: Font) -> DrawResult {
        let (width, half) = (font.width(words), font.line_px() / 2.0);
        self.rect((x - 2.0, y - half), (x + width, y + half), theme::PAPER, 0.85)?;
        self.text((x, y), words, font, Align::Start)
    }

    /// Draws one line of text, centred on the point and rotated to read upwards.
    pub(crate) fn text_up(&self, at_px: (f64, f64), words: &str, font: Font) -> DrawResult {
        self.put(at_px, words, font, Align::Middle, FontTransform::Rotate270)
    }

    /// Draws wrapped text below `top` and returns the y coordinate of its bottom.
    pub(crate) fn paragraph(&self, (x, top): (f64, f64), width: f64, words: &str, font: Font) -> Result<f64, String> {
        let mut y = top;
        for line in font.wrap(words, width) {
            self.text((x, y + font.line_px() / 2.0), &line, font, Align::Start)?;
            y += font.line_px();
        }
        Ok(y)
    }

    fn put(&self, at_px: (f64, f64), words: &str, font: Font, align: Align, turn: FontTransform) -> DrawResult {
        let h_pos = match align {
            Align::Start => HPos::Left,
            Align::Middle => HPos::Center,
            Align::End => HPos::Right,
        };
        let desc = FontDesc::new(FontFamily::SansSerif, font.px * UNITS * LINE_PER_EM, font.style());
        let colour = font.tone.rgb();
        let style = TextStyle::from(desc.transform(turn)).color(&colour).pos(Pos::new(h_pos, VPos::Center));
        self.area.draw(&Text::new(words.to_owned(), at(at_px), style)).map_err(text)
    }
}

/// Cuts a path into dashes.
fn dashes(points: &[(f64, f64)], (dash, gap): (f64, f64)) -> Vec<Vec<(f64, f64)>> {
    let mut pieces = Vec::new();
    let mut piece: Vec<(f64, f64)> = points.first().copied().into_iter().collect();
    let (mut is_on, mut left) = (true, dash);
    for pair in points.windows(2) {
        let (mut from, to) = (pair[0], pair[1]);
        loop {
            let length = (to.0 - from.0).hypot(to.1 - from.1);
            if length <= left {
                left -= length;
                if is_on {
                    piece.push(to);
                }
                break;
            }
            let share = left / length;
            from = (from.0 + (to.0 - from.0) * share, from.1 + (to.1 - from.1) * share);
            if is_on {
                piece.push(from);
                pieces.push(std::mem::take(&mut piece));
            } else {
                piece = vec![from];
            }
            is_on = !is_on;
            left = if is_on { dash } else { gap };
        }
    }
    if piece.len() > 1 {
        pieces.push(piece);
    }
    pieces
}

/// Replaces the SVG's opening tag to add a view box, dark-mode colours and text for screen readers.
fn decorate(svg: &str, size: (u32, u32), px: (f64, f64), title: &str, desc: &str) -> String {
    let body = svg.split_once('>').map_or("", |(_, body)| body);
    let body = body.replace("font-family=\"sans-serif\"", &format!("font-family=\"{FAMILY_CSS}\""));
    let (title, desc) = (title.render().into_string(), desc.render().into_string());
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {} {}\" width=\"{}\" height=\"{}\" \
         role=\"img\" aria-label=\"{title}\">\n<title>{title}</title>\n<desc>{desc}</desc>\n\
         <style>{}</style>{body}",
        size.0,
        size.1,
        px.0,
        px.1,
        theme::dark_css(),
    )
}

/// Registers the embedded fonts with plotters. This can only fail for invalid font data.
fn register_fonts() {
    static DONE: OnceLock<()> = OnceLock::new();
    DONE.get_or_init(|| {
        let _ = plotters::style::register_font(FAMILY, FontStyle::Normal, dejavu::sans_condensed::regular());
        let _ = plotters::style::register_font(FAMILY, FontStyle::Bold, dejavu::sans_condensed::bold());
    });
}

fn units(px: f64) -> i32 {
    (px * UNITS).round() as i32
}

fn at((x, y): (f64, f64)) -> (i32, i32) {
    (units(x), units(y))
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dashes_cover_the_path_and_leave_gaps() {
        let pieces = dashes(&[(0.0, 0.0), (10.0, 0.0)], (3.0, 2.0));
        assert_eq!(pieces, vec![vec![(0.0, 0.0), (3.0, 0.0)], vec![(5.0, 0.0), (8.0, 0.0)]]);
    }

    #[test]
    fn text_is_wrapped_at_spaces_and_loses_nothing() {
        let font = Font::new(12.0, theme::INK);
        let lines = font.wrap("a sentence that is longer than one line may be", 80.0);
        assert!(lines.len() > 2);
        assert!(lines.iter().all(|line| font.width(line) <= 80.0));
        assert_eq!(lines.join(" "), "a sentence that is longer than one line may be");
    }

    #[test]
    fn the_svg_has_a_title_and_dark_mode_styles() {
        let svg = Canvas::svg((80.0, 40.0), "A & B", "what it shows", |canvas| {
            canvas.text((40.0, 20.0), "Walrus", Font::new(12.0, theme::INK), Align::Middle)
        })
        .expect("a drawing");
        assert!(svg.contains("<title>A &amp; B</title>") && svg.contains("prefers-color-scheme"));
    }
}
