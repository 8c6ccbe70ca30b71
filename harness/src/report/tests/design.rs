//! Tests that the answers to the design's questions follow the measurements, also where those are unwelcome.

use super::*;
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
        "Does rotation balance the load? With default topics, Walrus writes from 0.50 times as much as Kafka (“Even \
         partitions”) to 2.00 (“Hot partition”); 1 run may have been limited by the CPU."
    );
    assert!(summary(&View::of(&load(&f))).contains("a model's scale"));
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

#[test]
fn the_published_design_run_answers_every_question_and_matches_its_pages() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../results/design");
    let results = Results::load(&dir).expect("results");
    let view = View::of(&results);
    assert_eq!(crate::report::design::answers(&view).len(), 5);

    let read = |name| fs::read_to_string(dir.join(name)).expect("a file");
    let is_current = read(SUMMARY_FILE) == summary(&view) && read(PAGE_FILE) == page_of(&results);
    assert!(is_current, "run: harness report results/design");
}
