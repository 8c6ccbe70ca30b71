//! Blocking Kafka requests, on a plain connection or on a [sticky](Route::sticky) route.

use std::io;
use std::net::TcpStream;
use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::{FetchRequest, GroupId, OffsetCommitRequest, TransactionalId};
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records::RecordBatchDecoder;
use walrus_testkit::cluster::Cluster;
pub use walrus_testkit::frames::call;
use walrus_testkit::frames::{API_VERSIONS_VERSION, alter_request, as_known_client, name, produce_request};
use walrus_testkit::route::{Route, Target};
use walrus_testkit::{WAIT_TIMEOUT, eventually};

use super::environment::{Blocking, block_on};
use super::load::CONNECT_TIMEOUT;

/// Connects to a node. Like a real client, the connection waits a long time for a response.
pub fn connect(address: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address.parse().map_err(io::Error::other)?, CONNECT_TIMEOUT)?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Like [`connect`], for a client that gets hints and referrals instead of being served at its old route.
pub fn connect_as_known_client(address: &str) -> io::Result<TcpStream> {
    let mut stream = connect(address)?;
    call(&mut stream, &as_known_client(), API_VERSIONS_VERSION)?;
    Ok(stream)
}

/// A client of partition 0 of one topic. Each method makes one attempt, and returns `None` if it should be retried.
pub struct KafkaClient {
    route: Route<Blocking>,
    topic: String,
}

impl KafkaClient {
    pub fn new(nodes: Vec<(u64, String)>, topic: &str) -> Self {
        KafkaClient {
            route: Route::sticky(Blocking::new(nodes, WAIT_TIMEOUT, Arc::default())),
            topic: topic.to_owned(),
        }
    }

    /// Appends a batch and returns its base offset.
    pub fn produce(&mut self, batch: Bytes) -> Option<u64> {
        self.produce_in(None, batch)
    }

    /// Like [`KafkaClient::produce`], with the transactional id of a transactional batch.
    pub fn produce_in(&mut self, transactional_id: Option<TransactionalId>, batch: Bytes) -> Option<u64> {
        let request = produce_request(&self.topic, batch, -1).with_transactional_id(transactional_id);
        let response =
            block_on(self.leader().try_call(&request, 7, |it| it.responses[0].partition_responses[0].error_code))?;
        Some(response.responses[0].partition_responses[0].base_offset as u64)
    }

    /// Long-polls at `offset` and returns the offset after the last record received.
    pub fn fetch(&mut self, offset: i64) -> Option<i64> {
        let mut records = self.fetch_within(offset, 30_000)?.records?;
        let batches = RecordBatchDecoder::decode_all(&mut records).expect("record batches");
        Some(batches.last()?.records.last()?.offset + 1)
    }

    /// Fetches at `offset`, and waits up to `wait_ms` for a record.
    pub fn fetch_within(&mut self, offset: i64, wait_ms: i32) -> Option<PartitionData> {
        let partition = FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(1 << 20);
        let topic = FetchTopic::default().with_topic(name(&self.topic)).with_partitions(vec![partition]);
        let request = FetchRequest::default().with_max_wait_ms(wait_ms).with_min_bytes(1).with_topics(vec![topic]);
        let mut response =
            block_on(self.leader().try_call(&request, 11, |it| it.responses[0].partitions[0].error_code))?;
        Some(response.responses.remove(0).partitions.remove(0))
    }

    /// Commits an offset at the group's coordinator.
    pub fn commit(&mut self, group: &str, offset: i64) -> Option<()> {
        let partition = OffsetCommitRequestPartition::default().with_committed_offset(offset);
        let topic = OffsetCommitRequestTopic::default().with_name(name(&self.topic)).with_partitions(vec![partition]);
        let group = StrBytes::from_string(group.to_owned());
        let request = OffsetCommitRequest::default().with_group_id(GroupId(group.clone())).with_topics(vec![topic]);
        let coordinator = self.route.to(Target::GroupCoordinator(group));
        block_on(coordinator.try_call(&request, 7, |it| it.topics[0].partitions[0].error_code)).map(drop)
    }

    /// Returns the node id of the group's coordinator.
    pub fn coordinator(&mut self, group: &str) -> Option<u64> {
        self.route.reroute();
        block_on(self.route.to(Target::GroupCoordinator(StrBytes::from_string(group.to_owned()))).connect())
    }

    fn leader(&mut self) -> &mut Route<Blocking> {
        self.route.to(Target::Leader(self.topic.clone()))
    }
}

/// Changes settings of a topic, one after the other, by their names in Kafka.
pub fn configure(cluster: &Cluster, topic: &str, settings: &[(&str, &str)]) {
    let address = cluster.node(cluster.running()[0]).client_address();
    for (name, value) in settings {
        eventually(&format!("{name} of {topic} is changed"), || {
            let response = call(&mut connect(&address).ok()?, &alter_request(topic, name, Some(value)), 0).ok()?;
            (response.responses[0].error_code == 0).then_some(())
        });
    }
}
