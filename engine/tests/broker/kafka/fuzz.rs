//! Sends randomly mutated requests. The broker must keep serving, and none of its tasks may panic.
//!
//! Set `FUZZ_CASES=10000000` for a thorough run, and `FUZZ_SEED` for different mutations.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use kafka_protocol::messages::alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, ApiVersionsRequest, CreateTopicsRequest, DeleteTopicsRequest,
    DescribeGroupsRequest, ElectLeadersRequest, FindCoordinatorRequest, GroupId, HeartbeatRequest,
    InitProducerIdRequest, JoinGroupRequest, LeaveGroupRequest, ListGroupsRequest, MetadataRequest,
    OffsetCommitRequest, OffsetFetchRequest, SyncGroupRequest,
};
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records::Compression;
use walrus_testkit::frames::{batch, frame, idempotent_batch, name, produce_request};
use walrus_testkit::text::RawClient;

use super::client::fetch_request;
use crate::support::{TestBroker, count_panics};

/// Enough to cover every request type within a few seconds.
const CASES: u64 = 3_000;
/// The broker is replaced after this many cases, because many requests leave a topic or group behind.
const CASES_PER_BROKER: usize = 100_000;
/// Many requests are answered late or never, so several clients run concurrently.
const CLIENTS: u64 = 16;
/// How long a client waits for a response. Some requests, such as `JoinGroup`, block by design.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(20);

/// Returns valid requests of each type.
fn corpus() -> Vec<Vec<u8>> {
    let group = || GroupId(StrBytes::from_static_str("g"));
    let protocol = JoinGroupRequestProtocol::default().with_name(StrBytes::from_static_str("range"));
    let topic = MetadataRequestTopic::default().with_name(Some(name("t")));
    let created = CreatableTopic::default().with_name(name("u")).with_num_partitions(2).with_replication_factor(1);
    let partition = ReassignablePartition::default().with_replicas(Some(vec![1.into()]));
    let reassigned = ReassignableTopic::default().with_name(name("t")).with_partitions(vec![partition]);
    let mut corpus = vec![
        frame(&ApiVersionsRequest::default(), 3, 1),
        frame(&MetadataRequest::default().with_topics(Some(vec![topic])), 8, 1),
        frame(&CreateTopicsRequest::default().with_topics(vec![created.clone()]), 4, 1),
        frame(&CreateTopicsRequest::default().with_topics(vec![created]), 7, 1),
        frame(&InitProducerIdRequest::default().with_transactional_id(None), 1, 1),
        frame(&FindCoordinatorRequest::default().with_key(StrBytes::from_static_str("g")), 2, 1),
        frame(&JoinGroupRequest::default().with_group_id(group()).with_protocols(vec![protocol]), 5, 1),
        frame(&SyncGroupRequest::default().with_group_id(group()), 3, 1),
        frame(&HeartbeatRequest::default().with_group_id(group()), 3, 1),
        frame(&LeaveGroupRequest::default().with_group_id(group()), 3, 1),
        frame(&OffsetCommitRequest::default().with_group_id(group()), 7, 1),
        frame(&OffsetFetchRequest::default().with_group_id(group()), 5, 1),
        frame(&DescribeGroupsRequest::default().with_groups(vec![group()]), 4, 1),
        frame(&ListGroupsRequest::default(), 2, 1),
        frame(&MetadataRequest::default().with_topics(Some(vec![MetadataRequestTopic::default()])), 13, 1),
        frame(&OffsetFetchRequest::default().with_groups(vec![OffsetFetchRequestGroup::default()]), 9, 1),
        frame(&DeleteTopicsRequest::default().with_topics(vec![DeleteTopicState::default()]), 6, 1),
        frame(&ElectLeadersRequest::default().with_topic_partitions(None), 2, 1),
        frame(&AlterPartitionReassignmentsRequest::default().with_topics(vec![reassigned]), 1, 1),
    ];
    // Give more weight to Fetch and Produce.
    for _ in 0..5 {
        corpus.extend([11, 12, 18].map(|version| frame(&fetch_request("t", 0, 0), version, 1)));
        corpus.push(frame(&produce_request("t", idempotent_batch(&["a", "b"], (7, 0, 0)), -1), 11, 1));
        corpus.push(frame(&produce_request("t", batch(&["a", "b", "c"], Compression::Gzip), 1), 7, 1));
    }
    corpus
}

/// A seeded xorshift generator (Marsaglia, 2003).
struct Random(u64);

impl Random {
    /// Returns the generator for one of several clients.
    fn new(seed: u64, client: u64) -> Self {
        Random((seed << 32 | client).wrapping_mul(0x9e37_79b9_7f4a_7c15).max(1))
    }

    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % end as u64) as usize
    }
}

/// Mutates a few bytes and corrects the length prefix, so that the broker parses the request.
fn mutate(frame: &[u8], random: &mut Random) -> Vec<u8> {
    let mut frame = frame.to_vec();
    for _ in 0..=random.below(4) {
        let at = 4 + random.below(frame.len() - 4);
        match random.below(4) {
            0 => frame[at] = [0, 1, 0x7f, 0x80, 0xff][random.below(5)],
            1 => frame[at] ^= 1 << random.below(8),
            2 => frame.truncate(at.max(12)),
            _ => frame.insert(at, random.below(256) as u8),
        }
    }
    let length = (frame.len() - 4) as u32;
    frame[..4].copy_from_slice(&length.to_be_bytes());
    frame
}

fn from_environment(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(default)
}

/// Sends requests one at a time, and reconnects after an error or a timeout.
struct Client {
    address: SocketAddr,
    stream: Option<TcpStream>,
}

impl Client {
    fn send(&mut self, request: &[u8]) {
        let mut stream = self.stream.take().unwrap_or_else(|| RawClient::connect(self.address).stream);
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).expect("a timeout can be set");
        self.stream = stream.write_all(request).and_then(|()| skip_reply(&mut stream)).ok().map(|()| stream);
    }
}

fn skip_reply(stream: &mut TcpStream) -> io::Result<()> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let length = u64::from(u32::from_be_bytes(length));
    let read = io::copy(&mut stream.take(length), &mut io::sink())?;
    if read < length { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
}

#[test]
fn mutated_requests_cause_no_panic() {
    let (corpus, panics) = (corpus(), count_panics());
    let (cases, seed) = (from_environment("FUZZ_CASES", CASES), from_environment("FUZZ_SEED", 1));
    for first in (0..cases).step_by(CASES_PER_BROKER) {
        let broker = TestBroker::start_with(|config| config.max_fetch_wait_ms = 1);
        broker.client().call("REGISTER t");
        let cases_per_client = (cases - first).min(CASES_PER_BROKER as u64).div_ceil(CLIENTS);
        thread::scope(|scope| {
            for client in 0..CLIENTS {
                let mut random = Random::new(seed, first + client);
                let (mut client, corpus) = (Client { address: broker.address(), stream: None }, &corpus);
                scope.spawn(move || {
                    for _ in 0..cases_per_client {
                        let request = mutate(&corpus[random.below(corpus.len())], &mut random);
                        client.send(&request);
                        // Every client prints its last request, one of which caused the panic.
                        assert_eq!(panics.load(Ordering::Relaxed), 0, "seed {seed}: {request:02x?}");
                    }
                });
            }
        });
        assert_eq!(broker.client().call("PUT t still served"), "OK");
    }
}
