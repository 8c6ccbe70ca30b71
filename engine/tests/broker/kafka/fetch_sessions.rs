//! The partitions that a connection keeps between its fetches, with and without a session (KIP-227).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kafka_protocol::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic, ForgottenTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::{
    DeleteRecordsRequest, DeleteTopicsRequest, FetchRequest, FetchResponse, MetadataRequest,
};
use kafka_protocol::records::Compression;
use walrus_testkit::eventually;
use walrus_testkit::frames::{batch, name, produce_to};
use walrus_testkit::timing::NEVER_MS;

use super::client::{Client, records};
use crate::support::TestBroker;

const VERSION: i16 = 11;
const FETCH_SESSION_ID_NOT_FOUND: i16 = 70;
const INVALID_FETCH_SESSION_EPOCH: i16 = 71;

/// Returns a request for these partitions and offsets of the topic `t`. It does not wait.
fn request(offsets: &[(i32, i64)]) -> FetchRequest {
    let partitions = offsets.iter().map(|&(index, offset)| {
        FetchPartition::default().with_partition(index).with_fetch_offset(offset).with_partition_max_bytes(1 << 20)
    });
    let topic = FetchTopic::default().with_topic(name("t")).with_partitions(partitions.collect());
    FetchRequest::default().with_min_bytes(1).with_max_bytes(1 << 20).with_topics(vec![topic])
}

fn partitions(response: FetchResponse) -> Vec<PartitionData> {
    assert_eq!(response.error_code, 0);
    response.responses.into_iter().flat_map(|topic| topic.partitions).collect()
}

/// Returns the index, the error code and the number of records of each partition.
fn summary(response: FetchResponse) -> Vec<(i32, i16, usize)> {
    partitions(response).iter().map(|found| (found.partition_index, found.error_code, records(found).len())).collect()
}

/// The client's side of a fetch session.
struct Session {
    client: Client,
    id: i32,
    epoch: i32,
}

impl Session {
    fn open(mut client: Client, request: FetchRequest) -> (Self, FetchResponse) {
        let response = client.call(&request.with_session_epoch(0), VERSION);
        assert!(response.session_id > 0);
        (Session { client, id: response.session_id, epoch: 0 }, response)
    }

    fn send(&mut self, request: FetchRequest) {
        self.epoch += 1;
        self.client.send(&request.with_session_id(self.id).with_session_epoch(self.epoch), VERSION);
    }

    fn receive(&mut self) -> FetchResponse {
        let response = self.client.receive::<FetchRequest>(VERSION);
        assert_eq!((response.error_code, response.session_id), (0, self.id));
        response
    }

    fn call(&mut self, request: FetchRequest) -> FetchResponse {
        self.send(request);
        self.receive()
    }
}

/// Follows partitions of `t` on two lasting connections, one with a session, and compares them with new connections.
pub struct Followers {
    full: Client,
    session: Session,
    isolation_level: i8,
    offsets: Vec<(i32, i64)>,
    /// The offsets that the session was last sent.
    announced: Vec<(i32, i64)>,
    /// What the session's client knows of each partition.
    known: BTreeMap<i32, PartitionData>,
}

impl Followers {
    pub fn new(connect: impl Fn() -> Client, partition_count: i32, isolation_level: i8) -> Self {
        let offsets: Vec<_> = (0..partition_count).map(|index| (index, 0)).collect();
        let (session, response) = Session::open(connect(), request(&offsets).with_isolation_level(isolation_level));
        let known = partitions(response).into_iter().map(|found| (found.partition_index, found)).collect();
        Followers { full: connect(), session, isolation_level, announced: offsets.clone(), offsets, known }
    }

    /// Consumes until every partition is idle or fails, and returns the last answers. Asserts that all answers equal
    /// those on a new connection, which has to read every partition.
    pub fn check(&mut self, connect: impl Fn() -> Client) -> Vec<PartitionData> {
        eventually("the partitions are idle", || {
            let full = request(&self.offsets).with_isolation_level(self.isolation_level);
            let read = partitions(connect().call(&full, VERSION));
            let without_session = partitions(self.full.call(&full, VERSION));
            let with_session = self.fetch_in_session();
            // A rollover may have been in progress.
            if read.iter().any(|found| found.error_code == 6) || partitions(connect().call(&full, VERSION)) != read {
                return None;
            }
            assert_eq!(without_session, read);
            assert_eq!(with_session, read);
            for ((_, offset), found) in self.offsets.iter_mut().zip(&read) {
                *offset = records(found).last().map_or(*offset, |record| record.offset + 1);
            }
            read.iter().all(|found| records(found).is_empty()).then_some(read)
        })
    }

    fn fetch_in_session(&mut self) -> Vec<PartitionData> {
        let moved: Vec<_> = self.offsets.iter().copied().filter(|offset| !self.announced.contains(offset)).collect();
        self.announced.clone_from(&self.offsets);
        for found in self.known.values_mut() {
            found.records = Some(bytes::Bytes::new());
            found.aborted_transactions = Some(Vec::new());
        }
        let news = partitions(self.session.call(request(&moved).with_isolation_level(self.isolation_level)));
        self.known.extend(news.into_iter().map(|found| (found.partition_index, found)));
        self.known.values().cloned().collect()
    }
}

fn create(broker: &TestBroker, settings: &str) {
    assert_eq!(broker.client().call(format!("REGISTER t {settings}")), "OK");
}

fn write(broker: &TestBroker, index: i32, value: &[u8]) {
    let produce = produce_to("t", index, batch(&[value], Compression::None), -1);
    assert_eq!(Client::connect(broker).call(&produce, 7).responses[0].partition_responses[0].error_code, 0);
}

fn delete_topic(broker: &TestBroker) {
    let delete = DeleteTopicsRequest::default().with_topic_names(vec![name("t")]).with_timeout_ms(10_000);
    assert_eq!(Client::connect(broker).call(&delete, 4).responses[0].error_code, 0);
}

fn state_bytes(broker: &TestBroker) -> u64 {
    broker.client().json("METRICS")["walrus"]["fetch_state_bytes"].as_u64().expect("a number")
}

#[test]
fn kept_partitions_are_answered_like_read_ones_through_rollovers_and_deletions() {
    let broker = TestBroker::start();
    create(&broker, "partitions=3 segment_entries=2");
    let connect = || Client::connect(&broker);
    let mut followers = Followers::new(connect, 3, 0);
    followers.check(connect);
    for index in [1, 1, 1, 2, 1, 1] {
        write(&broker, index, b"x");
        followers.check(connect);
    }
    let partition = DeleteRecordsPartition::default().with_partition_index(1).with_offset(3);
    let topic = DeleteRecordsTopic::default().with_name(name("t")).with_partitions(vec![partition]);
    let deleted = connect().call(&DeleteRecordsRequest::default().with_topics(vec![topic]), 1);
    assert_eq!(deleted.topics[0].partitions[0].error_code, 0);
    let found = followers.check(connect);
    assert_eq!((found[1].log_start_offset, found[1].high_watermark), (3, 5));

    let mut codes = || followers.check(connect).iter().map(|found| found.error_code).collect::<Vec<_>>();
    delete_topic(&broker);
    assert_eq!(codes(), [3, 3, 3], "UNKNOWN_TOPIC_OR_PARTITION");
    create(&broker, "partitions=2");
    assert_eq!(codes(), [0, 1, 3], "the offset of partition 1 is out of range");
    write(&broker, 0, b"new");
    assert_eq!(followers.check(connect)[0].high_watermark, 1);
}

#[test]
fn an_incremental_response_has_only_the_partitions_with_news() {
    let broker = TestBroker::start();
    create(&broker, "partitions=4");
    let (mut session, first) = Session::open(Client::connect(&broker), request(&[(0, 0), (1, 0), (2, 0)]));
    assert_eq!(summary(first), [(0, 0, 0), (1, 0, 0), (2, 0, 0)]);
    assert!(session.call(request(&[])).responses.is_empty());

    session.send(request(&[]).with_max_wait_ms(60_000));
    write(&broker, 1, b"x");
    assert_eq!(summary(session.receive()), [(1, 0, 1)]);
    assert_eq!(summary(session.call(request(&[]))), [(1, 0, 1)], "the client has not moved on");
    assert_eq!(summary(session.call(request(&[(1, 1), (3, 0)]))), [(3, 0, 0)], "a new partition is reported once");
    assert_eq!(summary(session.call(request(&[(1, 0)]))), [(1, 0, 1)], "the client has gone back");
    assert_eq!(summary(session.call(request(&[(1, 1), (2, 7)]))), [(2, 1, 0)]);
    assert_eq!(summary(session.call(request(&[]))), [(2, 1, 0)], "an error is repeated");
    assert_eq!(summary(session.call(request(&[(2, 0)]))), [(2, 0, 0)], "so is the end of an error");

    let forgotten = ForgottenTopic::default().with_topic(name("t")).with_partitions(vec![0, 9]);
    assert_eq!(summary(session.call(request(&[]).with_forgotten_topics_data(vec![forgotten]))), []);
    write(&broker, 0, b"x");
    assert_eq!(summary(session.call(request(&[]))), []);
    assert_eq!(summary(session.call(request(&[(0, 0)]))), [(0, 0, 1)]);
}

#[test]
fn a_stale_session_gets_an_error_and_a_full_request_replaces_it() {
    let broker = TestBroker::start();
    create(&broker, "partitions=1");
    let (mut session, _) = Session::open(Client::connect(&broker), request(&[(0, 0)]));
    let id = session.id;
    let answer = |client: &mut Client, id, epoch, version| {
        let response = client.call(&FetchRequest::default().with_session_id(id).with_session_epoch(epoch), version);
        assert!(response.responses.is_empty());
        (response.error_code, response.session_id)
    };
    assert_eq!(answer(&mut Client::connect(&broker), id, 1, VERSION), (FETCH_SESSION_ID_NOT_FOUND, 0));
    let client = &mut session.client;
    assert_eq!(answer(client, id ^ 1, 1, VERSION), (FETCH_SESSION_ID_NOT_FOUND, 0));
    assert_eq!(answer(client, id, 2, VERSION), (INVALID_FETCH_SESSION_EPOCH, 0));
    assert_eq!(answer(client, id, 1, 13), (106, 0), "FETCH_SESSION_TOPIC_ID_ERROR");
    assert_eq!(answer(client, id, 1, VERSION), (0, id));
    assert_eq!(answer(client, id, 1, VERSION), (INVALID_FETCH_SESSION_EPOCH, 0));

    let (mut session, response) = Session::open(session.client, request(&[(0, 0)]).with_session_id(id));
    assert_eq!(summary(response), [(0, 0, 0)]);
    let client = &mut session.client;
    assert_eq!(answer(client, id, 1, VERSION), (FETCH_SESSION_ID_NOT_FOUND, 0));
    assert_eq!(answer(client, session.id, -1, VERSION), (0, 0), "this closes the session");
    assert_eq!(answer(client, session.id, 1, VERSION), (FETCH_SESSION_ID_NOT_FOUND, 0));
    assert_eq!(state_bytes(&broker), 0);
}

#[test]
fn a_session_by_topic_id_never_follows_a_later_topic_of_the_same_name() {
    let broker = TestBroker::start();
    create(&broker, "partitions=1");
    let mut client = Client::connect(&broker);
    let mut full = request(&[(0, 0)]).with_session_epoch(0);
    let id = client.call(&MetadataRequest::default().with_topics(None), 12).topics[0].topic_id;
    full.topics[0].topic_id = id;
    let session_id = client.call(&full, 13).session_id;
    delete_topic(&broker);
    create(&broker, "partitions=1");
    write(&broker, 0, b"x");
    let response = client.call(&FetchRequest::default().with_session_id(session_id).with_session_epoch(1), 13);
    assert_eq!(response.responses[0].topic_id, id);
    assert_eq!(summary(response), [(0, 100, 0)], "UNKNOWN_TOPIC_ID");
}

#[test]
fn the_partitions_of_a_session_take_turns_when_responses_are_full() {
    let broker = TestBroker::start();
    create(&broker, "partitions=3");
    let (mut session, _) = Session::open(Client::connect(&broker), request(&[(0, 0), (1, 0), (2, 0)]));
    [0, 1, 2].repeat(2).into_iter().for_each(|index| write(&broker, index, b"x"));
    let mut moved = Vec::new();
    for (index, offset) in [(0, 1), (1, 1), (2, 1), (0, 2), (1, 2), (2, 2)] {
        let mut served = summary(session.call(request(&moved).with_max_bytes(1)));
        served.retain(|(_, _, count)| *count > 0);
        assert_eq!(served, [(index, 0, 1)]);
        moved = vec![(index, offset)];
    }
}

#[test]
fn a_full_request_may_reorder_drop_and_repeat_partitions() {
    let broker = TestBroker::start();
    create(&broker, "partitions=3");
    let mut client = Client::connect(&broker);
    let mut fetch = |offsets: &[(i32, i64)]| summary(client.call(&request(offsets).with_max_bytes(1), VERSION));
    assert_eq!(fetch(&[(0, 0), (1, 0), (2, 0)]), [(0, 0, 0), (1, 0, 0), (2, 0, 0)]);
    [0, 2].into_iter().for_each(|index| write(&broker, index, b"x"));
    assert_eq!(fetch(&[(2, 0), (1, 0), (0, 0)]), [(2, 0, 1), (1, 0, 0), (0, 0, 0)]);
    assert_eq!(fetch(&[(1, 0)]), [(1, 0, 0)]);
    assert_eq!(fetch(&[(0, 1), (0, 0), (1, 5)]), [(0, 0, 0), (0, 0, 1), (1, 0, 0)]);
    assert_eq!(fetch(&[(0, 1), (1, 5)]), [(0, 0, 0), (1, 1, 0)], "a full response has not checked this offset");
    assert_eq!(client.call(&request(&[(1, 0), (1, 0)]).with_session_epoch(0), VERSION).session_id, 0);
}

#[test]
fn a_session_waits_for_min_bytes_across_its_partitions() {
    let broker = TestBroker::start();
    create(&broker, "partitions=3");
    let waiting = |offsets: &[(i32, i64)], wait_ms| request(offsets).with_min_bytes(3000).with_max_wait_ms(wait_ms);
    let (mut session, _) = Session::open(Client::connect(&broker), waiting(&[(0, 0), (1, 0), (2, 0)], 0));
    session.send(waiting(&[], NEVER_MS.cast_signed()));
    [0, 2, 0].into_iter().for_each(|index| write(&broker, index, &[7; 1000]));
    assert_eq!(summary(session.receive()), [(0, 0, 2), (2, 0, 1)]);
    assert_eq!(
        summary(session.call(waiting(&[], NEVER_MS.cast_signed()))),
        [(0, 0, 2), (2, 0, 1)],
        "the same records count again"
    );

    write(&broker, 1, &[7; 1000]);
    let started = Instant::now();
    assert_eq!(summary(session.call(waiting(&[(0, 2), (2, 1)], 100))), [(1, 0, 1)]);
    assert!(started.elapsed() >= Duration::from_millis(100));
}

#[test]
fn beyond_the_memory_budget_clients_are_served_without_sessions() {
    let broker = TestBroker::start_with(|config| {
        config.max_frame_bytes = 256 << 10;
        config.budgets.request_memory_bytes = 1 << 20;
    });
    create(&broker, "partitions=1");
    write(&broker, 0, b"x");
    let range = |from, to| request(&(from..to).map(|index| (index, 0)).collect::<Vec<_>>());
    let (mut session, _) = Session::open(Client::connect(&broker), range(0, 600));
    let used_bytes = state_bytes(&broker);
    let mut other = Client::connect(&broker);
    let response = other.call(&range(0, 600).with_session_epoch(0), VERSION);
    assert_eq!((response.session_id, state_bytes(&broker)), (0, used_bytes));
    assert_eq!(summary(response)[0], (0, 0, 1));

    // It would hold its partitions in memory for as long as it waits.
    let idle = request(&[(0, 1); 600]).with_session_epoch(0).with_min_bytes(1).with_max_wait_ms(NEVER_MS.cast_signed());
    let started = Instant::now();
    assert_eq!(summary(other.call(&idle, VERSION))[0], (0, 0, 0));
    assert!(started.elapsed() >= Duration::from_millis(500));

    session.send(range(600, 1200));
    assert_eq!(session.client.receive::<FetchRequest>(VERSION).error_code, FETCH_SESSION_ID_NOT_FOUND);
    drop(Session::open(other, range(0, 600)));
    eventually("a closed connection frees its state", || state_bytes(&broker) == 0);
}
