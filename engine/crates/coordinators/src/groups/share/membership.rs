//! The members of a share group. Locks keep two members from getting the same record, so partitions never have to be
//! revoked. Assignments are not stored either, but computed from the members and the share partitions.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use walrus_common::types::PartitionId;
use walrus_context::budget::{Budget, Reservation};
use walrus_metadata::state::State as Metadata;

use super::settings::{Key, Start};
use super::{ShareEvent, ShareGroup, Step, TOPIC_BYTES, Token};
use crate::groups::{GroupError, HeartbeatReply, JOIN_EPOCH, MEMBER_BYTES, PartitionRef, check_capacity};

/// Each subscriber of a topic gets all its partitions, as long as subscribers times partitions does not exceed this.
/// Beyond that they are spread over the subscribers, because a fetch takes time for each partition of its member.
const PAIRS_MAX: usize = 4096;
/// Maximum length of [`Member::fences`].
const FENCES_MAX: usize = 8;

/// What the log stores about a member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShareMember {
    pub client_id: String,
    pub address: Option<IpAddr>,
    pub rack_id: Option<String>,
    /// The user who is charged for the member.
    pub owner: Option<String>,
    pub topics: BTreeSet<String>,
    /// The member is a connection of the text protocol. It chooses its own partitions, so it is left out when the
    /// partitions are spread over the other members.
    pub is_text: bool,
}

impl ShareMember {
    fn bytes(&self, id: &str) -> usize {
        let names = id.len() + self.client_id.len() + self.rack_id.as_ref().map_or(0, String::len);
        MEMBER_BYTES + names + TOPIC_BYTES * self.topics.len()
    }
}

/// A `ShareGroupHeartbeat` request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShareHeartbeat {
    pub group: String,
    pub member_id: String,
    /// The member's epoch, 0 to join, or −1 to leave.
    pub epoch: i32,
    /// `None` if the subscription has not changed.
    pub member: Option<ShareMember>,
}

/// The subscribed partitions that are not assigned yet, because the group has no start offset for them.
#[derive(Debug, PartialEq, Eq)]
pub struct Unstarted {
    /// Those that are read from their beginning.
    pub from_beginning: Vec<PartitionId>,
    /// Those whose leaders must be asked for the offset that `start` stands for.
    pub others: Vec<PartitionId>,
    pub start: Start,
    pub reads_committed: bool,
}

impl Unstarted {
    pub fn is_empty(&self) -> bool {
        self.from_beginning.is_empty() && self.others.is_empty()
    }
}

pub(super) struct Member {
    stored: ShareMember,
    /// The time of the last heartbeat, or `None` once the member's user has been deleted.
    heard: Option<Instant>,
    /// One fence for each of the latest share sessions that have closed or returned locks. A request of that session
    /// with a lower number than its fence is outdated.
    fences: Vec<Token>,
    memory: Reservation,
}

impl Member {
    pub(super) fn stored(&self) -> &ShareMember {
        &self.stored
    }
}

impl ShareGroup {
    pub(crate) fn member_count(&self) -> usize {
        self.members.len()
    }

    pub(super) fn has_subscriber(&self, topic: &str) -> bool {
        self.members.values().any(|member| member.stored.topics.contains(topic))
    }

    pub(super) fn set_member(&mut self, id: String, stored: ShareMember, budget: &Arc<Budget>, now: Instant) {
        // Keep the time of an existing member's last heartbeat. A checkpoint repeats this event, which would otherwise
        // renew the session of a dead member.
        let (heard, fences) = self.members.remove(&id).map_or((Some(now), Vec::new()), |it| (it.heard, it.fences));
        let memory = budget.share(stored.owner.as_deref()).force_reserve_item(stored.bytes(&id));
        self.members.insert(id, Member { stored, heard, fences, memory });
    }

    /// Ends the sessions of these users' members.
    pub(crate) fn expire_users(&mut self, users: &BTreeSet<String>) {
        for member in self.members.values_mut() {
            if member.stored.owner.as_ref().is_some_and(|user| users.contains(user)) {
                member.heard = None;
            }
        }
    }

    pub(super) fn renew_session(&mut self, id: &str, now: Instant) {
        if let Some(member) = self.members.get_mut(id) {
            member.heard = Some(now);
        }
    }

    /// Returns false for a step that arrives after its node has given up on it. It would take locks for no client,
    /// and could release a record that its member has acquired again.
    pub(super) fn admit_step(&mut self, step: &Step) -> bool {
        let Some(Member { fences, .. }) = self.members.get_mut(&step.member) else { return true };
        let Token { session, request } = step.token;
        if fences.iter().any(|fence| fence.session == session && request < fence.request) {
            // Admit an outdated step if it neither acquires nor acknowledges. Such a step only returns or skips
            // offsets. It runs concurrently with the session's later steps, and is harmless in any order.
            return step.partitions.iter().all(|(_, asked)| !asked.acquires && asked.acks.is_empty());
        }
        if step.closes || !step.returned.is_empty() {
            fences.retain(|fence| fence.session != session);
            fences.truncate(FENCES_MAX - 1);
            fences.insert(0, step.token);
        }
        true
    }

    /// Returns the events that remove the members whose sessions have ended. Their locks stay.
    pub(super) fn evictions(&self, now: Instant) -> Vec<ShareEvent> {
        let has_expired = |member: &Member| member.heard.is_none_or(|at| at + self.settings.session_timeout <= now);
        let expired = self.members.iter().filter(|(_, member)| has_expired(member));
        expired.map(|(id, _)| ShareEvent::Member(id.clone(), None)).collect()
    }

    /// Returns the events that record what a heartbeat says. `newest` is the highest partition id in the cluster.
    pub(super) fn admit(
        &self,
        request: &ShareHeartbeat,
        newest: PartitionId,
        budget: &Arc<Budget>,
    ) -> Result<Vec<ShareEvent>, GroupError> {
        let id = &request.member_id;
        let known = self.members.get(id);
        if known.is_none() && request.epoch != JOIN_EPOCH {
            return Err(GroupError::UnknownMember);
        }
        if request.epoch > self.epoch {
            return Err(GroupError::FencedMemberEpoch);
        }
        if request.epoch < JOIN_EPOCH {
            return Ok(vec![ShareEvent::Member(id.clone(), None)]);
        }
        let Some(mut member) = request.member.clone() else { return Ok(Vec::new()) };
        member.rack_id = member.rack_id.or_else(|| known?.stored.rack_id.clone());
        if known.is_some_and(|known| known.stored == member) {
            return Ok(Vec::new());
        }
        let held = self.members.values().map(|it| it.memory.amount()).sum();
        let growth = member.bytes(id).saturating_sub(known.map_or(0, |known| known.memory.amount()));
        check_capacity(&budget.share(member.owner.as_deref()), held, growth)?;
        let new_topics = member.topics.iter().filter(|topic| !self.topics.contains_key(*topic));
        let mut events: Vec<_> = new_topics.map(|topic| ShareEvent::Topic(topic.clone(), Some(newest))).collect();
        if member.is_text && self.epoch == 0 {
            // Like `GET`, the first `TAKE` returns the oldest record, unless the group was configured otherwise.
            let mut settings = self.stored_settings.clone();
            settings.values.entry(Key::START.name.to_owned()).or_insert_with(|| "earliest".to_owned());
            events.push(ShareEvent::Settings(settings));
        }
        events.push(ShareEvent::Member(id.clone(), Some(member)));
        Ok(events)
    }

    /// Answers a heartbeat that has been admitted.
    pub(super) fn respond(&self, request: &ShareHeartbeat, metadata: &Metadata) -> (HeartbeatReply, Unstarted) {
        let settings = &self.settings;
        let mut unstarted = Unstarted {
            from_beginning: Vec::new(),
            others: Vec::new(),
            start: settings.start,
            reads_committed: settings.reads_committed,
        };
        let mut reply =
            HeartbeatReply { epoch: request.epoch, interval: settings.heartbeat_interval, assignment: None };
        let Some(member) = self.members.get(&request.member_id) else { return (reply, unstarted) };
        for topic in &member.stored.topics {
            for info in metadata.partitions_of(topic).filter(|info| !self.is_assignable(topic, info.id)) {
                if settings.start == Start::Earliest || self.topics.get(topic).is_none_or(|newest| info.id > *newest) {
                    unstarted.from_beginning.push(info.id);
                } else {
                    unstarted.others.push(info.id);
                }
            }
        }
        reply.epoch = self.epoch;
        reply.interval = self.heartbeat_interval(&member.stored, metadata);
        // Send the assignment if the epoch has changed or the request has a subscription. A client repeats its
        // subscription after an error, when it may have missed a response.
        if request.epoch != self.epoch || request.member.is_some() {
            reply.assignment = Some(self.assignment(&request.member_id, metadata));
        }
        (reply, unstarted)
    }

    fn is_assignable(&self, topic: &str, id: PartitionId) -> bool {
        self.partitions.contains_key(&id) || self.starts_at_fetch(topic, id)
    }

    /// Returns the partitions of an existing member.
    pub(super) fn assignment(&self, id: &str, metadata: &Metadata) -> BTreeSet<PartitionRef> {
        let is_wide = self.settings.has_extensions;
        let mut assigned = BTreeSet::new();
        for name in &self.members[id].stored.topics {
            let Some(topic) = metadata.topics.get(name) else { continue };
            let subscribers =
                self.members.iter().filter(|(_, it)| !it.stored.is_text && it.stored.topics.contains(name));
            let indexes = match subscribers.clone().position(|(other, _)| other == id) {
                Some(rank) => deal(topic.partitions.len(), subscribers.count(), rank, is_wide),
                None => deal(topic.partitions.len(), 1, 0, is_wide),
            };
            let started = indexes.filter(|index| self.is_assignable(name, topic.partitions[*index]));
            assigned.extend(started.map(|index| (topic.id, index as u32)));
        }
        assigned
    }
}

/// Returns the indexes of the partitions that go to the member at `rank`. Each member gets a partition, and each
/// partition a member. If the assignment `is_wide`, it gets at least two, if there are two.
pub(super) fn deal(partitions: usize, members: usize, rank: usize, is_wide: bool) -> impl Iterator<Item = usize> {
    let wanted = if is_wide { PAIRS_MAX.max(2 * partitions) } else { partitions };
    let pairs = wanted.max(members).min(partitions * members);
    (rank..pairs).step_by(members).map(move |pair| pair * partitions / pairs)
}
