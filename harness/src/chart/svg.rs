//! Lays figures out as SVG: a whole figure as a standalone image, or its plot alone for the page.

use maud::{Markup, PreEscaped, html};

use super::canvas::{Area, Drawn, bold, plain, render, take};
use super::{Figure, Plot, Tone, bars, plots, style_sheet};
use crate::results::measure::Footnotes;

/// The layout of a standalone image in pixels.
pub(super) const WIDTH: u32 = 960;
pub(super) const MARGIN: u32 = 24;
pub(super) const TITLE: u32 = 28;
const LINE: u32 = 19;
const SPACE: u32 = 8;
/// The number of characters in a line of a footnote, which fit the image in a wide font too.
const NOTE_CHARACTERS: usize = 135;
/// The widths in pixels at which the page has each plot, with their classes. A single drawing would be scaled to the
/// window together with its text, which would be illegible on a phone.
const PAGE_WIDTHS: [(&str, u32); 3] = [("phone", 348), ("tablet", 700), ("desktop", 1194)];

/// Draws a figure as a standalone image.
pub fn image(figure: &Figure) -> String {
    let mut notes = Footnotes::default();
    let bars = figure.sections.iter().flat_map(|section| &section.bars);
    bars.flat_map(|bar| &bar.reading.caveats).for_each(|caveat| _ = notes.number(*caveat));
    let footer: Vec<String> =
        notes.iter().flat_map(|(number, caveat)| wrap(&format!("[{number}] {}", caveat.note))).collect();
    let lines = (figure.subtitle.lines().count() + footer.len()) as u32;
    let plot_height = figure.plot.as_ref().map_or(0, plots::height);
    let height = 2 * MARGIN + TITLE + lines * LINE + bars::height(figure) + plot_height + SPACE;
    let drawing = render((WIDTH, height), |area| {
        area.fill(&Tone::PAPER.rgb())?;
        let mut rest = area.margin(MARGIN, 0, MARGIN, MARGIN);
        take(&mut rest, TITLE).draw_text(&figure.title, &bold(21, Tone::INK), (0, 10))?;
        paragraph(&mut rest, figure.subtitle.lines(), 13)?;
        bars::draw(&take(&mut rest, bars::height(figure)), figure, &mut notes)?;
        if let Some(plot) = &figure.plot {
            plots::draw(&take(&mut rest, plot_height), plot)?;
        }
        take(&mut rest, SPACE);
        paragraph(&mut rest, footer.iter().map(String::as_str), 12)
    });
    standalone(&figure.title, height, &drawing)
}

/// Wraps a drawing of the usual width in an image that follows the viewer's colour scheme.
pub(super) fn standalone(title: &str, height: u32, drawing: &str) -> String {
    let svg = html! {
        svg xmlns="http://www.w3.org/2000/svg" width=(WIDTH) height=(height)
            viewBox={ "0 0 " (WIDTH) " " (height) } role="img" {
            title { (title) }
            style { (PreEscaped(style_sheet())) }
            (PreEscaped(drawing))
        }
        "\n"
    };
    svg.into_string()
}

/// Draws a plot for the page, whose style sheet shows the width that suits the window.
pub fn plot(plot: &Plot) -> Markup {
    html! { @for (class, width) in PAGE_WIDTHS {
        @let drawing = render((width, plots::height(plot)), |area| plots::draw(area, plot));
        "\n" div class=(class) { (PreEscaped(drawing.replace('\n', ""))) }
    } }
}

fn paragraph<'t>(rest: &mut Area<'_>, mut lines: impl Iterator<Item = &'t str>, pixels: u32) -> Drawn {
    lines.try_for_each(|line| take(rest, LINE).draw_text(line, &plain(pixels, Tone::MUTED), (0, 8)))
}

/// Breaks a footnote into lines, because SVG does not.
fn wrap(note: &str) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in note.split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < NOTE_CHARACTERS => *line += &format!(" {word}"),
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}
