//! One member of a group. Functions return `None` after a failure, and the member then tries again.

use std::rc::Rc;

use bytes::Bytes;
use kafka_protocol::messages::consumer_group_heartbeat_request::TopicPartitions;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, GroupId, HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest, MetadataRequest,
    OffsetCommitRequest, OffsetFetchRequest, SyncGroupRequest,
};
use kafka_protocol::protocol::StrBytes;
use walrus_common::sim::{random, trace};
use walrus_testkit::frames::name;
use walrus_testkit::route::{Route, Target};

use super::{Assignment, Commit, Group, Outcome, Protocol, SESSION_TIMEOUT_MS};
use crate::client::Client;
use crate::environment::Simulated;
use crate::load::{Shared, now, pause};

/// `COORDINATOR_LOAD_IN_PROGRESS`, `COORDINATOR_NOT_AVAILABLE` and `NOT_COORDINATOR`.
const COORDINATOR_ERRORS: [i16; 3] = [14, 15, 16];
const ILLEGAL_GENERATION: i16 = 22;
const UNKNOWN_MEMBER_ID: i16 = 25;
const REBALANCE_IN_PROGRESS: i16 = 27;
const FENCED_MEMBER_EPOCH: i16 = 110;
const STALE_MEMBER_EPOCH: i16 = 113;
/// Longer than the session timeout, so that only the latter evicts a member that has partitions.
const REBALANCE_TIMEOUT_MS: i32 = SESSION_TIMEOUT_MS as i32 + 500;
/// The epoch of a member that must join. No classic generation has it either.
const JOIN_EPOCH: i32 = 0;
const LEAVE_EPOCH: i32 = -1;
/// A member quits after one in this many heartbeats.
const QUITS_ONE_IN: u64 = 25;

struct Member {
    group: Rc<Group>,
    shared: Rc<Shared>,
    index: usize,
    coordinator: Route<Simulated>,
    /// Empty until the member has an id.
    id: StrBytes,
    /// The member epoch, or the generation.
    epoch: i32,
    owned: Assignment,
    /// The last heartbeat has succeeded, so the next may leave out what has not changed.
    is_known: bool,
    /// The topics with their ids, by which KIP-848 names them.
    topics: Vec<MetadataResponseTopic>,
}

/// Runs a member until the group is finished.
pub(super) async fn run(group: Rc<Group>, shared: Rc<Shared>, index: usize) {
    let coordinator = Route::new(Simulated::new(&shared), Target::GroupCoordinator(group_id(&group).0));
    let (id, owned, is_known, topics) = Default::default();
    let mut member = Member { group, shared, index, coordinator, id, epoch: JOIN_EPOCH, owned, is_known, topics };
    while !member.group.is_done.get() {
        let polled = match member.group.protocol {
            Protocol::Classic if member.epoch == JOIN_EPOCH => member.rebalance().await,
            Protocol::Classic => member.classic_heartbeat().await,
            Protocol::Consumer => member.consumer_heartbeat().await,
        };
        if polled.is_some() {
            member.consume().await;
            if random::next().is_multiple_of(QUITS_ONE_IN) && !member.shared.stop.get() {
                member.quit().await;
            }
        }
        pause(50, 250).await;
    }
}

fn group_id(group: &Group) -> GroupId {
    StrBytes::from_string(format!("{:?}", group.protocol)).into()
}

impl Member {
    /// Reacts to an error code as a Kafka consumer does. Returns `None` unless it is 0.
    fn check(&mut self, api: &str, code: i16) -> Option<()> {
        match code {
            0 => return Some(()),
            UNKNOWN_MEMBER_ID if self.group.protocol == Protocol::Classic => self.start_over(),
            ILLEGAL_GENERATION | UNKNOWN_MEMBER_ID | REBALANCE_IN_PROGRESS | FENCED_MEMBER_EPOCH => self.revoke_all(),
            STALE_MEMBER_EPOCH => {}
            _ if COORDINATOR_ERRORS.contains(&code) => self.coordinator.reroute(),
            _ => self.group.report(&format!("{api} failed with the error {code}")),
        }
        trace::note("clients", format!("{:?} member {}: {api}: error {code}", self.group.protocol, self.index));
        None
    }

    /// Gives up all partitions, and joins again with the same id.
    fn revoke_all(&mut self) {
        self.group.owners.borrow_mut()[self.index] = None;
        self.owned.clear();
        self.epoch = JOIN_EPOCH;
        self.is_known = false;
    }

    /// Becomes a new member.
    fn start_over(&mut self) {
        self.revoke_all();
        self.id = StrBytes::default();
    }

    /// Leaves the group, or sometimes vanishes like a process that is killed.
    async fn quit(&mut self) {
        let id = self.id.clone();
        self.start_over();
        if random::next().is_multiple_of(4) {
            self.coordinator.reroute();
        } else if self.group.protocol == Protocol::Classic {
            let request = LeaveGroupRequest::default().with_group_id(group_id(&self.group)).with_member_id(id);
            self.coordinator.send(&request, 2).await;
        } else {
            let request =
                ConsumerGroupHeartbeatRequest::default().with_group_id(group_id(&self.group)).with_member_id(id);
            self.coordinator.send(&request.with_member_epoch(LEAVE_EPOCH), 1).await;
        }
    }

    /// Joins a classic group, and computes the assignment if this member leads it.
    async fn rebalance(&mut self) -> Option<()> {
        let join = JoinGroupRequest::default()
            .with_group_id(group_id(&self.group))
            .with_session_timeout_ms(SESSION_TIMEOUT_MS as i32)
            .with_rebalance_timeout_ms(REBALANCE_TIMEOUT_MS)
            .with_member_id(self.id.clone())
            .with_protocol_type("simulation".into())
            .with_protocols(vec![JoinGroupRequestProtocol::default().with_name("round-robin".into())]);
        let Some(joined) = self.coordinator.send(&join, 3).await else {
            // The request may still arrive. The coordinator would take it for this member's consent to a later
            // rebalance, and give away partitions that the member still consumes.
            self.start_over();
            return None;
        };
        self.check("JoinGroup", joined.error_code)?;
        self.id = joined.member_id;
        let assignments = joined.members.iter().enumerate().map(|(first, member)| {
            // One byte for each partition says whether the member owns it.
            let owns = |at: usize| u8::from(at % joined.members.len() == first);
            let partitions: Bytes = (0..self.group.partitions.len()).map(owns).collect();
            SyncGroupRequestAssignment::default().with_member_id(member.member_id.clone()).with_assignment(partitions)
        });
        let sync = SyncGroupRequest::default()
            .with_group_id(group_id(&self.group))
            .with_generation_id(joined.generation_id)
            .with_member_id(self.id.clone())
            .with_assignments(assignments.collect());
        let sent_at = now();
        let synced = self.coordinator.send(&sync, 3).await?;
        self.check("SyncGroup", synced.error_code)?;
        self.epoch = joined.generation_id;
        self.owned = (0..).zip(synced.assignment).filter(|(_, owns)| *owns == 1).map(|(at, _)| at).collect();
        self.group.confirm(self.index, &self.owned, sent_at);
        Some(())
    }

    async fn classic_heartbeat(&mut self) -> Option<()> {
        let request = HeartbeatRequest::default()
            .with_group_id(group_id(&self.group))
            .with_generation_id(self.epoch)
            .with_member_id(self.id.clone());
        let sent_at = now();
        let response = self.coordinator.send(&request, 3).await?;
        self.check("Heartbeat", response.error_code)?;
        self.group.confirm(self.index, &self.owned, sent_at);
        Some(())
    }

    async fn consumer_heartbeat(&mut self) -> Option<()> {
        if self.topics.is_empty() {
            self.topics = self.look_up_topics().await?;
        }
        if self.id.is_empty() {
            self.id = StrBytes::from_string(format!("member-{:x}", random::next()));
        }
        let owned = self.topics.iter().map(|topic| {
            let partitions = self.owned.iter().map(|at| &self.group.partitions[usize::from(*at)]);
            let indexes = partitions.filter(|(name, _)| is_named(topic, name)).map(|(_, index)| *index);
            TopicPartitions::default().with_topic_id(topic.topic_id).with_partitions(indexes.collect())
        });
        let mut request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group_id(&self.group))
            .with_member_id(self.id.clone())
            .with_member_epoch(self.epoch)
            .with_topic_partitions(Some(owned.filter(|topic| !topic.partitions.is_empty()).collect()));
        if !std::mem::take(&mut self.is_known) {
            request.rebalance_timeout_ms = REBALANCE_TIMEOUT_MS;
            request.subscribed_topic_names = self.topics.iter().map(|topic| topic.name.clone()).collect();
        }
        let sent_at = now();
        let response = self.coordinator.send(&request, 1).await?;
        self.check("ConsumerGroupHeartbeat", response.error_code)?;
        self.is_known = true;
        self.epoch = response.member_epoch;
        if let Some(assignment) = response.assignment {
            let is_assigned = |at: &u8| {
                let (name, index) = &self.group.partitions[usize::from(*at)];
                let id = self.topics.iter().find(|topic| is_named(topic, name)).map(|topic| topic.topic_id);
                assignment.topic_partitions.iter().any(|it| Some(it.topic_id) == id && it.partitions.contains(index))
            };
            self.owned = (0..self.group.partitions.len() as u8).filter(is_assigned).collect();
        }
        self.group.confirm(self.index, &self.owned, sent_at);
        Some(())
    }

    async fn look_up_topics(&self) -> Option<Vec<MetadataResponseTopic>> {
        let mut client = Client::connect(self.shared.any_node()).await.ok()?;
        let mut topics = client.request(&MetadataRequest::default().with_topics(None), 12).await.ok()?.topics;
        topics.retain(|topic| self.group.partitions.iter().any(|(name, _)| is_named(topic, name)));
        // The node may not have applied the creation of the last topic yet.
        (topics.len() == self.shared.topics.len()).then_some(topics)
    }

    /// Commits an offset for one of the member's partitions, and sometimes reads its offset first.
    async fn consume(&mut self) -> Option<()> {
        let partition = *self.owned.iter().nth(random::next() as usize % self.owned.len().max(1))?;
        let (topic, index) = self.group.partitions[usize::from(partition)].clone();
        if random::next().is_multiple_of(2) {
            let wanted = OffsetFetchRequestTopic::default().with_name(name(&topic)).with_partition_indexes(vec![index]);
            let request =
                OffsetFetchRequest::default().with_group_id(group_id(&self.group)).with_topics(Some(vec![wanted]));
            let sent_at = now();
            let response = self.coordinator.send(&request, 7).await?;
            self.check("OffsetFetch", response.error_code)?;
            let found = &response.topics[0].partitions[0];
            self.check("OffsetFetch", found.error_code)?;
            self.group.check_offset(partition, found.committed_offset, sent_at);
        }
        let offset = self.group.commits.borrow().len();
        self.group.commits.borrow_mut().push(Commit { partition, sent_at: now(), outcome: Outcome::Unknown });
        let committed =
            OffsetCommitRequestPartition::default().with_partition_index(index).with_committed_offset(offset as i64);
        let request = OffsetCommitRequest::default()
            .with_group_id(group_id(&self.group))
            .with_generation_id_or_member_epoch(self.epoch)
            .with_member_id(self.id.clone())
            .with_topics(vec![
                OffsetCommitRequestTopic::default().with_name(name(&topic)).with_partitions(vec![committed]),
            ]);
        let code = self.coordinator.send(&request, 9).await?.topics[0].partitions[0].error_code;
        self.group.commits.borrow_mut()[offset].outcome = match code {
            0 => Outcome::AckedAt(now()),
            ILLEGAL_GENERATION | UNKNOWN_MEMBER_ID | STALE_MEMBER_EPOCH => Outcome::Fenced,
            _ => Outcome::Unknown,
        };
        self.check("OffsetCommit", code)
    }
}

fn is_named(topic: &MetadataResponseTopic, name: &str) -> bool {
    topic.name.as_ref().is_some_and(|known| known.as_str() == name)
}
