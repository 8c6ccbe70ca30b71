//! Tests that the answers to the design's questions follow the measurements, also where those are unwelcome.

use super::*;
use crate::results::case::Decimal;
use crate::results::events::{EventRow, Happened};

fn sentence(results: &Results) -> String {
    crate::report::design::answers(&View::of(results)).remove(0).sentence
}

#[test]
fn balancing_is_answered_with_the_worst_case_and_the_best() {
    let mut f = Fixture::default();
    for (workload, ours) in [("hot-partition", 40.0), ("even-partitions", 10.0), ("slow-disk", 30.0)] {
        f.add(&plain_row(workload, "walrus-kafka", "tuned", 1.0), |row| row.payload_mb_per_s = ours);
        f.add(&plain_row(workload, "kafka", "tuned", 1.0), |row| row.payload_mb_per_s = 20.0);
    }
    f.summary[0].flags.add(Flag::CpuBound);
    assert_eq!(
        sentence(&load(&f)),
        "Does rotation balance the load? With rotation by load, Walrus writes from 0.50 times as much as Kafka (“Even \
         partitions”) to 2.00 (“Hot partition”); 1 run may have been limited by the CPU."
    );
    assert!(summary(&View::of(&load(&f))).contains("a model's scale"));
}

#[test]
fn a_case_whose_partitions_share_their_producers_shows_its_longest_gap() {
    let results = Results::load(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../results/design")).expect("results");
    assert!(summary(&View::of(&results)).contains("Even partitions, 3 replicas: longest gap between acknowledgements"));
}

#[test]
fn fencing_counts_as_tested_only_if_the_leader_was_replaced_and_a_loss_is_the_answer() {
    let mut f = Fixture::default();
    f.add(&plain_row("leader-frozen", "walrus-kafka", "tuned", 1.0), |row| {
        row.gap_ms = Some(4000.0);
        row.lost_records = Some(0);
    });
    let mut results = load(&f);
    assert!(sentence(&results).ends_with("so its fencing was not tested."), "{}", sentence(&results));

    for row in &results.rows {
        let event = |(t_ms, what)| EventRow { run_id: row.run_id.clone(), t_ms, what, node: Some(2) };
        let events = [(4000, Happened::Frozen), (5100, Happened::Replaced)].map(event);
        results.events.insert(row.run_id.clone(), events.into());
    }
    assert!(sentence(&results).contains("after 1.1 s, its clients paused for 4 s, and it lost 0 and doubled 0 of 60 "));

    let row = &mut results.rows[3];
    row.lost_records = Some(7);
    row.verified = false;
    row.flags.add(Flag::Disproved);
    assert!(sentence(&results).ends_with("lost 7 and doubled 0 of 10 acknowledged records; 1 run failed."));
}

#[test]
fn io_uring_gets_no_verdict_if_the_broker_had_no_ring() {
    let with_ring = |has_ring| {
        let mut f = Fixture::default();
        f.add(&plain_row("io-uring", "walrus", "put-tuned", 2e6), |row| row.io_uring = Some(has_ring));
        f.add(&plain_row("io-uring", "walrus", "put-pwrite-tuned", 1e6), |row| row.io_uring = Some(false));
        sentence(&load(&f))
    };
    assert!(with_ring(true).contains("It is better in “Burst into the page cache” ("), "{}", with_ring(true));
    assert!(with_ring(false).ends_with("cannot tell."));
}

/// Kafka is best with one request in flight at 100 ms and with five at 2 ms. Its best trial at 60 ms has failed.
fn trials_across_zones() -> Fixture {
    let mut f = Fixture::default();
    for (ms, kafka, pipelined) in [(0.0, 2.0, 1.0), (2.0, 6.0, 4.0), (60.0, 90.0, 400.0), (100.0, 150.0, 700.0)] {
        let trials = [
            ("walrus-kafka", "tuned", 1.5 * ms + 0.5),
            ("walrus-kafka", "pipelined-tuned", ms + 1.0),
            ("walrus-kafka", "all-pipelined-tuned", ms + 2.0),
            ("kafka", "tuned", kafka),
            ("kafka", "pipelined-tuned", pipelined),
        ];
        for (system, variant, p50_ms) in trials {
            f.add(&plain_row("distance-latency", system, variant, 200.0), |row| {
                row.case.round_trip_ms = Some(Decimal(ms));
                row.ack_p50_us = Some(p50_ms * 1e3);
                row.p99_us = Some(p50_ms * 2e3);
                row.verified = system != "kafka" || !(89.0..91.0).contains(&p50_ms);
            });
        }
    }
    f
}

#[test]
fn distance_is_drawn_with_each_systems_best_trial_and_says_which_replicas_it_waits_for() {
    let results = load(&trials_across_zones());
    let answer = crate::report::design::answers(&View::of(&results)).remove(0);
    let farthest = "is 101 ms for Walrus (2 of 3 replicas), 102 ms for Walrus (all 3 replicas) and 150 ms for Kafka (all \
        replicas in sync); 6 runs failed.";
    assert!(answer.sentence.ends_with(farthest), "{}", answer.sentence);

    let [Some(Plot::Curves(plot))] = &answer.figures.iter().map(|figure| &figure.plot).collect::<Vec<_>>()[..] else {
        panic!("expected one chart of curves");
    };
    let ms = |name: &str| {
        let curve = plot.curves.iter().find(|curve| curve.series.name == name).expect("the curve");
        curve.series.points.iter().map(|(_, us)| us / 1e3).collect::<Vec<_>>()
    };
    assert_eq!(ms("Walrus (2 of 3 replicas)"), [0.5, 3.0, 61.0, 101.0]);
    assert_eq!(ms("Kafka (all replicas in sync)"), [1.0, 4.0, 400.0, 150.0]);
    assert_eq!(ms("One round trip"), [2.0, 60.0, 100.0]);
}

#[test]
fn every_trial_is_published_and_the_scorecard_compares_the_best_ones() {
    let f = trials_across_zones();
    let results = load(&f);
    let text = summary(&View::of(&results));
    for trial in [
        "| walrus-kafka/pipelined-tuned | 2 of 3 replicas | 101 ms | 1.01 | yes |",
        "| kafka/pipelined-tuned | all replicas in sync | 700 ms | 7.00 |  |",
        "| kafka/tuned | all replicas in sync | failed |  |  |",
    ] {
        assert!(text.contains(trial), "{trial} is missing in {text}");
    }

    let farthest = line(&f, "Writes across zones, round trip 100 ms");
    assert_eq!([0, 1].map(|column| farthest.brief(column)), ["202 ms", "300 ms"]);
    assert!(!page_of(&results).contains("of sweeps"), "the answer's curves are not folded");
}

#[test]
fn the_published_design_run_answers_its_questions_and_matches_its_pages() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../results/design");
    let results = Results::load(&dir).expect("results");
    let view = View::of(&results);
    assert_eq!(crate::report::design::answers(&view).len(), 6);

    let read = |name| fs::read_to_string(dir.join(name)).expect("a file");
    let is_current = read(SUMMARY_FILE) == summary(&view) && read(PAGE_FILE) == page_of(&results);
    assert!(is_current, "run: harness report results/design");
}
