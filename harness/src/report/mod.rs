//! Presents a run as a page, as Markdown and in the terminal.
//!
//! ```text
//! Results ──▶ View ─┬─▶ Scorecard ──▶ its sentences, chart and table: index.html, summary.md, the terminal, the README
//!                   └─▶ Figures ────▶ index.html, charts/
//! ```

mod baseline;
pub mod compare;
mod design;
mod figures;
mod findings;
mod hosts;
mod html;
mod line;
mod machines;
mod page;
mod provenance;
pub mod published;
mod scorecard;
mod survival;
mod sweep;
mod testbed;
mod text;
mod view;
mod zones;

use std::fs;
use std::path::{Path, PathBuf};

use self::figures::Figures;
use self::scorecard::Scorecard;
use self::view::View;
use crate::chart;
use crate::results::flags::Flag;
use crate::results::labels::{self, count};
use crate::results::verdict::Verdict;
use crate::results::{ReportError, Results, RowKey};

/// File name of the page.
pub const PAGE_FILE: &str = "index.html";
/// File name of the summary for code hosts, which do not render HTML.
const SUMMARY_FILE: &str = "summary.md";
/// Explains the column of ratios.
const METHOD: &str = "Values are medians, and a ratio is their quotient. Six or more rounds give a 95% interval from the \
    ratios within each round, and a line is better or worse if that excludes 1.";

/// Writes the charts, the summary and the page of a results directory. Returns the files written.
pub fn write(dir: &Path) -> Result<Vec<PathBuf>, ReportError> {
    let results = Results::load(dir)?;
    let view = View::of(&results);
    let figures = Figures::of(&view);
    let card = Scorecard::of(&view);
    let overviews = [(chart::OVERVIEW, figures::overview(&card)), (chart::HEADLINES, figures::headlines(&card))];
    let overviews = overviews.into_iter().filter_map(|(stem, overview)| Some((stem, overview?)));
    let mut files = chart::write(figures.iter(), overviews, dir)?;
    for (name, text) in [(SUMMARY_FILE, summary(&view)), (PAGE_FILE, page::page(&view, &figures))] {
        let path = dir.join(name);
        fs::write(&path, text).map_err(ReportError::io(&path))?;
        files.push(path);
    }
    Ok(files)
}

/// Returns the first chart with bars for a terminal, or an empty string if the run has none.
pub fn first_chart(dir: &Path) -> Result<String, ReportError> {
    let figures = Figures::of(&View::of(&Results::load(dir)?));
    Ok(figures.iter().find(|figure| !figure.sections.is_empty()).map_or_default(text::bars))
}

/// Returns the text with which a run ends in the terminal.
pub fn terminal(dir: &Path) -> Result<String, ReportError> {
    let results = Results::load(dir)?;
    let view = View::of(&results);
    let card = Scorecard::of(&view);
    let shown = card.overview();
    let hidden = card.lines.len() - shown.lines.len();
    let skipped = provenance::skipped(&results.env).into_iter().map(|words| format!("Skipped {words}"));
    let parts = [
        text::paragraphs([card.title(), machine_line(&view)]),
        text::paragraphs(findings::sentences(&view, &card)),
        text::paragraphs(findings::caveats(&view, &card).into_iter().chain(skipped)),
        text::terminal(&shown),
        text::terminal(&Scorecard::of_embedded(&view)),
        text::paragraphs((hidden > 0).then(|| format!("The report has {}.", count(hidden, "more line")))),
    ];
    Ok(parts.iter().filter(|part| !part.is_empty()).map(|part| format!("\n{part}")).collect())
}

/// Returns the scorecard's lines of one case for a terminal, or an empty string if it has none. `case` comes from
/// [`RowKey::case_key`].
pub fn answers(dir: &Path, case: &RowKey) -> Result<String, ReportError> {
    let results = Results::load(dir)?;
    let view = View::of(&results);
    let tables = [Scorecard::of(&view), Scorecard::of_embedded(&view)].map(|mut card| {
        card.lines.retain(|line| line.rows().iter().any(|row| row.case_key() == *case));
        text::terminal(&card)
    });
    Ok(tables.concat())
}

/// Returns the [`baseline::verdicts`] of the run in `dir`.
pub fn baseline_verdicts(dir: &Path) -> Result<Vec<Option<Verdict>>, ReportError> {
    Ok(baseline::verdicts(&View::of(&Results::load(dir)?)))
}

/// Returns the contents of `summary.md`.
fn summary(view: &View<'_>) -> String {
    let results = view.results;
    let card = Scorecard::of(view);
    let image = |title: &str, stem: &str| format!("![{title}]({}/{stem}.svg)", chart::CHART_DIR);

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
        Some(findings::sentences(view, &card).join("\n\n")),
        figures::overview(&card).map(|overview| image(&overview.title, chart::OVERVIEW)),
        Some(findings::caveats(view, &card).iter().map(|caveat| format!("- {caveat}\n")).collect()),
        Some(Figures::of(view).main().iter().map(|figure| image(&figure.title, &figure.stem()) + "\n\n").collect()),
        Some(tables(view).map(|table| table.markdown()).collect()),
        Some(text::markdown(&card)),
        Some(text::markdown(&Scorecard::of_embedded(view))),
        card.ratio_name().map(|_| METHOD.to_owned()),
        Some(problems.map(|problem| format!("- {problem}\n")).collect()),
        results.env["repeat"].as_str().map(|command| format!("To repeat this run: `{command}`")),
        Some(format!("The full report is [{PAGE_FILE}]({PAGE_FILE}).\n")),
    ];
    let paragraphs: Vec<&str> =
        paragraphs.iter().flatten().map(|text| text.trim()).filter(|text| !text.is_empty()).collect();
    paragraphs.join("\n\n") + "\n"
}

/// Returns the further tables that the run has rows for.
fn tables(view: &View<'_>) -> impl Iterator<Item = text::Table> {
    [
        design::trials(view),
        testbed::usage(view),
        testbed::zones(view),
        zones::traffic(view),
        hosts::checks(view),
        design::micro(view.results),
    ]
    .into_iter()
    .filter(|table| !table.rows.is_empty())
}

/// Describes the machine, the run and the Kafka that it started in one line.
fn machine_line(view: &View<'_>) -> String {
    let results = view.results;
    let mut summary = provenance::summary(&results.env);
    if results.is_on_hosts() {
        summary = format!("Brokers: {} · Client: {summary}", testbed::brokers(&results.env));
    }
    if results.rows.iter().any(|row| row.flags.has(Flag::External)) {
        return format!("Client: {summary}");
    }

    let systems = results.rows.iter().map(|row| &row.system).chain(results.survival.iter().map(|row| &row.system));
    let has_kafka = systems.map(|system| labels::system_name(system)).any(|name| name == "Kafka");
    match provenance::kafka_version(&results.env) {
        Some(kafka) if has_kafka => format!("{summary} · {kafka}"),
        _ => summary,
    }
}

/// Returns what is wrong with the run as a whole, each with the id of the part of the page that has the details.
fn notices(results: &Results) -> Vec<(&'static str, String)> {
    let failed = results.failed().count();
    let skipped = provenance::skipped(&results.env).len();
    let warnings = provenance::warnings(&results.env).len();
    let crashes = results.survival.iter().filter(|row| !row.error.is_empty()).count();
    let all = [
        (failed, "failed", format!("{} failed", count(failed, "run"))),
        (crashes, "failures", format!("{} without a result", count(crashes, "crash test"))),
        (skipped, "skipped", format!("{skipped} skipped")),
        (warnings, "warnings", count(warnings, "warning")),
        (usize::from(results.env["profile"] == "smoke"), "rows", "smoke test, too short to measure".to_owned()),
    ];
    all.into_iter().filter(|notice| notice.0 > 0).map(|(_, id, words)| (id, words)).collect()
}

#[cfg(test)]
mod tests;
