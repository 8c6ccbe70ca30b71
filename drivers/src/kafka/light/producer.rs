//! An idempotent producer that builds each `Produce` request in place, with one connection per topic.
//!
//! **Invariant:** a topic stores a producer's records once and in order, whichever requests fail. After a failure, all
//! unacknowledged batches are sent again unchanged, and the broker recognizes gaps and duplicates by their sequence
//! numbers. A broker that does not know the producer accepts any sequence number, so a new connection carries only one
//! batch until that is acknowledged.

use std::collections::{BTreeMap, VecDeque};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant, SystemTime};

use bytes::BufMut;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{ApiKey, InitProducerIdRequest, InitProducerIdResponse};
use walrus_common::records::kafka::HEADER_BYTES;

use super::Config;
use super::link::{Link, take_response};
use super::wire::batch::{ATTRIBUTES_AT, CRC_AT, LAST_OFFSET_DELTA_AT, LEADER_EPOCH_AT, LENGTH_AT, RECORD_COUNT_AT};
use super::wire::{self, Api, Failure, check, put_varint, set_u32, varint_bytes};
use crate::protocol::socket::{self, Socket};
use crate::sequence_ranges::SequenceRanges;
use crate::{Ack, DriverError, Prebuilder, Producer};

const PRODUCE: Api = Api { key: ApiKey::Produce, version: 5 };
const INIT_PRODUCER_ID: Api = Api { key: ApiKey::InitProducerId, version: 0 };

/// A broker recognizes duplicates only among a producer's last five batches.
const IN_FLIGHT_MAX: usize = 5;
/// Size of a record's attributes, time delta, null key and number of headers.
const RECORD_FIXED_BYTES: usize = 4;
/// The most bytes that [`Batch::push`] adds to a value. Each of its three varints takes up to five.
const RECORD_FRAMING_BYTES_MAX: usize = RECORD_FIXED_BYTES + 3 * 5;
/// How long the broker may wait for its replicas.
const TIMEOUT_MS: i32 = 30_000;
const ACKS_ALL: i16 = -1;
const NO_TRANSACTIONAL_ID: i16 = -1;
const NO_LEADER_EPOCH: i32 = -1;
/// The version of the batch format.
const MAGIC: u8 = 2;
/// A length of -1 as a zigzag varint.
const NULL_KEY: u8 = 1;

/// What the broker has assigned to an idempotent producer.
#[derive(Clone, Copy)]
struct Identity {
    producer_id: i64,
    epoch: i16,
}

pub(crate) struct LightProducer<'a> {
    bootstrap: &'a str,
    topics: &'a [String],
    config: Config,
    identity: Identity,
    /// The topics that this producer has written to, by index.
    partitions: BTreeMap<usize, Partition<'a>>,
    /// The sockets of `partitions`, kept so that a poll allocates nothing.
    descriptors: Vec<libc::pollfd>,
    acks: Vec<Ack>,
}

struct Partition<'a> {
    link: Link<'a>,
    /// The unacknowledged batches in order. The first `in_flight` have been sent on the current connection.
    queue: VecDeque<Batch>,
    in_flight: usize,
    in_flight_max: usize,
    /// Batches that were built ahead, and that follow those in `queue`.
    prebuilt: VecDeque<Batch>,
    /// Acknowledged batches, whose memory is reused.
    spare: Vec<Batch>,
    /// Kafka's sequence number of the next record.
    next_sequence: i32,
}

/// A `Produce` request with one record batch.
#[derive(Default)]
struct Batch {
    request: Vec<u8>,
    /// Position of the record batch in `request`.
    start: usize,
    count: usize,
    sequences: SequenceRanges,
    /// When the linger expires. `None` once the batch is sealed and takes no more records.
    open_until: Option<Instant>,
}

impl Batch {
    /// Writes the request up to the first record. [`Batch::seal`] fills in the fields that depend on the records.
    fn open(&mut self, topic: &str, identity: Identity, first_sequence: i32, linger: Duration) {
        let out = &mut self.request;
        wire::begin_request(out, PRODUCE);
        out.put_i16(NO_TRANSACTIONAL_ID);
        out.put_i16(ACKS_ALL);
        out.put_i32(TIMEOUT_MS);
        wire::put_partition(out, topic);
        out.put_u32(0); // The size of the batch.

        self.start = out.len();
        self.count = 0;
        self.open_until = Some(Instant::now() + linger);

        let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64;
        out.put_i64(0); // The base offset, which the broker assigns.
        out.put_u32(0); // The length.
        out.put_i32(NO_LEADER_EPOCH);
        out.put_u8(MAGIC);
        out.put_u32(0); // The checksum.
        out.put_i16(0); // No attributes.
        out.put_u32(0); // The last offset delta.
        out.put_i64(now_ms); // The first timestamp.
        out.put_i64(now_ms); // The largest timestamp.
        out.put_i64(identity.producer_id);
        out.put_i16(identity.epoch);
        out.put_i32(first_sequence);
        out.put_u32(0); // The number of records.
        debug_assert_eq!(out.len() - self.start, HEADER_BYTES);
    }

    fn has_room(&self, value: &[u8], config: &Config) -> bool {
        self.request.len() + value.len() <= config.batch_bytes && self.count < config.batch_records
    }

    fn push(&mut self, sequence_number: u64, value: &[u8]) {
        let out = &mut self.request;
        put_varint(out, RECORD_FIXED_BYTES + varint_bytes(self.count) + varint_bytes(value.len()) + value.len());
        out.extend_from_slice(&[0, 0]); // Attributes and time delta.
        put_varint(out, self.count);
        out.push(NULL_KEY);
        put_varint(out, value.len());
        out.extend_from_slice(value);
        out.push(0); // No headers.
        self.count += 1;
        self.sequences.push(sequence_number);
    }

    /// Fills in the lengths, the counts and the checksum, unless the batch is already sealed.
    fn seal(&mut self) {
        if self.open_until.take().is_none() {
            return;
        }

        let (before, batch) = self.request.split_at_mut(self.start);
        set_u32(batch, LENGTH_AT, (batch.len() - LEADER_EPOCH_AT) as u32);
        set_u32(batch, LAST_OFFSET_DELTA_AT, self.count as u32 - 1);
        set_u32(batch, RECORD_COUNT_AT, self.count as u32);
        set_u32(batch, CRC_AT, crc_fast::crc32_iscsi(&batch[ATTRIBUTES_AT..]));

        set_u32(before, self.start - size_of::<u32>(), batch.len() as u32);
        wire::end_request(&mut self.request);
    }
}

impl<'a> Partition<'a> {
    fn new(bootstrap: &'a str, topic: &'a str) -> Self {
        Partition {
            link: Link::new(bootstrap, topic),
            queue: VecDeque::new(),
            in_flight: 0,
            in_flight_max: 1,
            prebuilt: VecDeque::new(),
            spare: Vec::new(),
            next_sequence: 0,
        }
    }

    /// Assigns Kafka's sequence number to the next record. It wraps around to 0.
    fn take_sequence(&mut self) -> i32 {
        let sequence = self.next_sequence;
        self.next_sequence = sequence.checked_add(1).unwrap_or(0);
        sequence
    }

    /// Returns the time at which the next batch can be sent, or `None` if that takes a response or a record.
    fn next_send(&self) -> Option<Instant> {
        let batch = self.queue.get(self.in_flight).filter(|_| self.in_flight < self.in_flight_max)?;
        Some(batch.open_until.map_or(self.link.retry_at, |until| until.max(self.link.retry_at)))
    }

    /// Processes the responses that have been received, and sends the batches that are due.
    fn advance(&mut self, acks: &mut Vec<Ack>) -> Result<(), Failure> {
        loop {
            let socket = self.link.socket.as_mut();
            if let Some(outcome) = socket.and_then(|socket| take_response(socket, |mut response| response.partition()))
            {
                // This error reports a duplicate whose offset the broker no longer knows.
                if !matches!(outcome, Err(Failure::Code(ResponseError::DuplicateSequenceNumber))) {
                    outcome?;
                }
                let batch = self.queue.pop_front().filter(|_| self.in_flight > 0);
                let mut batch = batch.ok_or(Failure::Invalid("the broker sent a response without a request"))?;
                batch.sequences.complete(true, acks);
                self.spare.push(batch);
                self.in_flight -= 1;
                self.in_flight_max = IN_FLIGHT_MAX;
                self.link.succeed();
            } else if self.next_send().is_some_and(|at| at <= Instant::now()) {
                let socket = self.link.connect()?;
                let batch = &mut self.queue[self.in_flight];
                batch.seal();
                socket.write_all(&batch.request)?;
                self.in_flight += 1;
            } else {
                return Ok(());
            }
        }
    }

    /// Prepares to send all unacknowledged batches again if `result` is a failure.
    fn recover(&mut self, result: Result<(), Failure>) -> Result<(), DriverError> {
        let Err(failure) = result else { return Ok(()) };
        self.in_flight = 0;
        self.in_flight_max = 1;
        self.link.fail(&failure)
    }

    /// Seals the last batch, so that it is sent without lingering.
    fn flush(&mut self, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        self.queue.back_mut().into_iter().for_each(Batch::seal);
        let result = self.advance(acks);
        self.recover(result)
    }
}

impl<'a> LightProducer<'a> {
    /// Obtains a producer id. The connection for a topic is opened with its first batch.
    pub(in crate::kafka) fn new(
        bootstrap: &'a str,
        topics: &'a [String],
        config: Config,
    ) -> Result<LightProducer<'a>, DriverError> {
        let request =
            InitProducerIdRequest::default().with_transactional_id(None).with_transaction_timeout_ms(TIMEOUT_MS);
        let assigned = |response: &InitProducerIdResponse| {
            check(response.error_code)?;
            Ok(Identity { producer_id: response.producer_id.0, epoch: response.producer_epoch })
        };
        let identity = Link::new(bootstrap, &topics[0]).request(INIT_PRODUCER_ID, &request, assigned)?;

        Ok(LightProducer {
            bootstrap,
            topics,
            config,
            identity,
            partitions: BTreeMap::new(),
            descriptors: Vec::new(),
            acks: Vec::new(),
        })
    }
}

impl Producer for LightProducer<'_> {
    fn send(&mut self, topic: usize, sequence_number: u64, record: &[u8]) -> Result<(), DriverError> {
        let partition =
            self.partitions.entry(topic).or_insert_with(|| Partition::new(self.bootstrap, &self.topics[topic]));
        assert!(partition.prebuilt.is_empty(), "a record would overtake the prebuilt batches");
        let sequence = partition.take_sequence();
        if let Some(batch) = partition.queue.back_mut().filter(|batch| batch.open_until.is_some()) {
            if batch.has_room(record, &self.config) {
                batch.push(sequence_number, record);
                return Ok(());
            }
            partition.flush(&mut self.acks)?;
        }
        let mut batch = partition.spare.pop().unwrap_or_default();
        batch.open(partition.link.topic, self.identity, sequence, self.config.linger);
        batch.push(sequence_number, record);
        partition.queue.push_back(batch);
        Ok(())
    }

    fn poll(&mut self, wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        let deadline = Instant::now() + wait;
        loop {
            let wake = self.partitions.values().filter_map(Partition::next_send).fold(deadline, Instant::min);
            let wait =
                if self.acks.is_empty() { wake.saturating_duration_since(Instant::now()) } else { Duration::ZERO };
            self.descriptors.clear();
            self.descriptors.extend(self.partitions.values().map(|partition| libc::pollfd {
                fd: partition.link.socket.as_ref().map_or(-1, AsRawFd::as_raw_fd),
                events: libc::POLLIN,
                revents: 0,
            }));
            // An interrupted wait reports no events, and is repeated.
            socket::poll(&mut self.descriptors, wait);
            for (partition, descriptor) in self.partitions.values_mut().zip(&self.descriptors) {
                let read =
                    partition.link.socket.as_mut().filter(|_| descriptor.revents != 0).map_or(Ok(()), Socket::read);
                let result = read.map_err(Failure::from).and_then(|()| partition.advance(&mut self.acks));
                partition.recover(result)?;
            }
            if !self.acks.is_empty() || Instant::now() >= deadline {
                acks.append(&mut self.acks);
                return Ok(());
            }
        }
    }

    fn has_acks(&self) -> bool {
        !self.acks.is_empty()
    }

    fn flush(&mut self) -> Result<(), DriverError> {
        self.partitions.values_mut().try_for_each(|partition| partition.flush(&mut self.acks))
    }

    fn as_prebuilder(&mut self) -> Option<&mut dyn Prebuilder> {
        Some(self)
    }
}

impl Prebuilder for LightProducer<'_> {
    fn prebuild(&mut self, topic: usize, sequence_number: u64, record: &[u8]) -> bool {
        let partition =
            self.partitions.entry(topic).or_insert_with(|| Partition::new(self.bootstrap, &self.topics[topic]));
        let sequence = partition.take_sequence();
        if let Some(batch) = partition.prebuilt.back_mut() {
            if batch.has_room(record, &self.config) {
                batch.push(sequence_number, record);
                return false;
            }
            batch.seal();
        }
        let request = Vec::with_capacity(self.config.batch_bytes + RECORD_FRAMING_BYTES_MAX);
        let mut batch = Batch { request, ..Batch::default() };
        batch.open(partition.link.topic, self.identity, sequence, Duration::ZERO);
        batch.push(sequence_number, record);
        partition.prebuilt.push_back(batch);
        true
    }

    fn send_prebuilt(&mut self, topic: usize) -> Result<(), DriverError> {
        let partition = self.partitions.get_mut(&topic).expect("the topic has prebuilt batches");
        partition.queue.push_back(partition.prebuilt.pop_front().expect("a prebuilt batch is left"));
        partition.flush(&mut self.acks)
    }
}
