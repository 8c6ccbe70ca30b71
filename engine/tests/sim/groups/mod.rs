//! A consumer group whose members come and go, commit offsets and read them back. It uses either protocol.
//!
//! | Check | When |
//! |---|---|
//! | No partition has two owners whose sessions are both certain to be alive | After each heartbeat |
//! | An offset is that of the last acknowledged commit, or of one that may have followed it | After each `OffsetFetch` |
//! | A member gets no error that would be fatal for a Kafka consumer | After each request |
//! | Every member is in the group, and every partition has an owner that can commit | After the faults |

mod member;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use walrus_common::types::split_partition;
use walrus_testkit::history::Nanos;

use crate::load::{Shared, now};

const MEMBERS: usize = 3;
/// The session timeout in both protocols. Many faults last longer.
pub const SESSION_TIMEOUT_MS: u64 = 2000;
/// How long after a member has sent a successful heartbeat its session is certain to be alive, despite clock drift.
const SESSION_MIN: Nanos = SESSION_TIMEOUT_MS * 970_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Classic,
    Consumer,
}

/// Indexes into [`Group::partitions`].
type Assignment = BTreeSet<u8>;

/// What the members of one group have observed.
pub struct Group {
    protocol: Protocol,
    /// The topic and index of all partitions.
    partitions: Vec<(String, i32)>,
    /// For each member in the group: its partitions, and when it sent the request that last confirmed them.
    owners: RefCell<[Option<(Assignment, Nanos)>; MEMBERS]>,
    /// Each commit stores its own index as the offset, and is sent only once.
    commits: RefCell<Vec<Commit>>,
    violations: RefCell<Vec<String>>,
    /// The reads of an offset that a later commit had advanced, each with the position of its topic in the run.
    setbacks: RefCell<Vec<(usize, String)>>,
    /// Tells the members to exit.
    is_done: Cell<bool>,
}

struct Commit {
    partition: u8,
    sent_at: Nanos,
    outcome: Outcome,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Unknown,
    AckedAt(Nanos),
    /// The member was no longer in the group, or its epoch was stale.
    Fenced,
}

impl Commit {
    fn was_acked_before(&self, time: Nanos) -> bool {
        matches!(self.outcome, Outcome::AckedAt(at) if at < time)
    }
}

impl Group {
    /// Creates a group that subscribes to all topics of the run.
    pub fn new(protocol: Protocol, shared: &Shared) -> Self {
        let last_partitions = shared.topics.iter().map(|topic| split_partition(&topic.name));
        let partitions =
            last_partitions.flat_map(|(topic, last)| (0..=last as i32).map(move |index| (topic.to_owned(), index)));
        let (owners, commits, violations, is_done) = Default::default();
        Group {
            protocol,
            partitions: partitions.collect(),
            owners,
            commits,
            violations,
            setbacks: RefCell::default(),
            is_done,
        }
    }

    /// Starts the members. Once the load has stopped they stay in the group, until [`Group::finish`].
    pub fn start(self: &Rc<Self>, shared: &Rc<Shared>) {
        for index in 0..MEMBERS {
            tokio::task::spawn_local(member::run(Rc::clone(self), Rc::clone(shared), index));
        }
    }

    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    pub fn finish(&self) {
        self.is_done.set(true);
    }

    /// Describes why the group has not settled, judging only by requests that were sent at or after `since`.
    pub fn unsettled(&self, since: Nanos) -> Option<String> {
        let owners = self.owners.borrow();
        let commits = self.commits.borrow();
        let current = owners.iter().flatten().filter(|(_, confirmed_at)| *confirmed_at >= since);
        let recent = commits.iter().rev().take_while(|commit| commit.sent_at >= since);
        let is_served = |partition: u8| {
            current.clone().filter(|(owned, _)| owned.contains(&partition)).count() == 1
                && recent.clone().any(|it| it.partition == partition && it.was_acked_before(Nanos::MAX))
        };
        let is_settled = current.clone().count() == MEMBERS && (0..self.partitions.len() as u8).all(is_served);
        (!is_settled).then(|| format!("the members of the {:?} group have {owners:?}", self.protocol))
    }

    /// Returns the violations so far. They count only if clock drift is within bounds, because a deposed coordinator
    /// may otherwise go on answering.
    ///
    /// `may_repeat` says whether a power failure can have taken commits for a topic back.
    pub fn violations(&self, may_repeat: impl Fn(usize) -> bool) -> Vec<String> {
        let setbacks = self.setbacks.borrow().clone().into_iter().filter(|(topic, _)| !may_repeat(*topic));
        setbacks.map(|(_, text)| text).chain(self.violations.borrow().clone()).collect()
    }

    /// Returns the number of acknowledged commits.
    pub fn acked(&self) -> usize {
        self.commits.borrow().iter().filter(|commit| commit.was_acked_before(Nanos::MAX)).count()
    }

    fn report(&self, violation: &str) {
        self.violations.borrow_mut().push(format!(
            "{:?} group, at {} ms: {violation}",
            self.protocol,
            now() / 1_000_000
        ));
    }

    /// Records that the coordinator has confirmed a member's partitions, in answer to a request sent at `sent_at`.
    fn confirm(&self, member: usize, owned: &Assignment, sent_at: Nanos) {
        let mut owners = self.owners.borrow_mut();
        owners[member] = None;
        let is_alive = |confirmed_at: Nanos| now() < confirmed_at + SESSION_MIN;
        let mut others = owners.iter().flatten().filter(|(_, confirmed_at)| is_alive(*confirmed_at));
        if is_alive(sent_at) && others.any(|(theirs, _)| !theirs.is_disjoint(owned)) {
            self.report(&format!("member {member} was given {owned:?} while the others had {owners:?}"));
        }
        owners[member] = Some((owned.clone(), sent_at));
    }

    /// Checks the offset that a request sent at `sent_at` has read. It is -1 if the partition has none.
    fn check_offset(&self, partition: u8, offset: i64, sent_at: Nanos) {
        let commits = self.commits.borrow();
        let covers = |commit: &&Commit| commit.partition == partition;
        let last = commits.iter().filter(covers).rfind(|commit| commit.was_acked_before(sent_at));
        let is_valid = match usize::try_from(offset) {
            Ok(index) => commits.get(index).filter(covers).is_some_and(|found| {
                found.outcome != Outcome::Fenced && last.is_none_or(|last| !found.was_acked_before(last.sent_at))
            }),
            Err(_) => last.is_none(),
        };
        let found = usize::try_from(offset).ok().and_then(|index| commits.get(index)).filter(covers);
        if !is_valid && found.is_some_and(|found| found.outcome != Outcome::Fenced) {
            let topic = self.partitions[1..=usize::from(partition)].iter().filter(|(_, index)| *index == 0).count();
            let text = format!("{:?} group: partition {partition} has returned to the offset {offset}", self.protocol);
            self.setbacks.borrow_mut().push((topic, text));
        } else if !is_valid {
            self.report(&format!("partition {partition} has the offset {offset}, which was fenced or overwritten"));
        }
    }
}
