//! Keeps a record's last delivery apart from all other records of its member. The *last delivery* is the one that
//! reaches `share.delivery.count.limit`, so that the record is dead if it fails.
//!
//! A record that crashes its worker fails everything that the worker holds, from any partition and any node. If one of
//! those were on its last delivery too, a healthy record would be given up.
//!
//! *Invariant:* a member acquires a last delivery only if it holds nothing, and acquires nothing while it holds one.
//! As in Kafka, a group with a limit of two deliveries is exempt.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::partition::{MemberHash, RecordState, Run};

/// How long a member gets no other records, so that it can take a last delivery.
const TURN_DURATION: Duration = Duration::from_secs(1);
/// Time from the start of an unused turn to the next turn. The gap is needed because a member may need new records
/// before it finishes those that it holds, and would stall if it were always denied them.
const TURN_INTERVAL: Duration = Duration::from_secs(5);

/// The numbers of locked runs in all partitions of a group, by member and delivery count.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Holdings(BTreeMap<(MemberHash, u16), usize>);

impl Holdings {
    pub(super) fn add(&mut self, run: &Run) {
        if let RecordState::Locked(member, _) = run.state {
            *self.0.entry((member, run.deliveries)).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, run: &Run) {
        let RecordState::Locked(member, _) = run.state else { return };
        let key = (member, run.deliveries);
        let count = self.0.get_mut(&key).expect("the run was added");
        *count -= 1;
        if *count == 0 {
            self.0.remove(&key);
        }
    }

    /// Returns the number of runs that `member` holds and that have had at least this many deliveries.
    pub(super) fn count(&self, member: MemberHash, deliveries: u16) -> usize {
        self.0.range((member, deliveries)..=(member, u16::MAX)).map(|(_, count)| count).sum()
    }
}

/// Withholds new records from one member at a time, so that it ends up holding none and can take a last delivery. A
/// client that fetches from several nodes always holds some records while there is a backlog. Without turns, last
/// deliveries would wait until the backlog ends, and meanwhile fill their partition's limit of unfinished records.
#[derive(Debug, Default)]
pub(super) struct Turn(Option<(MemberHash, Instant)>);

impl Turn {
    pub(super) fn is_of(&self, member: MemberHash, now: Instant) -> bool {
        self.0.is_some_and(|(owner, since)| owner == member && now < since + TURN_DURATION)
    }

    /// Gives the turn to `member`, unless the last one is too recent and has not been used.
    pub(super) fn offer(&mut self, member: MemberHash, now: Instant) {
        if self.0.is_none_or(|(_, since)| now >= since + TURN_INTERVAL) {
            self.0 = Some((member, now));
        }
    }

    pub(super) fn end(&mut self) {
        self.0 = None;
    }
}
