//! A member of a share group (KIP-932) on a single broker. The group has the name of its topic.
//!
//! It sends what Kafka's Java client sends in implicit mode: each `ShareFetch` accepts the records of the previous one,
//! and a `ShareAcknowledge` accepts the last ones and closes the share session. Heartbeats have their own connection.

use std::hash::{BuildHasher, RandomState};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use bytes::BufMut;
use walrus_common::records::kafka::batches;

use super::consumer::{FETCH_WAIT_MS, read_batch};
use super::link::{Link, call};
use super::wire::{self, Failure, NO_TAGS, Reader, put_compact_length, put_compact_string};
use crate::{DriverError, QueueWorker};

const FIND_COORDINATOR: (i16, i16) = (10, 0);
const INCREMENTAL_ALTER_CONFIGS: (i16, i16) = (44, 0);
const SHARE_GROUP_HEARTBEAT: (i16, i16) = (76, 1);
/// Version 2 has the acquire mode (KIP-1206).
const SHARE_FETCH: (i16, i16) = (78, 2);
const SHARE_ACKNOWLEDGE: (i16, i16) = (79, 2);

const GROUP_RESOURCE: u8 = 32;
const ACCEPT: u8 = 1;
const NULL: u8 = 0;
/// The epoch with which a member leaves its group, or closes its share session.
const FINAL_EPOCH: i32 = -1;
/// The member no longer held a record that it acknowledged.
const INVALID_RECORD_STATE: i16 = 121;

const ASSIGNMENT_TIMEOUT: Duration = Duration::from_mins(1);
/// The heartbeat interval until the member has its assignment. The broker's interval would delay each run by 5 s.
const JOINING_INTERVAL: Duration = Duration::from_millis(100);

/// What each `ShareFetch` asks for.
#[derive(Debug, Clone, Copy)]
pub(in crate::kafka) struct ShareFetch {
    pub(in crate::kafka) records: u32,
    pub(in crate::kafka) bytes: i32,
    /// Without it, Kafka exceeds `records` to finish a batch.
    pub(in crate::kafka) has_record_limit: bool,
}

/// Makes the topic's share group start at the log start offset, and hold at most `locks` records at a time.
pub(in crate::kafka) fn configure_share_group(bootstrap: &str, topic: &str, locks: u64) -> Result<(), DriverError> {
    let settings = [("share.auto.offset.reset", "earliest"), ("share.partition.max.record.locks", &locks.to_string())];
    let mut out = Vec::new();
    wire::begin_request(&mut out, INCREMENTAL_ALTER_CONFIGS);
    out.put_i32(1);
    out.put_u8(GROUP_RESOURCE);
    wire::put_string(&mut out, topic);
    out.put_i32(settings.len() as i32);
    for (name, value) in settings {
        wire::put_string(&mut out, name);
        out.put_u8(0); // Set.
        wire::put_string(&mut out, value);
    }
    out.put_u8(0); // Not only a validation.
    wire::end_request(&mut out);
    coordinator(bootstrap, topic)?.call(&out, |mut response| {
        let _throttle_ms = response.int::<4>()?;
        let _resources = response.int::<4>()?;
        response.code()
    })
}

/// Connects to the group's coordinator. That is the only broker, but it creates its internal topic when it is asked.
fn coordinator<'a>(bootstrap: &'a str, topic: &'a str) -> Result<Link<'a>, DriverError> {
    let mut out = Vec::new();
    wire::begin_request(&mut out, FIND_COORDINATOR);
    wire::put_string(&mut out, topic);
    wire::end_request(&mut out);
    let mut link = Link::new(bootstrap, topic);
    link.call(&out, |mut response| response.code())?;
    Ok(link)
}

pub(crate) struct ShareConsumer<'a> {
    coordinator: Link<'a>,
    leader: Link<'a>,
    fetch: ShareFetch,
    member_id: String,
    member_epoch: i32,
    heartbeat_at: Instant,
    /// Empty until the partition is assigned.
    topic_id: Vec<u8>,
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
        let mut consumer = ShareConsumer {
            coordinator: coordinator(bootstrap, topic)?,
            leader: Link::new(bootstrap, topic),
            fetch,
            // It has the form of a UUID in base64, as the ids of Kafka's clients do.
            member_id: format!("light{:016x}A", RandomState::new().hash_one(topic)),
            member_epoch: 0,
            heartbeat_at: Instant::now(),
            topic_id: Vec::new(),
            session_epoch: 0,
            held: Vec::new(),
            request: Vec::new(),
        };
        let deadline = Instant::now() + ASSIGNMENT_TIMEOUT;
        consumer.heartbeat()?;
        while consumer.topic_id.is_empty() {
            if Instant::now() >= deadline {
                return Err(DriverError::System(format!("{topic} was not assigned within {ASSIGNMENT_TIMEOUT:?}")));
            }
            std::thread::sleep(JOINING_INTERVAL);
            consumer.heartbeat()?;
        }
        consumer.leader.connect().map_err(|failure| failure.on_topic(topic))?;
        Ok(consumer)
    }

    /// Starts a request with the fields that all three APIs begin with.
    fn begin_request(&mut self, api: (i16, i16), epoch: i32) {
        let out = &mut self.request;
        wire::begin_request(out, api);
        out.put_u8(NO_TAGS);
        put_compact_string(out, self.leader.topic);
        put_compact_string(out, &self.member_id);
        out.put_i32(epoch);
    }

    fn end_request(&mut self) {
        self.request.put_u8(NO_TAGS);
        wire::end_request(&mut self.request);
    }

    fn heartbeat(&mut self) -> Result<(), DriverError> {
        self.begin_request(SHARE_GROUP_HEARTBEAT, self.member_epoch);
        self.request.put_u8(NULL); // No rack.
        if self.member_epoch == 0 {
            put_compact_length(&mut self.request, 1);
            put_compact_string(&mut self.request, self.leader.topic);
        } else {
            self.request.put_u8(NULL); // The same subscription.
        }
        self.end_request();
        self.coordinator.call(&self.request, |mut response| {
            read_header(&mut response)?;
            let _member_id = response.compact_bytes()?;
            self.member_epoch = response.int::<4>()? as i32;
            self.heartbeat_at = Instant::now() + Duration::from_millis(response.int::<4>()? as u64);
            let has_assignment = response.int::<1>()? > 0;
            if has_assignment && response.compact_length()? > 0 {
                self.topic_id = response.bytes(16)?.to_vec();
            }
            Ok(())
        })
    }

    /// Appends a list of the one partition, which accepts all held records.
    fn put_acknowledgements(&mut self) {
        let out = &mut self.request;
        put_compact_length(out, 1);
        out.put_slice(&self.topic_id);
        put_compact_length(out, 1);
        out.put_i32(0);
        let runs = || self.held.chunk_by(|before, after| before.offsets.end() + 1 == *after.offsets.start());
        put_compact_length(out, runs().count());
        for run in runs() {
            out.put_i64(*run[0].offsets.start());
            out.put_i64(*run[run.len() - 1].offsets.end());
            // One type stands for the whole run, which spares Kafka a state for each offset.
            put_compact_length(out, 1);
            out.put_u8(ACCEPT);
            out.put_u8(NO_TAGS);
        }
        out.put_bytes(NO_TAGS, 2); // Those of the partition and the topic.
    }
}

// Requests to the leader are not retried. After a lost response it would be unknown which records were accepted.
impl QueueWorker for ShareConsumer<'_> {
    fn poll(&mut self, sink: &mut dyn FnMut(u16, &[u8])) -> Result<bool, DriverError> {
        if Instant::now() >= self.heartbeat_at {
            self.heartbeat()?;
        }
        self.begin_request(SHARE_FETCH, self.session_epoch);
        self.session_epoch += 1;
        let out = &mut self.request;
        out.put_i32(FETCH_WAIT_MS);
        out.put_i32(1); // The smallest response.
        out.put_i32(self.fetch.bytes);
        out.put_u32(self.fetch.records);
        out.put_u32(self.fetch.records); // The records that are acknowledged together.
        out.put_u8(self.fetch.has_record_limit.into());
        out.put_u8(0); // No lock is renewed.
        self.put_acknowledgements();
        put_compact_length(&mut self.request, 0); // No forgotten topics.
        self.end_request();
        let parse = |response: Reader<'_>| deliver(response, &mut self.held, sink);
        let outcome = self.leader.connect().and_then(|socket| call(socket, &self.request, parse));
        outcome.map_err(|failure| failure.on_topic(self.leader.topic))
    }

    fn close(&mut self) -> Result<bool, DriverError> {
        self.begin_request(SHARE_ACKNOWLEDGE, FINAL_EPOCH);
        self.request.put_u8(0); // No lock is renewed.
        self.put_acknowledgements();
        self.end_request();
        let parse = |mut response: Reader<'_>| Ok(find_partition(&mut response)? && is_accepted(&mut response)?);
        let outcome = self.leader.connect().and_then(|socket| call(socket, &self.request, parse));
        let is_accepted = outcome.map_err(|failure| failure.on_topic(self.leader.topic))?;
        self.member_epoch = FINAL_EPOCH;
        self.heartbeat()?;
        Ok(is_accepted)
    }
}

/// Reads an error code and its message, and fails unless the code is 0.
fn read_error(response: &mut Reader<'_>) -> Result<(), Failure> {
    let outcome = response.code();
    let _message = response.compact_bytes()?;
    outcome
}

fn read_header(response: &mut Reader<'_>) -> Result<(), Failure> {
    response.skip_tags()?;
    let _throttle_ms = response.int::<4>()?;
    read_error(response)
}

/// Reads a response of the leader up to the partition's first error code. Returns false if it lists no partition.
fn find_partition(response: &mut Reader<'_>) -> Result<bool, Failure> {
    read_header(response)?;
    let _lock_timeout_ms = response.int::<4>()?;
    if response.compact_length()? < 1 {
        return Ok(false);
    }
    let _topic_id = response.bytes(16)?;
    if response.compact_length()? < 1 {
        return Ok(false);
    }
    let _index = response.int::<4>()?;
    Ok(true)
}

/// Reads the outcome of the acknowledgements. Fails if the error leaves it open.
fn is_accepted(response: &mut Reader<'_>) -> Result<bool, Failure> {
    match read_error(response) {
        Err(Failure::Code(INVALID_RECORD_STATE)) => Ok(false),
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
    let is_accepted = is_accepted(&mut response)?;
    let _leader = response.bytes(8)?;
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
        assert_eq!([0, INVALID_RECORD_STATE, 7].map(outcome), [Some(true), Some(false), None]);
    }
}
