//! Reads committed records in both protocols, and the offsets of groups.

use std::ops::Range;
use std::time::Duration;

use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::{FetchRequest, FetchResponse, OffsetFetchRequest, OffsetFetchResponse};
use walrus_client::protocol::reply::Fetched;
use walrus_client::protocol::{Reply, Request};
use walrus_common::types::split_partition;

use super::{Clients, IDS, OffsetRead, Protocol, Read, id_name, records};
use crate::environment::Environment;
use crate::frames::{list_offsets_request, name};
use crate::history::Nanos;
use crate::route::{DELAY_MAX_MS, Route, Target};

/// How long the last stable offset may stay behind after the clients have stopped. It is many transaction timeouts.
const STABLE_TIMEOUT: Duration = Duration::from_secs(30);
const BYTES_MAX: i32 = 1 << 20;
/// The timestamp that asks `ListOffsets` for the log start offset.
const EARLIEST: i64 = -2;

struct Consumer<'a, E: Environment> {
    clients: &'a Clients<E>,
    partition: usize,
    leader: Route<E>,
    /// The last known log start offset. No read starts before it.
    start: u64,
    /// Asks for fetch sessions, like the Java client.
    wants_session: bool,
    session: Option<FetchSession>,
}

/// A fetch session (KIP-227) of one partition.
struct FetchSession {
    id: i32,
    /// The epoch of the last request.
    epoch: i32,
    wanted: FetchPartition,
    /// The last answer, without its records. It holds until a response includes the partition again.
    known: PartitionData,
}

/// The result of a Kafka fetch.
struct Position {
    next: u64,
    last_stable_offset: u64,
    high_watermark: u64,
}

impl<'a, E: Environment> Consumer<'a, E> {
    fn new(clients: &'a Clients<E>, partition: usize) -> Self {
        let leader = clients.route(Target::Leader(clients.partitions[partition].clone()));
        Consumer { clients, partition, leader, start: 0, wants_session: clients.environment.one_in(2), session: None }
    }

    /// Learns how far retention has advanced. Returns false if the leader does not answer.
    async fn update_start(&mut self) -> bool {
        if !self.clients.history().partitions[self.partition].has_retention {
            return true;
        }
        let request = list_offsets_request(&self.clients.partitions[self.partition], EARLIEST);
        let response = self.leader.try_call(&request, 5, |it| it.topics[0].partitions[0].error_code).await;
        let Some(response) = response else { return false };
        self.start = self.start.max(response.topics[0].partitions[0].offset as u64);
        true
    }

    async fn fetch(&mut self, from: u64, max_bytes: i32) -> Option<Position> {
        let from = from.max(self.start);
        let sent_at = self.clients.environment.now();
        let fetched = self.send_fetch(from, max_bytes).await?;
        let last_stable_offset = u64::try_from(fetched.last_stable_offset).expect("the leader knows the offset");
        let high_watermark = fetched.high_watermark as u64;
        let (records, next) = records::committed(fetched, from);
        let node = self.leader.node().expect("a successful request keeps its connection");
        let read = self.read(node, Protocol::Kafka, sent_at, from..next);
        self.record(Read { records, last_stable_offset: Some(last_stable_offset), ..read });
        Some(Position { next, last_stable_offset, high_watermark })
    }

    /// Sends one `Fetch`, and returns the answer for the partition. Any failure ends the session.
    async fn send_fetch(&mut self, from: u64, max_bytes: i32) -> Option<PartitionData> {
        let (topic, index) = split_partition(&self.clients.partitions[self.partition]);
        let wanted = FetchPartition::default()
            .with_partition(index as i32)
            .with_fetch_offset(from as i64)
            .with_partition_max_bytes(max_bytes);
        let session = self.session.take();
        let full = (0, if self.wants_session { 0 } else { -1 });
        let (id, epoch) = session.as_ref().map_or(full, |session| (session.id, session.epoch + 1));
        let mut request = FetchRequest::default()
            .with_isolation_level(1)
            .with_max_wait_ms(20)
            .with_min_bytes(1)
            .with_session_id(id)
            .with_session_epoch(epoch);
        if session.as_ref().is_none_or(|session| session.wanted != wanted) {
            request.topics.push(FetchTopic::default().with_topic(name(topic)).with_partitions(vec![wanted.clone()]));
        }
        let code_of =
            |it: &FetchResponse| it.responses.first().map_or(it.error_code, |topic| topic.partitions[0].error_code);
        // No follower serves this version, so every answer is the leader's, also at an old route. The checker assumes that.
        let mut response = self.leader.try_call(&request, 10, code_of).await?;
        let fetched = match response.responses.pop() {
            Some(mut topic) => topic.partitions.remove(0),
            None => session.expect("only an incremental response omits a partition").known,
        };
        if response.session_id != 0 {
            let known =
                fetched.clone().with_records(Some(bytes::Bytes::new())).with_aborted_transactions(Some(Vec::new()));
            self.session = Some(FetchSession { id: response.session_id, epoch, wanted, known });
        }
        Some(fetched)
    }

    /// Sends one `FETCH`, and returns the next offset.
    async fn fetch_text(&self, node: u64, stream: &mut E::Stream, from: u64, max_records: u64) -> Option<u64> {
        let from = from.max(self.start);
        let (name, index) = split_partition(&self.clients.partitions[self.partition]);
        let topic = &format!("{name}/{index}");
        let environment = &self.clients.environment;
        let (mut frame, sent_at) = (Vec::new(), environment.now());
        Request::Fetch { topic, offset: from, max_records, max_bytes: None, wait_ms: None }.encode(&mut frame);
        let body = environment.call(stream, &frame, u32::from_le_bytes).await.ok()?;
        let Ok(Reply::Payload(payload)) = Reply::parse(&body) else { return None };
        let fetched = Fetched::parse(payload).expect("a valid reply");
        // The protocol has no headers, so it cannot identify a tombstone.
        let values = fetched.with_offsets().filter(|(_, value)| !value.is_empty());
        let records = values.map(|(offset, value)| (offset, records::write_of_value(value))).collect();
        let (next, last_stable_offset) = (fetched.next_offset, (fetched.next_offset == from).then_some(from));
        self.record(Read { records, last_stable_offset, ..self.read(node, Protocol::Text, sent_at, from..next) });
        Some(next)
    }

    /// Returns a read without records that completes now.
    fn read(&self, node: u64, protocol: Protocol, sent_at: Nanos, offsets: Range<u64>) -> Read {
        let (partition, completed_at) = (self.partition, self.clients.environment.now());
        Read {
            partition,
            node,
            protocol,
            sent_at,
            completed_at,
            offsets,
            records: Vec::new(),
            last_stable_offset: None,
        }
    }

    fn record(&self, read: Read) {
        self.clients.history().reads.push(read);
    }

    /// Reads from the start to the high watermark, or to the last stable offset if that is stuck at `deadline`.
    async fn scan(&mut self, deadline: Nanos) -> Position {
        let mut from = 0;
        loop {
            match self.fetch(from, BYTES_MAX).await {
                Some(position) if position.next > from => from = position.next,
                Some(position) if from >= position.high_watermark || self.clients.environment.now() > deadline => {
                    return position;
                }
                _ => {
                    self.update_start().await;
                    self.clients.environment.pause(50, 100).await;
                }
            }
        }
    }

    async fn scan_text(&mut self, node: u64) {
        let mut from = 0;
        loop {
            if let Ok(mut stream) = self.clients.environment.connect(node).await {
                while let Some(next) = self.fetch_text(node, &mut stream, from, 10_000).await {
                    if next == from {
                        return;
                    }
                    from = next;
                }
            }
            self.update_start().await;
            self.clients.environment.pause(20, 50).await;
        }
    }
}

/// Follows a partition, and often reads again from an older offset, which may be inside a transaction or a batch.
pub(super) async fn follow<E: Environment>(clients: &Clients<E>, partition: usize) {
    let environment = &clients.environment;
    let (mut consumer, mut reached, mut text) = (Consumer::new(clients, partition), 0, None);
    while !environment.is_stopped() {
        let from = if environment.one_in(3) { environment.below(reached + 1) } else { reached };
        let next = if environment.one_in(3) {
            if text.is_none() || environment.one_in(8) {
                text = environment.connect_to_any().await;
            }
            let Some((node, stream)) = &mut text else {
                environment.pause(5, 30).await;
                continue;
            };
            let next = consumer.fetch_text(*node, stream, from, environment.one_of(&[2, 100])).await;
            text = text.filter(|_| next.is_some());
            next
        } else {
            consumer.fetch(from, environment.one_of(&[1, 1000, BYTES_MAX])).await.map(|position| position.next)
        };
        match next {
            Some(next) => reached = reached.max(next),
            None => _ = consumer.update_start().await,
        }
        environment.pause(5, 30).await;
    }
}

/// Makes one attempt to read a group's stable offset. Returns false if it fails.
pub(super) async fn read_offset<E: Environment>(clients: &Clients<E>, route: &mut Route<E>, group: usize) -> bool {
    let (topic, index) = split_partition(&clients.partitions[0]);
    let topic = OffsetFetchRequestTopic::default().with_name(name(topic)).with_partition_indexes(vec![index as i32]);
    let request = OffsetFetchRequest::default()
        .with_group_id(id_name(group).into())
        .with_topics(Some(vec![topic]))
        .with_require_stable(true);
    let code_of = |it: &OffsetFetchResponse| {
        if it.error_code == 0 { it.topics[0].partitions[0].error_code } else { it.error_code }
    };
    let sent_at = clients.environment.now();
    let Some(response) = route.try_call(&request, 7, code_of).await else { return false };
    let transaction = usize::try_from(response.topics[0].partitions[0].committed_offset).ok();
    let read = OffsetRead { group, sent_at, completed_at: clients.environment.now(), transaction };
    clients.history().offset_reads.push(read);
    true
}

/// See [`Clients::read_all`].
pub(super) async fn read_all<E: Environment>(clients: &Clients<E>, nodes: &[u64]) {
    let environment = &clients.environment;
    environment.sleep(Duration::from_millis(DELAY_MAX_MS)).await;
    let deadline = environment.now() + STABLE_TIMEOUT.as_nanos() as Nanos;
    for partition in 0..clients.partitions.len() {
        let mut consumer = Consumer::new(clients, partition);
        consumer.scan(deadline).await;
        for &node in nodes {
            consumer.scan_text(node).await;
        }
        // A second scan shows whether a value has outlived a tombstone that the first one lacked.
        let end = consumer.scan(deadline).await;
        while !consumer.update_start().await {
            clients.environment.pause(50, 100).await;
        }
        let state = &mut clients.history().partitions[partition];
        state.log_start_offset = consumer.start;
        (state.last_stable_offset, state.high_watermark) = (end.last_stable_offset, end.high_watermark);
    }
    for group in 0..IDS {
        let mut route = clients.route(Target::GroupCoordinator(id_name(group)));
        while !read_offset(clients, &mut route, group).await {
            clients.environment.pause(50, 100).await;
        }
    }
}
