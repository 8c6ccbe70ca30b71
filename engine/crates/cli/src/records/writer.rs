//! Sends the batches of an idempotent producer, and retries them through failovers.
//!
//! Several rounds of batches are in flight, so that a distant leader costs no round trip per batch. Their sequence
//! numbers keep them in order: a leader rejects the batches behind one that it lacks. After any error, the rounds in
//! flight are sent again one at a time, and the leaders recognize the batches that they already have.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{ProduceRequest, ProduceResponse};
use walrus_common::records::kafka::BATCHES_IN_FLIGHT_MAX;

use crate::kafka::mirror_messages::FsyncRecordsRequest;
use crate::kafka::{Cluster, KafkaError, Sent, To, by_leader, check, topic_name};

/// Maximum size of the batches in one request, unless it has only one record.
pub(super) const REQUEST_BYTES: usize = 1 << 20;
/// Upper bound for the bytes that a request needs besides its batches.
pub(super) const REQUEST_OVERHEAD_BYTES: usize = 512;
/// How long a leader may wait for its followers.
const REPLICATION_TIMEOUT_MS: i32 = 10_000;
/// No round is sent while more batches are in flight. Their responses must fit into the socket's buffer, or the leader
/// could stop reading while this client waits to write.
const UNANSWERED_BATCHES_MAX: usize = 1000;

/// An encoded batch.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) bytes: Bytes,
    pub(super) records: u64,
}

/// What the leaders have acknowledged.
#[derive(Debug, Default)]
pub(super) struct Acknowledged {
    pub(super) records: u64,
    /// The offsets that span each partition's batches. They start at −1 if the broker recognized a retry but no longer
    /// knew its offset.
    pub(super) offsets: BTreeMap<i32, Range<i64>>,
}

/// At most one batch for each partition.
#[derive(Debug)]
struct Round {
    /// The batches that have not been acknowledged.
    batches: BTreeMap<i32, Batch>,
    /// One request for each leader. `None` if the batches must be sent again.
    requests: Option<Vec<Sent>>,
}

/// Writes to one topic.
#[derive(Debug)]
pub(super) struct Writer<'a> {
    cluster: &'a mut Cluster,
    name: &'a str,
    /// The latest metadata. An error discards it.
    topic: Option<MetadataResponseTopic>,
    /// Oldest first.
    in_flight: VecDeque<Round>,
    pub(super) acknowledged: Acknowledged,
}

impl<'a> Writer<'a> {
    pub(super) fn new(cluster: &'a mut Cluster, name: &'a str) -> Self {
        Writer { cluster, name, topic: None, in_flight: VecDeque::new(), acknowledged: Acknowledged::default() }
    }

    /// Sends one batch to each partition in `batches`, usually without waiting for the response. An error may concern
    /// earlier batches, and drops all that are in flight.
    pub(super) fn send(&mut self, batches: BTreeMap<i32, Batch>) -> Result<(), KafkaError> {
        while self.must_wait(&batches) {
            self.complete_oldest()?;
        }

        let mut round = Round { batches, requests: None };
        if let Some(topic) = &self.topic {
            // A failure shows again when the round is repeated.
            let requests = requests(topic, self.name, &round.batches).ok();
            let send = |(leader, request)| self.cluster.send(leader, &request);
            round.requests = requests.and_then(|requests| requests.into_iter().map(send).collect());
        }
        let is_sent = round.requests.is_some();
        self.in_flight.push_back(round);
        if is_sent { Ok(()) } else { self.drain() }
    }

    /// Waits until all batches are acknowledged.
    pub(super) fn drain(&mut self) -> Result<(), KafkaError> {
        while !self.in_flight.is_empty() {
            self.complete_oldest()?;
        }
        Ok(())
    }

    fn must_wait(&self, batches: &BTreeMap<i32, Batch>) -> bool {
        let unanswered = || self.in_flight.iter().flat_map(|round| round.batches.keys());
        // A leader accepts any sequence number from a producer that it does not know. If it rejected the first batch of
        // a partition, it could store the second one ahead of it.
        let is_first = |partition| !self.acknowledged.offsets.contains_key(partition);
        self.in_flight.len() >= BATCHES_IN_FLIGHT_MAX
            || self.in_flight.iter().any(|round| round.requests.is_none())
            || unanswered().count() > UNANSWERED_BATCHES_MAX
            || unanswered().any(|partition| is_first(partition) && batches.contains_key(partition))
    }

    fn complete_oldest(&mut self) -> Result<(), KafkaError> {
        let Round { mut batches, requests } = self.in_flight.pop_front().expect("a round is in flight");
        for sent in requests.into_iter().flatten() {
            let Ok(response) = self.cluster.receive::<ProduceRequest>(&sent) else { break };
            // A rejected batch stays in `batches`. Repeating it shows whether the error lasts.
            let _ = self.acknowledged.record(self.name, &response, &mut batches);
        }
        if batches.is_empty() {
            return Ok(());
        }

        self.cluster.abandon_sent();
        self.in_flight.iter_mut().for_each(|round| round.requests = None);
        self.topic = None;
        self.deliver(batches).inspect_err(|_| self.in_flight.clear())
    }

    /// Sends the batches and waits for each response, until all are acknowledged or an error lasts.
    fn deliver(&mut self, mut batches: BTreeMap<i32, Batch>) -> Result<(), KafkaError> {
        let Writer { cluster, name, topic: cached, acknowledged, .. } = self;
        cluster.retry(|cluster| {
            let topic = cluster.try_topic(name)?;
            for (leader, request) in requests(&topic, name, &batches)? {
                let response = cluster.call(To::Node(leader), &request)?;
                acknowledged.record(name, &response, &mut batches)?;
            }
            *cached = Some(topic);
            if batches.is_empty() { Ok(()) } else { Err(KafkaError::Protocol("the response omits a partition".into())) }
        })
    }

    /// Waits until all batches are acknowledged and durable, whatever the topic's durability.
    pub(super) fn fsync(mut self) -> Result<(), KafkaError> {
        self.drain()?;
        for (&partition, offsets) in &self.acknowledged.offsets {
            if offsets.start < 0 {
                return Err(KafkaError::Protocol("the offsets of a retried batch are unknown; try again".into()));
            }
            let request =
                FsyncRecordsRequest { topic: self.name.into(), partition, start: offsets.start, end: offsets.end };
            self.cluster.retry(|cluster| {
                let response = cluster.call(To::Any, &request)?;
                check(response.error_code, Some(&response.error_message))
            })?;
        }
        Ok(())
    }
}

impl Acknowledged {
    /// Removes from `batches` those that `response` acknowledges. Fails if it rejects any.
    fn record(
        &mut self,
        name: &str,
        response: &ProduceResponse,
        batches: &mut BTreeMap<i32, Batch>,
    ) -> Result<(), KafkaError> {
        let mut result = Ok(());
        for partition in response.responses.iter().flat_map(|topic| &topic.partition_responses) {
            if ![0, ResponseError::DuplicateSequenceNumber.code()].contains(&partition.error_code) {
                let fallback = format!("partition {} of `{name}` rejected the records", partition.index);
                result = check(partition.error_code, partition.error_message.as_deref().or(Some(&fallback)));
            } else if let Some(Batch { records, .. }) = batches.remove(&partition.index) {
                let offset = partition.base_offset;
                let offsets = self.offsets.entry(partition.index).or_insert(offset..offset);
                *offsets = offsets.start.min(offset)..offset + records as i64;
                self.records += records;
            }
        }
        result
    }
}

/// Returns one request for each leader.
fn requests(
    topic: &MetadataResponseTopic,
    name: &str,
    batches: &BTreeMap<i32, Batch>,
) -> Result<Vec<(i32, ProduceRequest)>, KafkaError> {
    let data =
        |index| PartitionProduceData::default().with_index(index).with_records(Some(batches[&index].bytes.clone()));
    let request = |(leader, partitions): (i32, Vec<i32>)| {
        let data = TopicProduceData::default()
            .with_name(topic_name(name))
            .with_partition_data(partitions.into_iter().map(data).collect());
        let request = ProduceRequest::default().with_acks(-1).with_timeout_ms(REPLICATION_TIMEOUT_MS);
        (leader, request.with_topic_data(vec![data]))
    };
    Ok(by_leader(topic, batches.keys().copied())?.into_iter().map(request).collect())
}
