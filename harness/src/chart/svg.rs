//! Draws figures as SVG. Plots use percentages for their x coordinates, so they fit any width with unscaled text.

use maud::{Markup, PreEscaped, html};

use super::{Bar, Figure, PALETTE, Plot, Series, Strip};
use crate::results::measure::Footnotes;
use crate::results::units::{human_us, three_digits};

/// The layout of a standalone image in pixels.
const WIDTH: f64 = 960.0;
const MARGIN: f64 = 24.0;
const BAR_LEFT: f64 = 230.0;
const BAR_WIDTH: f64 = 450.0;
/// Heights in pixels: of a timeline's strip with and without its label, and of the percentile plot.
const STRIP: f64 = 118.0;
const STRIP_AREA: f64 = 84.0;
const CURVES: f64 = 190.0;
/// A timeline is clipped at this multiple of the highest steady rate, because its peaks would flatten the rest.
const PEAK_SHOWN: f64 = 2.0;

/// Draws a figure as a standalone image.
pub fn image(figure: &Figure) -> String {
    let (mut parts, mut notes, mut y) =
        (vec![text((MARGIN, 40.0), 21.0, "ink bold", &figure.title)], Footnotes::default(), 44.0);
    for line in figure.subtitle.lines() {
        y += 19.0;
        parts.push(text((MARGIN, y), 13.0, "muted", line));
    }
    for section in &figure.sections {
        y += 16.0;
        parts.push(html! { rect.rule x=(MARGIN) y=(y) width=(WIDTH - 2.0 * MARGIN) height="1" fill="currentColor" {} });
        y += 22.0;
        parts.push(text((MARGIN, y), 13.0, "muted bold", &section.title));
        if let Some((label, ratio)) = &section.ratio {
            let words = format!("{label} = {}, {}", ratio.text, ratio.standing);
            parts.push(text((WIDTH - MARGIN, y), 13.0, &format!("{} bold end", ratio.standing), &words));
        }
        for one in &section.bars {
            parts.push(bar(one, y + 12.0, figure.scale(), &mut notes));
            y += 42.0;
        }
    }
    y += 20.0;
    if let Some((plot, height)) = figure.plot.as_ref().map(plot) {
        parts.push(html! { svg x=(MARGIN) y=(y) width=(WIDTH - 2.0 * MARGIN) height=(height) { (plot) } });
        y += height;
    }
    for (number, caveat) in notes.iter() {
        y += 18.0;
        parts.push(text((MARGIN, y), 12.0, "muted", &format!("[{number}] {}", caveat.note)));
    }
    let height = y + 18.0;
    let svg = html! {
        svg xmlns="http://www.w3.org/2000/svg" width=(WIDTH) height=(height)
            viewBox={ "0 0 " (WIDTH) " " (height) } role="img" {
            title { (figure.title) }
            style { (PreEscaped(PALETTE)) }
            rect.paper width="100%" height="100%" fill="currentColor" {}
            @for part in parts { "\n" (part) }
        }
        "\n"
    };
    svg.into_string()
}

/// Draws text. `style` is a class of the palette, followed by any of `bold`, `middle` and `end`.
fn text((x, y): (impl maud::Render, f64), size: f64, style: &str, words: &str) -> Markup {
    let word = |choices: &[&str]| style.split(' ').find(|word| choices.contains(word));
    html! {
        text class=[style.split(' ').next()] x=(x) y=(y.round()) font-size=(size) font-weight=[word(&["bold"])]
            text-anchor=[word(&["middle", "end"])] { (words) }
    }
}

fn bar(bar: &Bar, y: f64, scale: f64, notes: &mut Footnotes) -> Markup {
    let (reading, spread) = (&bar.reading, bar.reading.spread);
    let [median, min, max] =
        [spread.median, spread.min, spread.max].map(|value| (value.min(scale) / scale * BAR_WIDTH).round());
    let after = BAR_LEFT + max + 12.0;
    html! {
        (text((MARGIN, y + 12.0), 14.0, "ink bold", &bar.name))
        (text((MARGIN, y + 28.0), 12.0, "muted", &bar.variant))
        rect class=(bar.tone) x=(BAR_LEFT) y=(y + 2.0) width=(median.max(2.0)) height="26" rx="3" fill="currentColor" {}
        rect.ink x=(BAR_LEFT + min) y=(y + 14.0) width=(max - min) height="2" fill="currentColor" opacity="0.6" {}
        text.ink x=(after) y=(y + 12.0) font-size="14" {
            tspan font-weight="bold" { (reading.text) }
            @for caveat in &reading.caveats {
                tspan.caveat dx="8" font-size="12" fill="currentColor" {
                    (caveat.badge) " [" (notes.number(*caveat)) "]"
                }
            }
        }
        (text((after, y + 28.0), 12.0, "muted", &reading.detail))
    }
}

/// Draws a plot. Returns its elements and its height in pixels.
pub fn plot(plot: &Plot) -> (Markup, f64) {
    match plot {
        Plot::Timeline { strips, limit } => timeline(strips, limit.as_ref()),
        Plot::Percentiles(series) => percentiles(series),
    }
}

fn percent(share: f64) -> String {
    format!("{:.2}%", share * 100.0)
}

/// Draws the label of a tick at a share of the width, keeping it inside the plot.
fn tick(share: f64, y: f64, words: &str) -> Markup {
    let style = match share {
        ..0.02 => "muted",
        0.96.. => "muted end",
        _ => "muted middle",
    };
    text((percent(share), y), 12.0, style, words)
}

fn level(y: f64, class: &str, dashes: Option<&str>) -> Markup {
    let y = y.round();
    html! { line class=(class) x1="0" x2="100%" y1=(y) y2=(y) stroke="currentColor" stroke-dasharray=[dashes] {} }
}

fn timeline(strips: &[Strip], limit: Option<&(String, f64)>) -> (Markup, f64) {
    let points = || strips.iter().flat_map(|strip| &strip.series.points);
    let end_s = points().map(|point| point.0).fold(1.0, f64::max);
    let top = PEAK_SHOWN * strips.iter().map(|strip| strip.rate).chain(limit.map(|limit| limit.1)).fold(1.0, f64::max);
    let step_s = [1.0, 2.0, 5.0, 10.0, 30.0, 60.0].into_iter().find(|step| end_s / step <= 7.0);
    let step_s = step_s.unwrap_or((end_s / 420.0).ceil() * 60.0);
    let bottom = strips.len() as f64 * STRIP;
    let markup = html! {
        @for (place, one) in strips.iter().enumerate() { (strip(one, place as f64 * STRIP, (end_s, top), limit)) }
        @for at_s in (0..=(end_s / step_s) as u32).map(|step| f64::from(step) * step_s) {
            (tick(at_s / end_s, bottom + 8.0, &format!("{} s", three_digits(at_s))))
        }
        line.ink x1="0" x2="24" y1=(bottom + 26.0) y2=(bottom + 26.0) stroke="currentColor" stroke-dasharray="5 4" {}
        (text((32, bottom + 30.0), 12.0, "ink", limit.map_or("average after the ramp", |limit| &limit.0)))
    };
    (markup, bottom + 36.0)
}

fn strip(strip: &Strip, y: f64, (end_s, top): (f64, f64), limit: Option<&(String, f64)>) -> Markup {
    let steps: String = strip
        .series
        .points
        .iter()
        .map(|(t, rate)| format!("V{:.1}H{t:.1}", 100.0 - 100.0 * (rate / top).min(1.0)))
        .collect();
    let (area_y, bottom) = (y + 24.0, y + 24.0 + STRIP_AREA);
    let line_y = bottom - limit.map_or(strip.rate, |limit| limit.1) / top * STRIP_AREA;
    html! {
        (text((0, y + 16.0), 13.0, "ink bold", &strip.series.name))
        svg y=(area_y) width="100%" height=(STRIP_AREA) viewBox={ "0 0 " (end_s) " 100" } preserveAspectRatio="none" {
            path class=(strip.series.tone) d={ "M0 100" (steps) "V100Z" } fill="currentColor" opacity="0.8" {}
            rect.paper width=(strip.ramp_s) height="100" fill="currentColor" opacity="0.65" {}
        }
        @if strip.ramp_s > 0.0 { (text((3, bottom - 6.0), 11.0, "ink", "ramp")) }
        @if let Some((start_s, length_s)) = strip.gap {
            rect.worse x=(percent(start_s / end_s)) y=(area_y) width=(percent((length_s / end_s).max(0.003)))
                height=(STRIP_AREA) fill="currentColor" opacity="0.3" {}
            (text(("100%", y + 16.0), 12.0, "worse end", &format!("longest gap {}", human_us(length_s * 1e6))))
        }
        (level(line_y, "ink", Some("5 4")))
        (level(bottom, "muted", None))
        "\n"
    }
}

fn percentiles(series: &[Series]) -> (Markup, f64) {
    // The axis is logarithmic in the remaining tail, from p50 to p99.9.
    let x = |percentile: f64| (50.0 / (100.0 - percentile)).log10() / 500f64.log10();
    let decades = || series.iter().flat_map(|line| &line.points).map(|point| point.1.log10());
    let low = decades().fold(f64::MAX, f64::min).floor();
    let high = decades().fold(low + 1.0, f64::max).ceil();
    let y = |us: f64| (20.0 + CURVES * (high - us.log10()) / (high - low)).round();
    let mut legend_y = CURVES + 44.0;
    let markup = html! {
        @for us in (low as i32..=high as i32).map(|decade| 10f64.powi(decade)) {
            (level(y(us), "rule", None))
            (text((0, y(us) - 5.0), 11.0, "muted", &human_us(us)))
        }
        @for percentile in [50.0, 90.0, 99.0, 99.9] { (tick(x(percentile), CURVES + 38.0, &format!("p{percentile}"))) }
        @for (place, line) in series.iter().enumerate() {
            // Rows of one system share its colour, so their lines differ in their dashes.
            @let before = series[..place].iter().filter(|other| other.tone == line.tone).count();
            @let dashes = ["none", "7 5", "2 4"][before % 3];
            @let name_y = { legend_y += 18.0; legend_y };
            g class=(line.tone) stroke="currentColor" stroke-width="2.5" stroke-dasharray=(dashes) {
                @for pair in line.points.windows(2) {
                    line x1=(percent(x(pair[0].0))) y1=(y(pair[0].1)) x2=(percent(x(pair[1].0))) y2=(y(pair[1].1)) {}
                }
                line x1="0" x2="24" y1=(name_y - 4.0) y2=(name_y - 4.0) {}
            }
            (text((32, name_y), 12.0, "ink", &line.name))
            "\n"
        }
    };
    (markup, legend_y + 8.0)
}
