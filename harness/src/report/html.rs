//! HTML building blocks.
//!
//! Published runs are untrusted input, and `maud` escapes all text. Only the style sheets and the plots, whose text
//! `plotters` escapes, are inserted verbatim. Rows end with a newline, which keeps the diffs of committed pages
//! readable.

use maud::{DOCTYPE, Html, html};

use super::line::Line;
use super::scorecard::Scorecard;
use super::text::Table;
use super::view::View;
use super::{figures, findings};
use crate::chart::overview::Overview;
use crate::chart::{self, Bar, Figure, Tone};
use crate::results::labels::count;
use crate::results::measure::Reading;
use crate::results::stats::Better;
use crate::results::verdict::Ratio;

/// Renders a self-contained page.
pub fn document(title: &str, main: &Html) -> String {
    let page = html! {
        (DOCTYPE) "\n"
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width,initial-scale=1";
                title { (title) }
                style { "\n" (Html::from_already_escaped(chart::style_sheet())) (Html::from_already_escaped_const(include_str!("style.css"))) }
            }
            body { main { (main) } }
        }
        "\n"
    };
    page.into_string()
}

/// Renders a table that scrolls horizontally if the window is too narrow for it. A heading that starts with `#` marks a
/// numeric column.
pub fn table(label: &str, heads: &[&str], rows: &[Vec<String>]) -> Html {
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

/// Renders the result of a run: the sentences, the chart of everything, the caveats, the figures and the scorecard.
/// The figures of `more` take a click.
pub fn result(view: &View<'_>, card: &Scorecard, shown: &[&Figure], more: &[&Figure]) -> Html {
    let (main, others) = card.split();
    html! {
        div.lead { @for sentence in findings::sentences(view, card) { p { (sentence) } "\n" } }
        @if let Some(overview) = figures::overview(card) {
            figure.card.whole {
                div.plot role="img" aria-label={ (overview.title) ". The scorecard below has the same figures." } {
                    (chart::svg::overview_plot(&overview))
                }
                figcaption { p.muted { (Overview::LEGEND) } }
            }
        }
        ul.caveats { @for caveat in findings::caveats(view, card) { li { (caveat) } "\n" } }
        @for one in shown { (figure(one)) }
        @if !more.is_empty() {
            details { summary { (count(more.len(), "more chart")) } @for one in more { (figure(one)) } }
        }
        @for Table { title, about, heads, rows } in super::tables(view) {
            h3 { (title) } p.muted { (about) } (table(title, heads, &rows))
        }
        (scorecard("Scorecard", &main))
        (folded(&others, &Scorecard::of_embedded(view)))
    }
}

/// Renders scorecard lines that the reader can expand. The number of their losses is always visible.
fn folded(others: &Scorecard, embedded: &Scorecard) -> Html {
    let lines: Vec<&Line> = others.lines.iter().chain(&embedded.lines).collect();
    let losses = lines.iter().filter(|line| line.is_loss()).count();
    html! { @if !lines.is_empty() {
        details {
            summary { (count(lines.len(), "more line")) @if losses > 0 { ", behind in " (losses) " of them" } }
            (scorecard("More comparisons", others))
            (scorecard("Embedded", embedded))
        }
    } }
}

/// Renders a scorecard, with `heading` above its first column.
pub fn scorecard(heading: &str, card: &Scorecard) -> Html {
    html! { @if !card.lines.is_empty() {
        div.card { table.score style={ "--columns:" (card.columns.len()) } {
            thead { tr {
                th scope="col" { (heading) }
                @for column in &card.columns { th.system.(column.tone.class()) scope="col" { (column.name) } }
                @if let Some(name) = card.ratio_name() { th.ratio scope="col" { (name) } }
            } }
            tbody { @for one in &card.lines { "\n" (line(card, one)) } }
        } }
    } }
}

fn line(card: &Scorecard, line: &Line) -> Html {
    let (arrow, better) =
        if line.better == Better::Higher { ("↑", "higher is better") } else { ("↓", "lower is better") };
    html! { tr {
        th scope="row" {
            (line.label) " " span.muted role="img" title=(better) aria-label=(better) { (arrow) }
            small { (line.description()) }
        }
        @for (column, cell) in card.columns.iter().zip(&line.cells) {
            td { @if let Some(cell) = cell {
                div.value { (reading(cell)) }
                div.track { i.(column.tone.class()) style=(format!("width:{:.1}%", line.share(cell) * 100.0)) {} }
            } @else { small { "not run" } } }
        }
        @if card.ratio_name().is_some() {
            td.ratio { @if let Some(found) = line.ratio { (ratio(&found)) } @else { small { "–" } } }
        }
    } }
}

fn reading(reading: &Reading) -> Html {
    html! {
        b { (reading.text) }
        @if !reading.detail.is_empty() { " " small { (reading.detail) } }
    }
}

pub fn figure(figure: &Figure) -> Html {
    html! { "\n" figure.card {
        figcaption { h3 { (figure.title) } p.muted { (figure.subtitle) } }
        @for section in &figure.sections {
            h4 {
                (section.title)
                @if let Some((name, found)) = &section.ratio { " " span { (name) " " (ratio(found)) } }
            }
            @for one in &section.bars { "\n" (bar(one, figure.scale(section))) }
        }
        @if let Some(plot) = &figure.plot {
            div.plot role="img" aria-label={ "Plot: " (figure.title) } { (chart::svg::plot(plot)) }
        }
    } }
}

fn bar(bar: &Bar, scale: f64) -> Html {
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
            div.value { (reading(&bar.reading)) }
        }
    } }
}

fn ratio(ratio: &Ratio) -> Html {
    html! {
        b { (ratio.value_text()) } " " small { "(" (ratio.interval_text()) ")" }
        @if let Some(verdict) = ratio.verdict {
            " " span.verdict.(Tone::of_verdict(ratio.verdict).class()) { (verdict.to_string()) }
        }
    }
}
