//! A Kafka client that routes its requests as librdkafka and the Java client do.
//!
//! It sends each request to the node that `Metadata` or `FindCoordinator` names. It refreshes its metadata from the
//! node that it is already connected to, and tries another node only after that connection has failed. So a node
//! that keeps answering from stale metadata holds this client forever, as it holds real ones.

use std::io;
use std::net::TcpStream;

use bytes::Bytes;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::{FetchRequest, FindCoordinatorRequest, GroupId, MetadataRequest, OffsetCommitRequest};
use kafka_protocol::protocol::{Request, StrBytes};
use kafka_protocol::records::RecordBatchDecoder;
use walrus_testkit::WAIT_TIMEOUT;
pub use walrus_testkit::frames::call;
use walrus_testkit::frames::{name, produce_request};

use super::load::CONNECT_TIMEOUT;

/// Connects to a node. Like a real client, the connection waits a long time for a response.
pub fn connect(address: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address.parse().map_err(io::Error::other)?, CONNECT_TIMEOUT)?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// A client of partition 0 of one topic. Each method makes one attempt, and returns `None` if it should be retried.
pub struct KafkaClient {
    nodes: Vec<(u64, String)>,
    topic: String,
    /// Index into `nodes` of the node in use.
    current: usize,
    stream: Option<TcpStream>,
    /// The node in use is believed to be the leader or coordinator.
    is_routed: bool,
}

impl KafkaClient {
    pub fn new(nodes: Vec<(u64, String)>, topic: &str) -> Self {
        KafkaClient { nodes, topic: topic.to_owned(), current: 0, stream: None, is_routed: false }
    }

    /// Appends a batch and returns its base offset.
    pub fn produce(&mut self, batch: Bytes) -> Option<u64> {
        self.route(Self::leader)?;
        let response = self.call(&produce_request(&self.topic, batch, -1), 7)?;
        let partition = &response.responses[0].partition_responses[0];
        self.check(partition.error_code).map(|()| partition.base_offset as u64)
    }

    /// Long-polls at `offset` and returns the offset after the last record received.
    pub fn fetch(&mut self, offset: i64) -> Option<i64> {
        let mut records = self.fetch_within(offset, 30_000)?.records?;
        let batches = RecordBatchDecoder::decode_all(&mut records).expect("record batches");
        Some(batches.last()?.records.last()?.offset + 1)
    }

    /// Fetches at `offset`, and waits up to `wait_ms` for a record.
    pub fn fetch_within(&mut self, offset: i64, wait_ms: i32) -> Option<PartitionData> {
        self.route(Self::leader)?;
        let partition = FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(1 << 20);
        let topic = FetchTopic::default().with_topic(name(&self.topic)).with_partitions(vec![partition]);
        let request = FetchRequest::default().with_max_wait_ms(wait_ms).with_min_bytes(1).with_topics(vec![topic]);
        let partition = self.call(&request, 11)?.responses.remove(0).partitions.remove(0);
        self.check(partition.error_code).map(|()| partition)
    }

    /// Commits an offset at the group's coordinator.
    pub fn commit(&mut self, group: &str, offset: i64) -> Option<()> {
        self.route(|client| client.coordinator(group))?;
        let partition = OffsetCommitRequestPartition::default().with_committed_offset(offset);
        let topic = OffsetCommitRequestTopic::default().with_name(name(&self.topic)).with_partitions(vec![partition]);
        let group = GroupId(StrBytes::from_string(group.to_owned()));
        let response = self.call(&OffsetCommitRequest::default().with_group_id(group).with_topics(vec![topic]), 7)?;
        self.check(response.topics[0].partitions[0].error_code)
    }

    /// Returns the node id of the group's coordinator.
    pub fn coordinator(&mut self, group: &str) -> Option<u64> {
        let request = FindCoordinatorRequest::default().with_key(StrBytes::from_string(group.to_owned()));
        u64::try_from(self.call(&request, 2)?.node_id.0).ok()
    }

    fn leader(&mut self) -> Option<u64> {
        let topic = MetadataRequestTopic::default().with_name(Some(name(&self.topic)));
        let response = self.call(&MetadataRequest::default().with_topics(Some(vec![topic])), 8)?;
        u64::try_from(response.topics[0].partitions.first()?.leader_id.0).ok()
    }

    /// Switches to the node that `look_up` names, unless the last request succeeded.
    fn route(&mut self, look_up: impl FnOnce(&mut Self) -> Option<u64>) -> Option<()> {
        if !self.is_routed {
            let target = look_up(self)?;
            let index = self.nodes.iter().position(|(id, _)| *id == target).expect("a node of the cluster");
            if index != self.current {
                (self.current, self.stream) = (index, None);
            }
            self.is_routed = true;
        }
        Some(())
    }

    fn check(&mut self, error_code: i16) -> Option<()> {
        self.is_routed = error_code == 0;
        self.is_routed.then_some(())
    }

    fn call<R: Request>(&mut self, request: &R, version: i16) -> Option<R::Response> {
        if self.stream.is_none() {
            self.stream = connect(&self.nodes[self.current].1).ok();
        }
        let response = self.stream.as_mut().and_then(|stream| call(stream, request, version).ok());
        if response.is_none() {
            (self.current, self.stream, self.is_routed) = ((self.current + 1) % self.nodes.len(), None, false);
        }
        response
    }
}
