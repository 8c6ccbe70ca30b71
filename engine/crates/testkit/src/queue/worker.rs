//! A worker that accepts, releases and rejects records, outstays its locks, and leaves or vanishes holding some.

use std::collections::BTreeMap;

use super::{Action, Actions, Member, Place, Queue};
use crate::environment::Environment;
use crate::history::Nanos;

const HEARTBEAT_INTERVAL: Nanos = 1_000_000_000;
/// The mean number of requests in the life of a member.
const LIFETIME_REQUESTS: u64 = 80;
/// Every record whose offset is a multiple of this is always released, and so reaches the delivery limit.
const POISON_EVERY: u64 = 13;

/// Runs one member, from joining the group until it leaves or vanishes.
pub(super) async fn run<E: Environment>(queue: &Queue<E>) {
    let environment = &queue.environment;
    let mut member = Member::new(queue);
    let mut coordinator = queue.coordinator();
    let mut heartbeat_at = 0;
    // The records in hand, and when the work on each is done.
    let mut held = BTreeMap::new();
    while queue.is_open() {
        // The pause also gives each request of the member a time of its own, by which its answer is recorded.
        environment.pause(5, 25).await;
        if !environment.is_stopped() && environment.one_in(LIFETIME_REQUESTS) {
            if environment.one_in(2) {
                member.leave(take_done(environment, &mut held)).await;
            }
            return;
        }
        if environment.now() >= heartbeat_at {
            heartbeat_at = environment.now() + HEARTBEAT_INTERVAL;
            if member.heartbeat().await.is_some() {
                queue.read_start_offsets(&mut coordinator).await;
            } else {
                heartbeat_at = environment.now() + HEARTBEAT_INTERVAL / 5;
            }
        }
        let partition = environment.below(queue.partitions.len() as u64) as usize;
        let Some(node) = member.leader(partition).await else { continue };
        let actions = if member.has_session(node) { take_done(environment, &mut held) } else { Actions::new() };
        if !actions.is_empty() && environment.one_in(4) {
            member.acknowledge(node, &actions).await;
            continue;
        }
        let max_records = environment.one_of(&[1, 5, 100, 100]);
        // With the small limit, the node has to return records that it has locked.
        let max_bytes = if environment.one_in(5) { 500 } else { 1 << 20 };
        for delivery in member.fetch(node, max_records, max_bytes, &actions).await {
            let lock_duration = queue.history().lock_duration.as_nanos() as Nanos;
            let work_time = if environment.one_in(10) { environment.below(lock_duration * 3 / 2) } else { 0 };
            held.insert(delivery.place, delivery.completed_at + work_time);
        }
    }
}

/// Removes the records whose work is done, and decides on each.
fn take_done(environment: &impl Environment, held: &mut BTreeMap<Place, Nanos>) -> Actions {
    let is_draining = environment.is_stopped();
    let decide = |place: Place| match environment.below(10) {
        _ if is_draining => Action::Accept,
        _ if place.offset.is_multiple_of(POISON_EVERY) => Action::Release,
        0 => Action::Release,
        1 | 2 => Action::Reject,
        _ => Action::Accept,
    };
    let done = held.extract_if(.., |_, done_at| is_draining || *done_at <= environment.now());
    done.map(|(place, _)| (place, decide(place))).collect()
}
