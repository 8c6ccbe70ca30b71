//! HTML building blocks.
//!
//! Published runs are untrusted input, and `maud` escapes all text. Only the style sheets and the plots, whose text
//! `plotters` escapes, are inserted verbatim. Rows end with a newline, which keeps the diffs of committed pages
//! readable.

use maud::{DOCTYPE, Markup, PreEscaped, html};

use super::scorecard::{Line, Scorecard};
use crate::chart::{self, Bar, Figure, Tone};
use crate::results::labels::count;
use crate::results::measure::{Footnotes, Reading};
use crate::results::stats::Better;
use crate::results::verdict::Ratio;

/// Renders a self-contained page.
pub fn document(title: &str, main: &Markup) -> String {
    let page = html! {
        (DOCTYPE) "\n"
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width,initial-scale=1";
                title { (title) }
                style { "\n" (PreEscaped(chart::style_sheet())) (PreEscaped(include_str!("style.css"))) }
            }
            body { main { (main) } }
        }
        "\n"
    };
    page.into_string()
}

/// Renders a table that scrolls horizontally if the window is too narrow for it. A heading that starts with `#` marks a
/// numeric column.
pub fn table(label: &str, heads: &[&str], rows: &[Vec<String>]) -> Markup {
    let class = |head: &str| head.starts_with('#').then_some("number");
    html! {
        div.card.scroll tabindex="0" role="region" aria-label=(label) { table.plain {
            thead { tr {
                @for head in heads { th scope="col" class=[class(head)] { (head.trim_start_matches('#')) } }
            } }
            tbody { @for row in rows {
                "\n" tr { @for (head, cell) in heads.iter().zip(row) { td class=[class(head)] { (cell) } } }
            } }
        } }
    }
}

/// Renders scorecard lines that the reader can expand. The number of their losses is always visible. `id` must be
/// unique within the page.
pub fn folded(id: &str, others: &Scorecard, embedded: &Scorecard) -> Markup {
    let mut sheet = Sheet::new(id);
    let lines: Vec<&Line> = others.lines.iter().chain(&embedded.lines).collect();
    let losses = lines.iter().filter(|line| line.is_loss()).count();
    html! { @if !lines.is_empty() {
        details {
            summary { (count(lines.len(), "more row")) @if losses > 0 { ", " (losses) " of them worse" } }
            (sheet.scorecard("More comparisons", others))
            (sheet.scorecard("Embedded", embedded))
            (sheet.footnotes())
        }
    } }
}

/// Renders scorecards and charts that share a list of footnotes.
pub struct Sheet<'s> {
    /// Makes the ids of the footnotes unique within the page.
    id: &'s str,
    notes: Footnotes,
}

impl<'s> Sheet<'s> {
    pub fn new(id: &'s str) -> Self {
        Self { id, notes: Footnotes::default() }
    }

    /// Renders a scorecard, with `heading` above its first column.
    pub fn scorecard(&mut self, heading: &str, card: &Scorecard) -> Markup {
        html! { @if !card.lines.is_empty() {
            div.card { table.score style={ "--columns:" (card.columns.len()) } {
                thead { tr {
                    th scope="col" { (heading) }
                    @for column in &card.columns { th.system.(column.tone.class()) scope="col" { (column.name) } }
                    @if let Some(name) = card.ratio_name() { th.ratio scope="col" { (name) } }
                } }
                tbody { @for line in &card.lines { "\n" (self.line(card, line)) } }
            } }
        } }
    }

    fn line(&mut self, card: &Scorecard, line: &Line) -> Markup {
        let (arrow, better) =
            if line.better == Better::Higher { ("↑", "higher is better") } else { ("↓", "lower is better") };
        html! { tr {
            th scope="row" {
                (line.label) " " span.muted role="img" title=(better) aria-label=(better) { (arrow) }
                small { (line.about) }
            }
            @for (column, cell) in card.columns.iter().zip(&line.cells) {
                td { @if let Some(cell) = cell {
                    div.value { (self.reading(cell)) }
                    div.track { i.(column.tone.class()) style=(format!("width:{:.1}%", line.share(cell) * 100.0)) {} }
                } @else { small { "not run" } } }
            }
            @if card.ratio_name().is_some() {
                td.ratio { @if let Some(found) = line.ratio() { (ratio(&found)) } @else { small { "no ratio" } } }
            }
        } }
    }

    fn reading(&mut self, reading: &Reading) -> Markup {
        html! {
            b { (reading.text) }
            @if !reading.detail.is_empty() { " " small { (reading.detail) } }
            @for caveat in &reading.caveats {
                @let number = self.notes.number(*caveat);
                " " a.badge href={ "#" (self.id) "-note-" (number) } title=(caveat.note) {
                    (caveat.badge) sup { (number) }
                }
            }
        }
    }

    pub fn figure(&mut self, figure: &Figure) -> Markup {
        html! { "\n" figure.card {
            figcaption { h3 { (figure.title) } p.muted { (figure.subtitle) } }
            @for section in &figure.sections {
                h4 {
                    (section.title)
                    @if let Some((name, found)) = &section.ratio { " " span { (name) " " (ratio(found)) } }
                }
                @for bar in &section.bars { "\n" (self.bar(bar, figure.scale())) }
            }
            @if let Some(plot) = &figure.plot {
                div.plot role="img" aria-label={ "Plot: " (figure.title) } { (chart::svg::plot(plot)) }
            }
        } }
    }

    fn bar(&mut self, bar: &Bar, scale: f64) -> Markup {
        let spread = bar.reading.spread;
        let max = spread.max.clamp(f64::MIN_POSITIVE, scale);
        let [median, min] = [spread.median, spread.min].map(|value| value / max * 100.0);
        html! { div.bar {
            div.name { b { (bar.name) } " " small { (bar.variant) } }
            div.length {
                div.track style=(format!("--share:{:.3}", max / scale)) {
                    i.(bar.tone.class()) style=(format!("width:{median:.1}%")) {}
                    @if spread.max > spread.min { u style=(format!("left:{min:.1}%")) {} }
                }
                div.value { (self.reading(&bar.reading)) }
            }
        } }
    }

    /// Renders the footnotes of everything that was rendered before.
    pub fn footnotes(&self) -> Markup {
        html! { ol.notes {
            @for (number, caveat) in self.notes.iter() {
                li id={ (self.id) "-note-" (number) } { b { (caveat.badge) ":" } " " (caveat.note) } "\n"
            }
        } }
    }
}

fn ratio(ratio: &Ratio) -> Markup {
    let tone = Tone::of_standing(ratio.standing);
    html! { b { (ratio.text) } " " span.verdict.(tone.class()) { (ratio.standing.to_string()) } }
}
