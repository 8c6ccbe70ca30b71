//! Presents a run as a page, as Markdown and in the terminal.
//!
//! ```text
//! Results ──▶ View ─┬─▶ Scorecard ──▶ index.html, summary.md, the terminal, the README
//!                   └─▶ Figures ────▶ index.html, charts/
//! ```

pub mod baseline;
pub mod compare;
pub mod difference;
mod figures;
mod html;
mod machines;
mod page;
mod provenance;
pub mod published;
pub mod scale;
mod scorecard;
mod survival;
mod text;
mod view;

use std::fs;
use std::path::{Path, PathBuf};

use self::baseline::BaselinePair;
use self::figures::Figures;
use self::scorecard::Scorecard;
use self::view::View;
use crate::chart;
use crate::results::labels::{self, count};
use crate::results::{ReportError, Results, RowKey};

/// File name of the page.
pub const PAGE_FILE: &str = "index.html";
/// File name of the summary for code hosts, which do not render HTML.
const SUMMARY_FILE: &str = "summary.md";
/// The lines between which a Markdown file holds a scorecard.
const MARKERS: [&str; 2] = ["<!-- scorecard -->\n", "<!-- /scorecard -->"];

/// Writes the charts, the summary and the page of a results directory. Returns the files written.
pub fn write(dir: &Path) -> Result<Vec<PathBuf>, ReportError> {
    let results = Results::load(dir)?;
    let view = View::of(&results);
    let figures = Figures::of(&view);
    let mut files = chart::write(figures.iter(), dir)?;
    for (name, text) in [(SUMMARY_FILE, summary(&view)), (PAGE_FILE, page::page(&view, &figures))] {
        let path = dir.join(name);
        fs::write(&path, text).map_err(ReportError::io(&path))?;
        files.push(path);
    }
    Ok(files)
}

/// Replaces the scorecard in a Markdown file with the headlines of the run in `dir`.
pub fn update_readme(dir: &Path, readme: &Path) -> Result<(), ReportError> {
    let old = fs::read_to_string(readme).map_err(ReportError::io(readme))?;
    let parts = old.split_once(MARKERS[0]).and_then(|(before, rest)| Some((before, rest.split_once(MARKERS[1])?.1)));
    let missing = || std::io::Error::other(format!("add the lines {} and {}", MARKERS[0].trim(), MARKERS[1]));
    let (before, after) = parts.ok_or_else(missing).map_err(ReportError::io(readme))?;
    let card = text::brief_markdown(&Scorecard::of(&View::of(&Results::load(dir)?)).headlines());
    fs::write(readme, [before, MARKERS[0], &card, MARKERS[1], after].concat()).map_err(ReportError::io(readme))
}

/// Returns the first chart for a terminal, or an empty string if the run has no burst.
pub fn first_chart(dir: &Path) -> Result<String, ReportError> {
    Ok(figures::first(&View::of(&Results::load(dir)?)).as_ref().map(text::bars).unwrap_or_default())
}

/// Returns the text with which a run ends in the terminal.
pub fn terminal(dir: &Path) -> Result<String, ReportError> {
    let results = Results::load(dir)?;
    let view = View::of(&results);
    let card = Scorecard::of(&view);
    let skipped: String = provenance::skipped(&results.env).iter().map(|words| format!("skipped {words}\n")).collect();
    let verdicts = card.tally().into_iter().chain(baseline::sentence(&baseline::pairs(&results.groups())));
    let verdicts: String = verdicts.map(|sentence| format!("\n{sentence}\n")).collect();
    let tables = [text::terminal(&card), text::terminal(&Scorecard::of_embedded(&view))].join("\n");
    Ok(format!("{skipped}\n{}\n{}\n\n{}\n{verdicts}", card.title(), machine_line(&view), tables.trim_end()))
}

/// Returns the run's comparisons with the baseline build.
pub fn baseline_pairs_of(dir: &Path) -> Result<Vec<BaselinePair>, ReportError> {
    Ok(baseline::pairs(&Results::load(dir)?.groups()))
}

/// Returns the contents of `summary.md`.
fn summary(view: &View<'_>) -> String {
    let (results, card) = (view.results, Scorecard::of(view));
    let pairs = baseline::pairs(&results.groups());
    let failed = results.failed().map(|row| {
        let key = RowKey::of(row);
        format!(
            "Failed: {}, {}: `{}`",
            labels::case_name(&key),
            labels::row_name(&key),
            row.error.replace(['`', '\n'], " ")
        )
    });
    let skipped = provenance::skipped(&results.env).into_iter().map(|words| format!("Skipped {words}"));
    let quality =
        notices(results).into_iter().filter(|notice| matches!(notice.0, "rows" | "failures")).map(|notice| notice.1);
    let problems = failed.chain(skipped).chain(provenance::warnings(&results.env)).chain(quality);
    let paragraphs = [
        Some(format!("# {}", card.title())),
        Some(machine_line(view)),
        baseline::sentence(&pairs)
            .map(|found| format!("{found}\n\n{}", text::markdown_table(&difference::table(&pairs)))),
        card.tally(),
        Some(text::markdown(&card)),
        Some(text::markdown(&Scorecard::of_embedded(view))),
        figures::first(view).map(|first| format!("![{}]({}/{}.svg)", first.title, chart::CHART_DIR, chart::FIRST)),
        card.not_measured(),
        Some(problems.map(|problem| format!("- {problem}\n")).collect()),
        Some(format!("The full report is [{PAGE_FILE}]({PAGE_FILE}).\n")),
    ];
    let paragraphs: Vec<&str> =
        paragraphs.iter().flatten().map(|text| text.trim()).filter(|text| !text.is_empty()).collect();
    paragraphs.join("\n\n") + "\n"
}

/// Describes the machine and the run in one line.
fn machine_line(view: &View<'_>) -> String {
    let is_remote = view.results.rows.iter().any(|row| row.has_flag("external"));
    format!("{}{}", if is_remote { "Client: " } else { "" }, provenance::summary(&view.results.env))
}

/// Returns what is wrong with the run as a whole, each with the id of the part of the page that has the details.
fn notices(results: &Results) -> Vec<(&'static str, String)> {
    let noisy = results.rows.iter().filter(|row| row.has_flag("noisy")).count();
    let (failed, skipped) = (results.failed().count(), provenance::skipped(&results.env).len());
    let warnings = provenance::warnings(&results.env).len();
    let crashes = results.survival.iter().filter(|row| !row.error.is_empty()).count();
    let has_slow_memory = results.env["machine"]["freed_memory"]["is_slow"] == true;
    let all = [
        (failed, "failed", format!("{} failed", count(failed, "run"))),
        (crashes, "failures", format!("{} without a result", count(crashes, "crash test"))),
        (skipped, "skipped", format!("{skipped} skipped")),
        (warnings, "warnings", count(warnings, "warning")),
        (usize::from(has_slow_memory), "warnings", "freed memory is slow".to_owned()),
        (usize::from(results.env["profile"] == "smoke"), "rows", "smoke test, too short to measure".to_owned()),
        (noisy, "rows", format!("noisy machine in {noisy} of {} runs", results.rows.len())),
    ];
    all.into_iter().filter(|notice| notice.0 > 0).map(|(_, id, words)| (id, words)).collect()
}

#[cfg(test)]
mod tests;
