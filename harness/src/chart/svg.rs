//! Lays figures out as SVG: a whole figure as a standalone image, or its plot alone for the page.

use maud::{Html, html};

use super::canvas::{Area, Drawn, bold, plain, render, take};
use super::overview::{Layout, Overview};
use super::{Figure, Plot, Tone, bars, plots, style_sheet, wrap};

/// The layout of a standalone image in pixels.
const WIDTH: u32 = 960;
const MARGIN: u32 = 24;
const TITLE: u32 = 28;
const LINE: u32 = 19;
/// The letters that fit in a line of a subtitle.
const SUBTITLE_LETTERS: usize = 130;
/// The widths in pixels at which the page has each plot, with their classes. A single drawing would be scaled to the
/// window together with its text, which would be illegible on a phone.
const PAGE_WIDTHS: [(&str, u32); 3] = [("phone", 348), ("tablet", 700), ("desktop", 1194)];

/// Draws a figure as a standalone image.
pub fn image(figure: &Figure) -> String {
    let lines = subtitle_lines(&figure.subtitle).len() as u32;
    let plot_height = figure.plot.as_ref().map_or(0, |plot| plots::height(plot, WIDTH - 2 * MARGIN));
    let height = 2 * MARGIN + TITLE + lines * LINE + bars::height(figure) + plot_height;
    let drawing = render((WIDTH, height), |area| {
        let mut rest = heading(area, &figure.title, &figure.subtitle)?;
        bars::draw(&take(&mut rest, bars::height(figure)), figure)?;
        figure.plot.as_ref().map_or(Ok(()), |plot| plots::draw(&take(&mut rest, plot_height), plot))
    });
    standalone(&figure.title, height, &drawing)
}

/// Draws the whole result as a standalone image.
pub fn overview_image(overview: &Overview) -> String {
    let layout = Layout::new(overview, WIDTH - 2 * MARGIN);
    let lines = subtitle_lines(Overview::LEGEND).len() as u32;
    let height = 2 * MARGIN + TITLE + (lines + 1) * LINE + layout.height();
    let drawing = render((WIDTH, height), |area| {
        layout.draw(&heading(area, &overview.title, Overview::LEGEND)?.margin(LINE, 0, 0, 0))
    });
    standalone(&overview.title, height, &drawing)
}

/// Wraps a drawing of the usual width in an image that follows the viewer's colour scheme.
fn standalone(title: &str, height: u32, drawing: &str) -> String {
    let svg = html! {
        svg xmlns="http://www.w3.org/2000/svg" width=(WIDTH) height=(height)
            viewBox={ "0 0 " (WIDTH) " " (height) } role="img" {
            title { (title) }
            style { (Html::from_already_escaped(style_sheet())) }
            (Html::from_already_escaped(drawing.to_owned()))
        }
        "\n"
    };
    svg.into_string()
}

/// Draws a plot for the page.
pub fn plot(plot: &Plot) -> Html {
    at_page_widths(|width| render((width, plots::height(plot, width)), |area| plots::draw(area, plot)))
}

/// Draws the whole result for the page.
pub fn overview_plot(overview: &Overview) -> Html {
    at_page_widths(|width| {
        let layout = Layout::new(overview, width);
        render((width, layout.height()), |area| layout.draw(area))
    })
}

/// Repeats a drawing at each width. The page's style sheet shows the one that suits the window.
fn at_page_widths(draw: impl Fn(u32) -> String) -> Html {
    html! { @for (class, width) in PAGE_WIDTHS {
        "\n" div class=(class) { (Html::from_already_escaped(draw(width).replace('\n', ""))) }
    } }
}

/// Draws the background and the titles of a standalone image. Returns the area below them.
fn heading<'a>(area: &Area<'a>, title: &str, subtitle: &str) -> Drawn<Area<'a>> {
    area.fill(&Tone::PAPER.rgb())?;
    let mut rest = area.margin(MARGIN, 0, MARGIN, MARGIN);
    take(&mut rest, TITLE).draw_text(title, &bold(21, Tone::INK), (0, 10))?;
    for line in subtitle_lines(subtitle) {
        take(&mut rest, LINE).draw_text(&line, &plain(13, Tone::MUTED), (0, 8))?;
    }
    Ok(rest)
}

fn subtitle_lines(subtitle: &str) -> Vec<String> {
    subtitle.lines().flat_map(|line| wrap(line, SUBTITLE_LETTERS)).collect()
}
