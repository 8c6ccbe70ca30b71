mod failing;

use std::ops::Range;
use std::time::Duration;

use proptest::prelude::*;

use super::AckType::{Accept, Reject, Release, Renew};
use super::membership::deal;
use super::partition::{RECORD_BYTES, RecordState};
use super::*;
use crate::groups::records::Event;

const ID: PartitionId = PartitionId(7);
const OTHER: PartitionId = PartitionId(8);
const SECOND: Duration = Duration::from_secs(1);

fn offsets(range: Range<u64>) -> Range<Offset> {
    Offset(range.start)..Offset(range.end)
}

/// A group with the members `0` and `1`, whose sessions have the same numbers, and one partition of a million records.
struct Queue {
    group: ShareGroup,
    resources: Resources,
    members: Arc<Budget>,
    log: Vec<ShareEvent>,
    now: Instant,
    request: u64,
}

impl Queue {
    fn empty(bytes_max: usize) -> Self {
        Queue {
            group: ShareGroup::default(),
            resources: Resources::new(&GroupConfig::default(), bytes_max, Arc::default()),
            members: Arc::new(Budget::new(1 << 20)),
            log: Vec::new(),
            now: Instant::now(),
            request: 0,
        }
    }

    fn new(settings: &[(Key, &str)]) -> Self {
        Queue::empty(1 << 30).started(settings)
    }

    fn started(mut self, settings: &[(Key, &str)]) -> Self {
        let values = settings.iter().map(|(key, value)| (key.name.to_owned(), (*value).to_owned())).collect();
        self.apply([ShareEvent::Settings(StoredSettings { values, author: None })]);
        self.apply(["0", "1"].map(|id| ShareEvent::Member(id.to_owned(), Some(ShareMember::default()))));
        self.apply([ShareEvent::Topic("t".to_owned(), Some(ID)), ShareEvent::Epoch(3)]);
        self.apply([ShareEvent::Partition(ID, Some(Change::start_at(Offset(0))))]);
        self
    }

    fn apply(&mut self, events: impl IntoIterator<Item = ShareEvent>) {
        for event in events {
            self.log.push(event.clone());
            self.group.apply(("g", None), event, &mut self.resources, &self.members, self.now);
            self.group.check("g", &self.resources);
        }
    }

    /// Returns what the next coordinator has after it has decoded the log, except for the event at `unreadable`.
    fn replayed(&self, unreadable: Option<usize>) -> Queue {
        let mut next = Queue::empty(1 << 30);
        for (index, event) in Event::of_share_group("g", self.log.clone()).iter().enumerate() {
            match Event::decode(&event.encode()) {
                _ if Some(index) == unreadable => next.group.miss_event(),
                Some(Event::Share { event, .. }) => next.apply([event]),
                other => panic!("{event:?} was decoded as {other:?}"),
            }
        }
        Queue { now: Instant::now(), ..next }
    }

    fn next_step(&mut self, member: u64, max_records: u64) -> Step {
        self.request += 1;
        let bounds = Bounds { log_start: Offset(0), last_stable: Offset(3), high_watermark: Offset(1_000_000) };
        Step {
            member: member.to_string(),
            token: Token { session: member, request: self.request },
            max_records,
            partitions: vec![(ID, PartitionStep { bounds: Some(bounds), acquires: true, ..Default::default() })],
            ..Step::default()
        }
    }

    fn step(&mut self, member: u64, max_records: u64, edit: impl FnOnce(&mut Step)) -> PartitionReply {
        let mut step = self.next_step(member, max_records);
        edit(&mut step);
        let (events, mut reply) = self.group.step(&step, self.now);
        self.apply(events);
        self.group.start_locks(&step, self.now);
        reply.partitions.remove(0)
    }

    fn take(&mut self, member: u64, max_records: u64) -> Vec<(Range<u64>, u16)> {
        let acquired = self.step(member, max_records, |_| ()).acquired;
        acquired.iter().map(|it| (it.offsets.start.0..it.offsets.end.0, it.deliveries)).collect()
    }

    /// Takes the first records, releases them and takes them again.
    fn take_twice(&mut self, member: u64, count: u64) {
        self.take(member, count);
        self.ack(member, &[(0..count, Release)]);
        assert_eq!(self.take(member, count), [(0..count, 2)]);
    }

    /// Adds a partition, as if another node led it.
    fn with_other_partition(mut self) -> Self {
        self.apply([ShareEvent::Partition(OTHER, Some(Change::start_at(Offset(0))))]);
        self
    }

    /// Sends a step for the other partition, which acknowledges one range. Returns the ranges that it has locked.
    fn take_other(&mut self, member: u64, ack: Option<(Range<u64>, AckType)>) -> Vec<(Range<u64>, u16)> {
        let acks = ack.into_iter().map(|(range, kind)| Ack { offsets: offsets(range), kind }).collect();
        let reply = self.step(member, 2, |step| {
            step.partitions[0].0 = OTHER;
            step.partitions[0].1.acks = acks;
        });
        assert_eq!(reply.ack_error, None);
        reply.acquired.iter().map(|it| (it.offsets.start.0..it.offsets.end.0, it.deliveries)).collect()
    }

    fn ack(&mut self, member: u64, acks: &[(Range<u64>, AckType)]) -> Option<AckError> {
        let acks = acks.iter().cloned().map(|(range, kind)| Ack { offsets: offsets(range), kind }).collect();
        self.step(member, 0, |step| step.partitions[0].1.acks = acks).ack_error
    }

    fn partition(&self) -> &SharePartition {
        &self.group.partitions[&ID]
    }

    fn unfinished(&self) -> BTreeMap<u64, (u16, RecordState)> {
        let runs = self.partition().runs().iter();
        runs.flat_map(|run| (run.first.0..run.end.0).map(|offset| (offset, (run.deliveries, run.state)))).collect()
    }
}

#[test]
fn a_wrong_acknowledgement_changes_nothing() {
    let mut queue = Queue::new(&[(Key::MAY_RENEW, "false")]);
    assert_eq!([0, 1, 2].map(|member| queue.take(member, 4)), [vec![(0..4, 1)], vec![(4..8, 1)], vec![]]);
    let events = queue.log.len();
    assert_eq!(queue.ack(0, &[(0..1, Accept), (2..6, Release)]), Some(AckError::NotHeld(Offset(4))));
    assert_eq!(queue.ack(1, &[(7..9, Accept)]), Some(AckError::NotHeld(Offset(8))));
    assert_eq!(queue.ack(0, &[(0..1, Accept), (1..2, Renew)]), Some(AckError::RenewDisabled));
    assert_eq!(queue.log.len(), events);
    assert_eq!([1, 1].map(|member| queue.ack(member, &[(7..8, Accept)])), [None, Some(AckError::NotHeld(Offset(7)))]);
    assert_eq!([0, 0].map(|member| queue.ack(member, &[(0..1, Accept)])), [None, None], "before the start offset");
}

#[test]
fn a_held_record_takes_one_place_of_the_limit_and_holds_up_no_other() {
    let mut queue = Queue::new(&[]);
    queue.take(0, 1);
    for first in (1..100_000).step_by(1999) {
        assert_eq!(queue.take(1, 5000), [(first..first + 1999, 1)]);
        assert_eq!(queue.ack(1, &[(first..first + 1999, Accept)]), None);
    }
    assert_eq!((queue.partition().start_offset(), queue.partition().unfinished()), (Offset(0), 1));
}

#[test]
fn only_a_renewal_extends_a_lock() {
    let mut queue = Queue::new(&[(Key::ISOLATION, "read_committed")]);
    assert_eq!(queue.take(0, 9), [(0..3, 1)]);
    queue.now += 29 * SECOND;
    queue.ack(0, &[(0..1, Accept), (2..3, Renew)]);
    queue.apply(queue.group.events().into_iter().chain(queue.group.snapshot_of(ID)));
    assert_eq!(queue.step(1, 9, |_| ()), PartitionReply { next_timeout: Some(SECOND), ..Default::default() });
    queue.now += SECOND;
    assert_eq!(queue.ack(0, &[(1..2, Accept)]), Some(AckError::NotHeld(Offset(1))));
    let reply = PartitionReply { has_locks: true, available: 1, next_timeout: Some(29 * SECOND), ..Default::default() };
    assert_eq!(queue.step(0, 0, |_| ()), reply);
    assert_eq!(queue.take(1, 9), [(1..2, 2)]);
    assert_eq!(queue.partition().outcomes(), Outcomes { accepted: 1, expired: 1, ..Outcomes::default() });
}

#[test]
fn a_released_record_waits_for_its_backoff_while_others_are_delivered() {
    let mut queue = Queue::new(&[(Key::BACKOFF, "2000")]);
    queue.take(0, 1);
    for (deliveries, seconds) in [(1, 2), (2, 4)] {
        queue.ack(0, &[(0..1, Release)]);
        queue.now += (seconds - 1) * SECOND;
        assert_eq!(queue.take(1, 1), [(deliveries..deliveries + 1, 1)]);
        queue.now += SECOND;
        queue.take(0, 1);
        queue.step(0, 0, |step| step.returned = 0..step.token.request);
        assert_eq!(queue.take(0, 1), [(0..1, deliveries as u16 + 1)]);
    }
}

#[test]
fn a_last_delivery_is_alone_and_the_record_is_then_dead_or_discarded() {
    for (topic, dead) in [("letters", 2), ("", 0)] {
        let mut queue = Queue::new(&[(Key::DELIVERIES_MAX, "3"), (Key::DEAD_LETTER_TOPIC, topic)]);
        queue.take_twice(0, 3);
        queue.ack(0, &[(0..2, Release), (2..3, Reject)]);
        assert_eq!([queue.take(0, 9), queue.take(1, 9)], [[(0..1, 3)], [(1..2, 3)]]);
        queue.step(0, 0, |step| step.closes = true);
        assert_eq!((queue.partition().unfinished(), queue.resources.dead.is_empty()), (1 + dead, dead == 0));
        assert_eq!(queue.take(0, 1), [(3..4, 1)]);
        assert_eq!(
            queue.partition().outcomes(),
            Outcomes { released: 6, rejected: 1, exhausted: 1, ..Outcomes::default() }
        );
    }
}

#[test]
fn a_member_that_holds_a_last_delivery_gets_nothing_from_any_partition() {
    let mut queue = Queue::new(&[(Key::DELIVERIES_MAX, "3")]).with_other_partition();
    queue.take_twice(0, 1);
    queue.ack(0, &[(0..1, Release)]);
    assert_eq!(queue.take(0, 9), [(0..1, 3)]);
    queue = queue.replayed(None);
    assert_eq!([queue.take(0, 9), queue.take_other(0, None)], [[], []]);
    assert_eq!(queue.take_other(1, None), [(0..2, 1)], "other members go on");
    let accept = Ack { offsets: offsets(0..1), kind: Accept };
    let reply = queue.step(0, 2, |step| step.partitions[0].1.acks = vec![accept]);
    assert_eq!(reply.acquired, [Acquired { offsets: offsets(1..3), deliveries: 1 }], "one step ends it and acquires");
}

#[test]
fn a_busy_member_runs_out_of_records_to_take_a_last_delivery() {
    let mut queue = Queue::new(&[(Key::DELIVERIES_MAX, "3")]).with_other_partition();
    queue.take_twice(0, 1);
    assert_eq!([0, 1].map(|member| queue.take_other(member, None)), [[(0..2, 1)], [(2..4, 1)]]);
    queue.ack(0, &[(0..1, Release)]);
    assert_eq!(queue.take(0, 1), [], "it holds records of the other partition");
    assert_eq!(queue.take(1, 1), [(1..2, 1)], "only one member has the turn");
    assert_eq!(queue.take_other(0, Some((0..2, Accept))), []);
    assert_eq!(queue.take(0, 9), [(0..1, 3)]);
    queue.ack(0, &[(0..1, Accept)]);
    assert_eq!(queue.take_other(0, None), [(4..6, 1)], "the turn has ended");
}

#[test]
fn a_member_that_keeps_a_record_waits_only_briefly_for_a_last_delivery() {
    let mut queue = Queue::new(&[(Key::DELIVERIES_MAX, "3")]);
    queue.take_twice(0, 2);
    queue.ack(0, &[(1..2, Release)]);
    let mut counts = Vec::new();
    for _ in 0..7 {
        counts.push(queue.take(0, 1).len());
        queue.now += SECOND;
    }
    assert_eq!(counts, [0, 1, 1, 1, 1, 0, 1]);
    assert_eq!(queue.take(1, 9), [(1..2, 3)]);
}

#[test]
fn a_last_delivery_in_a_later_partition_waits_for_the_rotation() {
    let mut queue = Queue::new(&[(Key::DELIVERIES_MAX, "3")]).with_other_partition();
    queue.take_other(1, None);
    assert_eq!(queue.take_other(1, Some((0..2, Release))), [(0..2, 2)]);
    queue.step(1, 0, |step| {
        step.partitions[0].0 = OTHER;
        step.closes = true;
    });
    let reply = queue.step(0, 1, |step| step.partitions.push((OTHER, step.partitions[0].1.clone())));
    assert_eq!(reply.acquired, [Acquired { offsets: offsets(0..1), deliveries: 1 }]);
}

#[test]
fn a_lock_does_not_run_before_it_is_committed() {
    let mut queue = Queue::new(&[(Key::LOCK_DURATION, "1000")]);
    let slow = queue.next_step(0, 1);
    let (events, _) = queue.group.step(&slow, queue.now);
    queue.apply(events);
    queue.now += 9 * SECOND;
    assert_eq!(queue.take(1, 1), [(1..2, 1)]);
    queue.ack(1, &[(1..2, Accept)]);
    queue.group.start_locks(&slow, queue.now);
    assert_eq!(queue.step(1, 0, |_| ()).next_timeout, Some(SECOND));
    queue.now += SECOND;
    assert_eq!(queue.take(1, 1), [(0..1, 2)]);
}

#[test]
fn a_missed_event_undoes_accepts_only_if_a_patch_follows_it() {
    let mut queue = Queue::new(&[]);
    queue.take(0, 9);
    queue.ack(0, &[(1..9, Accept)]);
    queue.take(0, 1);
    let missed = queue.log.len() - 1;
    let mut survivor = queue.replayed(Some(missed));
    assert_eq!(survivor.take(1, 1), [(9..10, 1)]);
    let later = survivor.log.len() - 1;
    survivor.log.insert(later, queue.log[missed].clone());
    assert_eq!(survivor.replayed(Some(later)).unfinished(), survivor.unfinished(), "also in the next replay");
    queue.take(0, 1);
    assert_eq!(queue.replayed(Some(missed)).take(1, 20), [(0..20, 1)]);
}

#[test]
fn only_the_oldest_of_too_many_idle_subscriptions_are_forgotten() {
    let mut queue = Queue::new(&[]);
    let topics = (0..=IDLE_SUBSCRIPTIONS_MAX as u64).map(|it| ShareEvent::Topic(it.to_string(), Some(PartitionId(it))));
    queue.apply(topics);
    let member = ShareMember { topics: ["0".to_owned()].into(), ..Default::default() };
    queue.apply([ShareEvent::Member("0".to_owned(), Some(member))]);
    assert_eq!(queue.group.excess_subscriptions(&Metadata::default()).collect::<Vec<_>>(), ["1"]);
}

#[test]
fn a_return_undoes_only_the_unsent_locks_of_its_own_requests() {
    let mut queue = Queue::new(&[]);
    for member in [0, 1, 0] {
        queue.take(member, 4);
    }
    queue.step(0, 0, |step| {
        step.returned = 1..3;
        step.partitions[0].1.sent_end = Offset(1);
    });
    assert_eq!(queue.take(1, 4), [(1..4, 1), (12..13, 1)]);
    queue.ack(1, &[(1..2, Release), (2..4, Release)]);
    assert_eq!(queue.take(0, 3), [(1..4, 2)], "adjacent runs are one range in the reply");
}

#[test]
fn a_retry_gets_the_result_of_its_first_attempt_which_is_then_fenced() {
    let mut queue = Queue::new(&[]);
    queue.take(0, 1);
    let mut first = queue.next_step(0, 2);
    first.partitions[0].1.acks = vec![Ack { offsets: offsets(0..1), kind: Release }];
    let retry = Step { token: Token { session: 0, request: 3 }, returned: 2..3, ..first.clone() };
    let replies = [&first, &retry].map(|sent| {
        assert!(queue.group.admit_step(sent));
        queue.step(0, 0, |step| *step = sent.clone())
    });
    assert_eq!((&replies[1], replies[1].ack_error), (&replies[0], None));
    let other_session = Step { token: Token { session: 5, request: 1 }, closes: true, ..first.clone() };
    let correction = Step { partitions: vec![(ID, PartitionStep::default())], ..first.clone() };
    let admitted = [&other_session, &first, &correction, &retry].map(|step| queue.group.admit_step(step));
    assert_eq!(admitted, [true, false, true, true]);
}

#[test]
fn skipping_never_passes_an_offset_that_may_have_a_record() {
    let mut queue = Queue::new(&[]);
    queue.take(0, 4);
    queue.step(0, 0, |step| step.partitions[0].1.skipped = vec![offsets(2..50), offsets(51..60)]);
    assert_eq!((queue.take(0, 1), queue.partition().unfinished()), (vec![(50..51, 1)], 3));
    queue.step(0, 0, |step| step.partitions[0].1.bounds.as_mut().unwrap().log_start = Offset(70));
    assert_eq!((queue.take(0, 1), queue.partition().unfinished()), (vec![(70..71, 1)], 1));
}

#[test]
fn a_group_takes_half_of_the_budget_and_each_partition_still_makes_progress() {
    let mut queue = Queue::empty(100_000).started(&[]);
    let start = |id| ShareEvent::Partition(PartitionId(id), Some(Change::start_at(Offset(0))));
    assert_eq!(queue.group.check_growth(&[start(8)], &queue.resources.budget), Ok(()));
    queue.apply([start(8)]);
    queue.step(0, 5000, |step| step.partitions.push((PartitionId(8), step.partitions[0].1.clone())));
    assert!((50_000 - RECORD_BYTES..=50_000).contains(&queue.resources.budget.used()));
    assert_eq!(queue.group.partitions[&PartitionId(8)].unfinished(), 10);
    let topic = ShareEvent::Topic("u".to_owned(), Some(ID));
    let fits = [start(8), start(9), topic].map(|it| queue.group.check_growth(&[it], &queue.resources.budget).is_ok());
    assert_eq!(fits, [true, false, false]);
}

#[test]
fn only_a_heartbeat_keeps_a_member() {
    let mut queue = Queue::new(&[]);
    assert_eq!(queue.group.event_count(), 4);
    queue.now += 44 * SECOND;
    queue.group.renew_session("1", queue.now);
    queue.apply(queue.group.events());
    assert_eq!(queue.group.evictions(queue.now), []);
    assert_eq!(queue.group.evictions(queue.now + SECOND), [ShareEvent::Member("0".to_owned(), None)]);
    queue.apply([ShareEvent::Member(
        "2".to_owned(),
        Some(ShareMember { owner: Some("u".to_owned()), ..Default::default() }),
    )]);
    queue.group.expire_users(&BTreeSet::from(["u".to_owned()]));
    assert_eq!(queue.group.evictions(queue.now), [ShareEvent::Member("2".to_owned(), None)]);
}

#[test]
fn every_member_has_a_partition_and_every_partition_has_two_members() {
    for (partitions, members, pairs) in [(64, 64, 4096), (3, 2, 6), (100, 70, 4096), (5000, 3, 10_000), (2, 5000, 5000)]
    {
        let hands: Vec<BTreeSet<_>> =
            (0..members).map(|rank| deal(partitions, members, rank, true).collect()).collect();
        assert_eq!(hands.iter().map(BTreeSet::len).sum::<usize>(), pairs);
        assert!(hands.iter().all(|hand| hand.last().is_some_and(|last| *last < partitions)));
        assert!((0..partitions).all(|index| hands.iter().filter(|hand| hand.contains(&index)).count() >= 2));
    }
    assert_eq!(deal(5000, 1, 0, true).count(), 5000);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn only_accepted_records_are_finished_also_after_a_replay(
        actions in prop::collection::vec((0..2_u64, 0..8_usize, 0..16_u64, 1..4_u64), 1..60),
        unreadable in 6..30_usize,
    ) {
        let mut queue = Queue::new(&[(Key::DELIVERIES_MAX, "3"), (Key::DEAD_LETTER_TOPIC, "letters")]);
        let mut accepted = BTreeSet::new();
        let mut sent = BTreeMap::new();
        for (member, action, first, count) in actions {
            match action {
                0..4 => {
                    let error = queue.ack(member, &[(first..first + count, [Accept, Release, Reject, Renew][action])]);
                    accepted.extend((first..first + count).filter(|_| action == 0 && error.is_none()));
                }
                4 => queue.now += 20 * SECOND,
                5 => drop(queue.step(member, 0, |step| step.closes = true)),
                _ => {
                    for (range, deliveries) in queue.take(member, 2 * count) {
                        for offset in range {
                            prop_assert!(!accepted.contains(&offset) && deliveries <= 3);
                            prop_assert_eq!(sent.insert(offset, deliveries).unwrap_or(0) + 1, deliveries);
                        }
                    }
                }
            }
        }
        prop_assert_eq!(queue.replayed(None).unfinished(), queue.unfinished());
        let mut damaged = queue.replayed(Some(unreadable));
        damaged.take(0, 2);
        prop_assert!(damaged.partition().unfinished() > 0);
        for queue in [queue, damaged] {
            let unfinished = queue.unfinished();
            let next = queue.partition().next().0;
            prop_assert!((0..next).all(|it| accepted.contains(&it) || unfinished.contains_key(&it)));
        }
    }
}
