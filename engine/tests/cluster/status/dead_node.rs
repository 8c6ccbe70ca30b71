//! Kafka's Metadata response omits a dead broker and lists its replicas as offline.

use std::io::{Read, Write};
use std::net::TcpStream;

use bytes::Bytes;
use kafka_protocol::messages::{MetadataRequest, MetadataResponse, ResponseHeader};
use kafka_protocol::protocol::Decodable;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::frames::frame;
use walrus_testkit::timing::FAILOVER;

/// Returns the Metadata response of node `asked` for all topics.
pub fn metadata(cluster: &Cluster, asked: u64) -> MetadataResponse {
    let mut stream = TcpStream::connect(cluster.node(asked).client_address()).expect("connects");
    let request = MetadataRequest::default().with_topics(None);
    stream.write_all(&frame(&request, 7, 1)).expect("the request is sent");
    let mut length = [0; 4];
    stream.read_exact(&mut length).expect("a reply");
    let mut body = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut body).expect("a complete reply");
    let mut body = Bytes::from(body);
    ResponseHeader::decode(&mut body, 0).expect("a header");
    MetadataResponse::decode(&mut body, 7).expect("a reply of this version")
}

#[test]
fn metadata_omits_a_paused_node_that_holds_no_replica() {
    let cluster = Cluster::start_with(3, &[FAILOVER]);
    cluster.node(3).pause();
    eventually("Metadata omits node 3", || metadata(&cluster, 2).brokers.len() == 2);
    cluster.node(3).resume();
    eventually("Metadata lists node 3 again", || metadata(&cluster, 2).brokers.len() == 3);
}

#[test]
fn metadata_omits_a_dead_node_until_it_returns() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    cluster.register("t", &["partitions=3"]);
    cluster.node_mut(3).kill();
    eventually("Metadata lists only the live nodes", || {
        let response = metadata(&cluster, 1);
        let partitions = || response.topics.iter().flat_map(|topic| &topic.partitions);
        let is_led = partitions().all(|partition| matches!(partition.leader_id.0, 1 | 2));
        let is_missed = partitions().any(|partition| partition.offline_replicas.contains(&3.into()));
        let in_sync = partitions().any(|partition| partition.isr_nodes.contains(&3.into()));
        (response.brokers.len() == 2 && is_led && is_missed && !in_sync).then_some(())
    });
    cluster.start_node(3);
    cluster.node(3).wait_ready();
    eventually("Metadata lists node 3 again", || (metadata(&cluster, 1).brokers.len() == 3).then_some(()));
}
