//! Producers and readers that run against all nodes concurrently and record their histories.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use walrus_client::protocol::ErrorCode;
use walrus_client::protocol::error_code::Retry;
use walrus_client::{Client, ClientConfig, ClientError, Pipeline, PipelineConfig};
use walrus_testkit::cluster::{Cluster, client_config};
use walrus_testkit::eventually;
use walrus_testkit::history::{
    Delivery, Fetch, FetchResult, History, Id, Outcome, Sent, decode, encode, now, outcome_of,
};
use walrus_testkit::idempotent::Producer;

use super::environment::{Blocking, block_on};

/// Records per burst of `PUT`s.
const BURST: u64 = 16;
/// Maximum number of records in flight per connection.
const WINDOW: u64 = 48;
/// Pause between bursts. It keeps histories small and leaves CPU time for the nodes.
pub const PACE: Duration = Duration::from_millis(4);
/// Records per `APPEND`, and per batch of the Kafka producer.
const APPEND_RECORDS: u64 = 5;
/// A client abandons its connection after this time. It exceeds the broker's own request timeout.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(12);
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// One read in this many rereads an older offset.
const LOOK_BACK_EVERY: u64 = 4;

/// Timing of the `PUT` producers.
#[derive(Debug, Clone, Copy)]
pub struct ProducerTiming {
    /// Pause between bursts.
    pub pace: Duration,
    /// A producer abandons its connection if it gets no reply within this time.
    pub timeout: Duration,
}

/// The timing used by most scenarios.
const DEFAULT_TIMING: ProducerTiming = ProducerTiming { pace: PACE, timeout: REPLY_TIMEOUT };

/// A set of client threads that run until [`Load::finish`].
pub struct Load {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<History>>,
}

/// State shared by the threads of a load.
struct Shared {
    /// `PUT` producers write to all of these topics. All other clients use the first.
    topics: Vec<String>,
    nodes: Vec<(u64, String)>,
    stop: Arc<AtomicBool>,
    acked: AtomicU64,
    /// The first producer id of this load.
    first_producer: u32,
    timing: ProducerTiming,
}

/// Makes producer ids unique across all loads in this process.
static NEXT_PRODUCER: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(1);

impl Load {
    /// Starts one `PUT` producer per node, an `APPEND` producer, an idempotent Kafka producer, two readers by offset
    /// and one cursor reader. Each client moves to the next node after an error.
    pub fn start(cluster: &Cluster, topic: &str) -> Self {
        Self::start_on(cluster.addresses(), topic)
    }

    /// Like [`Load::start`], but uses only `nodes`.
    pub fn start_on(nodes: Vec<(u64, String)>, topic: &str) -> Self {
        Self::start_as(DEFAULT_TIMING, nodes, topic)
    }

    /// Like [`Load::start_on`], with custom timing for the `PUT` producers.
    pub fn start_as(timing: ProducerTiming, nodes: Vec<(u64, String)>, topic: &str) -> Self {
        let mut load = Self::put_as(timing, nodes, vec![topic.to_owned()]);
        let Load { shared, threads } = &mut load;
        threads.push(spawn(shared, |shared| AppendProducer::new(shared).run()));
        threads.push(spawn(shared, |shared| produce_idempotently(shared, APPEND_RECORDS)));
        for index in 0..2 {
            threads.push(spawn(shared, move |shared| read_by_offset(shared, index)));
        }
        threads.push(spawn(shared, read_by_cursor));
        load
    }

    /// Starts only one `PUT` producer per node. Each writes to `topics` round-robin.
    pub fn put_to_each(nodes: Vec<(u64, String)>, topics: Vec<String>) -> Self {
        Self::put_as(DEFAULT_TIMING, nodes, topics)
    }

    /// Like [`Load::put_to_each`], with custom timing.
    pub fn put_as(timing: ProducerTiming, nodes: Vec<(u64, String)>, topics: Vec<String>) -> Self {
        let mut load = Self::without_clients(timing, nodes, topics);
        for node in 0..load.shared.nodes.len() {
            load.threads.push(spawn(&load.shared, move |shared| PutProducer::new(shared, node).run()));
        }
        load
    }

    /// Starts only an idempotent Kafka producer, with batches of `records` records. A record has about 160 bytes.
    pub fn produce_batches(nodes: Vec<(u64, String)>, topic: &str, records: u64) -> Self {
        let mut load = Self::without_clients(DEFAULT_TIMING, nodes, vec![topic.to_owned()]);
        load.threads.push(spawn(&load.shared, move |shared| produce_idempotently(shared, records)));
        load
    }

    fn without_clients(timing: ProducerTiming, nodes: Vec<(u64, String)>, topics: Vec<String>) -> Self {
        let producers = nodes.len();
        let shared = Arc::new(Shared {
            topics,
            nodes,
            stop: Arc::default(),
            acked: AtomicU64::new(0),
            // Reserve two more ids for the `APPEND` producer and the Kafka producer.
            first_producer: NEXT_PRODUCER.fetch_add(producers as u32 + 2, Ordering::Relaxed),
            timing,
        });
        Load { shared, threads: Vec::new() }
    }

    /// Returns the number of records acknowledged so far.
    pub fn acked(&self) -> u64 {
        self.shared.acked.load(Ordering::Relaxed)
    }

    /// Waits until `more` further records have been acknowledged.
    pub fn wait_acked(&self, more: u64) {
        let wanted = self.acked() + more;
        eventually(&format!("{more} more records are acknowledged"), || (self.acked() >= wanted).then_some(()));
    }

    /// Stops the load and returns its history.
    pub fn finish(mut self) -> History {
        self.shared.stop.store(true, Ordering::Relaxed);
        let mut history = History::default();
        for thread in self.threads.drain(..) {
            history.merge(thread.join().expect("the client does not panic"));
        }
        history
    }

    /// Stops a load started by [`Load::put_to_each`] and returns the history of each topic. Each has the errors of all.
    pub fn finish_each(self) -> Vec<(String, History)> {
        let shared = Arc::clone(&self.shared);
        let History { sent, errors, .. } = self.finish();
        let empty = || History { errors: errors.clone(), ..History::default() };
        let mut histories: Vec<_> = shared.topics.iter().map(|topic| (topic.clone(), empty())).collect();
        for sent in sent {
            histories[shared.topic_number(sent.id.sequence)].1.sent.push(sent);
        }
        histories
    }
}

impl Drop for Load {
    /// Stops the threads if the scenario panics before [`Load::finish`].
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

fn spawn(shared: &Arc<Shared>, work: impl FnOnce(&Shared) -> History + Send + 'static) -> JoinHandle<History> {
    let shared = Arc::clone(shared);
    std::thread::spawn(move || work(&shared))
}

impl Shared {
    /// Returns the topic of a single-topic load.
    fn topic(&self) -> &str {
        &self.topics[0]
    }

    /// Returns the index of the topic to which the `PUT` with this sequence number goes.
    fn topic_number(&self, sequence: u64) -> usize {
        (sequence % self.topics.len() as u64) as usize
    }

    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Returns the client address of the node at index `node`, wrapping around.
    fn address(&self, node: usize) -> &str {
        &self.nodes[node % self.nodes.len()].1
    }

    fn config(&self, node: usize) -> ClientConfig {
        ClientConfig {
            connect_timeout: CONNECT_TIMEOUT,
            request_timeout: REPLY_TIMEOUT,
            ..client_config(self.address(node))
        }
    }

    fn id(&self, node: usize) -> u64 {
        self.nodes[node % self.nodes.len()].0
    }
}

/// A producer that pipelines `PUT`s.
struct PutProducer<'a> {
    shared: &'a Shared,
    producer: u32,
    node: usize,
    connection: u32,
    sequence: u64,
    history: History,
    /// Indices into `history.sent` of the records in flight, in order.
    in_flight: VecDeque<usize>,
}

impl<'a> PutProducer<'a> {
    fn new(shared: &'a Shared, node: usize) -> Self {
        let producer = shared.first_producer + node as u32;
        let history = History::default();
        PutProducer { shared, producer, node, connection: 0, sequence: 0, history, in_flight: VecDeque::new() }
    }

    fn run(mut self) -> History {
        while !self.shared.stopped() {
            if let Err(error) = self.use_connection() {
                self.history.error(&error);
                self.node += 1;
            }
            self.abandon_in_flight();
            std::thread::sleep(self.shared.timing.pace);
        }
        self.history
    }

    /// Produces on one connection until it fails, a write is rejected or the load stops.
    fn use_connection(&mut self) -> Result<(), ClientError> {
        let mut pipeline = Pipeline::connect(&self.shared.config(self.node), PipelineConfig::default())?;
        self.connection += 1;
        while !self.shared.stopped() {
            for _ in 0..BURST {
                self.push(&mut pipeline)?;
            }
            pipeline.flush()?;
            let most = WINDOW - BURST;
            if self.receive_until(&mut pipeline, most)? {
                // Drain the writes in flight, then try the next node.
                self.receive_until(&mut pipeline, 0)?;
                self.node += 1;
                return Ok(());
            }
            std::thread::sleep(self.shared.timing.pace);
        }
        self.receive_until(&mut pipeline, 0).map(drop)
    }

    fn push(&mut self, pipeline: &mut Pipeline) -> Result<(), ClientError> {
        let id = Id { producer: self.producer, sequence: self.sequence };
        self.sequence += 1;
        let (connection, sent_at) = (self.connection, now());
        self.in_flight.push_back(self.history.sent.len());
        let outcome = Outcome::Unknown;
        self.history.sent.push(Sent { id, connection, sent_at, completed_at: sent_at, outcome });
        pipeline.push_put(&self.shared.topics[self.shared.topic_number(id.sequence)], &encode(id))
    }

    /// Reads replies until at most `most` requests are in flight. Returns true if any reply was an error.
    fn receive_until(&mut self, pipeline: &mut Pipeline, most: u64) -> Result<bool, ClientError> {
        let mut rejected = false;
        while self.in_flight.len() as u64 > most {
            let PutProducer { history, in_flight, shared, .. } = self;
            let mut record_outcome = |count: u64, outcome: Outcome| {
                for index in in_flight.drain(..count as usize) {
                    let sent = &mut history.sent[index];
                    (sent.completed_at, sent.outcome) = (now(), outcome);
                }
            };
            let mut errors = Vec::new();
            let answered = pipeline.recv_replies(shared.timing.timeout, |reply| match reply {
                walrus_client::Outcome::Ok(count) => {
                    record_outcome(count, Outcome::Acked(None));
                    shared.acked.fetch_add(count, Ordering::Relaxed);
                }
                walrus_client::Outcome::Err { code, text } => {
                    record_outcome(1, outcome_of(code));
                    errors.push(ClientError::Rejected { code, text: text.to_owned() });
                }
            })?;
            rejected |= !errors.is_empty();
            errors.iter().for_each(|error| self.history.error(error));
            if answered == 0 {
                let addr = self.shared.config(self.node).addr;
                return Err(ClientError::TimedOut { addr, after: self.shared.timing.timeout });
            }
        }
        Ok(rejected)
    }

    /// Ends the records in flight on a failed connection. Their outcome remains unknown.
    fn abandon_in_flight(&mut self) {
        for index in self.in_flight.drain(..) {
            self.history.sent[index].completed_at = now();
        }
    }
}

/// A producer that sends one `APPEND` at a time.
struct AppendProducer<'a> {
    shared: &'a Shared,
    producer: u32,
    history: History,
}

impl<'a> AppendProducer<'a> {
    fn new(shared: &'a Shared) -> Self {
        let producer = shared.first_producer + shared.nodes.len() as u32;
        AppendProducer { shared, producer, history: History::default() }
    }

    fn run(mut self) -> History {
        let (mut node, mut sequence, mut connection) = (0, 0, 0);
        let mut client = None;
        while !self.shared.stopped() {
            let mut open = match client.take() {
                Some(client) => client,
                None => match Client::with_config(self.shared.config(node)) {
                    Ok(fresh) => fresh,
                    Err(error) => {
                        self.history.error(&error);
                        node += 1;
                        std::thread::sleep(PACE);
                        continue;
                    }
                },
            };
            if self.append(&mut open, sequence, connection) {
                client = Some(open);
            } else {
                (node, connection) = (node + 1, connection + 1);
            }
            sequence += APPEND_RECORDS;
            std::thread::sleep(PACE);
        }
        self.history
    }

    /// Sends one batch. Returns false if the producer should move to another node.
    fn append(&mut self, client: &mut Client, first: u64, connection: u32) -> bool {
        let ids = (first..first + APPEND_RECORDS).map(|sequence| Id { producer: self.producer, sequence });
        let records: Vec<Vec<u8>> = ids.clone().map(encode).collect();
        let sent_at = now();
        let answer = client.append(self.shared.topic(), records.iter().map(Vec::as_slice));
        let completed_at = now();
        let outcome = |index: u64| match &answer {
            Ok(appended) => Outcome::Acked(Some(appended.first_offset + index)),
            Err(error) => error.code().map_or(Outcome::Unknown, outcome_of),
        };
        for (index, id) in (0..).zip(ids) {
            self.history.sent.push(Sent { id, connection, sent_at, completed_at, outcome: outcome(index) });
        }
        match &answer {
            Ok(_) => {
                self.shared.acked.fetch_add(APPEND_RECORDS, Ordering::Relaxed);
                true
            }
            Err(error) => {
                self.history.error(error);
                false
            }
        }
    }
}

/// Runs an idempotent Kafka producer with batches of `records` records.
fn produce_idempotently(shared: &Shared, records: u64) -> History {
    /// `NOT_ENOUGH_REPLICAS` and `NOT_ENOUGH_REPLICAS_AFTER_APPEND`, which Kafka clients also retry.
    const TOO_FEW_REPLICAS: &[i16] = &[19, 20];
    let environment = Blocking::new(shared.nodes.clone(), REPLY_TIMEOUT, Arc::clone(&shared.stop));
    let mut producer =
        Producer::new(environment, shared.first_producer + shared.nodes.len() as u32 + 1, TOO_FEW_REPLICAS);
    let history = RefCell::default();
    while !shared.stopped() && block_on(producer.write(shared.topic(), records, &history)).is_some() {
        shared.acked.fetch_add(records, Ordering::Relaxed);
        std::thread::sleep(PACE);
    }
    history.into_inner()
}

/// Follows the log with `FETCH`, rotating over the nodes, and occasionally rereads older offsets.
fn read_by_offset(shared: &Shared, index: usize) -> History {
    let mut history = History::default();
    let mut clients: Vec<Option<Client>> = shared.nodes.iter().map(|_| None).collect();
    let (mut next, mut round) = (0, index);
    while !shared.stopped() {
        round += 1;
        let node = round % clients.len();
        let look_back = (round as u64).is_multiple_of(LOOK_BACK_EVERY);
        let from = if look_back { next * (round as u64 * 7 % 10) / 10 } else { next };
        match fetch_once(shared, &mut clients[node], node, from) {
            Ok(fetch) => {
                if let (FetchResult::Records { first, records }, false) = (&fetch.answer, look_back) {
                    next = next.max(first + records.len() as u64);
                }
                history.fetches.push(fetch);
            }
            Err(error) => {
                clients[node] = None;
                history.error(&error);
                std::thread::sleep(PACE);
            }
        }
    }
    history
}

fn fetch_once(shared: &Shared, client: &mut Option<Client>, node: usize, from: u64) -> Result<Fetch, ClientError> {
    let client = match client {
        Some(client) => client,
        None => client.insert(Client::with_config(shared.config(node))?),
    };
    let sent_at = now();
    let answer = match client.fetch(
        &walrus_testkit::cluster::explicit_name(shared.topic()),
        from,
        500,
        64 << 10,
        Duration::from_millis(20),
    ) {
        Ok(fetched) => {
            let records = fetched.records.iter().map(decode).collect();
            FetchResult::Records { first: fetched.first_offset(), records }
        }
        Err(error) if error.code() == Some(ErrorCode::OffsetOutOfRange) => FetchResult::OutOfRange,
        Err(error) => return Err(error),
    };
    Ok(Fetch { node: shared.id(node), sent_at, completed_at: now(), from, answer })
}

/// Reads with `GET` as the only consumer of its group.
fn read_by_cursor(shared: &Shared) -> History {
    let mut history = History::default();
    let mut deliveries = Vec::new();
    let group = format!("group-{}", shared.first_producer);
    let (mut node, mut client) = (0, None);
    while !shared.stopped() {
        let connected = match client.take() {
            Some(client) => Ok(client),
            None => Client::with_config(shared.config(node)),
        };
        let answer = connected.map(|mut open| {
            let sent_at = now();
            let delivery = open.get(shared.topic(), Some(&group)).map(|record| match record {
                Some(record) => Delivery::Record(decode(record)),
                None => Delivery::Nothing { sent_at },
            });
            (open, delivery)
        });
        match answer {
            Ok((open, Ok(delivery))) => {
                client = Some(open);
                deliveries.push(delivery);
                if matches!(delivery, Delivery::Nothing { .. }) {
                    std::thread::sleep(PACE);
                }
            }
            Ok((_, Err(error))) => {
                if !error.code().is_some_and(|code| code.retry() == Retry::Safe) {
                    deliveries.push(Delivery::Unknown);
                }
                history.error(&error);
                node += 1;
            }
            Err(error) => {
                history.error(&error);
                node += 1;
                std::thread::sleep(PACE);
            }
        }
    }
    history.deliveries.insert(group, deliveries);
    history
}
