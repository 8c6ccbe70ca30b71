use std::collections::BTreeSet;
use std::sync::Arc;

use proptest::prelude::*;
use walrus_common::platform::clock::Clock;
use walrus_common::types::NodeId;
use walrus_metadata::placement::LiveNodes;
use walrus_metadata::state::DEFAULT_LEASE_LENGTH;

use super::granter::Granter;
use super::*;

pub(super) fn at(ms: u64) -> Instant {
    Instant(ms * 1_000_000)
}

/// Returns a clock that follows tokio's time, which a test can pause.
pub(super) fn tokio_clock() -> Arc<dyn Clock> {
    struct TokioClock(tokio::time::Instant);
    impl Clock for TokioClock {
        fn now(&self) -> Instant {
            Instant::default().plus(tokio::time::Instant::now() - self.0 + Duration::from_hours(1))
        }
    }
    Arc::new(TokioClock(tokio::time::Instant::now()))
}

/// Returns a granter that has been the confirmed leader of term 1 since time 0.
fn leading() -> Granter {
    let granter = Granter::default();
    granter.set_term(Some(1), at(0));
    granter.confirm(1, DEFAULT_LEASE_LENGTH);
    granter
}

impl Granter {
    /// Grants a lease of the default length, or returns false.
    fn renew(&self, node_id: NodeId, incarnation_id: u64, now: Instant) -> bool {
        self.grant(node_id, incarnation_id, DEFAULT_LEASE_LENGTH, now).is_some()
    }
}

#[test]
fn a_stopping_node_gets_new_segments_only_if_the_others_are_no_majority() {
    let granter = leading();
    assert!((1..=3).all(|id| granter.renew(NodeId(id), id, at(500))));
    let available = |id, stopping, now_ms| {
        granter.record_stopping(NodeId(id), stopping);
        granter.available(at(now_ms), 3).keys().map(|node_id| node_id.0).collect::<Vec<_>>()
    };
    assert_eq!(available(1, true, 600), [2, 3]);
    assert_eq!(available(2, true, 600), [3], "a new leader may still hear from other nodes");
    assert_eq!(available(2, true, 1100), [1, 2, 3]);
    assert_eq!(available(1, false, 1100), [1, 3]);
}

#[test]
fn a_longer_lease_is_granted_only_under_a_committed_limit_which_falls_only_after_it_has_expired() {
    let (granter, short, long) = (leading(), DEFAULT_LEASE_LENGTH, 4 * DEFAULT_LEASE_LENGTH);
    assert_eq!(granter.next_limit(short, at(0)), None);
    assert_eq!(granter.grant(NodeId(7), 70, long, at(0)), Some(short));
    assert_eq!(granter.next_limit(short, at(0)), Some((1, long)));
    assert_eq!(granter.grant(NodeId(7), 70, long, at(500)), Some(short), "the limit is only proposed");
    granter.limit_committed(1, long);
    assert_eq!(granter.grant(NodeId(7), 70, long, at(1000)), Some(long));
    assert_eq!(granter.grant(NodeId(8), 80, short, at(1000)), Some(short));
    assert!(granter.is_expired(NodeId(8), at(2010)), "one slow node does not delay the failover of another");
    assert_eq!(granter.grant(NodeId(7), 70, short, at(5000)), Some(short));
    assert_eq!(granter.next_limit(long, at(5039)), None);
    assert_eq!(granter.next_limit(long, at(5040)), Some((1, short)));
    assert_eq!(granter.grant(NodeId(7), 70, long, at(5040)), Some(short), "the lower limit may be committed");
}

#[test]
fn a_new_leader_outwaits_the_committed_limit_before_it_lowers_it() {
    let (granter, short, long) = (Granter::default(), DEFAULT_LEASE_LENGTH, 4 * DEFAULT_LEASE_LENGTH);
    granter.set_term(Some(2), at(0));
    granter.confirm(2, long);
    granter.limit_committed(1, 2 * long);
    assert_eq!(granter.grant(NodeId(8), 80, short, at(4000)), Some(short));
    assert!(!granter.is_expired(NodeId(7), at(4039)) && granter.is_expired(NodeId(7), at(4040)));
    assert_eq!(granter.next_limit(long, at(4039)), None);
    assert_eq!(granter.next_limit(long, at(4040)), Some((2, short)));
}

#[test]
fn a_new_leader_waits_as_if_everyone_held_a_lease() {
    let granter = leading();
    assert!(!granter.is_expired(NodeId(7), at(1009)));
    assert!(granter.is_expired(NodeId(7), at(1010)));
}

#[test]
fn a_grant_postpones_expiry() {
    let granter = leading();
    assert!(granter.renew(NodeId(7), 70, at(500)));
    assert_eq!(granter.live(at(600)), LiveNodes::from([(NodeId(7), 70)]));
    assert!(!granter.is_expired(NodeId(7), at(1509)) && granter.is_expired(NodeId(8), at(1509)));
    assert!(granter.is_expired(NodeId(7), at(1510)) && granter.live(at(1510)).is_empty());
}

#[test]
fn an_unconfirmed_leader_neither_grants_nor_expires_leases() {
    let granter = Granter::default();
    assert!(!granter.renew(NodeId(7), 70, at(0)) && !granter.is_expired(NodeId(7), at(9999)));
    granter.set_term(Some(2), at(0));
    granter.confirm(1, DEFAULT_LEASE_LENGTH);
    assert!(!granter.renew(NodeId(7), 70, at(0)) && !granter.is_expired(NodeId(7), at(9999)));
    granter.confirm(2, DEFAULT_LEASE_LENGTH);
    assert!(granter.renew(NodeId(7), 70, at(0)));
    granter.set_term(None, at(0));
    assert!(!granter.renew(NodeId(7), 70, at(0)) && !granter.is_expired(NodeId(7), at(9999)));
}

#[test]
fn a_new_term_forgets_every_grant_and_waits_again() {
    let granter = leading();
    granter.renew(NodeId(7), 70, at(0));
    granter.set_term(Some(1), at(500));
    assert_eq!(granter.live(at(500)).len(), 1, "the leadership has not changed");
    granter.set_term(Some(2), at(2000));
    granter.confirm(2, DEFAULT_LEASE_LENGTH);
    assert!(
        granter.live(at(2000)).is_empty()
            && !granter.is_expired(NodeId(7), at(3009))
            && granter.is_expired(NodeId(7), at(3010))
    );
}

#[test]
fn a_node_whose_segments_are_being_reassigned_gets_no_lease() {
    let granter = leading();
    granter.set_reassigning(&[NodeId(7)].into(), true);
    assert!(!granter.renew(NodeId(7), 70, at(1500)) && granter.renew(NodeId(8), 80, at(1500)));
    granter.set_reassigning(&[NodeId(7)].into(), false);
    assert!(granter.renew(NodeId(7), 70, at(1500)));
}

#[test]
fn a_withheld_lease_expires_on_time_and_not_earlier() {
    let granter = leading();
    assert!(granter.renew(NodeId(7), 70, at(1000)));
    granter.withhold(BTreeSet::from([NodeId(7)]));
    assert!(!granter.renew(NodeId(7), 70, at(1500)) && granter.renew(NodeId(8), 80, at(1500)));
    assert!(!granter.is_expired(NodeId(7), at(2009)) && granter.is_expired(NodeId(7), at(2010)));
    granter.withhold(BTreeSet::new());
    assert!(granter.renew(NodeId(7), 70, at(2010)));
}

/// Otherwise two processes that join at the same time would both run under one node id.
#[test]
fn a_node_id_is_reserved_for_one_incarnation_until_its_first_lease_is_due() {
    let granter = leading();
    assert!(granter.admit(NodeId(7), 70, at(0)) && granter.admit(NodeId(8), 80, at(0)));
    assert!(!granter.admit(NodeId(7), 71, at(1)));
    assert!(granter.admit(NodeId(7), 70, at(1000)), "a repeated request renews the reservation");
    assert!(!granter.admit(NodeId(7), 71, at(3999)) && granter.admit(NodeId(7), 71, at(4000)));
    assert!(!granter.admit(NodeId(7), 70, at(4001)));
}

#[test]
fn a_lease_is_valid_until_it_expires_or_is_revoked() {
    struct Fixed(Instant);
    impl Clock for Fixed {
        fn now(&self) -> Instant {
            self.0
        }
    }
    let lease = Lease::new(Arc::new(Fixed(at(990))), DEFAULT_LEASE_LENGTH);
    lease.extend(at(0), DEFAULT_LEASE_LENGTH);
    assert!(!lease.is_valid(), "valid while now is *below* the end");
    lease.extend(at(1), DEFAULT_LEASE_LENGTH);
    lease.extend(at(0), DEFAULT_LEASE_LENGTH);
    assert!(lease.is_valid());
    assert_eq!(lease.remaining_ms(), 1);
    lease.revoke();
    lease.extend(at(500), DEFAULT_LEASE_LENGTH);
    assert!(!lease.is_valid());
}

// ---- S9: no two valid leases for one segment in real time, for any clock drift within ρ ----

/// One step of the model. Times are in milliseconds of real time.
#[derive(Debug, Clone)]
enum Step {
    /// Real time passes, and each clock advances at its own rate, within ρ.
    Pass { ms: u64, rates: [u64; 3] },
    /// Broker 0 or 1 sends a request.
    Ask(usize),
    /// From now on, the broker wants leases of this many seconds.
    Want(usize, u64),
    /// The Raft leader proposes a lease limit, or learns that its proposal is committed.
    Adjust,
    /// The broker's oldest request in flight reaches the Raft leader and completes its quorum round.
    Arrive(usize),
    /// A grant reaches the broker.
    Deliver(usize),
    /// A broker applies everything.
    Apply(usize),
    /// The Raft leader reassigns the segment if its owner's lease has expired.
    Check,
    /// The other node becomes Raft leader.
    Elect,
}

/// Generates a step. All clocks run at 99 % to 101 % of real time.
fn any_step() -> impl Strategy<Value = Step> {
    let rate = 990..=1010u64;
    let broker = 0..2usize;
    prop_oneof![
        6 => (prop_oneof![1..60u64, 300..1100u64], [rate.clone(), rate.clone(), rate])
            .prop_map(|(ms, rates)| Step::Pass { ms, rates }),
        4 => broker.clone().prop_map(Step::Ask),
        5 => broker.clone().prop_map(Step::Arrive),
        5 => broker.clone().prop_map(Step::Deliver),
        5 => broker.prop_map(Step::Apply),
        5 => Just(Step::Check),
        2 => (0..2usize, 1..4u64).prop_map(|(broker, seconds)| Step::Want(broker, seconds)),
        4 => Just(Step::Adjust),
        1 => Just(Step::Elect),
    ]
}

/// A model of two brokers, one segment and the Raft leader. Clocks count nanoseconds.
#[derive(Default)]
struct World {
    /// Clocks: broker 0, broker 1, both granters.
    clocks: [u64; 3],
    granter: Granter,
    term: u64,
    /// Owner of the segment after each log entry.
    log: Vec<usize>,
    applied: [usize; 2],
    sent: [Vec<Instant>; 2],
    /// The end of each granted lease, and the index that its grant names.
    granted: [Vec<(Instant, usize)>; 2],
    waiting: [Vec<(Instant, usize)>; 2],
    wanted: [Duration; 2],
    /// The committed lease limit, and whether the Raft leader has yet to learn that it is committed.
    limit: Duration,
    is_proposed: bool,
    until: [Instant; 2],
}

impl World {
    fn new() -> Self {
        let mut world =
            World { log: vec![0], wanted: [DEFAULT_LEASE_LENGTH; 2], limit: DEFAULT_LEASE_LENGTH, ..World::default() };
        world.elect();
        world
    }

    fn now(&self, clock: usize) -> Instant {
        Instant(self.clocks[clock])
    }

    fn elect(&mut self) {
        self.term += 1;
        self.granter = Granter::default();
        self.granter.set_term(Some(self.term), self.now(2));
        self.granter.confirm(self.term, self.limit);
        self.is_proposed = false;
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Pass { ms, rates } => {
                // A rate of 1000 is real time: one million nanoseconds per millisecond.
                for (clock, rate) in self.clocks.iter_mut().zip(rates) {
                    *clock += ms * rate * 1000;
                }
            }
            Step::Ask(broker) => self.sent[*broker].push(self.now(*broker)),
            Step::Arrive(broker) => {
                if !self.sent[*broker].is_empty()
                    && let Some(length) =
                        self.granter.grant(NodeId(*broker as u64), 1, self.wanted[*broker], self.now(2))
                {
                    let sent = self.sent[*broker].remove(0);
                    self.granted[*broker].push((valid_until(sent, length), self.log.len()));
                }
            }
            Step::Deliver(broker) => {
                if let Some(grant) = self.granted[*broker].pop() {
                    self.waiting[*broker].push(grant);
                }
            }
            Step::Apply(broker) => self.applied[*broker] = self.log.len(),
            Step::Check => {
                let owner = self.log[self.log.len() - 1];
                if self.granter.is_expired(NodeId(owner as u64), self.now(2)) {
                    self.log.push(1 - owner);
                }
            }
            Step::Want(broker, seconds) => self.wanted[*broker] = Duration::from_secs(*seconds),
            Step::Adjust => {
                if std::mem::take(&mut self.is_proposed) {
                    self.granter.limit_committed(self.term, self.limit);
                } else if let Some((_, limit)) = self.granter.next_limit(self.limit, self.now(2)) {
                    (self.limit, self.is_proposed) = (limit, true);
                }
            }
            Step::Elect => self.elect(),
        }
        for broker in 0..2 {
            let applied = self.applied[broker];
            for (until, index) in std::mem::take(&mut self.waiting[broker]) {
                if index <= applied {
                    self.until[broker] = self.until[broker].max(until);
                } else {
                    self.waiting[broker].push((until, index));
                }
            }
        }
    }

    /// Returns true if the broker has a valid lease and its applied state says that it owns the segment.
    fn believes(&self, broker: usize) -> bool {
        let view = self.applied[broker].checked_sub(1).map(|last| self.log[last]);
        self.now(broker) < self.until[broker] && view == Some(broker)
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]
    #[test]
    #[ignore = "slow"]
    fn only_the_owner_ever_believes_that_it_leads(steps in prop::collection::vec(any_step(), 0..80)) {
        let mut world = World::new();
        for step in &steps {
            world.step(step);
            prop_assert!(!(world.believes(0) && world.believes(1)), "both believe after {step:?}");
            let owner = world.log[world.log.len() - 1];
            prop_assert!(!world.believes(1 - owner), "a non-owner believes that it leads after {step:?}");
        }
    }
}

#[test]
fn the_model_reaches_grants_and_reassignments() {
    let mut world = World::new();
    let pass = |ms| Step::Pass { ms, rates: [1000; 3] };
    for step in [Step::Apply(0), Step::Ask(0), Step::Arrive(0), Step::Deliver(0)] {
        world.step(&step);
    }
    assert!(!world.believes(0) || world.applied[0] == 1);
    world.step(&Step::Apply(0));
    assert!(world.believes(0));
    world.step(&pass(1010));
    world.step(&Step::Check);
    assert_eq!(world.log, [0, 1]);
    for step in [Step::Ask(1), Step::Arrive(1), Step::Deliver(1)] {
        world.step(&step);
    }
    assert!(!world.believes(1), "the grant names an entry that it has not applied");
    world.step(&Step::Apply(1));
    assert!(world.believes(1) && !world.believes(0));
}

#[test]
fn a_grant_waits_for_uncommitted_entries_only_if_they_may_have_reassigned_its_segments() {
    let granter = Granter::default();
    granter.set_term(Some(1), at(0));
    granter.confirm(1, DEFAULT_LEASE_LENGTH);
    let ask = |last_index, ms| {
        let index = granter.required_index(NodeId(7), last_index, at(ms));
        granter.renew(NodeId(7), 70, at(ms)).then_some(index)
    };
    assert_eq!([ask(10, 0), ask(20, 1009)], [Some(10), Some(10)]);
    assert!(granter.is_expired(NodeId(7), at(2019)));
    granter.set_reassigning(&[NodeId(7)].into(), true);
    assert_eq!(ask(20, 2019), None);
    granter.set_reassigning(&[NodeId(7)].into(), false);
    assert_eq!([ask(21, 2019), ask(30, 2100)], [Some(21), Some(21)]);
    // The old process returns between the admission of its successor and the entry that registers it.
    assert!(granter.admit(NodeId(7), 71, at(9000)));
    assert_eq!([ask(40, 9000), ask(41, 9100)], [Some(40), Some(41)]);
}
