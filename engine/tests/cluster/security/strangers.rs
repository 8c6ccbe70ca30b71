//! Anyone may reach the ports. Handshakes and idle connections must still do no harm.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use socket2::{Domain, Socket, Type};
use walrus_common::level::Level;
use walrus_common::platform::fd_limit;
use walrus_testkit::WAIT_TIMEOUT;
use walrus_testkit::cluster::{Cluster, client_config};

use super::wait_logged;
use crate::support::hello::{CONTROL, DATA, Hello, JOIN, WELCOME};

#[test]
fn no_hello_stops_a_node_or_reveals_its_cluster_id() {
    let mut cluster = Cluster::start_open(1, &[]);
    let (own_id, own_address) = (cluster.node(1).cluster_id(), cluster.node(1).peer_address());
    for cluster_id in [0, 7, u128::MAX, own_id] {
        for purpose in [CONTROL, DATA, JOIN] {
            for (from, to) in [(0, 0), (1, 1), (2, 1), (u64::MAX, 1), (2, u64::MAX)] {
                for (address, applied) in [("", 1), ("127.0.0.1:1", 2), (&own_address, 2), (&own_address, u32::MAX)] {
                    let hello =
                        Hello { purpose, cluster_id, from, to, address, applied: Level(applied), incarnation: 1 };
                    let mut stream = cluster.node(1).connect_peer().expect("the node runs");
                    let (_, shown) = hello.send(&mut stream).expect("the node replies");
                    assert_eq!(shown == own_id, cluster_id == own_id);
                }
            }
        }
    }
    wait_logged(cluster.node(1), "no node of that cluster answers");
    cluster.register("t", &[]);
    cluster.node_mut(1).stop();
    cluster.start_node(1);
    cluster.wait_healthy();
}

#[test]
fn idle_connections_do_not_keep_a_node_from_joining() {
    const EACH: usize = 1100;
    fd_limit::raise_limit();
    if fd_limit::limit() < 8192 {
        return walrus_testkit::skipped("the open file limit is below 8192");
    }
    let mut cluster = Cluster::prepare_here(2, &[]);
    cluster.set_secure(false);
    cluster.start_joining(1, &[]);
    cluster.node(1).wait_ready();
    let greeted = |hello: Hello<'_>| {
        let mut stream = TcpStream::connect(cluster.node(1).peer_address()).expect("connects");
        assert_eq!(hello.send(&mut stream).expect("the node replies").0, WELCOME);
        stream
    };
    let member = Hello { cluster_id: cluster.node(1).cluster_id(), ..Hello::default() };
    let mut idle: Vec<TcpStream> = (0..EACH).map(|_| greeted(member)).collect();
    idle.extend((0..EACH).map(|_| greeted(Hello { purpose: JOIN, ..Hello::default() })));
    idle.extend((0..EACH).map(|_| TcpStream::connect(cluster.node(1).peer_address()).expect("connects")));
    cluster.start_node(2);
    cluster.wait_healthy();
    assert_eq!(idle[0].read(&mut [0]).expect("the oldest one was closed"), 0);
}

#[test]
fn a_flood_from_one_address_evicts_only_its_own_connections_on_every_port() {
    fd_limit::raise_limit();
    if fd_limit::limit() < 8192 {
        return walrus_testkit::skipped("the open file limit is below 8192");
    }
    // Pending clients also use the free connections.
    let cluster = Cluster::start_secure(1, &["--max-connections=32"]);
    let node = cluster.node(1);
    for address in [node.peer_address(), node.admin_address(), client_config(&node.client_address()).addr] {
        let target: SocketAddr = address.parse().expect("an address");
        let connect = |host: u8| {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
            socket.bind(&SocketAddr::from(([127, 0, 0, host], 0)).into()).expect("binds");
            socket.connect(&target.into()).expect("connects");
            socket.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout can be set");
            TcpStream::from(socket)
        };
        let oldest = connect(2);
        let mut flood: Vec<TcpStream> = (0..1100).map(|_| connect(3)).collect();
        assert_eq!(flood[0].read(&mut [0]).expect("is evicted"), 0, "{address}");
        cluster.security().client_tls().connect("localhost", oldest).expect(&address);
    }
}

#[test]
fn a_large_join_request_is_rejected_before_it_arrives() {
    let cluster = Cluster::start_open(1, &[]);
    let mut stream = cluster.node(1).connect_peer().expect("connects");
    assert_eq!(Hello { purpose: JOIN, ..Hello::default() }.send(&mut stream).expect("the node replies").0, WELCOME);
    stream.write_all(&(1_u32 << 20).to_le_bytes()).expect("is sent");
    wait_logged(cluster.node(1), "a frame is too large");
}
