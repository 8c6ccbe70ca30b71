//! A member of a share group (KIP-932) on a single broker. The group has the name of its topic.
//!
//! It sends what Kafka's Java client sends in implicit mode: each `ShareFetch` accepts the records of the previous one,
//! and a `ShareAcknowledge` accepts the last ones and closes the share session. Heartbeats have their own connection.

use std::ops::RangeInclusive;

use bytes::BufMut;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::share_acknowledge_request::{
    AcknowledgePartition, AcknowledgeTopic, AcknowledgementBatch,
};
use kafka_protocol::messages::{ApiKey, GroupId, ShareAcknowledgeRequest, ShareAcknowledgeResponse};
use walrus_common::records::kafka::batches;

use super::consumer::{FETCH_BYTES_MIN, FETCH_WAIT_MS, read_batch};
use super::link::{Link, call, request_once};
use super::membership::{FINAL_EPOCH, INITIAL_EPOCH, Membership};
use super::untimed::text;
use super::wire::{self, Api, Failure, NO_TAGS, PARTITION, Reader, check, put_compact_length, put_compact_string};
use crate::{DriverError, QueueWorker};

/// Version 2 has the acquire mode (KIP-1206).
const SHARE_FETCH: Api = Api { key: ApiKey::ShareFetch, version: 2 };
const SHARE_ACKNOWLEDGE: Api = Api { key: ApiKey::ShareAcknowledge, version: 2 };

/// The acknowledgement type of a record that has been processed.
const ACCEPT: i8 = 1;
const TOPIC_ID_BYTES: i64 = 16;

/// What each `ShareFetch` asks for.
#[derive(Debug, Clone, Copy)]
pub(in crate::kafka) struct ShareFetch {
    pub(in crate::kafka) records: u32,
    pub(in crate::kafka) bytes: i32,
    /// Without it, Kafka exceeds `records` to finish a batch.
    pub(in crate::kafka) has_record_limit: bool,
}

pub(crate) struct ShareConsumer<'a> {
    membership: Membership<'a>,
    leader: Link<'a>,
    fetch: ShareFetch,
    session_epoch: i32,
    /// The records that the next request accepts.
    held: Vec<Acquired>,
    request: Vec<u8>,
}

#[derive(Debug)]
struct Acquired {
    offsets: RangeInclusive<i64>,
    deliveries: u16,
}

impl<'a> ShareConsumer<'a> {
    /// Joins the group, and waits until the partition is assigned.
    pub(in crate::kafka) fn join(bootstrap: &'a str, topic: &'a str, fetch: ShareFetch) -> Result<Self, DriverError> {
        let membership = Membership::join(bootstrap, topic)?;
        let mut leader = Link::new(bootstrap, topic);
        leader.connect().map_err(|failure| failure.on_topic(topic))?;
        Ok(ShareConsumer {
            membership,
            leader,
            fetch,
            session_epoch: INITIAL_EPOCH,
            held: Vec::new(),
            request: Vec::new(),
        })
    }

    /// Replaces `request` with a `ShareFetch` that accepts all held records.
    fn encode_fetch(&mut self) {
        let out = &mut self.request;
        wire::begin_request(out, SHARE_FETCH);
        out.put_u8(NO_TAGS);
        put_compact_string(out, self.leader.topic); // The group.
        put_compact_string(out, &self.membership.member_id);
        out.put_i32(self.session_epoch);
        out.put_i32(FETCH_WAIT_MS);
        out.put_i32(FETCH_BYTES_MIN);
        out.put_i32(self.fetch.bytes);
        out.put_u32(self.fetch.records);
        out.put_u32(self.fetch.records); // The records that are acknowledged together.
        out.put_u8(self.fetch.has_record_limit.into());
        out.put_u8(0); // No lock is renewed.

        put_compact_length(out, 1); // The number of topics.
        out.put_slice(self.membership.assignment.topic_id.as_bytes());
        put_compact_length(out, 1); // The number of partitions.
        out.put_i32(PARTITION);
        put_compact_length(out, runs(&self.held).count());
        for run in runs(&self.held) {
            out.put_i64(*run.start());
            out.put_i64(*run.end());
            put_compact_length(out, 1); // The number of acknowledgement types.
            out.put_i8(ACCEPT);
            out.put_u8(NO_TAGS);
        }
        out.put_bytes(NO_TAGS, 2); // Those of the partition and the topic.

        put_compact_length(out, 0); // No forgotten topics.
        out.put_u8(NO_TAGS);
        wire::end_request(out);
    }

    /// Accepts all held records, and closes the share session. Returns true if the broker confirmed the former.
    fn close_session(&mut self) -> Result<bool, Failure> {
        let accept = |run: RangeInclusive<i64>| {
            AcknowledgementBatch::default()
                .with_first_offset(*run.start())
                .with_last_offset(*run.end())
                .with_acknowledge_types(vec![ACCEPT])
        };
        let partition = AcknowledgePartition::default()
            .with_partition_index(PARTITION)
            .with_acknowledgement_batches(runs(&self.held).map(accept).collect());
        let topic = AcknowledgeTopic::default()
            .with_topic_id(self.membership.assignment.topic_id)
            .with_partitions(vec![partition]);
        let request = ShareAcknowledgeRequest::default()
            .with_group_id(Some(GroupId(text(self.leader.topic))))
            .with_member_id(Some(text(&self.membership.member_id)))
            .with_share_session_epoch(FINAL_EPOCH)
            .with_topics(vec![topic]);

        let response: ShareAcknowledgeResponse = request_once(self.leader.connect()?, SHARE_ACKNOWLEDGE, &request)?;
        check(response.error_code)?;
        match response.responses.first().and_then(|topic| topic.partitions.first()) {
            Some(partition) => is_accepted(check(partition.error_code)),
            None => Ok(false),
        }
    }
}

// Requests to the leader are not retried. After a lost response it would be unknown which records were accepted.
impl QueueWorker for ShareConsumer<'_> {
    fn poll(&mut self, sink: &mut dyn FnMut(u16, &[u8])) -> Result<bool, DriverError> {
        self.membership.heartbeat_if_due()?;
        self.encode_fetch();
        self.session_epoch += 1;

        let parse = |response: Reader<'_>| deliver(response, &mut self.held, sink);
        let outcome = self.leader.connect().and_then(|socket| call(socket, &self.request, parse));
        outcome.map_err(|failure| failure.on_topic(self.leader.topic))
    }

    fn close(&mut self) -> Result<bool, DriverError> {
        let is_accepted = self.close_session().map_err(|failure| failure.on_topic(self.leader.topic))?;
        self.membership.leave()?;
        Ok(is_accepted)
    }
}

/// Joins adjacent ranges. One acknowledgement type stands for a whole run, which spares Kafka a state for each offset.
fn runs(held: &[Acquired]) -> impl Iterator<Item = RangeInclusive<i64>> {
    let runs = held.chunk_by(|before, after| before.offsets.end() + 1 == *after.offsets.start());
    runs.map(|run| *run[0].offsets.start()..=*run[run.len() - 1].offsets.end())
}

/// Reads an error code and its message, and fails unless the code is 0.
fn read_error(response: &mut Reader<'_>) -> Result<(), Failure> {
    let outcome = response.code();
    let _message = response.compact_bytes()?;
    outcome
}

/// Reads a `ShareFetch` response up to the partition's first error code. Returns false if it lists no partition.
fn find_partition(response: &mut Reader<'_>) -> Result<bool, Failure> {
    response.skip_tags()?;
    let _throttle_ms = response.int::<4>()?;
    read_error(response)?;
    let _lock_timeout_ms = response.int::<4>()?;
    if response.compact_length()? < 1 {
        return Ok(false);
    }
    let _topic_id = response.bytes(TOPIC_ID_BYTES)?;
    if response.compact_length()? < 1 {
        return Ok(false);
    }
    let _index = response.int::<4>()?;
    Ok(true)
}

/// Interprets the outcome of the acknowledgements. Fails if the error leaves it open.
fn is_accepted(outcome: Result<(), Failure>) -> Result<bool, Failure> {
    match outcome {
        // The member no longer held a record that it acknowledged.
        Err(Failure::Code(ResponseError::InvalidRecordState)) => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

/// Passes the records that a `ShareFetch` acquired to `sink`, and replaces `held` with them. Returns true if the broker
/// confirmed the request's acknowledgements.
fn deliver(
    mut response: Reader<'_>,
    held: &mut Vec<Acquired>,
    sink: &mut dyn FnMut(u16, &[u8]),
) -> Result<bool, Failure> {
    held.clear();
    if !find_partition(&mut response)? {
        return Ok(false);
    }
    // A broker that has just restarted may not be ready. It then returns no records.
    read_error(&mut response).or_else(|failure| if failure.is_retriable() { Ok(()) } else { Err(failure) })?;
    let is_accepted = is_accepted(read_error(&mut response))?;
    let _leader_id = response.int::<4>()?;
    let _leader_epoch = response.int::<4>()?;
    response.skip_tags()?;

    let records = response.compact_bytes()?;
    for _ in 0..response.compact_length()? {
        let offsets = response.int::<8>()?..=response.int::<8>()?;
        held.push(Acquired { offsets, deliveries: response.int::<2>()? as u16 });
        response.skip_tags()?;
    }

    // The batches may include records that other members hold.
    for (header, batch) in batches(records) {
        read_batch(batch, |offset_delta, value| {
            let offset = header.base_offset + offset_delta;
            if let Some(acquired) = held.iter().find(|acquired| acquired.offsets.contains(&offset)) {
                sink(acquired.deliveries, value);
            }
        })?;
    }
    Ok(is_accepted)
}

#[cfg(test)]
mod tests {
    use walrus_common::records::{kafka::from_payloads, put_record};
    use walrus_common::types::Offset;

    use super::*;

    /// Returns a response with the offsets 10 to 12, of which 11 is acquired for the second time.
    fn response(acknowledgement_code: i16) -> Vec<u8> {
        let mut list = Vec::new();
        b"abc".iter().for_each(|letter| put_record(&mut list, &[*letter; 100]));
        let batch = from_payloads(&list, 3, Offset(10), 0);
        let mut out = vec![0; 1 + 4 + 3 + 4];
        put_compact_length(&mut out, 1);
        out.put_bytes(7, 16);
        put_compact_length(&mut out, 1);
        out.put_bytes(0, 4 + 3);
        out.put_i16(acknowledgement_code);
        put_compact_string(&mut out, "a message");
        out.put_bytes(0, 8 + 1);
        put_compact_length(&mut out, batch.len());
        out.put_slice(&batch);
        put_compact_length(&mut out, 1);
        out.put_i64(11);
        out.put_i64(11);
        out.put_i16(2);
        out.put_u8(NO_TAGS);
        out
    }

    #[test]
    fn only_the_acquired_records_of_a_batch_are_delivered() {
        let mut delivered = Vec::new();
        let mut sink = |deliveries, value: &[u8]| delivered.push((deliveries, value[0]));
        deliver(Reader(&response(0)), &mut Vec::new(), &mut sink).expect("a valid response");
        assert_eq!(delivered, [(2, b'b')]);
    }

    #[test]
    fn an_acknowledgement_that_is_refused_does_not_count_and_one_that_timed_out_is_an_error() {
        let outcome = |code| deliver(Reader(&response(code)), &mut Vec::new(), &mut |_, _| {}).ok();
        let codes = [0, ResponseError::InvalidRecordState.code(), ResponseError::RequestTimedOut.code()];
        assert_eq!(codes.map(outcome), [Some(true), Some(false), None]);
    }
}
