//! Named listeners: a client receives the addresses of the listener that it connected to.

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};

use kafka_protocol::messages::{FindCoordinatorRequest, MetadataRequest, MetadataResponse};
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records::Compression;
use walrus_common::types::NodeId;
use walrus_testkit::eventually;
use walrus_testkit::frames::batch;
use walrus_testkit::text::RawClient;

use super::client::Client;
use crate::support::TestBroker;

const LEADER_NOT_AVAILABLE: i16 = 5;
const COORDINATOR_NOT_AVAILABLE: i16 = 15;

fn start(node_id: u64, join: &[&TestBroker], listeners: &[&str]) -> TestBroker {
    TestBroker::start_with(|config| {
        config.node_id = NodeId(node_id);
        config.join = join.iter().map(|broker| broker.peer_address()).collect();
        config.listeners = listeners.iter().map(|text| text.parse().expect("a listener")).collect();
    })
}

fn connect(address: SocketAddr) -> Client {
    Client::over(RawClient::connect(address))
}

fn metadata(client: &mut Client) -> MetadataResponse {
    client.call(&MetadataRequest::default().with_topics(None), 8)
}

fn brokers(client: &mut Client) -> Vec<String> {
    let brokers = metadata(client).brokers;
    brokers.iter().map(|broker| format!("{}={}:{}", broker.node_id.0, broker.host, broker.port)).collect()
}

/// Returns the `host:port` of the group's coordinator, or the error code.
fn coordinator(client: &mut Client, group: &str) -> Result<String, i16> {
    let found = client.call(&FindCoordinatorRequest::default().with_key(StrBytes::from_string(group.into())), 2);
    if found.error_code == 0 { Ok(format!("{}:{}", found.host, found.port)) } else { Err(found.error_code) }
}

/// Forwards the connections of `mapping` to `target`, as a container's port mapping does.
fn forward(mapping: TcpListener, target: SocketAddr) {
    std::thread::spawn(move || {
        for outer in mapping.incoming().flatten() {
            let inner = TcpStream::connect(target).expect("connects");
            for (from, to) in [(&outer, &inner), (&inner, &outer)] {
                let (mut from, mut to) = (from.try_clone().expect("a handle"), to.try_clone().expect("a handle"));
                std::thread::spawn(move || io::copy(&mut from, &mut to));
            }
        }
    });
}

#[test]
fn a_client_behind_a_port_mapping_is_sent_to_the_mapped_port() {
    let mapping = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let mapped = mapping.local_addr().expect("is bound");
    let broker = start(1, &[], &["inside=127.0.0.1:0", &format!("outside=127.0.0.1:0,advertise={mapped}")]);
    forward(mapping, broker.listener_address(1));
    let (mut inside, mut outside) = (connect(broker.address()), connect(mapped));
    assert_eq!(brokers(&mut inside), [format!("1={}", broker.address())]);
    assert_eq!(brokers(&mut outside), [format!("1={mapped}")]);
    assert_eq!(eventually("there is a coordinator", || coordinator(&mut outside, "g").ok()), mapped.to_string());
    assert_eq!(coordinator(&mut inside, "g"), Ok(broker.address().to_string()));

    assert_eq!(RawClient::connect(mapped).call("REGISTER t"), "OK", "every listener serves both protocols");
    assert_eq!(outside.produce("t", batch(&["x"], Compression::None)).error_code, 0);
    assert_eq!(inside.fetch_all("t", 0), [(0, b"x".to_vec())]);
}

#[test]
fn a_node_without_the_listener_is_omitted_and_neither_leads_nor_coordinates() {
    let first = start(1, &[], &[]);
    let second = start(2, &[&first], &["default=127.0.0.1:0", "outside=127.0.0.1:0,advertise=two.example:1"]);
    let (mut default, mut outside) = (connect(second.address()), connect(second.listener_address(1)));
    let both = [format!("1={}", first.address()), format!("2={}", second.address())];
    eventually("both nodes are listed", || brokers(&mut default) == both);
    assert_eq!(brokers(&mut outside), ["2=two.example:1"]);
    assert_eq!(metadata(&mut outside).controller_id.0, 2, "admin clients need a controller that they can reach");

    eventually("the topic is created", || first.client().call("REGISTER t partitions=4") == "OK");
    let leaders = |client: &mut Client| -> Vec<(i32, i16)> {
        let mut topics = metadata(client).topics;
        topics.retain(|topic| topic.name.as_ref().is_some_and(|name| name.as_str() == "t"));
        let partitions = topics.iter().flat_map(|topic| &topic.partitions);
        partitions.map(|partition| (partition.leader_id.0, partition.error_code)).collect()
    };
    eventually("the partitions of node 1 have no leader outside", || {
        let all = leaders(&mut default);
        let hidden = all.iter().map(|leader| if leader.0 == 1 { (-1, LEADER_NOT_AVAILABLE) } else { *leader });
        all.contains(&(1, 0)) && hidden.eq(leaders(&mut outside))
    });
    let mut groups = (0..).map(|number| format!("group-{number}"));
    eventually("a group of node 1 has no coordinator outside", || {
        let group = groups.next().expect("there is no last group");
        coordinator(&mut default, &group) == Ok(first.address().to_string())
            && coordinator(&mut outside, &group) == Err(COORDINATOR_NOT_AVAILABLE)
    });
}

#[test]
fn all_listeners_share_the_connection_limit() {
    let broker = TestBroker::start_with(|config| {
        config.listeners = ["a=127.0.0.1:0", "b=127.0.0.1:0"].map(|text| text.parse().expect("a listener")).into();
        config.max_connections = 1;
    });
    let mut admitted = broker.client();
    assert!(!admitted.call("PING").starts_with("ERR"));
    assert!(RawClient::connect(broker.listener_address(1)).call("PING").starts_with("ERR Overloaded"));
}
