//! Tests what a reader learns first: the sentences, the caveats, the chart of the whole result and the terminal. Also
//! tests the runs whose second column is a baseline or a control.

use walrus_drivers::walrus::BASELINE;

use super::*;
use crate::results::csv::Twin;

fn sentences(results: &Results) -> Vec<String> {
    let view = View::of(results);
    findings::sentences(&view, &Scorecard::of(&view))
}

fn caveats(fixture: &Fixture) -> Vec<String> {
    findings::caveats(&View::of(&load(fixture)), &card(fixture))
}

#[test]
fn the_sentences_name_wins_and_losses_with_and_without_verdicts() {
    let mut results = load(&fixture::full());
    for (rounds, win, loss) in [(6, "better than", "worse than"), (3, "ahead of", "behind")] {
        results.rows.retain(|row| row.round <= rounds);
        let text = sentences(&results).join("\n");
        for expected in [
            format!("Walrus is {win} Kafka in “Broker CPU at a fixed rate”: 0.08 cores against 0.305 cores"),
            format!("Walrus is {loss} Kafka in “Reads from the page cache”: 2.4 M/s against 4.9 M/s"),
            format!("Walrus is {win} RocksDB in “Burst writes”"),
        ] {
            assert!(text.contains(&expected), "{text}");
        }
        assert_eq!(page_of(&results).contains("class=\"verdict"), rounds == 6);
    }
}

#[test]
fn the_last_sentence_says_what_is_odd_about_the_machine() {
    let last = |results: &Results| sentences(results).pop().expect("a sentence");
    let mut results = load(&duel(|_| {}));
    assert_eq!(last(&results), "On this machine, clients and brokers share 2 cores.");
    results.env["machine"] = json!({ "cores": 8, "pinned": {}, "freed_memory": { "is_slow": true } });
    results.rows[0].steal_pct = Some(19.0);
    assert!(last(&results).starts_with("On this machine, freed memory is slow and the hypervisor stole up to 19%"));
}

#[test]
fn a_caveat_needs_most_rounds_appears_once_and_changes_no_verdict() {
    for (flag, words) in
        [(Flag::Saturated, "no headroom"), (Flag::NotWarm, "warming up"), (Flag::ClientBound, "the bottleneck")]
    {
        for (flagged, mentions) in [(3, 0), (4, 1)] {
            let f = duel(|row| row.flags = (row.round <= flagged).then_some(flag).into_iter().collect());
            assert_eq!(page_of(&load(&f)).matches(words).count(), mentions, "{flag:?}");
            assert_eq!(ratio(&line(&f, "Burst")).as_deref(), Some("1.50 better"));
        }
    }
}

#[test]
fn a_system_that_gains_from_round_to_round_was_not_warm() {
    let faster = duel(|row| row.records_per_s *= f64::from(row.round));
    let cheaper = duel(|row| row.cpu_s_per_million_server = Some(9.0 / f64::from(row.round)));
    for f in [faster, cheaper] {
        assert_eq!(
            caveats(&f),
            ["Possibly still warming up, so it may do better: Kafka (librdkafka) in “Burst writes”."]
        );
    }
    let mut f = duel(|_| {});
    f.summary.iter_mut().for_each(|row| row.records_per_s *= f64::from(1 << row.round));
    assert!(caveats(&f).is_empty(), "the machine became faster for both");
}

#[test]
fn every_line_has_a_ratio_and_the_overview_has_every_workload_that_loses() {
    for results in [reference(), load(&fixture::full())] {
        let card = Scorecard::of(&View::of(&results));
        let shown = card.overview().lines;
        assert!(shown.len() < card.lines.len());
        for line in card.compared() {
            let is_memory = matches!(line.source, Some((Measure::MemoryMb, _)));
            assert!(is_memory || line.ratio.is_some() == line.has_values(), "{line:?}");
        }
        for loss in card.lines.iter().filter(|line| line.is_loss()) {
            assert!(shown.iter().any(|line| line.is_loss() && line.workload() == loss.workload()), "{loss:?}");
            assert!(loss.verdict().is_none() || shown.iter().any(|line| line.source == loss.source), "{loss:?}");
        }
    }
}

#[test]
fn a_win_is_drawn_to_the_right_whether_its_measure_is_better_high_or_low() {
    let overview = figures::overview(&card(&duel(|row| row.cpu_s_per_million_server = Some(0.7)))).expect("a chart");
    let image = chart::svg::overview_image(&overview);
    let dots = image.split("<circle cx=\"").filter_map(|rest| rest.split('"').next()?.parse().ok());
    let mut dots: Vec<u32> = dots.collect();
    dots.dedup();
    let [more_writes, more_cpu] = dots[..] else { panic!("{dots:?}") };
    let middle =
        image.split("<text x=\"").find(|text| text.contains(">\nsame\n")).and_then(|text| text.split('"').next());
    let middle: u32 = middle.and_then(|x| x.parse().ok()).expect("the middle of the axis");
    assert!(more_cpu < middle && middle < more_writes, "{dots:?}");
    assert!(["1.50, better", "1.33, worse", "750 k/s", "← Kafka is better"].iter().all(|words| image.contains(words)));
}

#[test]
fn every_chart_names_its_client() {
    let results = reference();
    let view = View::of(&results);
    let names_one = |text: &str| ["client", "librdkafka", "mbedded", "protocol"].iter().any(|name| text.contains(name));
    for figure in Figures::of(&view).iter() {
        assert!(names_one(&chart::svg::image(figure)), "{}", figure.title);
    }
    for row in figures::overview(&Scorecard::of(&view)).expect("a chart").rows() {
        assert!(names_one(&row.label) || names_one(&row.note), "{row:?}");
    }
}

#[test]
fn the_terminal_fits_its_width_and_answers_one_case_at_a_time() {
    let dir = tempfile::tempdir().expect("a directory");
    let f = fixture::full();
    f.write(dir.path());
    for dir in [dir.path(), &reference().dir] {
        let text = terminal(dir).expect("text");
        assert!(text.lines().all(|line| line.chars().count() <= text::WIDTH), "{text}");
    }
    let burst = answers(dir.path(), &RowKey::of(&f.summary[0]).case_key()).expect("text");
    for words in ["931 k/s", "646 k/s", "1.44 (1.44–1.44), better", "Walrus ÷ RocksDB"] {
        assert!(burst.contains(words) && !burst.contains("Sustained"), "{burst}");
    }
}

#[test]
fn any_system_is_compared_with_its_control() {
    for (system, variant, name) in [
        ("kafka", "light-tuned", "Kafka"),
        ("walrus-kafka", "tuned", "Walrus"),
        ("walrus", "put-tuned", "Walrus"),
        ("rocksdb", "batch-tuned", "RocksDB"),
        ("redis", "tuned", "Redis"),
    ] {
        let mut f = Fixture::default();
        let control = SummaryRow { twin: Some(Twin::Control), ..plain_row("writes-burst", system, variant, 1e6) };
        f.add(&control, |row| row.records_per_s *= 2.0);
        f.add(&plain_row("writes-burst", system, variant, 1e6), |_| {});
        assert_eq!(card(&f).ratio_name(), Some(format!("{name} ÷ Control")));
        assert_eq!(ratio(&line(&f, "Burst")).as_deref(), Some("0.50 worse"));
        let results = load(&f);
        let view = View::of(&results);
        for text in [page_of(&results), summary(&view)] {
            assert!(text.contains("1 of 3 lines were called better or worse"), "{text}");
        }
        assert!(baseline::verdicts(&view).is_empty(), "a control does not affect the exit code");
    }
}

#[test]
fn each_variant_is_compared_with_its_own_baseline_and_only_speed_decides() {
    let mut f = Fixture::default();
    for (system, variant, new_per_s, old_per_s) in [
        ("walrus-kafka", "light-tuned", 1e6, 1e6),
        ("walrus", "put-tuned", 3e6, 2e6),
        ("walrus", "append-tuned", 9e5, 1e6),
    ] {
        f.add(&plain_row("writes-burst", system, variant, new_per_s), |_| {});
        f.add(&plain_row("writes-burst", BASELINE, variant, old_per_s), |_| {});
    }
    f.add(&plain_row("writes-burst", "kafka", "light-tuned", 9e6), |_| {});
    let verdicts = |f: &Fixture| baseline::verdicts(&View::of(&load(f)));
    assert_eq!(verdicts(&f), [Verdict::NoDifferenceFound, Verdict::Worse, Verdict::Better].map(Some));
    f.summary.retain(|row| row.round > 1);
    assert_eq!(verdicts(&f), [None; 3], "five rounds are too few");
    f.summary.iter_mut().for_each(|row| row.verified = row.system == BASELINE);
    assert_eq!(verdicts(&f), [None; 3], "this build failed");
}

#[test]
fn a_regression_under_librdkafka_is_found() {
    let mut f = Fixture::default();
    f.add(&tail_row("typical", "walrus-kafka", "tuned", 20e3, 100e3), |_| {});
    f.add(&tail_row("typical", BASELINE, "tuned", 20e3, 10e3), |_| {});
    assert_eq!(baseline::verdicts(&View::of(&load(&f))), [Some(Verdict::Worse)]);
}
