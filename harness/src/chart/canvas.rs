//! The SVG surface that `plotters` draws on, and the styles of text.

use plotters::chart::MeshStyle;
use plotters::coord::Shift;
use plotters::coord::ranged1d::ValueFormatter;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::Tone;

/// A rectangle of an image, with coordinates in pixels.
pub(super) type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
pub(super) type Drawn<T = ()> = Result<T, DrawingAreaErrorKind<std::io::Error>>;

/// `plotters` divides a font's size by this to get the size in SVG.
const FONT_UNITS_PER_PIXEL: f64 = 1.24;
/// What SVG assumes without being told.
const DEFAULT_ATTRIBUTES: [&str; 4] =
    [r#" opacity="1""#, r#" stroke="none""#, r#" stroke-width="1""#, r#" text-anchor="start""#];

/// Returns an `svg` element of this size with whatever `draw` puts on it.
pub(super) fn render(size: (u32, u32), draw: impl FnOnce(&Area<'_>) -> Drawn) -> String {
    let mut svg = String::new();
    {
        let area = SVGBackend::with_string(&mut svg, size).into_drawing_area();
        draw(&area).and_then(|()| area.present()).expect("drawing into a string needs no file and no font");
    }
    shorten(&svg)
}

/// Returns the same image in about half the bytes. `plotters` writes one element per line, with every attribute, and a
/// `polyline` for each dash. Here, consecutive lines of one style become one `path`.
fn shorten(svg: &str) -> String {
    const END: &str = "\"/>\n";
    let svg = DEFAULT_ATTRIBUTES.iter().fold(svg.to_owned(), |svg, attribute| svg.replace(attribute, ""));

    let mut short = String::new();
    let mut previous_style = None;
    for element in svg.split_inclusive('\n') {
        let line = element.strip_prefix("<polyline").and_then(|rest| rest.strip_suffix(END)?.split_once(" points=\""));
        match line {
            Some((style, points)) => {
                if previous_style == Some(style) {
                    short.truncate(short.len() - END.len());
                } else {
                    short.extend(["<path", style, " d=\""]);
                }
                short.extend(["M", points.trim_end(), END]);
            }
            None => short.push_str(element),
        }
        previous_style = line.map(|(style, _)| style);
    }
    short
}

/// Splits the top `height` pixels off `rest`.
pub(super) fn take<'a>(rest: &mut Area<'a>, height: u32) -> Area<'a> {
    let (top, below) = rest.split_vertically(height);
    *rest = below;
    top
}

/// Returns the axes and the grid of a chart, in the style that all charts share.
pub(super) fn mesh<'a, 'b, X, Y, B>(chart: &'b mut ChartContext<'a, B, Cartesian2d<X, Y>>) -> MeshStyle<'a, 'b, X, Y, B>
where
    X: Ranged<ValueType = f64> + ValueFormatter<f64>,
    Y: Ranged<ValueType = f64> + ValueFormatter<f64>,
    B: DrawingBackend,
{
    let mut mesh = chart.configure_mesh();
    mesh.label_style(plain(11, Tone::MUTED)).axis_style(Tone::LIMIT.rgb()).set_all_tick_mark_size(4);
    mesh.bold_line_style(Tone::RULE.rgb()).light_line_style(TRANSPARENT);
    mesh
}

/// Returns the style of text that starts at its position, and is centred on it vertically.
pub(super) fn plain(pixels: u32, tone: Tone) -> TextStyle<'static> {
    let font = ("sans-serif", f64::from(pixels) * FONT_UNITS_PER_PIXEL).into_font();
    font.color(&tone.rgb()).pos(Pos::new(HPos::Left, VPos::Center))
}

pub(super) fn bold(pixels: u32, tone: Tone) -> TextStyle<'static> {
    let style = plain(pixels, tone);
    TextStyle { font: style.font.style(FontStyle::Bold), ..style }
}

/// Writes text that ends at the right edge of `area`.
pub(super) fn write_at_right(area: &Area<'_>, y: i32, words: &str, style: &TextStyle<'_>) -> Drawn {
    area.draw_text(words, &style.pos(Pos::new(HPos::Right, VPos::Center)), (area.dim_in_pixel().0 as i32, y))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_lines_of_one_style_become_one_path() {
        let svg = render((9, 9), |area| {
            for (y, colour) in [(1, RED), (2, RED), (3, BLUE), (4, RED)] {
                area.draw(&PathElement::new([(0, y), (8, y)], colour))?;
            }
            Ok(())
        });

        let paths: Vec<&str> = svg.lines().filter(|line| line.starts_with("<path")).collect();
        let expected = [
            r##"<path fill="none" stroke="#FF0000" d="M0,1 8,1M0,2 8,2"/>"##,
            r##"<path fill="none" stroke="#0000FF" d="M0,3 8,3"/>"##,
            r##"<path fill="none" stroke="#FF0000" d="M0,4 8,4"/>"##,
        ];
        assert_eq!(paths, expected, "{svg}");
    }
}
