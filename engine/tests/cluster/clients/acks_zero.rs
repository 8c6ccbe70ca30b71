//! A producer with `acks=0` loses nothing when a leader moves, although it gets no response and resends nothing.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use kafka_protocol::messages::MetadataRequest;
use kafka_protocol::records::Compression;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::frames::{alter_request, batch, call, frame, produce_request};

use crate::support::kafka_client::{connect, connect_as_known_client};

/// Returns a request with one batch of two records.
fn request(topic: &str, value: &str, acks: i16) -> Vec<u8> {
    frame(&produce_request(topic, batch(&[value, value], Compression::Gzip), acks), 7, 0)
}

fn values(cluster: &Cluster, topic: &str) -> Vec<String> {
    let mut client = cluster.client(1);
    let mut values = Vec::new();
    while let Ok(fetched) = client.fetch(topic, values.len() as u64, 1000, 1 << 20, Duration::ZERO)
        && !fetched.records.is_empty()
    {
        values.extend(fetched.records.iter().map(|value| String::from_utf8_lossy(value).into_owned()));
    }
    values
}

#[test]
fn batches_follow_a_moving_leader_in_order_and_other_topics_are_unaffected() {
    let cluster = &Cluster::start(3);
    cluster.register("moves", &["segment_entries=10", "rotate=always"]);
    cluster.register("stays", &[]);
    let mut stream =
        connect_as_known_client(&cluster.node(cluster.leader(1, "stays")).client_address()).expect("connects");
    let send = |stream: &mut TcpStream, numbers: std::ops::Range<u32>| {
        let requests = numbers.flat_map(|n| ["moves", "stays"].map(|topic| request(topic, &n.to_string(), 0)));
        stream.write_all(&requests.flatten().collect::<Vec<u8>>()).expect("the broker keeps reading");
    };
    send(&mut stream, 0..20);
    let mut sent = 20;
    stream.set_read_timeout(Some(Duration::from_millis(50))).expect("is connected");
    eventually("the broker signals the move", || {
        send(&mut stream, sent..sent + 1);
        sent += 1;
        stream.read(&mut [0]).is_ok_and(|bytes| bytes == 0)
    });
    // The client sent these before it noticed. It retries those that needed a response.
    stream.write_all(&request("stays", "retried", -1)).expect("the broker keeps reading");
    stream.write_all(&frame(&MetadataRequest::default(), 8, 0)).expect("the broker keeps reading");
    send(&mut stream, sent..sent + 20);
    drop(stream);
    let expected: Vec<String> = (0..2 * (sent + 20)).map(|n| (n / 2).to_string()).collect();
    for topic in ["moves", "stays"] {
        eventually("all records arrive", || values(cluster, topic).len() >= expected.len());
        assert_eq!(values(cluster, topic), expected, "{topic}");
    }
}

/// The keys of a compressed batch are known only once the leader has decompressed it.
#[test]
fn a_forwarded_batch_is_accepted_by_a_compacted_topic() {
    let cluster = Cluster::start(3);
    cluster.register("t", &[]);
    let leader = cluster.leader(1, "t");
    let to = |node| connect(&cluster.node(node).client_address()).expect("connects");
    let altered = call(&mut to(leader), &alter_request("t", "cleanup.policy", Some("compact")), 0).expect("responds");
    assert_eq!(altered.responses[0].error_code, 0);
    to(cluster.other_than(&[leader])).write_all(&request("t", "x", 0)).expect("is sent");
    eventually("the records arrive", || values(&cluster, "t") == ["x", "x"]);
}
