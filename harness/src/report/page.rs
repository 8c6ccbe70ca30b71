//! Renders `index.html`, the self-contained report of a run.
//!
//! The tabs are links to sections. The style sheet shows only the section that the URL points into, so the page needs
//! no script.

use maud::{Html, html};
use walrus_drivers::Client;

use super::figures::Figures;
use super::html::{document, figure, result, scorecard, table};
use super::scorecard::Scorecard;
use super::view::View;
use super::{provenance, survival};
use crate::chart::{Figure, Plot};
use crate::results::csv::{self, SummaryRow};
use crate::results::flags::Flags;
use crate::results::measure::Measure;
use crate::results::units::{human, human_us, seconds, three_digits};
use crate::results::{ENV_FILE, Results, RowGroup, RowKey, labels};

/// More main lines than this leave the overview no room for further charts.
const LINES_BESIDE_CHARTS_MAX: usize = 12;

/// Renders the page.
pub fn page(view: &View<'_>, figures: &Figures) -> String {
    let results = view.results;
    let card = Scorecard::of(view);
    let crashes = html! { @if !results.survival.is_empty() { (survival::crashes(&results.survival)) } };
    let tabs = [
        ("overview", "Overview", overview(view, &card, &figures.main())),
        ("throughput", "Throughput", charts(&figures.throughput)),
        ("latency", "Latency", charts(&figures.latency)),
        ("cost", "Cost", cost(view, &figures.cost)),
        ("failures", "Failures", html! { (charts(&figures.failures)) (crashes) }),
        ("raw", "Raw data", raw(results)),
    ];
    let main = html! {
        h1 { (card.title()) }
        p.muted { (super::machine_line(view)) }
        nav aria-label="Report" { @for (id, name, _) in &tabs { a href={ "#" (id) } { (name) } } }
        @for (id, name, content) in &tabs {
            "\n" section.tab id=(id) {
                h2.unseen { (name) }
                @if is_empty(content) { p { "This run has no results for this tab." } (skipped(results)) }
                (content)
            }
        }
    };
    document(&card.title(), &main)
}

fn overview(view: &View<'_>, card: &Scorecard, figures: &[&Figure]) -> Html {
    // The curves come last, and their number grows with the workloads. A run that has nothing else shows its first one.
    let first_curve = figures.iter().position(|one| matches!(one.plot, Some(Plot::Curves(_))));
    let has_room = card.lines.iter().filter(|line| line.is_main).count() <= LINES_BESIDE_CHARTS_MAX;
    let shown = if has_room { first_curve.map_or(figures.len(), |at| at.max(1)) } else { 0 };
    let (shown, more) = figures.split_at(shown);

    html! {
        p { @for (id, words) in super::notices(view.results) { a.badge.(id) href={ "#" (id) } { (words) } " " } }
        (result(view, card, shown, more))
        p.muted {
            @if card.ratio_name().is_some() { (super::METHOD) " " }
            @if card.lines.iter().any(|line| line.about.contains(labels::client_name(Client::Light))) {
                "Light client: the benchmark's own Kafka client, which needs less CPU than librdkafka. "
            }
        }
        @if let Some(command) = view.results.env["repeat"].as_str() { p.muted { "To repeat this run: " code { (command) } } }
    }
}

fn is_empty(content: &Html) -> bool {
    content.clone().into_string().is_empty()
}

fn charts(figures: &[Figure]) -> Html {
    html! { @for one in figures { (figure(one)) } }
}

fn cost(view: &View<'_>, figures: &[Figure]) -> Html {
    let mut cards = html! {
        (scorecard("Broker CPU", &Scorecard::of_all_cases(view, Measure::cpu)))
        (scorecard("Peak memory", &Scorecard::of_all_cases(view, |_| Measure::MemoryMb)))
        (charts(figures))
    };
    if !is_empty(&cards) {
        cards = html! {
            p.muted {
                "CPU is given in cores at a fixed rate, and in CPU time per record at full speed. The \
                 figures of an embedded system include the load generator."
            }
            (cards)
        };
    }
    cards
}

fn skipped(results: &Results) -> Html {
    html! { ul { @for words in provenance::skipped(&results.env) { li { "Skipped " (words) } } } }
}

fn raw(results: &Results) -> Html {
    let files = [
        csv::SUMMARY_FILE,
        csv::THROUGHPUT_FILE,
        csv::LATENCY_FILE,
        csv::NODES_FILE,
        csv::HOSTS_FILE,
        csv::EVENTS_FILE,
        csv::MICRO_FILE,
        crate::results::survival::FILE,
        ENV_FILE,
    ];
    let failure = |row: &SummaryRow| {
        let key = RowKey::of(row);
        let error = if row.error.is_empty() { "not verified" } else { &row.error };
        vec![labels::case_name(&key), labels::row_name(&key), row.round.to_string(), error.to_owned()]
    };
    let failures: Vec<Vec<String>> = results.failed().map(failure).collect();
    let warnings = provenance::warnings(&results.env);
    let groups = results.groups();
    html! {
        p.files {
            @for file in files.iter().filter(|file| results.dir.join(file).exists()) { a href=(file) { (file) } " " }
        }
        @if !failures.is_empty() {
            h3 #failed { "Failed rows" }
            p.muted { "If a row lost records, its other rounds do not count either." }
            (table("Failed rows", &["Case", "Row", "#Round", "Error"], &failures))
        }
        @if !provenance::skipped(&results.env).is_empty() { h3 #skipped { "Skipped workloads" } (skipped(results)) }
        @if !warnings.is_empty() { h3 #warnings { "Warnings" } ul { @for warning in &warnings { li { (warning) } } } }
        h3 #rows { "All verified rows" }
        p.muted {
            "Medians of the rounds. docs/benchmark-reference.md explains the flags, and the other columns of summary.csv."
        }
        (all_rows(&groups))
        h3 { "Versions and settings" }
        (provenance::systems(&results.env))
        details {
            summary { "Machine, command line and the settings of each system" }
            dl { @for (name, value) in provenance::flatten(&results.env) { dt { (name) } dd { (value) } "\n" } }
        }
    }
}

/// A column of the table of all rows: its heading, its value and its format.
type Column = (&'static str, fn(&SummaryRow) -> Option<f64>, fn(f64) -> String);

const COLUMNS: [Column; 13] = [
    ("#Length", |row| Some(row.duration_s), seconds),
    ("#Records/s", |row| Some(row.records_per_s), human),
    ("#MB/s", |row| Some(row.payload_mb_per_s), three_digits),
    ("#p50", |row| row.p50_us, human_us),
    ("#p99", |row| row.p99_us, human_us),
    ("#p99.9", |row| row.p999_us, human_us),
    ("#Client CPU s/M", |row| row.cpu_s_per_million_client, three_digits),
    ("#Broker CPU s/M", |row| row.cpu_s_per_million_server, three_digits),
    ("#Peak MB", |row| row.peak_rss_mb, three_digits),
    ("#Written ÷ payload", |row| row.disk_bytes_per_payload_byte, three_digits),
    ("#Generator late, p99", |row| row.late_p99_us, human_us),
    ("#JIT %", |row| row.jit_pct, three_digits),
    ("#Duplicates", |row| Some(row.duplicate_records as f64), human),
];

fn all_rows(groups: &[RowGroup<'_>]) -> Html {
    let cells = |group: &RowGroup<'_>| {
        let key = &group.key;
        let names = [labels::case_name(key), labels::row_name(key), group.rows.len().to_string()];
        let values = COLUMNS.map(|(_, value, format)| group.spread(value).map_or(String::new(), |s| format(s.median)));
        let flags: Flags = group.rows.iter().flat_map(|row| row.flags.iter()).collect();
        names.into_iter().chain(values).chain([flags.to_string()]).collect()
    };
    let heads = [&["Case", "Row", "#Runs"][..], &COLUMNS.map(|column| column.0), &["Flags"]].concat();
    html! { div.wide { (table("All verified rows", &heads, &groups.iter().map(cells).collect::<Vec<_>>())) } }
}
