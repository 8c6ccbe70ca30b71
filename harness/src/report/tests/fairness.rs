//! Tests that the report claims no more than the run measured, and that its parts agree with each other.

use super::*;

/// Returns the page, the summary and the terminal's text of a run, after `change` was applied to its `env.json`.
fn texts(fixture: &Fixture, change: impl Fn(&mut serde_json::Value)) -> [String; 3] {
    let dir = tempfile::tempdir().expect("a directory");
    fixture.write(dir.path());
    let mut results = Results::load(dir.path()).expect("results");
    change(&mut results.env);
    fs::write(dir.path().join("env.json"), results.env.to_string()).expect("a file");
    let unwrapped = terminal(dir.path()).expect("text").replace("\n  ", " ");
    [page_of(&results), summary(&View::of(&results)), unwrapped]
}

fn overview_image(fixture: &Fixture) -> String {
    chart::svg::overview_image(&figures::overview(&card(fixture)).expect("a chart"))
}

#[test]
fn every_speed_has_its_nodes_and_replicas_and_a_run_without_replication_says_so() {
    let f = fixture::full();
    for (label, cluster) in [("Burst writes", "1 node, 1 replica"), ("Replicated burst", "3 nodes, 3 replicas")] {
        let line = line(&f, label);
        assert!(line.remark().contains(cluster) && line.description().contains(cluster), "{line:?}");
        assert!(overview_image(&f).contains(cluster));
    }
    for (f, is_replicated) in [(f, true), (duel(|_| {}), false)] {
        for text in texts(&f, |_| {}) {
            assert_eq!(text.contains("no replicated case"), !is_replicated, "{text}");
        }
    }
}

#[test]
fn the_paragraph_that_finds_no_loss_says_what_was_not_compared() {
    let mut f = duel(|_| {});
    for (system, variant, per_s) in [("walrus-embedded", "tuned", 2e6), ("rocksdb", "batch-tuned", 1e6)] {
        f.add(&plain_row("writes-burst", system, variant, per_s), |_| {});
    }
    f.add(&plain_row("read", "kafka", "light-tuned", 1e6), |_| {});
    f.add(&plain_row("read", "walrus-kafka", "light-tuned", 1e6), |row| row.verified = false);

    for text in texts(&f, |_| {}) {
        let paragraph = |rival| text.lines().find(|line| line.contains(&format!("not found worse than {rival}")));
        let of_kafka = paragraph("Kafka").expect("a paragraph");
        for words in ["in 2 comparisons", "a system failed", "sustained writes", "from the page cache", "transactions"]
        {
            assert!(of_kafka.contains(words), "{words} is missing from {of_kafka}");
        }
        assert!(paragraph("RocksDB").expect("a paragraph").contains("Not compared with RocksDB: reads; latency"));
    }
}

#[test]
fn the_latency_curve_passes_through_the_medians_beside_the_bars() {
    let mut f = Fixture::default();
    f.add(&tail_row("typical", "kafka", "tuned", 2e4, 3e3), |row| {
        row.p99_us = Some(1e3 * f64::from(row.round));
        row.p999_us = Some(1e4 * f64::from(row.round.pow(2)));
    });
    let figure = Figures::of(&View::of(&load(&f))).latency.remove(0);
    let Some(Plot::Percentiles(curves)) = &figure.plot else { panic!("no curve") };
    assert_eq!(curves[0].points, [(50.0, 500.0), (99.0, 3.5e3), (99.9, 125e3)]);
    assert_eq!(figure.sections[0].bars[0].reading.detail, "p50 500 µs · p99.9 125 ms");
    assert!(figure.subtitle.contains("median over the runs"));
}

#[test]
fn a_caveat_names_the_client_whose_rows_have_the_flag() {
    let mut f = duel(|row| row.flags.add(Flag::ClientBound));
    for system in ["walrus-kafka", "kafka"] {
        f.add(&plain_row("writes-burst", system, "light-tuned", 2e6), |_| {});
    }
    for text in texts(&f, |_| {}) {
        assert!(text.contains("may be faster: Kafka (librdkafka) in “Burst writes”."), "{text}");
    }
}

#[test]
fn the_chart_and_the_table_give_a_line_the_same_number() {
    let f = duel(|_| {});
    assert_eq!(ratio(&line(&f, "Burst writes: CPU")).as_deref(), Some("0.67 better"));
    assert!(overview_image(&f).contains("0.67, better"));
}

#[test]
fn less_memory_than_kafkas_heap_is_no_win_and_has_one_line_but_more_is_a_loss() {
    let mut f = duel(|row| row.peak_rss_mb = Some(1700.0));
    for (system, mb) in [("walrus-kafka", 20.0), ("kafka", 1700.0)] {
        f.add(&tail_row("typical", system, "tuned", 2e4, 3e3), |row| row.peak_rss_mb = Some(mb));
    }
    let shown = card(&f).overview().lines;
    let of_memory: Vec<&Line> = shown.iter().filter(|line| line.is_size()).collect();
    assert!(matches!(of_memory[..], [line] if line.ratio.is_none() && line.note.contains("heap")), "{of_memory:?}");
    for text in texts(&f, |_| {}) {
        assert!(text.contains("1,700 MB") && !text.contains("Kafka in “Peak memory”"), "{text}");
    }

    let shown = card(&duel(|row| row.peak_rss_mb = Some(106.0))).overview().lines;
    assert!(shown.iter().any(|line| line.is_size() && ratio(line).as_deref() == Some("2.00 worse")));
}

#[test]
fn the_header_has_the_kernel_and_the_version_of_a_kafka_that_the_run_started() {
    let change = |env: &mut serde_json::Value| {
        env["machine"]["kernel"] = json!("6.18.44");
        env["versions"]["kafka"] = json!("Apache Kafka 4.4.0 on Java 17, librdkafka 2.16.0");
    };
    for (f, is_local) in [(duel(|_| {}), true), (fixture::external(&["kafka"]), false)] {
        for text in texts(&f, change) {
            assert!(text.contains("kernel 6.18.44"), "{text}");
            assert_eq!(text.contains("· Kafka 4.4.0 on Java 17"), is_local, "{text}");
        }
    }
}

#[test]
fn a_run_with_a_warning_does_not_call_the_machine_usual() {
    for (warnings, sentence) in [
        (json!([]), "Nothing unusual"),
        (json!(["the machine is busy (100 % CPU usage)"]), "On this machine, other programs kept the CPU busy."),
        (json!(["the open file limit is 1024"]), "The run has 1 warning"),
    ] {
        for text in texts(&fixture::external(&["staging"]), |env| env["warnings"] = warnings.clone()) {
            assert!(text.contains(sentence), "{text}");
            assert_eq!(text.contains("Nothing unusual"), warnings == json!([]));
        }
    }
}

#[test]
fn every_figure_of_a_burst_comes_with_its_length() {
    let mut f = Fixture::default();
    for (system, per_s, duration_s) in [("walrus-kafka", 3e6, 0.1), ("kafka", 1e6, 0.3)] {
        let row = |workload| SummaryRow { duration_s, ..plain_row(workload, system, "tuned", per_s) };
        f.add(&row("writes-burst"), |_| {});
        for index in 0..2 {
            f.add(&row("record-sizes"), |row| row.case = fixture::case_of("record-sizes", index));
        }
    }
    let length = "for 0.1 to 0.3 s";
    let results = load(&f);
    let view = View::of(&results);
    for figure in Figures::of(&view).iter() {
        assert!(figure.subtitle.contains(length), "{}", figure.title);
    }
    for line in card(&f).lines {
        assert!(line.remark().contains(length), "{line:?}");
        assert!(line.description().contains(length) || cell(&line, 0).detail.contains("for 0.1 s"), "{line:?}");
    }
    let sentences = findings::sentences(&view, &card(&f));
    assert!(sentences.iter().filter(|words| words.contains("“Burst")).all(|words| words.contains(length)));
    assert!(overview_image(&f).contains(length));
    assert!(compare::table(&compare::compare(&results, &results)).contains("Burst writes, for 0.1 s"));
}
