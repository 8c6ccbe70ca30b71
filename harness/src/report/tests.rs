//! Tests the charts and the page on synthetic CSV files.

use std::sync::OnceLock;

use serde_json::json;
use walrus_drivers::{Deployment, Durability};

use crate::chart::Chart;
use crate::report::{compare, sentence};
use crate::results::csv::SummaryRow;
use crate::results::fixture::{Fixture, plain_row};
use crate::results::stats::Verdict;
use crate::results::survival::{Crash, Event, Setting, SurvivalRow};
use crate::results::{Results, comparisons, fixture};
use crate::{chart, report};

fn load(fixture: &Fixture) -> Results {
    let dir = tempfile::tempdir().expect("a directory");
    fixture.write(dir.path());
    Results::load(dir.path()).expect("results")
}

/// Returns a full run with its charts. Drawing is slow, so read-only tests share it.
fn full() -> &'static (Results, Vec<Chart>) {
    static FULL: OnceLock<(Results, Vec<Chart>)> = OnceLock::new();
    FULL.get_or_init(|| {
        let results = load(&fixture::full());
        let charts = chart::draw(&results).expect("charts");
        (results, charts)
    })
}

fn sentence_of(fixture: &Fixture) -> String {
    sentence::headline(&comparisons::comparisons(&load(fixture).groups()))
}

/// Builds a burst run of Walrus and Kafka, applying `change` to the Walrus rows.
fn duel(change: impl Fn(&mut SummaryRow)) -> Fixture {
    let mut f = Fixture::default();
    f.add(&plain_row("writes-burst", "walrus", "put-tuned", 1_500_000.0), change);
    f.add(&plain_row("writes-burst", "kafka", "tuned", 500_000.0), |_| {});
    f
}

#[test]
fn every_workload_has_its_chart_and_file_names_include_durability_and_deployment() {
    let (_, charts) = full();
    for slug in [
        "headline-burst",
        "headline-sustained",
        "cores",
        "throughput-over-time",
        "synced-windowed",
        "synced-one-in-flight",
        "latency-against-rate",
        "latency-percentiles",
        "read-warm",
        "read-cold",
        "scaling-producers",
        "scaling-topics",
        "sizes",
        "cpu",
        "cluster-page-cache",
        "cluster-latency",
        "cluster-cpu",
        "failover-page-cache",
        "failover-gap",
    ] {
        let found = charts.iter().find(|chart| chart.stem.starts_with(slug));
        let stem = &found.unwrap_or_else(|| panic!("no chart {slug}")).stem;
        assert!(stem.contains("page-cache") || stem.contains("synced"), "{stem}");
        assert!(stem.contains("networked"), "{stem}");
    }
}

#[test]
fn a_workload_that_was_not_run_has_no_chart() {
    let charts = chart::draw(&load(&duel(|_| {}))).expect("charts");
    let stems: Vec<&str> = charts.iter().map(|chart| chart.stem.as_str()).collect();
    assert_eq!(stems, ["headline-burst-page-cache-networked", "cpu-page-cache-networked"]);
}

#[test]
fn an_empty_run_still_makes_a_page() {
    let dir = tempfile::tempdir().expect("a directory");
    Fixture::default().write(dir.path());
    std::fs::write(dir.path().join("summary.csv"), "run_id\n").expect("a header");
    let results = Results::load(dir.path()).expect("results");
    let page = report::page(&results, &chart::draw(&results).expect("charts"));
    assert!(page.contains("no comparable rows"));
}

#[test]
fn a_page_of_crashes_alone_has_no_form_and_no_script_for_it() {
    let mut results = load(&duel(|_| {}));
    assert!(report::page(&results, &[]).contains("<script>"));
    results.rows.clear();
    let crash = Crash { event: Event::Kill, after_s: 2.0 };
    results.survival = vec![SurvivalRow::blank("walrus", Deployment::Networked, Setting::Defaults, crash)];
    let page = report::page(&results, &[]);
    assert!(page.contains("id=\"survival\"") && !page.contains("id=\"choice\"") && !page.contains("<script>"));
}

#[test]
fn files_are_written_and_old_charts_are_removed() {
    let dir = tempfile::tempdir().expect("a directory");
    duel(|_| {}).write(dir.path());
    let old = dir.path().join("charts/of-a-workload-that-is-gone.svg");
    std::fs::create_dir_all(dir.path().join("charts")).expect("a directory");
    std::fs::write(&old, "old").expect("a file");
    let files = report::write(dir.path()).expect("a report");
    let names: Vec<String> = files.iter().filter_map(|f| Some(f.file_name()?.to_string_lossy().into_owned())).collect();
    for name in ["headline-burst-page-cache-networked.svg", "index.html"] {
        assert!(names.iter().any(|n| n == name), "{name} is missing from {names:?}");
    }
    assert!(files.iter().all(|file| file.exists()) && !old.exists());
    #[cfg(feature = "png")]
    {
        let png = std::fs::read(dir.path().join("charts/headline-burst-page-cache-networked.png"));
        assert!(png.expect("the picture").starts_with(b"\x89PNG"));
    }
}

#[test]
fn the_page_loads_nothing_from_anywhere() {
    let (results, charts) = full();
    let page = report::page(results, charts);
    // The name of SVG's namespace is an identifier, not an address that is fetched.
    let page = page.replace("http://www.w3.org/2000/svg", "");
    for forbidden in ["http://", "https://", "src=", "url(", "@import", "<script src", "<link"] {
        assert!(!page.contains(forbidden), "{forbidden}");
    }
    assert!(page.contains("prefers-color-scheme:dark") || page.contains("prefers-color-scheme: dark"));
    assert!(page.contains("<title>") && page.contains("viewport"));
}

#[test]
fn headings_are_in_order_and_every_image_has_a_description() {
    let (results, charts) = full();
    let page = report::page(results, charts);
    let mut before = 0;
    for heading in page.match_indices("<h").filter_map(|(i, _)| page[i + 2..].chars().next()?.to_digit(10)) {
        assert!(heading <= before + 1, "h{heading} after h{before}");
        before = heading;
    }
    assert_eq!(page.matches("<svg").count(), charts.len());
    assert_eq!(page.matches("role=\"img\" aria-label=").count(), charts.len());
}

#[test]
fn a_failed_row_is_listed_and_in_no_chart() {
    let (results, charts) = full();
    assert!(charts.iter().all(|c| !c.svg.contains("broken")));
    let page = report::page(results, charts);
    assert!(page.contains("lost 3 acknowledged records &lt;of topic 2&gt;"));
    let (before, _) = page.split_once("id=\"failed\"").expect("the section of failures");
    assert!(!before.contains("broken"), "a failed row must not appear in other sections");
}

#[test]
fn the_sentence_claims_only_what_every_repeat_shows() {
    let sentence = sentence_of(&duel(|_| {}));
    assert!(sentence.contains("3 times as fast (3–3)"), "{sentence}");
    let sentence = sentence_of(&duel(|row| {
        if row.repeat == 4 {
            row.records_per_s = 400_000.0;
        }
    }));
    assert!(sentence.contains("no difference shown (0.777–3)"), "{sentence}");
    assert!(!sentence.contains("as fast"), "{sentence}");
}

#[test]
fn the_faster_kafka_client_is_compared_and_a_loss_is_reported() {
    let mut f = duel(|_| {});
    f.add(&plain_row("writes-burst", "kafka-java", "tuned", 3_000_000.0), |_| {});
    let results = load(&f);
    let groups = results.groups();
    let all = comparisons::comparisons(&groups);
    assert_eq!(all.len(), 1);
    assert_eq!(all[0].theirs, "Kafka tuned, Java client");
    assert_eq!(all[0].verdict, Verdict::Slower);
    assert!(sentence::headline(&all).contains("slower, 0.5 times its throughput"));
}

#[test]
fn walrus_with_kafkas_client_is_compared_only_with_kafka() {
    let mut f = Fixture::default();
    f.add(&plain_row("writes-burst", "walrus-kafka", "tuned", 750_000.0), |_| {});
    f.add(&plain_row("writes-burst", "kafka", "tuned", 500_000.0), |_| {});
    let compared = |f: &Fixture| -> Vec<String> {
        comparisons::comparisons(&load(f).groups()).iter().map(|c| format!("{} ÷ {}", c.ours, c.theirs)).collect()
    };
    let same_client = "Walrus tuned, Kafka's client ÷ Kafka tuned";
    assert_eq!(compared(&f), [same_client]);
    let sentence = sentence_of(&f);
    assert!(sentence.contains("both driven by librdkafka: in a burst 1.5 times as fast"), "{sentence}");

    // Adding faster Kafka rows or other Walrus rows does not change that pairing.
    for (system, variant) in [("walrus", "put-tuned"), ("kafka", "tuned-idempotent"), ("kafka-java", "tuned")] {
        f.add(&plain_row("writes-burst", system, variant, 900_000.0), |_| {});
    }
    f.add(&plain_row("writes-burst", "redis", "tuned", 100_000.0), |_| {});
    let compared = compared(&f);
    assert_eq!(compared.iter().filter(|pair| pair.contains("Kafka's client")).collect::<Vec<_>>(), [same_client]);
    assert_eq!(compared.iter().filter(|pair| pair.starts_with("Walrus PUT tuned ÷")).count(), 2, "{compared:?}");
}

#[test]
fn caveats_appear_next_to_the_ratio() {
    let mut f = Fixture::default();
    f.add(&plain_row("writes-burst", "walrus", "put-tuned", 1_500_000.0), |_| {});
    f.add(&plain_row("writes-burst", "kafka", "tuned", 500_000.0), |row| {
        row.flags = if row.repeat < 3 { "client-bound warm-up-cut".into() } else { "warm-up-cut".into() };
    });
    let results = load(&f);
    let page = report::page(&results, &[]);
    let caveats = ["Kafka's client was the bottleneck in 2 of 5 repeats", "Kafka's warm-up was cut short"];
    let sentence = format!("3 times as fast (3–3, {})", caveats.join(", "));
    assert!(page.contains(&sentence), "{}", sentence_of(&f));
    assert!(page.contains(&format!("faster; {}", caveats.join("; "))), "the table says so, too");
}

#[test]
fn default_settings_that_beat_the_tuned_ones_are_the_competitor() {
    let mut f = duel(|_| {});
    f.add(&plain_row("writes-burst", "kafka", "vanilla", 600_000.0), |_| {});
    let all = comparisons::comparisons(&load(&f).groups());
    assert_eq!((all.len(), all[0].theirs.as_str()), (1, "Kafka vanilla"));
}

#[test]
fn one_repeat_claims_nothing() {
    let mut f = duel(|_| {});
    f.summary.retain(|row| row.repeat == 1);
    assert!(sentence_of(&f).contains("a ratio of 3 from only 1 of the 3 repeats needed for a verdict"));
}

#[test]
fn after_a_failover_the_shorter_gap_is_the_better_one() {
    let (results, _) = full();
    let all = comparisons::comparisons(&results.groups());
    let find = |workload: &str, mode: &str| all.iter().find(|c| c.workload == workload && c.mode == mode);
    let gap = find("failover", "put").expect("a comparison");
    assert_eq!((gap.verdict, gap.ours_median, gap.theirs_median), (Verdict::Faster, 1500.0, 4000.0));
    let all_three = find("cluster", "all").expect("a comparison");
    assert_eq!(all_three.theirs, "Kafka tuned");
}

#[test]
fn each_cluster_mode_is_compared_separately() {
    let mut f = Fixture::default();
    let rows = ["put-tuned", "put-direct-tuned", "put-all-tuned", "put-direct-all-tuned", "put-raft-tuned"];
    for (place, variant) in rows.into_iter().enumerate() {
        f.add(&plain_row("cluster", "walrus", variant, 200e3 + 10e3 * place as f64), |_| {});
    }
    f.add(&plain_row("cluster", "kafka", "tuned", 100e3), |_| {});
    let all = comparisons::comparisons(&load(&f).groups());
    let modes: Vec<&str> = all.iter().map(|c| c.mode.as_str()).collect();
    assert_eq!(modes, ["put", "direct", "all", "direct-all", "raft"]);
}

#[test]
fn one_in_flight_is_not_compared_with_a_window() {
    let mut f = Fixture::default();
    f.add(&plain_row("writes-burst", "walrus-embedded", "tuned", 1_000_000.0), |_| {});
    f.add(&plain_row("writes-burst", "rocksdb", "put-tuned", 200_000.0), |row| {
        row.in_flight = "1".into();
    });
    assert!(comparisons::comparisons(&load(&f).groups()).is_empty());
}

#[test]
fn a_superseded_attempt_is_excluded() {
    let mut f = duel(|_| {});
    let mut disturbed = f.summary[0].clone();
    disturbed.records_per_s = 1.0;
    disturbed.flags = "superseded".into();
    f.summary.push(disturbed);
    let results = load(&f);
    assert!(results.groups().iter().all(|g| g.rows.iter().all(|row| row.records_per_s > 1.0)));
}

/// Only one repeat is killed, so its result applies to all of them.
#[test]
fn losing_records_excludes_all_repeats_of_a_row() {
    let with_losses_of = |system: &str| {
        let mut f = duel(|_| {});
        for row in &mut f.summary {
            row.run_id = format!("{}.{}.{}.r{}", row.workload, row.system, row.variant, row.repeat);
            if row.system == system && row.repeat == 3 {
                (row.verified, row.error, row.flags) = (false, "lost".into(), "killed disproved".into());
            }
        }
        load(&f)
    };
    let shown = |results: &Results| -> Vec<String> {
        results.groups().iter().map(|group| group.key.system.clone()).filter(|system| system == "kafka").collect()
    };
    assert!(!shown(&with_losses_of("none")).is_empty());
    assert!(shown(&with_losses_of("kafka")).is_empty());
}

#[test]
fn a_system_that_does_not_start_again_has_lost_everything() {
    let crash = Crash { event: Event::PowerCut, after_s: 3.0 };
    let mut dead = SurvivalRow::blank("kafka", Deployment::Networked, Setting::Durable, crash);
    (dead.records_acked, dead.starts, dead.error) = (1000, Some(false), "timed out".into());
    let compared = report::survival::sentence(&[dead]).expect("there was a cut");
    assert!(compared.contains("Kafka 100 %"), "{compared}");
}

#[test]
fn markdown_has_the_sentence_and_a_row_for_each_comparison() {
    let dir = tempfile::tempdir().expect("a directory");
    duel(|_| {}).write(dir.path());
    let text = report::markdown(dir.path()).expect("markdown");
    assert!(text.contains("| writes-burst, networked, page-cache | Walrus PUT tuned 1.5 M/s |"), "{text}");
    assert!(text.contains("| 3 (3–3) | faster |"), "{text}");
}

#[test]
fn two_runs_differ_only_if_their_repeats_do_not_overlap() {
    let before = load(&duel(|_| {}));
    let after = load(&duel(|row| row.records_per_s *= 1.5));
    let comparison = compare::compare(&before, &after);
    let verdict = |system: &str| {
        let row = comparison.rows.iter().find(|row| row.system.starts_with(system));
        row.map(|row| row.verdict)
    };
    assert_eq!(verdict("Walrus"), Some(Verdict::Faster));
    assert_eq!(verdict("Kafka"), Some(Verdict::NoDifferenceShown));
    assert!(comparison.warnings.is_empty() && comparison.only_before.is_empty());
    assert!(compare::table(&comparison).contains("no difference shown"));
}

#[test]
fn another_machine_is_a_warning() {
    let before = load(&duel(|_| {}));
    let mut after = before.clone();
    after.env["machine"]["cores"] = serde_json::json!(64);
    let comparison = compare::compare(&before, &after);
    assert_eq!(comparison.warnings, ["different machine: cores changed from 2 to 64"]);
}

#[test]
fn a_different_load_is_a_warning_and_noise_is_shown_with_the_verdict() {
    let mut before = load(&duel(|row| row.flags = if row.repeat == 2 { "noisy".into() } else { String::new() }));
    before.env["profile"] = json!("quick");
    before.env["page_cache"] = json!({ "burst_bytes": 1 << 30 });
    before.env["settings"] = json!({ "kafka": { "linger.ms": 5 }, "redis": {} });
    let mut after = before.clone();
    after.env["profile"] = json!("reference");
    after.env["page_cache"]["burst_bytes"] = json!(2_u64 << 30);
    after.env["settings"]["kafka"]["linger.ms"] = json!(0);
    let comparison = compare::compare(&before, &after);
    let warnings = [
        "different load: profile changed from quick to reference",
        "different load: burst volume changed from 1 GiB to 2 GiB",
        "different settings for kafka",
    ];
    assert_eq!(comparison.warnings, warnings);
    let table = compare::table(&comparison);
    let line = |system: &str| table.lines().find(|line| line.contains(system)).unwrap_or_default();
    assert!(line("Walrus").ends_with("(noisy)") && !line("Kafka").ends_with("(noisy)"), "{table}");
}

#[test]
fn a_synced_rocksdb_put_is_compared_only_with_one_in_flight() {
    for (in_flight, are_compared) in [("1", true), ("4MiB", false)] {
        let mut f = Fixture::default();
        for (system, variant, per_s) in [("walrus-embedded", "tuned", 20_000.0), ("rocksdb", "put-tuned", 10_000.0)] {
            f.add(&plain_row("writes-synced", system, variant, per_s), |row| {
                row.durability = Durability::Synced;
                row.in_flight = in_flight.into();
            });
        }
        let all = comparisons::comparisons(&load(&f).groups());
        assert_eq!(all.iter().any(|c| c.competitor == "rocksdb"), are_compared, "{in_flight} in flight");
    }
}

#[test]
fn topic_scaling_is_reported_and_compared_at_the_highest_shared_count() {
    let mut f = Fixture::default();
    for (system, variant, topics, per_s) in [
        ("walrus", "put-tuned", 1, 9e6),
        ("walrus", "put-tuned", 10, 2e6),
        ("walrus", "put-tuned", 1000, 1.5e6),
        ("walrus", "put-tuned", 10_000, 1e6),
        ("kafka", "tuned", 10, 5e5),
        ("kafka", "tuned", 1000, 1e5),
        ("walrus-embedded", "tuned", 10_000, 6e5),
        ("rocksdb", "batch-tuned", 10_000, 2e5),
    ] {
        f.add(&plain_row("scaling", system, variant, per_s), |row| row.topics = topics);
    }
    let results = load(&f);
    let groups = results.groups();
    let topic_scaling: Vec<(String, u32, u32, f64)> = comparisons::topic_scaling(&groups)
        .into_iter()
        .map(|k| (k.row, k.few, k.many, round(k.ratio.median)))
        .collect();
    let walrus = |many, ratio| ("Walrus PUT tuned".to_owned(), 10, many, ratio);
    assert_eq!(topic_scaling, [walrus(1000, 0.75), walrus(10_000, 0.5), ("Kafka tuned".to_owned(), 10, 1000, 0.2)]);
    let compared: Vec<(String, f64)> =
        comparisons::comparisons(&groups).into_iter().map(|c| (c.phase, round(c.ratio.median))).collect();
    let met = [("1000 topics".to_owned(), 15.0), ("10000 topics".to_owned(), 3.0)];
    assert_eq!(compared, met, "only RocksDB ran with 10,000 topics");
}

#[test]
fn a_row_that_was_run_once_does_not_take_the_place_of_one_with_repeats() {
    let mut f = duel(|_| {});
    f.add(&plain_row("writes-burst", "kafka", "tuned-idempotent", 600_000.0), |_| {});
    let compared = |f: &Fixture| comparisons::comparisons(&load(f).groups()).remove(0);
    assert!(compared(&f).theirs.contains("idempotent"), "the better one");
    f.summary.pop();
    assert!(compared(&f).theirs.contains("idempotent"), "one repeat has failed");
    f.summary.truncate(f.summary.len() - 2);
    let comparison = compared(&f);
    assert_eq!((comparison.theirs.as_str(), comparison.verdict), ("Kafka tuned", Verdict::Faster));
}

/// Rounds to two decimals. The fixture varies all rows alike between repeats, so their ratios are constant.
fn round(ratio: f64) -> f64 {
    (ratio * 100.0).round() / 100.0
}
