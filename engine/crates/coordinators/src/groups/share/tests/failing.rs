//! Groups without a delivery limit.

use super::*;
use crate::groups::share::failing::{DELIVERIES_MAX, RECORDS_MAX, Verdicts};

impl Queue {
    /// Takes up to `max_records` of the offsets below `end`.
    fn take_below(&mut self, member: u64, max_records: u64, end: u64) -> Vec<u64> {
        let reply = self.step(member, max_records, |step| {
            step.partitions[0].1.bounds.as_mut().unwrap().high_watermark = Offset(end);
        });
        reply.acquired.iter().flat_map(|it| it.offsets.start.0..it.offsets.end.0).collect()
    }

    fn ack_each(&mut self, member: u64, offsets: &[u64], kind: AckType) {
        let ranges = offsets.chunk_by(|one, next| one + 1 == *next);
        let acks: Vec<_> = ranges.map(|range| (range[0]..range[0] + range.len() as u64, kind)).collect();
        assert_eq!(self.ack(member, &acks), None);
    }

    /// Makes these new records fail four times, while the member holds one of any earlier failing ones.
    fn with_failing(mut self, range: Range<u64>) -> Self {
        let held = self.next_step(0, 1).token.request + 1;
        self.take_below(0, 1, range.start);
        for deliveries in 1..=4 {
            assert_eq!(self.take(0, range.end - range.start), [(range.clone(), deliveries)]);
            self.ack(0, &[(range.clone(), Release)]);
        }
        self.step(0, 0, |step| step.returned = held..held + 1);
        self
    }

    /// Delivers one response, which fails as a whole if it has poison. Returns the accepted offsets.
    fn work(&mut self, end: u64, is_poison: impl Fn(u64) -> bool) -> Vec<u64> {
        let taken = self.take_below(0, 100, end);
        if taken.iter().any(|offset| is_poison(*offset)) {
            self.step(0, 0, |step| step.closes = true);
            return Vec::new();
        }
        self.ack_each(0, &taken, Accept);
        taken
    }
}

#[test]
fn the_pause_grows_up_to_its_cap_and_a_new_coordinator_does_not_start_it_again() {
    let mut queue = Queue::new(&[]).with_failing(0..1);
    for seconds in [1, 2, 4, 8, 16, 30, 30] {
        assert_eq!(queue.take_below(0, 9, 1), [0]);
        queue.ack(0, &[(0..1, Release)]);
        assert_eq!(queue.step(0, 0, |_| ()).next_timeout, Some(seconds * SECOND));
        assert_eq!(queue.take_below(0, 9, 1), [0; 0]);
        queue.now += seconds * SECOND;
    }
    assert_eq!(queue.replayed(None).take(0, 9), [(0..1, 12)]);
}

#[test]
fn the_delivery_count_stops_at_the_highest_that_kafka_can_send() {
    let mut queue = Queue::new(&[]).with_failing(0..1);
    for _ in 0..DELIVERIES_MAX {
        assert_eq!(queue.take_below(0, 1, 1), [0]);
        queue.now += 30 * SECOND;
        queue.step(0, 0, |_| ());
        queue.now += 30 * SECOND;
    }
    assert_eq!(queue.unfinished()[&0], (32_767, RecordState::Available));
}

#[test]
fn the_backlog_of_an_outage_returns_in_responses_that_double() {
    let mut queue = Queue::new(&[]).with_failing(0..1000);
    let sizes: Vec<_> = (0..17).map(|_| queue.work(1000, |_| false).len()).collect();
    assert_eq!(sizes[..8], [1, 2, 4, 8, 16, 32, 64, 100]);
    assert_eq!(queue.partition().unfinished(), 0);
}

#[test]
fn poison_that_is_always_due_leaves_nearly_every_response_to_a_backlog() {
    let mut queue = Queue::new(&[]).with_failing(0..2000).with_failing(2000..3000);
    let mut accepted = 0;
    for _ in 0..110 {
        accepted += queue.work(1_000_000, |offset| offset < 3000).len();
        queue.now += SECOND / 10;
    }
    assert_eq!(accepted, 100 * 100);
    assert!(queue.group.lasting_failures("g", ID).is_some_and(|it| it.first == Offset(0) && !it.is_full));
}

#[test]
fn every_job_that_shares_its_responses_with_poison_is_done() {
    let is_poison = |offset| offset % 7 == 3;
    let mut queue = Queue::new(&[]);
    let mut accepted = Vec::new();
    for _ in 0..1500 {
        accepted.extend(queue.work(350, is_poison));
        queue.now += SECOND;
    }
    assert_eq!(accepted.len(), 300);
    assert!(queue.unfinished().into_keys().eq((0..350).filter(|offset| is_poison(*offset))));
}

#[test]
fn the_neighbours_of_poison_are_done_although_other_failing_records_keep_succeeding() {
    let mut queue = Queue::new(&[]).with_failing(0..8);
    for _ in 0..30 {
        queue.group.pacing.record(Verdicts { finished: 100, has_failed: false });
        queue.work(8, |offset| offset == 0);
        queue.now += 30 * SECOND;
    }
    assert_eq!(queue.unfinished().into_keys().collect::<Vec<_>>(), [0]);
}

#[test]
fn neither_an_old_nor_a_new_failing_record_waits_for_all_the_others() {
    let mut queue = Queue::new(&[]).with_failing(0..100);
    for _ in 0..100 {
        queue.work(100, |_| true);
    }
    queue.now += SECOND;
    queue = queue.with_failing(100..110);
    let next = [(); 2].map(|()| {
        let taken = queue.take_below(0, 9, 110);
        queue.ack_each(0, &taken, Release);
        taken
    });
    assert!(next.contains(&vec![0]) && next.contains(&vec![100]), "{next:?}");
}

#[test]
fn a_member_that_holds_a_failing_record_gets_new_ones_but_no_other_failing_one() {
    let mut queue = Queue::new(&[]).with_failing(0..2);
    assert_eq!([0, 0, 1].map(|member| queue.take(member, 3)), [[(0..1, 5)], [(2..5, 1)], [(1..2, 5)]]);
}

#[test]
fn a_partition_whose_failing_records_fill_its_state_says_so_and_loses_none() {
    let mut queue = Queue::new(&[]);
    for first in (0..RECORDS_MAX).step_by(1000) {
        queue = queue.with_failing(first..first + 1000);
    }
    queue.work(1_000_000, |_| true);
    assert_eq!(queue.partition().unfinished(), RECORDS_MAX);
    assert!(queue.group.lasting_failures("g", ID).is_some_and(|it| it.is_full));
}
