//! Generates `index.html`, the self-contained report of a run.
//!
//! Its sections are: the summary sentence, the headline charts, comparisons, how to reproduce the run, the original
//! project's published numbers, the other charts, all rows, failures, and the machine.

pub mod baseline;
pub mod choice;
pub mod compare;
pub mod difference;
pub mod html;
pub mod machines;
pub mod provenance;
pub mod published;
pub mod sentence;
pub mod survival;
pub mod tables;
pub mod terminal;

use std::fs;
use std::path::{Path, PathBuf};

use maud::{Markup, PreEscaped, html};

use self::baseline::BaselinePair;
use self::choice::MachineGroup;
use self::html::{definitions, document, navigation, scrollable};
use crate::chart;
use crate::chart::Chart;
use crate::results::comparisons::Comparison;
use crate::results::{ReportError, Results, RowGroup};

/// File name of the page.
pub const PAGE_FILE: &str = "index.html";

const TITLE: &str = "Walrus benchmark report";
/// The id and link text of each section that a page may have.
const SECTIONS: [(&str, &str); 8] = [
    ("headline", "Headline"),
    ("survival", "Crash tests"),
    ("compare", "Compare"),
    ("ratios", "Ratios"),
    ("reproduce", "Reproduce it"),
    ("charts", "More charts"),
    ("rows", "All rows"),
    ("machine", "Machine"),
];

/// Redraws the charts of a results directory and writes its page. Returns the files written.
pub fn write(dir: &Path) -> Result<Vec<PathBuf>, ReportError> {
    let results = Results::load(dir)?;
    let charts = chart::draw(&results)?;
    let mut files = chart::write(&charts, dir)?;
    let path = dir.join(PAGE_FILE);
    fs::write(&path, page(&results, &charts)).map_err(ReportError::io(&path))?;
    files.push(path);
    Ok(files)
}

/// Returns the summary sentence of a run.
pub fn sentence_of(dir: &Path) -> Result<String, ReportError> {
    let results = Results::load(dir)?;
    let groups = results.groups();
    Ok(result(&results, &crate::results::comparisons::of_run(&results, &groups), &baseline::pairs(&groups)))
}

/// Returns the run's comparisons with the baseline build.
pub fn baseline_pairs_of(dir: &Path) -> Result<Vec<BaselinePair>, ReportError> {
    Ok(baseline::pairs(&Results::load(dir)?.groups()))
}

/// Builds the summary sentence from the speed comparisons and the crash tests.
fn result(results: &Results, comparisons: &[Comparison], pairs: &[BaselinePair]) -> String {
    match survival::sentence(&results.survival) {
        None => speed(comparisons, pairs),
        Some(found) if comparisons.is_empty() && pairs.is_empty() => sentence::as_sentence(&found),
        Some(found) => format!("{}; {found}.", speed(comparisons, pairs).trim_end_matches('.')),
    }
}

/// Summarizes the comparisons with the baseline, if any, and with the competitors.
fn speed(comparisons: &[Comparison], pairs: &[BaselinePair]) -> String {
    let others = || sentence::headline(comparisons);
    match baseline::sentence(pairs) {
        None => others(),
        Some(found) if comparisons.is_empty() => sentence::as_sentence(&found),
        Some(found) => format!("{found}; {}", others()),
    }
}

/// Returns the summary and the comparison tables as Markdown.
pub fn markdown(dir: &Path) -> Result<String, ReportError> {
    let results = Results::load(dir)?;
    let groups = results.groups();
    let comparisons = crate::results::comparisons::of_run(&results, &groups);
    let pairs = baseline::pairs(&groups);
    let mut text = result(&results, &comparisons, &pairs);
    text.push_str("\n\n");
    if !pairs.is_empty() {
        text.push_str(&difference::markdown(&pairs));
        text.push('\n');
    }
    text.push_str(&tables::markdown(&comparisons, &crate::results::comparisons::topic_scaling(&groups)));
    Ok(text)
}

/// Renders the page.
pub fn page(results: &Results, charts: &[Chart]) -> String {
    let groups = results.groups();
    let comparisons = crate::results::comparisons::of_run(results, &groups);
    let sentence = result(results, &comparisons, &baseline::pairs(&groups));
    // A run of `survival` alone has nothing to compare or filter.
    let has_rows = !results.rows.is_empty();
    let body = html! {
        (headline(results, charts))
        @if has_rows { (chosen(&groups)) (ratios(results, &comparisons, &groups)) }
        (reproduce(results))
        @if has_rows { (published(&groups)) (other_charts(charts)) (rows(&groups)) (failures(results)) }
        (machine(results))
    };
    let sections = SECTIONS.into_iter().filter(|(id, _)| body.0.contains(&format!(" id=\"{id}\"")));
    document(TITLE, &html! { (opening(results, &sentence)) (navigation(sections)) (body) }, has_rows)
}

fn opening(results: &Results, sentence: &str) -> Markup {
    let failed = results.failed().count();
    let noisy = results.rows.iter().filter(|row| row.has_flag("noisy") && !row.has_flag("superseded")).count();
    html! {
        h1 { (TITLE) @if let Some(name) = results.dir.file_name() { ": " (name.to_string_lossy()) } }
        // The first statement is the headline, and the others follow as separate paragraphs.
        @for (i, words) in sentence.split("; ").enumerate() {
            p class=(if i == 0 { "result" } else { "also" }) { (sentence::as_sentence(words)) } "\n"
        }
        p.muted {
            "Ratios are computed within each repeat and shown as median (minimum–maximum). A difference is reported \
             only if there are at least three repeats and all of them agree. Only acknowledged records count, and \
             each one was read back afterwards."
        }
        @if failed > 0 {
            p.warning {
                (failed) " of " (results.rows.len()) " rows failed and are excluded. "
                a href="#failed" { "See which and why" } "."
            }
        }
        @if noisy > 0 {
            p.warning {
                "The machine was noisy: " (noisy) " of " (results.rows.len()) " rows are flagged " code { "noisy" }
                ". While their block ran, the throughput of the bare hardware changed by more than 10 %, or the \
                 hypervisor stole more than 2 % of the CPU time. Rely on the ratios within a repeat, not on absolute \
                 speeds."
            }
        }
        @for warning in provenance::warnings(&results.env) { p.warning { (warning) } }
    }
}

fn is_headline(chart: &Chart) -> bool {
    chart.stem.starts_with("headline")
}

fn headline(results: &Results, charts: &[Chart]) -> Markup {
    html! {
        h2 id="headline" { "Headline" }
        @for chart in charts.iter().filter(|chart| is_headline(chart)) { (figure(chart)) }
        @if !results.survival.is_empty() {
            h3 id="survival" { "Crash tests" }
            (survival::table(&results.survival))
        }
    }
}

fn ratios(results: &Results, comparisons: &[Comparison], groups: &[RowGroup<'_>]) -> Markup {
    let pairs = baseline::pairs(groups);
    html! {
        h2 id="ratios" { "Ratios" }
        @if !pairs.is_empty() {
            h3 { "Against the baseline" }
            (baseline::html(&pairs))
        }
        @if !comparisons.is_empty() { (tables::ratios(comparisons)) }
        (tables::steady(results, groups).unwrap_or_default())
        (tables::topics(&crate::results::comparisons::topic_scaling(groups)).unwrap_or_default())
        @if tables::has_rocksdb(groups) {
            p {
                "RocksDB maintains a searchable index of its keys. Walrus, like any log, does not. These numbers do \
                 not reflect the value of lookups by key."
            }
        }
    }
}

/// Renders the filter form, which applies to the whole page, and the bar lists.
fn chosen(groups: &[RowGroup<'_>]) -> Markup {
    let measured: Vec<MachineGroup<'_>> = groups.iter().map(MachineGroup::here).collect();
    html! {
        h2 id="compare" { "Compare systems" }
        (choice::form(&measured))
        (choice::cases(&measured))
    }
}

fn figure(chart: &Chart) -> Markup {
    let durability = ["synced", "page-cache", "memory"].into_iter().find(|durability| chart.stem.contains(durability));
    html! {
        figure data-tier=[durability] data-workload=(chart.workload) {
            (scrollable(&chart.title, &PreEscaped(chart.svg.clone())))
            figcaption { (chart.caption) }
        }
    }
}

fn reproduce(results: &Results) -> Markup {
    html! {
        h2 id="reproduce" { "Reproduce it" }
        @if let Some(command) = provenance::command_line(&results.env) {
            p { "This run used the command" }
            pre { code { (command) } }
        }
        p {
            "On a fresh machine, " code { "make bench-all" } " builds everything, runs every system and writes this \
             page. " code { "harness chart DIR" } " redraws the charts from the CSV files, and "
            code { "harness compare DIR DIR" } " compares two runs. The data is in " code { "summary.csv" } ", "
            code { "throughput.csv" } ", " code { "latency.csv" } " and " code { "survival.csv" } ", next to this page."
        }
    }
}

fn published(groups: &[RowGroup<'_>]) -> Markup {
    html! {
        @if let Some(table) = tables::published(groups) {
            h2 id="published" { "The original project's numbers, remeasured" }
            (table)
            p {
                "The numbers differ for several reasons. The published ones come from another machine. They count \
                 writes that were sent, whereas this run counts writes that were acknowledged and read back. A short \
                 run measures memory and a long one measures the device, so this run separates burst from sustained \
                 writes. Each system had a different workload there, whereas here all get the same records, the same \
                 amount in flight, and their best settings. Compare the published best with the best 500 ms, not with \
                 the average."
            }
        }
    }
}

fn other_charts(charts: &[Chart]) -> Markup {
    let others: Vec<&Chart> = charts.iter().filter(|chart| !is_headline(chart)).collect();
    html! {
        @if !others.is_empty() {
            h2 id="charts" { "More charts" }
            p {
                "Each system has the same colour in every chart. Dots are individual repeats. A dashed grey line is \
                 the hardware ceiling: the speed of a program that only writes the bytes."
            }
            @for chart in others { (figure(chart)) }
        }
    }
}

fn rows(groups: &[RowGroup<'_>]) -> Markup {
    html! {
        h2 id="rows" { "All rows" }
        (tables::all_rows(groups))
        p {
            "The ceiling is the median of the bare-hardware rows in the same repeat. A row and its ceiling run minutes \
             apart, so a percentage above 100 only means that the device was faster while the row ran."
        }
        p {
            "Flags show their largest value over the repeats. "
            code { "killed" } ": verified after SIGKILL; "
            code { "noisy" } ": the machine's speed varied; "
            code { "client-bound" }
            ": the client used over half of the machine, or one of its threads used a whole core; "
            code { "warm-up-cut" } ": the warm-up ended before performance was stable; "
            code { "time-limit" } ": the run timed out before writing its volume; "
            code { "late_p99_us" } ": how late the load generator sent records. See docs/benchmarks.md for the others."
        }
    }
}

fn failures(results: &Results) -> Markup {
    let missing = provenance::warnings(&results.env).into_iter().filter(|words| words.contains(" is missing: "));
    html! {
        h2 id="failed" { "Failed and missing" }
        @for words in missing { p { "Not run: " (words) } }
        @if let Some(table) = tables::failures(results) {
            (table)
        } @else {
            p { "Every row that was run passed verification." }
        }
    }
}

fn machine(results: &Results) -> Markup {
    let pairs = provenance::flatten(&results.env);
    if pairs.is_empty() {
        return html! { h2 id="machine" { "Machine" } p { "There is no env.json." } };
    }
    let first = |(name, _): &(String, String)| {
        let group = name.split('.').next().unwrap_or(name);
        matches!(group, "machine" | "filesystem" | "git_revision" | "started_utc" | "profile")
    };
    let (short, rest): (Vec<_>, Vec<_>) = pairs.into_iter().partition(first);
    html! {
        h2 id="machine" { "Machine, versions and settings" }
        (definitions(&short))
        (provenance::systems(&results.env))
        details { summary { "System settings and the rest of env.json" } (definitions(&rest)) }
    }
}

#[cfg(test)]
mod tests;
