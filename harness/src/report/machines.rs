//! `results/index.html`: all published runs, one machine beside the other.

use super::choice::Measured;
use super::html::{Cell, Facts, escape, push, table_of};
use super::{STYLE, choice, provenance, sentence, survival};
use crate::results::{Group, Results, labels};

/// The page as one string; the newest run comes first.
pub fn page(runs: &[Results]) -> String {
    let measured: Vec<Measured<'_>> = runs.iter().flat_map(best).collect();
    let mut html = format!(
        "<!DOCTYPE html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width,initial-scale=1\">\n\
         <meta name=\"color-scheme\" content=\"light dark\">\n\
         <title>Logs, machine by machine</title>\n<style>\n{STYLE}</style></head>\n<body><main>\n\
         <h1>Walrus benchmark results</h1>\n<p class=\"result\">The same work on every log, machine by machine.</p>\n\
         <p>Each record that counts was acknowledged and read back. Speeds of two machines say more about the machines than \
         about the systems; how systems compare on one of them is what to look at.</p>\n\
         <nav aria-label=\"Sections\"><ul><li><a href=\"#survival\">What survives</a></li>\
         <li><a href=\"#compare\">Compare</a></li><li><a href=\"#runs\">Runs</a></li>\
         <li><a href=\"#add\">Add your machine</a></li></ul></nav>\n\
         {}<h2 id=\"compare\">Compare what matters to you</h2>\n",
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
                facts(run).attributes(),
                escape(&name(run).1),
                provenance::systems(&run.env),
            ),
        );
    }
    html.push_str(
        "<h2 id=\"add\">Add your machine</h2>\n<pre><code>make bench-all\nmake publish</code></pre>\n\
         <p>The second command saves the run as one file in <code>results/machines</code> and draws this page again; a pull \
         request with both is all.</p>\n",
    );
    push(&mut html, format_args!("</main>\n<script>\n{}</script></body></html>\n", choice::SCRIPT));
    html
}

/// The best row of each system in each kind of work.
fn best(run: &Results) -> Vec<Measured<'_>> {
    let groups = run.groups();
    let is_beaten = |group: &Group<'_>| {
        groups.iter().any(|rival| {
            choice::case_of(&rival.key) == choice::case_of(&group.key)
                && rival.key.system == group.key.system
                && choice::is_better(rival, group)
        })
    };
    let best: Vec<bool> = groups.iter().map(|group| !is_beaten(group)).collect();
    let best = groups.into_iter().zip(best).filter(|(group, is_best)| *is_best && labels::is_system(group));
    best.map(|(group, _)| Measured { machine: name(run), group }).collect()
}

/// Its file's name, and `AMD EPYC, 2 cores, 2026-12-18`.
fn name(run: &Results) -> (String, String) {
    let slug = run.dir.file_stem().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    let machine = &run.env["machine"];
    let cpu = machine["cpu"].as_str().unwrap_or("unknown CPU");
    (slug, format!("{cpu}, {} cores, {}", machine["cores"], date(run)))
}

fn date(run: &Results) -> &str {
    run.env["started_utc"].as_str().and_then(|time| time.split('T').next()).unwrap_or("?")
}

/// What crashes took on each machine where they were tried.
fn crashes(runs: &[Results]) -> String {
    let of_run = |run: &Results| {
        let found =
            survival::sentence(&run.survival).map_or("Power cuts were not tried.".into(), |s| sentence::alone(&s));
        let mut html =
            format!("<div{}><h3>{}</h3>\n<p>{}</p>\n", facts(run).attributes(), escape(&name(run).1), escape(&found));
        if !run.survival.is_empty() {
            let table = survival::table(&run.survival);
            push(&mut html, format_args!("<details><summary>All crashes</summary>{table}</details>"));
        }
        html + "</div>\n"
    };
    format!("<h2 id=\"survival\">What survives</h2>\n{}", runs.iter().map(of_run).collect::<String>())
}

fn table(runs: &[Results]) -> String {
    let cells: Vec<(Facts, Vec<Cell>)> = runs.iter().map(|run| (facts(run), row(run))).collect();
    table_of(
        "",
        "Published runs, the newest first.",
        &["Machine", "Memory", "System", "File system", "Profile", "Revision", "#Rows", "#Failed"],
        cells.iter().map(|(facts, row)| (facts.clone(), row.as_slice())),
    )
}

fn facts(run: &Results) -> Facts {
    Facts { machine: name(run).0, ..Facts::default() }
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
