//! Generates `index.html`, the self-contained report of a run.
//!
//! Its sections are: the summary sentence, the headline charts, comparisons, how to reproduce the run, the original
//! project's published numbers, the other charts, all rows, failures, and the machine.

pub mod baseline;
pub mod choice;
pub mod compare;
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

use self::baseline::BaselinePair;
use self::choice::MachineGroup;
use self::html::{FilterTags, definitions, escape, push};
use crate::chart;
use crate::chart::Chart;
use crate::results::comparisons::Comparison;
use crate::results::{ReportError, Results, RowGroup};

/// File name of the page.
pub const PAGE_FILE: &str = "index.html";

const STYLE: &str = include_str!("style.css");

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
        text.push_str(&baseline::markdown(&pairs));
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
    let mut body = headline(results, charts);
    // A run of `survival` alone has nothing to compare.
    if !results.rows.is_empty() {
        body.push_str(&chosen(&groups));
        body.push_str(&ratios(results, &comparisons, &groups));
    }
    body.push_str(&reproduce(results));
    if !results.rows.is_empty() {
        for section in [published(&groups), other_charts(charts), rows(&groups), failures(results)] {
            body.push_str(&section);
        }
    }
    body.push_str(&machine(results));
    let mut html = format!(
        "<!DOCTYPE html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width,initial-scale=1\">\n\
         <meta name=\"color-scheme\" content=\"light dark\">\n\
         <title>Walrus benchmark report</title>\n<style>\n{STYLE}</style></head>\n<body><main>\n"
    );
    html.push_str(&opening(results, &sentence));
    html.push_str(&navigation(&body));
    html.push_str(&body);
    html.push_str("</main>\n");
    // The script only drives the filter form, which needs rows.
    if !results.rows.is_empty() {
        push(&mut html, format_args!("<script>\n{}</script>", choice::SCRIPT));
    }
    html + "</body></html>\n"
}

fn opening(results: &Results, sentence: &str) -> String {
    let name = results.dir.file_name().map(|n| n.to_string_lossy().into_owned());
    let mut html =
        format!("<h1>Walrus benchmark report{}</h1>\n", name.map(|n| format!(": {}", escape(&n))).unwrap_or_default());
    // The first statement is the headline, and the others follow as separate paragraphs.
    for (i, words) in sentence.split("; ").enumerate() {
        let class = if i == 0 { "result" } else { "also" };
        push(&mut html, format_args!("<p class=\"{class}\">{}</p>\n", escape(&sentence::as_sentence(words))));
    }
    html.push_str(
        "<p class=\"muted\">Ratios are computed within each repeat and shown as median (minimum–maximum). A \
         difference is reported only if there are at least three repeats and all of them agree. Only acknowledged \
         records count, and each one was read back afterwards.</p>\n",
    );
    let failed = results.failed().count();
    if failed > 0 {
        push(
            &mut html,
            format_args!(
                "<p class=\"warning\">{failed} of {} rows failed and are excluded. <a href=\"#failed\">See which and \
                 why</a>.</p>\n",
                results.rows.len()
            ),
        );
    }
    let noisy = results.rows.iter().filter(|row| row.has_flag("noisy") && !row.has_flag("superseded")).count();
    if noisy > 0 {
        push(
            &mut html,
            format_args!(
                "<p class=\"warning\">The machine was noisy: {noisy} of {} rows are flagged <code>noisy</code>. While \
                 their block ran, the throughput of the bare hardware changed by more than 10 %, or the hypervisor \
                 stole more than 2 % of the CPU time. Rely on the ratios within a repeat, not on absolute \
                 speeds.</p>\n",
                results.rows.len()
            ),
        );
    }
    for warning in provenance::warnings(&results.env) {
        push(&mut html, format_args!("<p class=\"warning\">{}</p>\n", escape(&warning)));
    }
    html
}

/// Renders links to the sections that `body` contains.
fn navigation(body: &str) -> String {
    let sections = [
        ("headline", "Headline"),
        ("survival", "Crash tests"),
        ("compare", "Compare"),
        ("ratios", "Ratios"),
        ("reproduce", "Reproduce it"),
        ("charts", "More charts"),
        ("rows", "All rows"),
        ("machine", "Machine"),
    ];
    let mut html = String::from("<nav aria-label=\"Sections\"><ul>");
    for (id, name) in sections.iter().filter(|(id, _)| body.contains(&format!(" id=\"{id}\""))) {
        push(&mut html, format_args!("<li><a href=\"#{id}\">{name}</a></li>"));
    }
    html + "</ul></nav>\n"
}

fn is_headline(chart: &Chart) -> bool {
    chart.stem.starts_with("headline")
}

fn headline(results: &Results, charts: &[Chart]) -> String {
    let figures = charts.iter().filter(|chart| is_headline(chart)).map(figure);
    let survival = survival::section(&results.survival);
    format!("<h2 id=\"headline\">Headline</h2>\n{}{survival}", figures.collect::<String>())
}

fn ratios(results: &Results, comparisons: &[Comparison], groups: &[RowGroup<'_>]) -> String {
    let mut html = String::from("<h2 id=\"ratios\">Ratios</h2>\n");
    let pairs = baseline::pairs(groups);
    if !pairs.is_empty() {
        html.push_str("<h3>Against the baseline</h3>\n");
        html.push_str(&baseline::html(&pairs));
    }
    if !comparisons.is_empty() {
        html.push_str(&tables::ratios(comparisons));
    }
    html.push_str(&tables::steady(results, groups).unwrap_or_default());
    html.push_str(&tables::topics(&crate::results::comparisons::topic_scaling(groups)).unwrap_or_default());
    if tables::has_rocksdb(groups) {
        html.push_str(
            "<p>RocksDB maintains a searchable index of its keys. Walrus, like any log, does not. These numbers do \
             not reflect the value of lookups by key.</p>\n",
        );
    }
    html
}

/// Renders the filter form, which applies to the whole page, and the bar lists.
fn chosen(groups: &[RowGroup<'_>]) -> String {
    let measured: Vec<MachineGroup<'_>> = groups.iter().map(MachineGroup::here).collect();
    format!("<h2 id=\"compare\">Compare systems</h2>\n{}{}", choice::form(&measured), choice::cases(&measured))
}

fn figure(chart: &Chart) -> String {
    let durability = ["synced", "page-cache", "memory"].into_iter().find(|durability| chart.stem.contains(durability));
    let tags = FilterTags {
        durability: durability.unwrap_or_default(),
        workload: chart.workload.clone(),
        ..FilterTags::default()
    };
    format!(
        "<figure{}><div class=\"scroll\" tabindex=\"0\" role=\"region\" aria-label=\"{}\">{}</div>\
         <figcaption>{}</figcaption></figure>\n",
        tags.attributes(),
        escape(&chart.title),
        chart.svg,
        escape(&chart.caption)
    )
}

fn reproduce(results: &Results) -> String {
    let mut html = String::from("<h2 id=\"reproduce\">Reproduce it</h2>\n");
    if let Some(command) = provenance::command_line(&results.env) {
        push(
            &mut html,
            format_args!("<p>This run used the command</p>\n<pre><code>{}</code></pre>\n", escape(&command)),
        );
    }
    html.push_str(
        "<p>On a fresh machine, <code>make bench-all</code> builds everything, runs every system and writes this \
         page. <code>harness chart DIR</code> redraws the charts from the CSV files, and <code>harness compare DIR \
         DIR</code> compares two runs. The data is in <code>summary.csv</code>, <code>throughput.csv</code>, \
         <code>latency.csv</code> and <code>survival.csv</code>, next to this page.</p>\n",
    );
    html
}

fn published(groups: &[RowGroup<'_>]) -> String {
    tables::published(groups).map_or(String::new(), |table| {
        format!(
            "<h2 id=\"published\">The original project's numbers, remeasured</h2>\n{table}<p>The numbers differ for \
             several reasons. The published ones come from another machine. They count writes that were sent, whereas \
             this run counts writes that were acknowledged and read back. A short run measures memory and a long one \
             measures the device, so this run separates burst from sustained writes. Each system had a different \
             workload there, whereas here all get the same records, the same amount in flight, and their best \
             settings. Compare the published best with the best 500 ms, not with the average.</p>\n"
        )
    })
}

fn other_charts(charts: &[Chart]) -> String {
    let others: Vec<&Chart> = charts.iter().filter(|chart| !is_headline(chart)).collect();
    if others.is_empty() {
        return String::new();
    }
    let mut html = String::from(
        "<h2 id=\"charts\">More charts</h2>\n<p>Each system has the same colour in every chart. Dots are individual \
         repeats. A dashed grey line is the hardware ceiling: the speed of a program that only writes the \
         bytes.</p>\n",
    );
    for chart in others {
        html.push_str(&figure(chart));
    }
    html
}

fn rows(groups: &[RowGroup<'_>]) -> String {
    format!(
        "<h2 id=\"rows\">All rows</h2>\n{}<p>The ceiling is the median of the bare-hardware rows in the same repeat. \
         A row and its ceiling run minutes apart, so a percentage above 100 only means that the device was faster \
         while the row ran.</p>\n<p>Flags show their largest value over the repeats. <code>killed</code>: verified \
         after SIGKILL; <code>noisy</code>: the machine's speed varied; <code>client-bound</code>: the client used \
         over half of the machine, or one of its threads used a whole core; <code>warm-up-cut</code>: the warm-up \
         ended before performance was stable; <code>time-limit</code>: the run timed out before writing its volume; \
         <code>late_p99_us</code>: how late the load generator sent records. See docs/benchmarks.md for the \
         others.</p>\n",
        tables::all_rows(groups)
    )
}

fn failures(results: &Results) -> String {
    let missing = provenance::warnings(&results.env).into_iter().filter(|words| words.contains(" is missing: "));
    let missing: String = missing.map(|words| format!("<p>Not run: {}</p>\n", escape(&words))).collect();
    let table =
        tables::failures(results).unwrap_or_else(|| "<p>Every row that was run passed verification.</p>\n".to_owned());
    format!("<h2 id=\"failed\">Failed and missing</h2>\n{missing}{table}")
}

fn machine(results: &Results) -> String {
    let pairs = provenance::flatten(&results.env);
    if pairs.is_empty() {
        return "<h2 id=\"machine\">Machine</h2>\n<p>There is no env.json.</p>\n".to_owned();
    }
    let first = |(name, _): &(String, String)| {
        let group = name.split('.').next().unwrap_or(name);
        matches!(group, "machine" | "filesystem" | "git_revision" | "started_utc" | "profile")
    };
    let (short, rest): (Vec<_>, Vec<_>) = pairs.into_iter().partition(first);
    format!(
        "<h2 id=\"machine\">Machine, versions and settings</h2>\n{}{}\
         <details><summary>System settings and the rest of env.json</summary>{}</details>\n",
        definitions(&short),
        provenance::systems(&results.env),
        definitions(&rest)
    )
}

#[cfg(test)]
mod tests;
