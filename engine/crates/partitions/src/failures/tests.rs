use std::time::Duration;

use tokio::time::advance;

use super::*;

const ID: PartitionId = PartitionId(1);
const TICK: Duration = Duration::from_millis(1);

fn read(offset: u64) -> Attempt {
    Attempt::Read { offset: Offset(offset), format: RecordFormat::Kafka, reads_committed: false }
}

fn write(high_watermark: Option<u64>) -> Attempt {
    Attempt::Write { high_watermark: high_watermark.map(Offset) }
}

fn fail(failures: &Failures, attempt: Attempt) {
    failures.record_named(ID, &"t".into(), attempt, &"bad");
}

fn offsets(failures: &Failures) -> Vec<Option<u64>> {
    failures.lasting().iter().map(|failing| failing.offset).collect()
}

#[tokio::test(start_paused = true)]
async fn a_failure_is_reported_once_it_has_lasted_and_until_it_is_quiet() {
    let failures = Failures::default();
    fail(&failures, read(7));
    advance(LASTING.saturating_sub(TICK)).await;
    fail(&failures, read(7));
    advance(TICK).await;
    assert_eq!(failures.lasting(), [], "no failure has followed the first by that long");
    fail(&failures, read(7));
    let named = FailingRequest { partition: Some("t".into()), ..FailingRequest::unnamed(RequestKind::Read, 1) };
    assert_eq!(failures.lasting(), [FailingRequest { offset: Some(7), error: Some("bad".into()), ..named }]);
    advance(LASTING.saturating_sub(TICK)).await;
    failures.end_if_quiet(ID, &read(7));
    assert_eq!(failures.partitions(RequestKind::Read), [ID]);
    advance(TICK).await;
    failures.end_if_quiet(ID, &read(7));
    assert_eq!(failures.partitions(RequestKind::Read), []);
}

#[tokio::test(start_paused = true)]
async fn two_stuck_consumers_do_not_hide_each_other() {
    let failures = Failures::default();
    for _ in 0..2 {
        [7, 9].into_iter().for_each(|offset| fail(&failures, read(offset)));
        advance(LASTING).await;
    }
    failures.end(ID, &read(9));
    assert_eq!(offsets(&failures), [Some(7)]);
}

#[tokio::test(start_paused = true)]
async fn writes_that_make_progress_between_their_failures_are_no_problem() {
    let failures = Failures::default();
    for high_watermark in 0..3 {
        fail(&failures, write(Some(high_watermark)));
        assert_eq!(failures.lasting(), []);
        advance(LASTING).await;
    }
    fail(&failures, write(Some(2)));
    assert_eq!(offsets(&failures), [None]);
}

#[tokio::test(start_paused = true)]
async fn a_rollover_does_not_end_a_lack_of_replicas() {
    let failures = Failures::default();
    fail(&failures, write(None));
    advance(LASTING).await;
    fail(&failures, write(Some(1)));
    fail(&failures, write(None));
    assert_eq!(offsets(&failures), [None]);
}

#[tokio::test(start_paused = true)]
async fn the_memory_and_the_report_are_bounded_for_each_kind() {
    let failures = Failures::default();
    for _ in 0..2 {
        (0..2000).for_each(|id| failures.record_named(PartitionId(id), &"t".into(), write(None), &"bad"));
        fail(&failures, read(7));
        advance(LASTING).await;
    }
    let counts: Vec<u64> = failures.lasting().iter().map(|failing| failing.count).collect();
    assert_eq!(counts, [vec![1; 1 + NAMED_MAX], vec![(FAILURES_MAX - NAMED_MAX) as u64]].concat());
}

#[tokio::test(start_paused = true)]
async fn an_old_failure_is_checked_less_often() {
    let failures = Failures::default();
    fail(&failures, read(7));
    let mut checked_at = Vec::new();
    for second in 1..=200 {
        advance(Duration::from_secs(1)).await;
        checked_at.extend(failures.take_due().iter().map(|_| second));
    }
    assert_eq!(checked_at, [1, 2, 3, 4, 6, 8, 11, 15, 20, 27, 36, 48, 64, 86, 115, 145, 175]);
}
