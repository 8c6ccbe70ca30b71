//! Generates `results/index.html`, which compares the published runs of all machines.

use maud::{Markup, html};

use super::choice::MachineGroup;
use super::html::{Cell, FilterTags, document, navigation, table_of};
use super::{choice, provenance, sentence, survival};
use crate::results::{Results, RowGroup, labels};

const TITLE: &str = "Walrus benchmark results";
const SECTIONS: [(&str, &str); 4] =
    [("survival", "Crash tests"), ("compare", "Compare"), ("runs", "Runs"), ("add", "Add your machine")];

/// Renders the page. `runs` must be sorted newest first.
pub fn page(runs: &[Results]) -> String {
    let measured: Vec<MachineGroup<'_>> = runs.iter().flat_map(best).collect();
    let main = html! {
        h1 { (TITLE) }
        p.result { "The same workloads on every system, by machine." }
        p {
            "Only records that were acknowledged and read back are counted. Compare systems on the same machine: \
             differences between machines mostly reflect the hardware."
        }
        (navigation(SECTIONS))
        h2 id="survival" { "Crash tests" }
        @for run in runs { (crashes(run)) }
        h2 id="compare" { "Compare systems" }
        (choice::form(&measured))
        (choice::cases(&measured))
        h2 id="runs" { "Runs" }
        (table(runs))
        @for run in runs {
            @let (slug, label) = name(run);
            details data-machine=(slug) {
                summary { "Versions and licences: " (label) }
                (provenance::systems(&run.env))
            }
        }
        h2 id="add" { "Add your machine" }
        pre { code { "make bench-all\nmake publish" } }
        p {
            "The second command saves the run as one file in " code { "results/machines" } " and rebuilds this page. \
             Open a pull request with both files."
        }
    };
    document(TITLE, &main, true)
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

/// Renders the crash test results of one machine.
fn crashes(run: &Results) -> Markup {
    let (slug, label) = name(run);
    let found = survival::sentence(&run.survival);
    html! {
        div data-machine=(slug) {
            h3 { (label) }
            p { (sentence::as_sentence(found.as_deref().unwrap_or("power cuts were not tested"))) }
            @if !run.survival.is_empty() {
                details { summary { "All crashes" } (survival::table(&run.survival)) }
            }
        }
    }
}

fn table(runs: &[Results]) -> Markup {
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
