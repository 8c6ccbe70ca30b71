//! The requests of one member of a share group. Each method makes one attempt, and records it in the history.

use std::collections::BTreeMap;

use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use kafka_protocol::messages::share_acknowledge_request::{self, AcknowledgePartition, AcknowledgeTopic};
use kafka_protocol::messages::share_fetch_request::{AcknowledgementBatch, FetchPartition, FetchTopic, ForgottenTopic};
use kafka_protocol::messages::share_fetch_response::PartitionData;
use kafka_protocol::messages::{
    MetadataRequest, ShareAcknowledgeRequest, ShareFetchRequest, ShareGroupHeartbeatRequest, TopicName,
};
use kafka_protocol::protocol::StrBytes;
use walrus_common::types::split_partition;

use super::{Acknowledgement, Action, Delivery, Outcome, Place, Queue};
use crate::environment::Environment;
use crate::frames::name;
use crate::history::Nanos;
use crate::route::{RETRIABLE_ERRORS, Route, Target};
use crate::transactions::records::{decode_all, write_of};

/// The version of `ShareGroupHeartbeat` and `ShareAcknowledge`.
const VERSION: i16 = 1;
/// The first version of `ShareFetch` that has an acquire mode.
const FETCH_VERSION: i16 = 2;
/// The epoch that closes a share session, or leaves the group.
const FINAL_EPOCH: i32 = -1;
const WAIT_MS: i32 = 100;
/// `UNKNOWN_MEMBER_ID` and `FENCED_MEMBER_EPOCH`, after which a member joins again.
const EVICTED: [i16; 2] = [25, 110];
/// A fetch has reached lost records. The checker finds out whether they may be lost.
const CORRUPT_MESSAGE: i16 = 2;
const UNKNOWN_TOPIC_ID: i16 = 100;
const INVALID_RECORD_STATE: i16 = 121;

/// The acknowledgements of one request.
pub type Actions = BTreeMap<Place, Action>;

/// A member and its share sessions. Dropping it closes their connections.
pub struct Member<'a, E: Environment> {
    queue: &'a Queue<E>,
    id: u64,
    epoch: i32,
    coordinator: Route<E>,
    any_node: Route<E>,
    /// The last known metadata of the subscribed topics.
    topics: Vec<MetadataResponseTopic>,
    has_stale_metadata: bool,
    sessions: BTreeMap<u64, Session<E>>,
}

struct Session<E: Environment> {
    stream: E::Stream,
    /// The epoch of the next request.
    epoch: i32,
    /// An index into the history's sessions.
    number: usize,
}

impl<'a, E: Environment> Member<'a, E> {
    /// Creates a member that joins with its first heartbeat.
    pub fn new(queue: &'a Queue<E>) -> Self {
        Member {
            queue,
            id: queue.environment.random(),
            epoch: 0,
            coordinator: queue.coordinator(),
            any_node: queue.route(Target::AnyNode),
            topics: Vec::new(),
            has_stale_metadata: true,
            sessions: BTreeMap::new(),
        }
    }

    /// Joins the group or stays in it. The assignment is ignored, because a member may fetch any partition.
    pub async fn heartbeat(&mut self) -> Option<()> {
        let request = ShareGroupHeartbeatRequest::default()
            .with_group_id(self.queue.group.clone().into())
            .with_member_id(self.name())
            .with_member_epoch(self.epoch)
            .with_subscribed_topic_names((self.epoch == 0).then(|| self.subscription()));
        let response = self.coordinator.send(&request, VERSION).await?;
        match response.error_code {
            0 => self.epoch = response.member_epoch,
            code if EVICTED.contains(&code) => self.epoch = 0,
            _ => self.coordinator.reroute(),
        }
        self.check("ShareGroupHeartbeat", response.error_code)
    }

    /// Closes the share sessions, the first of them with `actions`, and leaves the group.
    pub async fn leave(mut self, mut actions: Actions) {
        while let Some((node, mut session)) = self.sessions.pop_first() {
            session.epoch = FINAL_EPOCH;
            self.acknowledge_in(node, session, &std::mem::take(&mut actions)).await;
        }
        self.epoch = FINAL_EPOCH;
        self.heartbeat().await;
    }

    /// Returns the leader of a partition. It reads the metadata again only after a failed fetch.
    pub async fn leader(&mut self, partition: usize) -> Option<u64> {
        if self.has_stale_metadata || self.known_leader(partition).is_none() {
            let topic = |name| MetadataRequestTopic::default().with_name(Some(name));
            let topics = self.subscription().into_iter().map(topic).collect();
            let request = MetadataRequest::default().with_topics(Some(topics)).with_allow_auto_topic_creation(false);
            // The node that answered last time may be isolated.
            self.any_node.reroute();
            let response = self.any_node.send(&request, 12).await?;
            self.topics = Some(response.topics).filter(|topics| topics.iter().all(|topic| topic.error_code == 0))?;
            self.has_stale_metadata = false;
        }
        self.known_leader(partition)
    }

    /// Returns true if a request to `node` may have acknowledgements. The one that opens a share session may not.
    pub fn has_session(&self, node: u64) -> bool {
        self.sessions.contains_key(&node)
    }

    /// Acquires records of all partitions that `node` leads. The acknowledgements may be for any partition.
    pub async fn fetch(&mut self, node: u64, max_records: i32, max_bytes: i32, actions: &Actions) -> Vec<Delivery> {
        let request = self.fetch_request(node, actions).with_max_bytes(max_bytes);
        let request = request.with_max_records(max_records).with_batch_size(max_records);
        let deliveries = self.send_fetch(node, request, actions).await;
        self.has_stale_metadata |= deliveries.is_none();
        deliveries.unwrap_or_default()
    }

    /// Sends `ShareAcknowledge` in the share session with `node`. Returns `None` unless all actions are confirmed.
    pub async fn acknowledge(&mut self, node: u64, actions: &Actions) -> Option<()> {
        let session = self.sessions.remove(&node)?;
        self.acknowledge_in(node, session, actions).await
    }

    fn fetch_request(&self, node: u64, actions: &Actions) -> ShareFetchRequest {
        let mut request = ShareFetchRequest::default()
            .with_group_id(Some(self.queue.group.clone().into()))
            .with_member_id(Some(self.name()))
            // Half of the members have a record limit, and the others get whole batches if the extensions are off.
            .with_share_acquire_mode(i8::from(self.id.is_multiple_of(2)))
            .with_max_wait_ms(WAIT_MS)
            .with_min_bytes(1);
        for topic in &self.topics {
            let mut wanted = FetchTopic::default().with_topic_id(topic.topic_id);
            let mut forgotten = ForgottenTopic::default().with_topic_id(topic.topic_id);
            for (partition, index) in self.partitions_of(topic) {
                let is_led = self.known_leader(partition) == Some(node);
                let batches = batches_of(actions, partition);
                if is_led || !batches.is_empty() {
                    let entry = FetchPartition::default().with_partition_index(index);
                    wanted.partitions.push(entry.with_acknowledgement_batches(batches));
                }
                if !is_led && self.has_session(node) {
                    forgotten.partitions.push(index);
                }
            }
            request.topics.extend(Some(wanted).filter(|it| !it.partitions.is_empty()));
            request.forgotten_topics_data.extend(Some(forgotten).filter(|it| !it.partitions.is_empty()));
        }
        request
    }

    async fn send_fetch(&mut self, node: u64, request: ShareFetchRequest, actions: &Actions) -> Option<Vec<Delivery>> {
        let environment = &self.queue.environment;
        let mut session = match self.sessions.remove(&node) {
            Some(session) => session,
            None => self.connect(node).await?,
        };
        let request = request.with_share_session_epoch(session.epoch);
        let sent_at = self.record_sent(actions);
        let response = environment.request(&mut session.stream, &request, FETCH_VERSION).await?;
        self.check("ShareFetch", response.error_code)?;
        let mut deliveries = Vec::new();
        for topic in &response.responses {
            for fetched in &topic.partitions {
                let partition = self.partition(topic.topic_id.as_u128(), fetched.partition_index);
                self.record_outcome(partition, sent_at, fetched.acknowledge_error_code);
                self.has_stale_metadata |= self.check("ShareFetch", fetched.error_code).is_none();
                deliveries.extend(acquired(fetched).map(|(offset, write, count)| Delivery {
                    place: Place { partition, offset },
                    write,
                    count,
                    member: self.id,
                    session: session.number,
                    sent_at,
                    completed_at: environment.now(),
                }));
            }
        }
        self.queue.history().deliveries.extend(&deliveries);
        self.keep(node, session, sent_at);
        Some(deliveries)
    }

    async fn acknowledge_in(&mut self, node: u64, mut session: Session<E>, actions: &Actions) -> Option<()> {
        let request = self.acknowledge_request(actions).with_share_session_epoch(session.epoch);
        let sent_at = self.record_sent(actions);
        let response = self.queue.environment.request(&mut session.stream, &request, VERSION).await?;
        self.check("ShareAcknowledge", response.error_code)?;
        self.keep(node, session, sent_at);
        let mut is_confirmed = true;
        for topic in &response.responses {
            for answer in &topic.partitions {
                let partition = self.partition(topic.topic_id.as_u128(), answer.partition_index);
                self.record_outcome(partition, sent_at, answer.error_code);
                is_confirmed &= answer.error_code == 0;
            }
        }
        is_confirmed.then_some(())
    }

    fn acknowledge_request(&self, actions: &Actions) -> ShareAcknowledgeRequest {
        let convert = |batch: AcknowledgementBatch| {
            share_acknowledge_request::AcknowledgementBatch::default()
                .with_first_offset(batch.first_offset)
                .with_last_offset(batch.last_offset)
                .with_acknowledge_types(batch.acknowledge_types)
        };
        let partition = |(partition, index)| {
            let batches = batches_of(actions, partition).into_iter().map(convert).collect();
            AcknowledgePartition::default().with_partition_index(index).with_acknowledgement_batches(batches)
        };
        let topic = |topic: &MetadataResponseTopic| {
            let listed = self.partitions_of(topic).map(partition).filter(|it| !it.acknowledgement_batches.is_empty());
            AcknowledgeTopic::default().with_topic_id(topic.topic_id).with_partitions(listed.collect())
        };
        ShareAcknowledgeRequest::default()
            .with_group_id(Some(self.queue.group.clone().into()))
            .with_member_id(Some(self.name()))
            .with_topics(self.topics.iter().map(topic).filter(|it| !it.partitions.is_empty()).collect())
    }

    async fn connect(&self, node: u64) -> Option<Session<E>> {
        let stream = self.queue.environment.connect(node).await.ok()?;
        let sessions = &mut self.queue.history().sessions;
        sessions.push(0);
        Some(Session { stream, epoch: 0, number: sessions.len() - 1 })
    }

    /// Puts back a share session whose request has succeeded. After a failure it is dropped, with its connection.
    fn keep(&mut self, node: u64, session: Session<E>, sent_at: Nanos) {
        self.queue.history().sessions[session.number] = sent_at;
        if session.epoch != FINAL_EPOCH {
            self.sessions.insert(node, Session { epoch: session.epoch + 1, ..session });
        }
    }

    /// Records acknowledgements that are about to be sent, and returns the time.
    fn record_sent(&self, actions: &Actions) -> Nanos {
        let sent_at = self.queue.environment.now();
        let sent =
            |(&place, &action)| Acknowledgement { place, action, member: self.id, sent_at, outcome: Outcome::Unknown };
        self.queue.history().acknowledgements.extend(actions.iter().map(sent));
        sent_at
    }

    /// Records the answer to a partition's acknowledgements in the member's last request.
    fn record_outcome(&self, partition: usize, sent_at: Nanos, code: i16) {
        self.check("an acknowledgement", code);
        let outcome = match code {
            0 => Outcome::ConfirmedAt(self.queue.environment.now()),
            INVALID_RECORD_STATE => Outcome::Refused,
            _ => Outcome::Unknown,
        };
        let mut history = self.queue.history();
        let own = history.acknowledgements.iter_mut().rev().filter(|it| it.member == self.id);
        for sent in own.take_while(|it| it.sent_at == sent_at).filter(|it| it.place.partition == partition) {
            sent.outcome = outcome;
        }
    }

    /// Returns `None` for any error, and records those that no fault explains.
    fn check(&self, api: &'static str, code: i16) -> Option<()> {
        let is_expected = matches!(code, 0 | CORRUPT_MESSAGE | UNKNOWN_TOPIC_ID | INVALID_RECORD_STATE)
            || RETRIABLE_ERRORS.contains(&code)
            || EVICTED.contains(&code);
        if !is_expected {
            self.queue.history().errors.push((api, code));
        }
        (code == 0).then_some(())
    }

    fn name(&self) -> StrBytes {
        StrBytes::from_string(self.id.to_string())
    }

    fn subscription(&self) -> Vec<TopicName> {
        let mut topics: Vec<_> = self.queue.partitions.iter().map(|it| name(split_partition(it).0)).collect();
        topics.sort();
        topics.dedup();
        topics
    }

    /// Returns the queue's partitions of one topic, each with its index in the history and in the topic.
    fn partitions_of(&self, topic: &MetadataResponseTopic) -> impl Iterator<Item = (usize, i32)> {
        self.queue.partitions.iter().enumerate().filter_map(|(partition, name)| {
            let (name, index) = split_partition(name);
            (topic.name.as_ref()?.as_str() == name).then_some((partition, index as i32))
        })
    }

    fn partition(&self, topic_id: u128, index: i32) -> usize {
        let topic = self.topics.iter().find(|it| it.topic_id.as_u128() == topic_id).expect("a requested topic");
        self.partitions_of(topic).find(|(_, it)| *it == index).expect("a requested partition").0
    }

    fn known_leader(&self, partition: usize) -> Option<u64> {
        let (topic, index) = split_partition(&self.queue.partitions[partition]);
        let topic = self.topics.iter().find(|it| it.name == Some(name(topic)))?;
        topic.partitions.get(index as usize)?.leader_id.0.try_into().ok()
    }
}

/// Returns one batch for each run of consecutive offsets of a partition.
fn batches_of(actions: &Actions, partition: usize) -> Vec<AcknowledgementBatch> {
    let actions: Vec<_> = actions.iter().filter(|(place, _)| place.partition == partition).collect();
    let batch = |run: &[(&Place, &Action)]| {
        AcknowledgementBatch::default()
            .with_first_offset(run[0].0.offset as i64)
            .with_last_offset(run[run.len() - 1].0.offset as i64)
            .with_acknowledge_types(run.iter().map(|(_, action)| **action as i8).collect())
    };
    actions.chunk_by(|(one, _), (next, _)| one.offset + 1 == next.offset).map(batch).collect()
}

/// Returns each acquired offset, its write and its delivery count. The batches may also hold other records.
fn acquired(fetched: &PartitionData) -> impl Iterator<Item = (u64, Option<usize>, i16)> {
    let records: BTreeMap<i64, _> = decode_all(fetched.records.clone()).map(|it| (it.offset, it)).collect();
    let ranges = fetched.acquired_records.iter();
    let offsets = ranges.flat_map(|it| (it.first_offset..=it.last_offset).map(|offset| (offset, it.delivery_count)));
    offsets.map(move |(offset, count)| (offset as u64, records.get(&offset).and_then(write_of), count))
}
