//! Writes of one read for topics that different nodes lead.
//!
//! What this node leads is appended, the rest is sent to the leaders, one message a node, and everything is waited for
//! before the connection goes on: so nothing newer of a topic is sent anywhere before everything older is settled.
//! Records that a node rejects because it no longer leads are sent to the next leader. What a lost leader did not
//! answer is never sent again: it may have been stored.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use walrus_common::types::Offset;
use walrus_metadata::state::SegmentAt;
use walrus_store::SplitPolicy;

use super::forward::ForwardError;
use super::forward::messages::{Remainder, Written, put_group};
use super::{Broker, POOL_PATIENCE, TRY_AGAIN, forward, topics};
use crate::error::BrokerError;
use crate::log::append::{Accepted, Blocked, try_append};
use crate::log::partition::{Partition, Route};

/// The writes, topic by topic.
pub struct AppendRouter<'a> {
    groups: Vec<Group<'a>>,
    deadline: Instant,
}

/// The records of one topic.
struct Group<'a> {
    topic: Result<Arc<Partition>, String>,
    take: SplitPolicy,
    /// Not settled yet.
    rest: &'a [&'a [u8]],
    /// Who led the topic, and which segment, when that was last tried. Whatever differs from it is worth
    /// another try, also if it came while the answer was on its way.
    tried: Option<(Route, SegmentAt)>,
    parts: Vec<Part>,
}

/// Records that were appended here, or settled elsewhere.
pub enum Part {
    /// This node has appended them; they may not be committed yet.
    Here(Arc<Partition>, Accepted),
    /// Another node has answered for them, or they were refused.
    Elsewhere {
        /// Offset of the first of them.
        first_offset: Offset,
        /// How many they are.
        count: u32,
        /// How many are stored, from the front.
        stored: u32,
        /// Why the others are not.
        rejection: Option<BrokerError>,
    },
}

/// What a group can do next.
enum Step {
    Done,
    Wait,
    Send(u64),
}

impl<'a> AppendRouter<'a> {
    /// Nothing yet. What has found no leader within `limit` is refused.
    pub fn new(limit: Duration) -> Self {
        AppendRouter { groups: Vec::new(), deadline: Instant::now() + limit }
    }

    /// Adds the records of one topic, or of a name that nobody registered.
    pub fn add(&mut self, topic: Result<Arc<Partition>, String>, records: &'a [&'a [u8]]) {
        self.groups.push(Group { topic, take: SplitPolicy::UpToLimit, rest: records, tried: None, parts: Vec::new() });
    }

    /// Adds records that are stored together or not at all.
    pub fn add_whole(&mut self, topic: &Arc<Partition>, records: &'a [&'a [u8]]) {
        let topic = Ok(Arc::clone(topic));
        self.groups.push(Group { topic, take: SplitPolicy::AllOrNone, rest: records, tried: None, parts: Vec::new() });
    }

    /// Stores everything, here and elsewhere; what is stored here may not be committed yet.
    pub async fn store(&mut self, broker: &Arc<Broker>) {
        loop {
            let mut by_node: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
            let mut waiting = false;
            for (index, group) in self.groups.iter_mut().enumerate() {
                match group.step(broker).await {
                    Step::Done => {}
                    Step::Wait => waiting = true,
                    Step::Send(node_id) => by_node.entry(node_id).or_default().push(index),
                }
            }
            if by_node.is_empty() && !waiting {
                return;
            }
            let moved = self.send(broker, by_node).await;
            if !waiting && !moved {
                continue;
            }
            if Instant::now() >= self.deadline || broker.log.lease.is_isolated() {
                self.groups.iter_mut().for_each(|group| group.refuse(BrokerError::no_leader_for_append()));
                return;
            }
            self.wait_for_change().await;
        }
    }

    /// Sends each node what it leads; true if something came back that another node must take.
    async fn send(&mut self, broker: &Arc<Broker>, by_node: BTreeMap<u64, Vec<usize>>) -> bool {
        let mut tasks = JoinSet::new();
        let mut unanswered: Vec<usize> = by_node.values().flatten().copied().collect();
        for (node_id, indices) in by_node {
            let mut message = Vec::new();
            for index in &indices {
                let group = &self.groups[*index];
                if let Ok(topic) = &group.topic {
                    put_group(&mut message, &topic.name, topic.last_at(), group.take, group.rest);
                }
            }
            // All are led by that node, so one of them tells.
            let topic = indices.first().and_then(|index| self.groups[*index].topic.clone().ok());
            let broker = Arc::clone(broker);
            tasks.spawn(async move {
                let deposed = async {
                    match topic {
                        Some(topic) => forward::deposed(&topic, node_id).await,
                        None => std::future::pending().await,
                    }
                };
                let outcome = tokio::select! {
                    outcome = broker.forwards.write(node_id, &message) => outcome,
                    () = deposed => Err(ForwardError::Unknown),
                };
                (indices, outcome)
            });
        }
        let mut moved = false;
        while let Some(done) = tasks.join_next().await {
            let Ok((indices, outcome)) = done else { continue };
            unanswered.retain(|index| !indices.contains(index));
            moved |= self.note(&indices, outcome);
        }
        // A task that panicked may have sent its groups.
        for index in unanswered {
            self.groups[index].refuse(BrokerError::append_outcome_unknown());
        }
        moved
    }

    fn note(&mut self, indices: &[usize], outcome: Result<Vec<Written>, ForwardError>) -> bool {
        match outcome {
            Err(ForwardError::NotSent) => return true,
            Ok(all) if all.len() == indices.len() => {
                let groups = indices.iter().zip(all);
                return groups.fold(false, |moved, (index, written)| self.groups[*index].note(written) || moved);
            }
            Ok(_) | Err(ForwardError::Unknown) => {
                for index in indices {
                    self.groups[*index].refuse(BrokerError::append_outcome_unknown());
                }
            }
        }
        false
    }

    /// Until the chain of one of the unsettled topics is another one than when it was tried. Not for
    /// long: a lease may run again, or a node be reached again, without any change.
    async fn wait_for_change(&self) {
        let mut unsettled = self.groups.iter().filter(|group| !group.rest.is_empty());
        let tried = unsettled.find_map(|group| Some((group.topic.as_ref().ok()?, group.tried?)));
        let Some((topic, seen)) = tried else { return tokio::time::sleep(TRY_AGAIN).await };
        // Either way there is something to try.
        let _ = tokio::time::timeout(TRY_AGAIN, topic.changed_since(seen)).await;
    }

    /// What became of the records, group by group.
    pub fn into_parts(self) -> impl Iterator<Item = Part> {
        self.groups.into_iter().flat_map(|group| group.parts)
    }

    /// Records that this node has taken itself.
    pub fn stored_here(&self) -> u64 {
        let parts = self.groups.iter().flat_map(|group| &group.parts);
        parts.map(|part| if let Part::Here(_, accepted) = part { accepted.count } else { 0 }).sum()
    }
}

impl Group<'_> {
    /// Appends what this node leads.
    async fn step(&mut self, broker: &Arc<Broker>) -> Step {
        while !self.rest.is_empty() {
            let Ok(topic) = self.topic.clone() else {
                self.look_up(broker).await;
                continue;
            };
            self.tried = Some(topic.route_and_last());
            match try_append(&broker.log, &topic, self.rest, self.take) {
                Ok(accepted) => {
                    self.rest = &self.rest[accepted.count as usize..];
                    self.parts.push(Part::Here(topic, accepted));
                }
                Err(Blocked::Pool) => {
                    // Without space, too: another node may lead by now.
                    let _ = tokio::time::timeout(POOL_PATIENCE, broker.log.store.pool_available()).await;
                }
                Err(Blocked::RollingOver | Blocked::OtherSegment | Blocked::NoLease | Blocked::UnknownProducers) => {
                    return Step::Wait;
                }
                Err(Blocked::Elsewhere(node_id)) => return Step::Send(node_id),
                Err(Blocked::Deleted) => self.topic = Err(topic.name.to_string()),
                Err(Blocked::Refused(rejection)) => self.refuse(rejection),
            }
        }
        Step::Done
    }

    async fn look_up(&mut self, broker: &Arc<Broker>) {
        let Err(name) = &self.topic else { return };
        match topics::find_or_create(broker, name).await {
            Ok(()) => {
                if let Some(topic) = broker.log.partitions.get(name) {
                    self.topic = Ok(topic);
                }
            }
            Err(rejection) => self.refuse(rejection),
        }
    }

    /// Everything that is not settled is refused.
    fn refuse(&mut self, rejection: BrokerError) {
        let count = std::mem::take(&mut self.rest).len() as u32;
        if count > 0 {
            self.parts.push(Part::Elsewhere {
                first_offset: Offset::default(),
                count,
                stored: 0,
                rejection: Some(rejection),
            });
        }
    }

    /// Takes a leader's answer; true if some records have to go elsewhere.
    fn note(&mut self, written: Written) -> bool {
        let Written { first_offset, stored, rest } = written;
        let stored = stored.min(self.rest.len() as u32);
        if stored > 0 {
            self.parts.push(Part::Elsewhere { first_offset, count: stored, stored, rejection: None });
            self.rest = &self.rest[stored as usize..];
        }
        match rest {
            Remainder::Nothing => false,
            Remainder::NotLeader => !self.rest.is_empty(),
            Remainder::Refused(rejection) => {
                self.refuse(rejection);
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::partition::AppendState;
    use crate::log::partition::tests::partition_named;

    /// At a rollover the chain is often there before the old leader's answer is.
    #[tokio::test(start_paused = true)]
    async fn a_change_while_the_answer_was_on_its_way_is_not_waited_for_again() {
        let topic = partition_named("t");
        topic.change(|chain| chain.writing = AppendState::Elsewhere(2));
        let records: &[&[u8]] = &[b"record"];
        let mut writes = AppendRouter::new(Duration::from_secs(5));
        writes.add(Ok(Arc::clone(&topic)), records);
        writes.groups[0].tried = Some(topic.route_and_last());

        let began = Instant::now();
        writes.wait_for_change().await;
        assert_eq!(began.elapsed(), TRY_AGAIN, "nothing has changed");

        topic.change(|chain| chain.writing = AppendState::Elsewhere(3));
        let began = Instant::now();
        writes.wait_for_change().await;
        assert_eq!(began.elapsed(), Duration::ZERO, "node 3 can be tried at once");
    }
}
