//! Generates `results/index.html`, which compares the published runs of all machines.

use super::choice::MachineGroup;
use super::html::{Cell, FilterTags, escape, push, table_of};
use super::{STYLE, choice, provenance, sentence, survival};
use crate::results::{Results, RowGroup, labels};

/// Renders the page. `runs` must be sorted newest first.
pub fn page(runs: &[Results]) -> String {
    let measured: Vec<MachineGroup<'_>> = runs.iter().flat_map(best).collect();
    let mut html = format!(
        "<!DOCTYPE html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width,initial-scale=1\">\n\
         <meta name=\"color-scheme\" content=\"light dark\">\n\
         <title>Walrus benchmark results</title>\n<style>\n{STYLE}</style></head>\n<body><main>\n\
         <h1>Walrus benchmark results</h1>\n<p class=\"result\">The same workloads on every system, by machine.</p>\n\
         <p>Only records that were acknowledged and read back are counted. Compare systems on the same machine: \
         differences between machines mostly reflect the hardware.</p>\n\
         <nav aria-label=\"Sections\"><ul><li><a href=\"#survival\">Crash tests</a></li>\
         <li><a href=\"#compare\">Compare</a></li><li><a href=\"#runs\">Runs</a></li>\
         <li><a href=\"#add\">Add your machine</a></li></ul></nav>\n\
         {}<h2 id=\"compare\">Compare systems</h2>\n",
        crashes(runs)
    );
    html.push_str(&choice::form(&measured));
    html.push_str(&choice::cases(&measured));
    push(&mut html, format_args!("<h2 id=\"runs\">Runs</h2>\n{}", table(runs)));
    for run in runs {
        push(
            &mut html,
            format_args!(
                "<details{}><summary>Versions and licences: {}</summary>{}</details>\n",
                tags(run).attributes(),
                escape(&name(run).1),
                provenance::systems(&run.env),
            ),
        );
    }
    html.push_str(
        "<h2 id=\"add\">Add your machine</h2>\n<pre><code>make bench-all\nmake publish</code></pre>\n\
         <p>The second command saves the run as one file in <code>results/machines</code> and rebuilds this page. \
         Open a pull request with both files.</p>\n",
    );
    push(&mut html, format_args!("</main>\n<script>\n{}</script></body></html>\n", choice::SCRIPT));
    html
}

/// Returns the best row of each system in each case.
fn best(run: &Results) -> Vec<MachineGroup<'_>> {
    let groups = run.groups();
    let is_beaten = |group: &RowGroup<'_>| {
        groups.iter().any(|other| {
            choice::case_of(&other.key) == choice::case_of(&group.key)
                && other.key.system == group.key.system
                && choice::is_better(other, group)
        })
    };
    let best: Vec<bool> = groups.iter().map(|group| !is_beaten(group)).collect();
    let best = groups.into_iter().zip(best).filter(|(group, is_best)| *is_best && labels::is_system(group));
    best.map(|(group, _)| MachineGroup { machine: name(run), group }).collect()
}

/// Returns the run's file stem and a label such as `AMD EPYC, 2 cores, 2026-12-18`.
fn name(run: &Results) -> (String, String) {
    let slug = run.dir.file_stem().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    let machine = &run.env["machine"];
    let cpu = machine["cpu"].as_str().unwrap_or("unknown CPU");
    (slug, format!("{cpu}, {} cores, {}", machine["cores"], date(run)))
}

fn date(run: &Results) -> &str {
    run.env["started_utc"].as_str().and_then(|time| time.split('T').next()).unwrap_or("?")
}

/// Renders the crash test results of each machine.
fn crashes(runs: &[Results]) -> String {
    let of_run = |run: &Results| {
        let found = survival::sentence(&run.survival)
            .map_or("Power cuts were not tested.".into(), |s| sentence::as_sentence(&s));
        let mut html =
            format!("<div{}><h3>{}</h3>\n<p>{}</p>\n", tags(run).attributes(), escape(&name(run).1), escape(&found));
        if !run.survival.is_empty() {
            let table = survival::table(&run.survival);
            push(&mut html, format_args!("<details><summary>All crashes</summary>{table}</details>"));
        }
        html + "</div>\n"
    };
    format!("<h2 id=\"survival\">Crash tests</h2>\n{}", runs.iter().map(of_run).collect::<String>())
}

fn table(runs: &[Results]) -> String {
    let cells: Vec<(FilterTags, Vec<Cell>)> = runs.iter().map(|run| (tags(run), row(run))).collect();
    table_of(
        "",
        "Published runs, newest first.",
        &["Machine", "Memory", "System", "File system", "Profile", "Revision", "#Rows", "#Failed"],
        cells.iter().map(|(tags, row)| (tags.clone(), row.as_slice())),
    )
}

fn tags(run: &Results) -> FilterTags {
    FilterTags { machine: name(run).0, ..FilterTags::default() }
}

fn row(run: &Results) -> Vec<Cell> {
    let word = |value: &serde_json::Value| value.as_str().unwrap_or("?").to_owned();
    let memory = run.env["machine"]["memory_bytes"].as_f64().unwrap_or(0.0) / f64::from(1 << 30);
    vec![
        Cell::text(name(run).1),
        Cell::text(format!("{memory:.0} GiB")),
        Cell::text(word(&run.env["machine"]["os"])),
        Cell::text(word(&run.env["filesystem"]["kind"])),
        Cell::text(word(&run.env["profile"])),
        Cell::text(word(&run.env["git_revision"])),
        Cell::number(run.rows.len().to_string()),
        Cell::number(run.failed().count().to_string()),
    ]
}
