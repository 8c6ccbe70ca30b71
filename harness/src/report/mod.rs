//! `index.html`: one file that tells the whole run, and needs nothing but itself.
//!
//! Order: the result in one sentence, the headline with its table, how to reproduce it, what the
//! original published, every other chart, every row, what failed, the machine.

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

use self::baseline::Twins;
use self::choice::Measured;
use self::html::{Facts, definitions, escape, push};
use crate::chart;
use crate::chart::Chart;
use crate::results::comparisons::Comparison;
use crate::results::{Group, ReportError, Results};

/// Name of the page.
pub const PAGE_FILE: &str = "index.html";

const STYLE: &str = include_str!("style.css");

/// Draws the charts of a results directory again, and writes its page; returns the files.
pub fn write(dir: &Path) -> Result<Vec<PathBuf>, ReportError> {
    let results = Results::load(dir)?;
    let charts = chart::draw(&results)?;
    let mut files = chart::write(&charts, dir)?;
    let path = dir.join(PAGE_FILE);
    fs::write(&path, page(&results, &charts)).map_err(ReportError::io(&path))?;
    files.push(path);
    Ok(files)
}

/// The result of a run in one sentence.
pub fn sentence_of(dir: &Path) -> Result<String, ReportError> {
    let results = Results::load(dir)?;
    let groups = results.groups();
    Ok(result(&results, &crate::results::comparisons::of_run(&results, &groups), &baseline::twins(&groups)))
}

/// Rows that this build of the broker and the baseline have.
pub fn twins_of(dir: &Path) -> Result<Vec<Twins>, ReportError> {
    Ok(baseline::twins(&Results::load(dir)?.groups()))
}

/// How fast, and what survives.
fn result(results: &Results, comparisons: &[Comparison], twins: &[Twins]) -> String {
    match survival::sentence(&results.survival) {
        None => speed(comparisons, twins),
        Some(found) if comparisons.is_empty() && twins.is_empty() => sentence::alone(&found),
        Some(found) => format!("{}; {found}.", speed(comparisons, twins).trim_end_matches('.')),
    }
}

/// What was found against the baseline, if there was one, and against others.
fn speed(comparisons: &[Comparison], twins: &[Twins]) -> String {
    let others = || sentence::headline(comparisons);
    match baseline::sentence(twins) {
        None => others(),
        Some(found) if comparisons.is_empty() => sentence::alone(&found),
        Some(found) => format!("{found}; {}", others()),
    }
}

/// The headline tables as Markdown, for a README.
pub fn markdown(dir: &Path) -> Result<String, ReportError> {
    let results = Results::load(dir)?;
    let groups = results.groups();
    let comparisons = crate::results::comparisons::of_run(&results, &groups);
    let twins = baseline::twins(&groups);
    let mut text = result(&results, &comparisons, &twins);
    text.push_str("\n\n");
    if !twins.is_empty() {
        text.push_str(&baseline::markdown(&twins));
        text.push('\n');
    }
    text.push_str(&tables::markdown(&comparisons, &crate::results::comparisons::kept(&groups)));
    Ok(text)
}

/// The page as one string.
pub fn page(results: &Results, charts: &[Chart]) -> String {
    let groups = results.groups();
    let comparisons = crate::results::comparisons::of_run(results, &groups);
    let sentence = result(results, &comparisons, &baseline::twins(&groups));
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
    // Without the form there is nothing to be chosen.
    if !results.rows.is_empty() {
        push(&mut html, format_args!("<script>\n{}</script>", choice::SCRIPT));
    }
    html + "</body></html>\n"
}

fn opening(results: &Results, sentence: &str) -> String {
    let name = results.dir.file_name().map(|n| n.to_string_lossy().into_owned());
    let mut html =
        format!("<h1>Walrus benchmark report{}</h1>\n", name.map(|n| format!(": {}", escape(&n))).unwrap_or_default());
    // The first statement is the headline; the others stand below it.
    for (i, words) in sentence.split("; ").enumerate() {
        let class = if i == 0 { "result" } else { "also" };
        push(&mut html, format_args!("<p class=\"{class}\">{}</p>\n", escape(&sentence::alone(words))));
    }
    html.push_str(
        "<p class=\"muted\">Ratios are taken within each repeat and shown as median with minimum \
         and maximum. A difference is called one only if every repeat, of at least three, agrees. Only acknowledged records \
         count, and each was read back afterwards.</p>\n",
    );
    let failed = results.failed().count();
    if failed > 0 {
        push(
            &mut html,
            format_args!(
                "<p class=\"warning\">Rows that failed count nowhere: {failed} of {}, \
             <a href=\"#failed\">see which and why</a>.</p>\n",
                results.rows.len()
            ),
        );
    }
    let noisy = results.rows.iter().filter(|row| row.has_mark("noisy") && !row.has_mark("superseded")).count();
    if noisy > 0 {
        push(
            &mut html,
            format_args!(
                "<p class=\"warning\">The machine was not steady: {noisy} of {} rows are marked <code>noisy</code>. While \
                 their block ran, bare hardware moved by more than 10 %, or more than 2 % of the processors' time was stolen. \
                 Trust ratios within a repeat, not single speeds.</p>\n",
                results.rows.len()
            ),
        );
    }
    for warning in provenance::warnings(&results.env) {
        push(&mut html, format_args!("<p class=\"warning\">{}</p>\n", escape(&warning)));
    }
    html
}

/// Links to the sections that are there.
fn navigation(body: &str) -> String {
    let sections = [
        ("headline", "Headline"),
        ("survival", "What survives"),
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

fn ratios(results: &Results, comparisons: &[Comparison], groups: &[Group<'_>]) -> String {
    let mut html = String::from("<h2 id=\"ratios\">How many times as fast?</h2>\n");
    let twins = baseline::twins(groups);
    if !twins.is_empty() {
        html.push_str("<h3>Against the baseline</h3>\n");
        html.push_str(&baseline::html(&twins));
    }
    if !comparisons.is_empty() {
        html.push_str(&tables::ratios(comparisons));
    }
    html.push_str(&tables::steady(results, groups).unwrap_or_default());
    html.push_str(&tables::topics(&crate::results::comparisons::kept(groups)).unwrap_or_default());
    if tables::has_rocksdb(groups) {
        html.push_str(
            "<p>RocksDB keeps a searchable index of its keys; Walrus, like any log, does not. \
             Whoever needs to look records up by key gets from RocksDB something that these \
             numbers do not show.</p>\n",
        );
    }
    html
}

/// Where the reader chooses: the form rules over the whole page.
fn chosen(groups: &[Group<'_>]) -> String {
    let measured: Vec<Measured<'_>> = groups.iter().map(Measured::here).collect();
    format!(
        "<h2 id=\"compare\">Compare what matters to you</h2>\n{}{}",
        choice::form(&measured),
        choice::cases(&measured)
    )
}

fn figure(chart: &Chart) -> String {
    let durability = ["synced", "page-cache", "memory"].into_iter().find(|durability| chart.stem.contains(durability));
    let facts =
        Facts { durability: durability.unwrap_or_default(), workload: chart.workload.clone(), ..Facts::default() };
    format!(
        "<figure{}><div class=\"wide\">{}</div><div class=\"narrow\">{}</div>\
         <figcaption>{}</figcaption></figure>\n",
        facts.attributes(),
        chart.wide_svg,
        chart.narrow_svg,
        escape(&chart.reading)
    )
}

fn reproduce(results: &Results) -> String {
    let mut html = String::from("<h2 id=\"reproduce\">Reproduce it</h2>\n");
    if let Some(command) = provenance::command_line(&results.env) {
        push(&mut html, format_args!("<p>This run was made with</p>\n<pre><code>{}</code></pre>\n", escape(&command)));
    }
    html.push_str(
        "<p>On a fresh machine <code>make bench-all</code> builds everything, runs every system \
         and writes this page; <code>harness chart DIR</code> redraws the charts from the CSV \
         files, and <code>harness compare DIR DIR</code> sets two runs side by side. The numbers \
         are in <code>summary.csv</code>, <code>throughput.csv</code>, <code>latency.csv</code> and <code>survival.csv</code> \
         beside this page.</p>\n",
    );
    html
}

fn published(groups: &[Group<'_>]) -> String {
    tables::published(groups).map_or(String::new(), |table| {
        format!(
            "<h2 id=\"published\">Published by the original, measured here</h2>\n{table}\
             <p>Why they differ: the published numbers come from another machine; they count \
             writes that were sent, here only those that the system acknowledged and that were \
             read back count; a short run measures memory, a long one the device, which is why \
             burst and sustained are apart here; and each system had another workload there, \
             while here all get the same records, the same number of them in flight, and their \
             best settings. An average over a run also hides its best half second: the published \
             maximum is to be compared with the best 500 ms.</p>\n"
        )
    })
}

fn other_charts(charts: &[Chart]) -> String {
    let others: Vec<&Chart> = charts.iter().filter(|chart| !is_headline(chart)).collect();
    if others.is_empty() {
        return String::new();
    }
    let mut html = String::from(
        "<h2 id=\"charts\">More charts</h2>\n<p>A colour is one system in every chart. Dots are \
         single repeats. A dashed grey line is what the hardware does when nothing but the \
         writing is done.</p>\n",
    );
    for chart in others {
        html.push_str(&figure(chart));
    }
    html
}

fn rows(groups: &[Group<'_>]) -> String {
    format!(
        "<h2 id=\"rows\">All rows</h2>\n{}\
         <p>The ceiling is the median of the bare-hardware rows of the same repeat. A row and its ceiling run minutes \
         apart: a percentage above 100 says that the device was faster in the minute of the row, not that a system \
         outdid its hardware.</p>\n\
         <p>Marks, with the largest value of the repeats: <code>killed</code>: proved after SIGKILL; <code>noisy</code>: the \
         machine was not steady; <code>client-bound</code>: the client took over half of the machine, or a whole core with one \
         thread; <code>warm-up-cut</code>: the warm-up ended before the speed had settled; <code>time-limit</code>: ended by \
         time, not by volume; <code>late_p99_us</code>: how late the load generator itself was. docs/measuring.md has the \
         others.</p>\n",
        tables::all_rows(groups)
    )
}

fn failures(results: &Results) -> String {
    let missing = provenance::warnings(&results.env).into_iter().filter(|words| words.contains(" is missing: "));
    let missing: String = missing.map(|words| format!("<p>Not run: {}</p>\n", escape(&words))).collect();
    let table =
        tables::failures(results).unwrap_or_else(|| "<p>Every row that was run passed its proof.</p>\n".to_owned());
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
         <details><summary>Settings of every system, and all else in env.json</summary>{}</details>\n",
        definitions(&short),
        provenance::systems(&results.env),
        definitions(&rest)
    )
}

#[cfg(test)]
mod tests;
