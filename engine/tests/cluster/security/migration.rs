//! Turning security on with rolling restarts.

use std::io::{self, Write};
use std::net::TcpStream;

use kafka_protocol::messages::AlterUserScramCredentialsRequest;
use kafka_protocol::messages::alter_user_scram_credentials_request::ScramCredentialUpsertion;
use kafka_protocol::protocol::StrBytes;
use walrus_security::Scram;
use walrus_testkit::cluster::{Cluster, Node, allow_all};
use walrus_testkit::eventually;
use walrus_testkit::secure::SecurityFiles;
use walrus_testkit::text::RawClient;
use walrus_testkit::timing::FAILOVER;

use super::{cluster_status, wait_logged};
use crate::support::hello::Hello;
use crate::support::under_load::UnderLoad;

const FLAG: &str = "--migrate-security";

fn restart(cluster: &mut Cluster, id: u64, files: Option<&SecurityFiles>, is_half_open: bool) {
    let node = cluster.node_mut(id);
    if node.is_running() {
        node.stop();
    }
    node.set_security(files);
    node.flags.retain(|flag| flag != FLAG);
    node.flags.extend(is_half_open.then(|| FLAG.to_owned()));
    cluster.start_node(id);
}

fn anonymously(node: &Node, request: &str) -> String {
    RawClient::connect(node.client_address().parse().expect("an address")).call(request)
}

fn metrics_over_http(node: &Node) -> String {
    let mut stream = TcpStream::connect(node.admin_address()).expect("connects");
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").expect("is sent");
    io::read_to_string(stream).unwrap_or_default()
}

fn takes_plaintext_peers(node: &Node) -> bool {
    Hello::default().send(&mut TcpStream::connect(node.peer_address()).expect("connects")).is_ok()
}

fn creates_user(node: &Node) -> bool {
    let user = ScramCredentialUpsertion::default()
        .with_name(StrBytes::from_static_str("alice"))
        .with_mechanism(Scram::Sha256.code())
        .with_iterations(4096)
        .with_salt(vec![1_u8; 32].into())
        .with_salted_password(vec![2_u8; 32].into());
    let request = AlterUserScramCredentialsRequest::default().with_upsertions(vec![user]);
    eventually("the node responds", || node.call_as_admin(&request, 0).ok()).results[0].error_code == 0
}

#[test]
#[ignore = "long"]
fn security_is_turned_on_under_load_and_the_cluster_says_that_it_is_open_until_then() {
    let files = SecurityFiles::generate();
    let mut load = UnderLoad::start(Cluster::start_open(3, &[]), &[]);
    load.in_turn([1, 2], |load, id| restart(&mut load.cluster, id, Some(&files), true));
    eventually("a node in open mode says so too", || cluster_status(load.cluster.node(3)).contains("STILL OPEN"));
    load.in_turn([1], |load, id| restart(&mut load.cluster, id, None, false));
    load.in_turn([3, 1], |load, id| restart(&mut load.cluster, id, Some(&files), true));

    let node = load.cluster.node(1);
    assert!(takes_plaintext_peers(node));
    assert!(metrics_over_http(node).contains("\nwalrus_security_half_open 1\n"));
    assert!(node.admin_get("/status.json").expect("HTTPS works too").1.contains("STILL OPEN"));
    eventually("an anonymous client creates a topic", || anonymously(node, "REGISTER other") == "OK");
    wait_logged(node, "would deny a request");
    node.create_acls([(2, "t"), (3, "*"), (5, "*")].map(|(kind, name)| allow_all("ANONYMOUS", kind, name)).into());

    load.in_turn([1, 2], |load, id| restart(&mut load.cluster, id, Some(&files), false));
    let node = load.cluster.node(1);
    assert!(!takes_plaintext_peers(node) && !metrics_over_http(node).contains("walrus_"));
    assert!(anonymously(node, "PUT other x").starts_with("ERR Forbidden"));
    assert!(!creates_user(node), "node 3 is still half open");

    load.in_turn([3], |load, id| restart(&mut load.cluster, id, Some(&files), false));
    let node = load.cluster.node(1);
    eventually("users can be created", || creates_user(node));
    assert!(node.admin_get("/metrics").expect("a scrape").1.contains("\nwalrus_security_half_open 0\n"));
    load.verify();
}

#[test]
fn a_node_cannot_open_the_cluster_again_even_with_an_empty_disk() {
    let files = SecurityFiles::generate();
    let mut cluster = Cluster::start_open(3, &[FAILOVER]);
    let reports = |node: &Node, value: bool| node.metrics().is_some_and(|it| it["walrus"]["half_open"] == value);
    for is_half_open in [true, false] {
        for id in 1..=3 {
            restart(&mut cluster, id, Some(&files), is_half_open);
            cluster.wait_healthy();
        }
        eventually("node 3 knows the modes", || reports(cluster.node(3), is_half_open));
    }
    // With this entry, node 3 saves its commit index. Its snapshot may take another second.
    cluster.register_at(3, "t", &[]);
    for (earlier, (files, is_wiped)) in
        [(None, false), (Some(&files), false), (Some(&files), true)].into_iter().enumerate()
    {
        if is_wiped {
            cluster.node_mut(3).wipe();
        }
        restart(&mut cluster, 3, files, files.is_some());
        assert!(!cluster.node_mut(3).wait_for_exit().success());
        assert!(cluster.node(3).log().matches("cannot be turned off").count() > earlier);
    }
    restart(&mut cluster, 3, Some(&files), false);
    cluster.wait_healthy();
}
