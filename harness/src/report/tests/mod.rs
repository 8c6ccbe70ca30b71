//! Tests the scorecard, the charts and the page on synthetic results and on the reference run.

mod answers;
mod design;
mod fairness;
mod optional;
mod sweeps;

use std::collections::BTreeSet;
use std::io::Write as _;

use serde_json::json;
use walrus_drivers::Deployment;

use super::line::Line;
use super::*;
use crate::chart::Plot;
use crate::host::Throttle;
use crate::plan::profile::RowName;
use crate::plan::{Plan, RunOptions};
use crate::results::csv::SummaryRow;
use crate::results::fixture::{self, Fixture, plain_row, power_cut, tail_row};
use crate::results::flags::Flag;
use crate::results::measure::{Measure, Reading};
use crate::results::survival::Setting;

fn load(fixture: &Fixture) -> Results {
    let dir = tempfile::tempdir().expect("a directory");
    fixture.write(dir.path());
    Results::load(dir.path()).expect("results")
}

fn reference() -> Results {
    Results::load(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../results/reference")).expect("results")
}

fn card(fixture: &Fixture) -> Scorecard {
    Scorecard::of(&View::of(&load(fixture)))
}

fn line(fixture: &Fixture, label: &str) -> Line {
    card(fixture).lines.into_iter().find(|line| line.label.starts_with(label)).expect("the line")
}

fn cell(line: &Line, column: usize) -> &Reading {
    line.cells[column].as_ref().expect("a cell")
}

fn ratio(line: &Line) -> Option<String> {
    let verdict = line.verdict().map(|verdict| format!(" {verdict}"));
    Some(line.ratio?.value_text() + &verdict.unwrap_or_default())
}

fn page_of(results: &Results) -> String {
    let view = View::of(results);
    page::page(&view, &Figures::of(&view))
}

/// Builds a burst of Walrus and Kafka under librdkafka, applying `change` to Kafka's rows.
fn duel(change: impl Fn(&mut SummaryRow)) -> Fixture {
    let mut f = Fixture::default();
    f.add(&plain_row("writes-burst", "walrus-kafka", "tuned", 750_000.0), |_| {});
    f.add(&plain_row("writes-burst", "kafka", "tuned", 500_000.0), change);
    f
}

#[test]
fn the_scorecard_shows_losses_as_plainly_as_wins() {
    let f = fixture::full();
    assert_eq!(ratio(&line(&f, "Burst")).as_deref(), Some("1.44 better"));
    assert_eq!(ratio(&line(&f, "Sustained")).as_deref(), Some("0.97 worse"));
    assert_eq!(ratio(&line(&f, "Reads")).as_deref(), Some("0.49 worse"));
    assert_eq!(ratio(&line(&f, "Longest gap")).as_deref(), Some("5.85 worse"));
    assert_eq!(ratio(&line(&f, "Broker CPU")).as_deref(), Some("0.26 better"));
}

#[test]
fn every_comparison_in_a_chart_and_every_loss_in_a_table_has_a_line() {
    let mut unknown = fixture::full();
    for (system, per_s) in [("walrus-kafka", 1e3), ("kafka", 7e3)] {
        unknown.add(&plain_row("invented-later", system, "tuned", per_s), |_| {});
    }
    for results in [reference(), load(&unknown), load(&fixture::external(&["a", "b"]))] {
        let view = View::of(&results);
        let cards = [Scorecard::of(&view), Scorecard::of_embedded(&view)];
        let mut compared = 0;
        for figure in Figures::of(&view).iter() {
            for section in &figure.sections {
                let Some((name, ratio)) = &section.ratio else { continue };
                let is_drawn = |cell: &Reading| section.bars.iter().any(|bar| bar.reading.spread == cell.spread);
                let shows =
                    |line: &Line| line.ratio.as_ref() == Some(ratio) && line.cells.iter().flatten().all(is_drawn);
                let mut same_columns = cards.iter().filter(|card| card.ratio_name().as_ref() == Some(name));
                assert!(same_columns.any(|card| card.lines.iter().any(shows)), "{}: {}", figure.title, section.title);
                compared += 1;
            }
        }
        assert!(compared >= 3);
        let tables =
            [Scorecard::of_all_cases(&view, Measure::cpu), Scorecard::of_all_cases(&view, |_| Measure::MemoryMb)];
        for loss in tables.iter().flat_map(|table| &table.lines).filter(|line| line.is_loss()) {
            // A queue's line has the inverse of the table's measure: records per CPU second.
            let is_same = |line: &Line| line.rows() == loss.rows() && (line.factor() - loss.factor()).abs() < 0.01;
            assert!(cards[0].lines.iter().any(|line| line.is_loss() && is_same(line)), "{loss:?}");
        }
    }
}

#[test]
fn a_line_compares_the_same_client_with_the_same_settings() {
    let mut f = duel(|_| {});
    for (system, variant) in [("walrus", "put-tuned"), ("kafka", "vanilla"), ("kafka-java", "tuned")] {
        f.add(&plain_row("writes-burst", system, variant, 3e6), |_| {});
    }
    for (system, variant) in [("walrus", "put-tuned"), ("kafka", "tuned")] {
        f.add(&plain_row("sustained", system, variant, 3e6), |_| {});
    }
    assert_eq!(ratio(&line(&f, "Burst")).as_deref(), Some("1.50 better"));
    assert!(card(&f).missing.contains(&"Sustained writes"), "its clients differ");

    f.summary.retain(|row| row.system != "walrus-kafka");
    let sustained = line(&f, "Sustained");
    assert!(sustained.ratio.is_some() && sustained.note == "the clients differ", "{sustained:?}");
}

#[test]
fn the_default_run_has_the_first_line_of_the_readme() {
    let mut results = reference();
    let headline = |results: &Results| {
        let first = Scorecard::of(&View::of(results)).lines.remove(0);
        (ratio(&first), first.label, first.about)
    };
    let in_readme = headline(&results);
    let options = RunOptions { profile: "quick".into(), ..RunOptions::default() };
    let blocks = Plan::make(&options, Throttle::read()).expect("the default plan").blocks;
    results.rows.retain(|row| {
        let name = RowName::parse(&labels::row_name(&RowKey::of(row))).expect("a row");
        blocks.iter().any(|block| block.workload == row.workload && block.rows.contains(&name))
    });
    assert_eq!(headline(&results), in_readme);
}

#[test]
fn a_fixed_rate_line_uses_the_highest_rate_that_both_systems_sustain() {
    let mut f = Fixture::default();
    for (system, per_s) in ["walrus-kafka", "kafka"].into_iter().flat_map(|system| [1e4, 1e5, 2e5].map(|r| (system, r)))
    {
        f.add(&tail_row("typical", system, "tuned", per_s, 9e3), |row| {
            row.records_per_s = if system == "kafka" { per_s.min(1.5e5) } else { per_s };
        });
    }
    assert!(line(&f, "End-to-end").about.contains("100,000 records/s"));
}

#[test]
fn a_case_in_zones_has_main_lines_for_latency_and_bytes_and_a_cost_per_month() {
    let mut f = Fixture::default();
    for system in ["walrus-kafka", "kafka"] {
        f.add(&tail_row("typical-zones", system, "c1-tuned", 1e4, 9e3), |row| {
            row.case.price_per_gb = Some(crate::results::case::Decimal(0.02));
            row.payload_mb_per_s = 10.0;
            row.zone_bytes_per_payload_byte = Some(1.5);
        });
    }
    let results = load(&f);
    let view = View::of(&results);
    let lines = Scorecard::of(&view).lines;
    assert!(lines[0].is_main && lines[0].note.starts_with("Walrus waits for two replicas"), "{lines:?}");
    assert!(lines[1].is_main && lines[1].label.contains("bytes between zones"), "{lines:?}");
    // 15 MB/s are 38,880 GB in 30 days.
    assert!(zones::costs(&view)[0].contains("costs 778 with walrus-kafka"));
}

#[test]
fn failover_compares_the_brokers_under_the_same_client() {
    let mut f = Fixture::default();
    for (system, variant, ms) in [
        ("walrus", "put-tuned", 1800),
        ("walrus-kafka", "tuned-session", 1500),
        ("kafka", "tuned", 9000),
        ("kafka", "tuned-session", 2000),
    ] {
        f.add(&tail_row("failover", system, variant, 1e4, 1.0), |row| row.gap_ms = Some(f64::from(ms)));
    }
    let failover = line(&f, "Failover");
    assert_eq!(ratio(&failover).as_deref(), Some("0.75 better"));
    assert!(failover.note.starts_with("Kafka's session"));

    f.summary.retain(|row| row.system != "walrus-kafka");
    assert!(line(&f, "Failover").note.ends_with("the clients differ"));
}

#[test]
fn a_loss_is_given_in_seconds_and_a_total_loss_is_a_lower_bound() {
    let mut f = fixture::full();
    let loss = line(&f, "Writes lost");
    let shown = [0, 1].map(|column| format!("{}, {}", cell(&loss, column).text, cell(&loss, column).detail));
    assert_eq!(shown, ["4.5 s, loss reported", "at least 3 s, loss not reported"]);
    assert_eq!(ratio(&loss).as_deref(), Some("≤ 1.50"));
    assert_eq!(ratio(&line(&f, "Synced writes lost")).as_deref(), Some("1.00"));

    let mut dead = power_cut("kafka", Setting::Defaults, 70.0, 0.0);
    dead.starts = Some(false);
    dead.error = "timed out".into();
    f.crashes.push(dead);
    assert_eq!(cell(&line(&f, "Writes lost"), 1).text, "everything");
    assert!(cell(&line(&f, "Restart"), 1).is_failed());
}

#[test]
fn the_first_chart_has_a_bar_for_each_client_with_its_duration() {
    let mut f = fixture::full();
    for (system, variant) in [("walrus", "append-tuned"), ("kafka", "vanilla"), ("redis", "tuned"), ("raw", "")] {
        f.add(&plain_row("writes-burst", system, variant, 9e6), |_| {});
    }
    let first = figures::first(&View::of(&load(&f))).expect("a chart");
    let names: Vec<Vec<&str>> = first.sections.iter().map(|s| s.bars.iter().map(|bar| &*bar.name).collect()).collect();
    assert_eq!(names, [vec!["Walrus"], vec!["Walrus", "Kafka"], vec!["Walrus", "RocksDB"]]);
    assert!(first.sections[0].ratio.is_none(), "the text protocol has no counterpart");
    assert!(text::bars(&first).contains(" 2,380,000 records/s  1,810 MB/s for 0.9 s"));
}

#[test]
fn the_sustained_timeline_has_the_ramp_the_disk_limit_and_the_gap() {
    let figures = Figures::of(&View::of(&load(&fixture::full())));
    let Some(Plot::Timeline { strips, limit }) = &figures.throughput[0].plot else { panic!("no timeline") };
    assert_eq!((strips[0].ramp_s, strips[0].gap), (6.0, Some((22.0, 2.4))));
    assert_eq!(limit.as_ref().map(|limit| &*limit.0), Some("disk limit: 700,000 records/s"));
}

#[test]
fn a_chart_has_labelled_axes_and_a_dark_colour_for_everything_that_it_draws() {
    let figures = Figures::of(&View::of(&load(&fixture::full())));
    let percentiles = figures.latency.iter().find(|figure| figure.plot.is_some()).expect("a plot");
    for (figure, labels) in [
        (&figures.throughput[0], ["400 k", "1 M", "30 s", "ramp", "longest gap 2.4 s"]),
        (percentiles, ["20 ms", "p50", "p99.9", "1 ms", "100 ms"]),
    ] {
        let image = chart::svg::image(figure);
        for label in labels {
            assert!(image.contains(&format!(">\n{label}\n</text>")), "{label} is missing from {image}");
        }
        for property in ["fill", "stroke"] {
            for rest in image.split(&format!(" {property}=\"#")).skip(1) {
                assert!(image.contains(&format!("[{property}='#{}']", &rest[..6])), "{property} {}", &rest[..6]);
            }
        }
    }
}

#[test]
fn a_chart_of_zeros_can_be_drawn_and_names_are_escaped() {
    let mut f = fixture::external(&["<script>", "other"]);
    f.crashes.push(power_cut("<script>", Setting::Durable, 3.0, 0.0));
    let results = load(&f);
    let images: String = Figures::of(&View::of(&results)).iter().map(chart::svg::image).collect();
    assert!(images.contains("Writes lost in a power cut"));
    assert!(!images.contains("<script>") && !page_of(&results).contains("<script>"));
}

#[test]
fn external_clusters_are_the_columns() {
    let two = card(&fixture::external(&["cluster-a", "cluster-b"]));
    assert_eq!(two.title(), "cluster-a vs cluster-b");
    assert_eq!(ratio(&two.lines[0]).as_deref(), Some("0.50 worse"));
    assert!(two.missing.contains(&"Broker CPU at a fixed rate") && two.columns[0].tone != two.columns[1].tone);
    let one = card(&fixture::external(&["staging"]));
    assert_eq!((one.title().as_str(), one.lines.len(), one.ratio_name()), ("staging benchmark", 3, None));
}

#[test]
fn without_brokers_the_embedded_systems_are_the_columns() {
    let mut f = fixture::full();
    f.summary.retain(|row| row.deployment == Deployment::Embedded);
    f.crashes.clear();
    assert_eq!(card(&f).ratio_name().as_deref(), Some("Walrus ÷ RocksDB"));
}

/// Only one round is killed, so its result applies to all of them.
#[test]
fn a_row_that_lost_records_has_no_value() {
    let f = duel(|row| {
        if row.round == 3 {
            row.verified = false;
            row.error = "lost <3>".into();
            row.flags.add(Flag::Disproved);
        }
    });
    assert!(cell(&line(&f, "Burst"), 1).is_failed());
    let page = page_of(&load(&f));
    assert!(page.contains("lost &lt;3&gt;") && page.contains("1 run failed") && !page.contains("500,000"));
}

#[test]
fn every_stage_of_a_run_makes_a_page() {
    let mut results = load(&fixture::full());
    results.env = serde_json::Value::Null;
    while results.rows.pop().is_some() || results.survival.pop().is_some() {
        let page = page_of(&results);
        assert!(!page.contains("NaN") && !page.contains("inf%"), "with {} rows", results.rows.len());
    }
}

#[test]
fn the_page_the_summary_and_the_terminal_agree() {
    let dir = tempfile::tempdir().expect("a directory");
    fixture::full().write(dir.path());
    let old = dir.path().join("charts/of-a-workload-that-is-gone.svg");
    fs::create_dir_all(dir.path().join("charts")).and_then(|()| fs::write(&old, "old")).expect("a file");
    let files = write(dir.path()).expect("a report");
    assert!(files.iter().all(|file| file.exists()) && !old.exists());
    assert!(files[0].ends_with("charts/writes-per-second.svg"));
    let [page, summary] =
        [PAGE_FILE, SUMMARY_FILE].map(|name| fs::read_to_string(dir.path().join(name)).expect("a file"));
    for text in [page, summary, terminal(dir.path()).expect("text")] {
        for words in ["2 cores", "10 min", "1.44–1.44", "5.85–5.85", "at least 3 s", "the disk ignores flushes"] {
            assert!(text.contains(words), "{words} is missing from {text}");
        }
    }
}

#[test]
fn the_pages_work_in_a_browser() {
    let fixtures = [
        fixture::full(),
        fixture::external(&["cluster-a", "cluster-b"]),
        fixture::external(&["staging"]),
        sweeps::rates([[1.0, 2.0, 900.0]; 2]),
    ];
    let dir = tempfile::tempdir().expect("a directory");
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut command = std::process::Command::new("python3");
    command.arg(root.join("tests/page.py")).arg(root.join("../results/reference").join(PAGE_FILE));
    for (place, fixture) in fixtures.iter().enumerate() {
        let run = dir.path().join(place.to_string());
        fs::create_dir(&run).expect("a directory");
        fixture.write(&run);
        write(&run).expect("a report");
        command.arg(run.join(PAGE_FILE));
    }
    match command.arg(root.join("../results").join(PAGE_FILE)).output() {
        // The script exits with 77 if Chromium is not installed.
        Ok(output) if output.status.code() != Some(77) => {
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        }
        // The test framework captures `println!`, and CI has to see this line.
        _ => writeln!(std::io::stderr(), "SKIPPED: the page tests need Chromium and Python").expect("stderr"),
    }
}

#[test]
fn the_readme_and_the_committed_pages_match_their_results() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let read = |name: &str| fs::read_to_string(root.join(name)).expect("a file");
    let results = reference();
    let view = View::of(&results);
    let readme = read("README.md");
    let full = Scorecard::of(&view);
    let worst = full.lines.iter().filter(|line| line.is_loss() && !line.is_cost()).map(Line::factor).reduce(f64::max);
    assert_eq!(full.headlines().len(), 6, "a line of `HEADLINES` is missing");
    assert_eq!(full.largest_losses().first().map(|line| line.factor()), worst, "the README shows the worst loss");
    let headlines = "results/reference/charts/headlines.svg";
    assert!(readme.contains(headlines));
    let is_current = Some(read(headlines)) == figures::headlines(&full).as_ref().map(chart::svg::overview_image)
        && read("results/reference/summary.md") == summary(&view)
        && read("results/reference/index.html") == page_of(&results)
        && Some(read("results/reference/charts/overview.svg"))
            == figures::overview(&full).as_ref().map(chart::svg::overview_image)
        && Some(read("results/reference/charts/writes-per-second.svg"))
            == figures::first(&view).as_ref().map(chart::svg::image);
    assert!(is_current, "run: harness report results/reference");
    assert!(readme.lines().count() < 100);
    let all = published::page(&root.join("results")).expect("valid published runs");
    assert!(all == read("results/index.html"), "run: harness publish");
}

#[test]
fn git_keeps_exactly_the_charts_that_a_page_links() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let read = |name: &str| fs::read_to_string(root.join(name)).expect("a file");
    let mut linked = BTreeSet::new();
    let runs = ["results/reference/", "results/design/"];
    for (dir, page) in runs.map(|dir| (dir, SUMMARY_FILE)).into_iter().chain([("", "README.md")]) {
        let text = read(&format!("{dir}{page}"));
        let charts = text.split(['(', ')']).filter(|target| target.contains("charts/"));
        linked.extend(charts.map(|target| format!("{dir}{target}")));
    }
    let ignored = read(".gitignore");
    let kept = ignored.lines().filter_map(|line| line.strip_prefix("!/")).filter(|path| path.contains("charts/"));
    assert_eq!(kept.map(str::to_owned).collect::<BTreeSet<_>>(), linked, "list the linked charts in .gitignore");
    assert!(linked.iter().all(|path| root.join(path).exists()), "{linked:?}");
}

#[test]
fn two_runs_are_judged_as_in_the_scorecard_with_one_warning() {
    let comparison = compare::compare(&load(&duel(|_| {})), &load(&duel(|row| row.records_per_s *= 1.5)));
    let verdicts: Vec<Verdict> = comparison.rows.iter().filter_map(|row| row.ratio.verdict).collect();
    assert_eq!(verdicts, [Verdict::NoDifferenceFound, Verdict::Better]);
    assert!(comparison.warnings.len() == 1 && comparison.only_before.is_empty());
    let table = compare::table(&comparison);
    assert!(table.contains("not interleaved") && table.contains("1.50 (1.50–1.50), better"), "{table}");
}

#[test]
fn a_different_setup_is_a_warning() {
    let mut before = load(&duel(|_| {}));
    before.env["settings"] = json!({ "kafka": { "linger.ms": 5 }, "redis": {} });
    let mut after = before.clone();
    after.env["machine"]["cores"] = json!(64);
    after.env["profile"] = json!("reference");
    after.env["settings"]["kafka"]["linger.ms"] = json!(0);
    let comparison = compare::compare(&before, &after);
    let warnings = [
        "different machine: cores changed from 2 to 64",
        "different load: profile changed from quick to reference",
        "different settings for kafka",
    ];
    assert_eq!(comparison.warnings[1..], warnings);
}
