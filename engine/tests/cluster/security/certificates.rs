//! The peer port admits only nodes with a valid certificate from the cluster's CA, and that CA can be replaced.

use std::fs;
use std::net::TcpStream;
use std::time::{Duration, SystemTime};

use walrus_security::generate::valid_for;
use walrus_security::tls::{CA_FILE, ClientTls, KeyPairPaths, NODE_CERTIFICATE_FILE, NODE_KEY_FILE, NODE_NAME};
use walrus_testkit::cluster::{Cluster, Node};
use walrus_testkit::runbook::tool;
use walrus_testkit::secure::SecurityFiles;
use walrus_testkit::timing::FAILOVER;
use walrus_testkit::{WAIT_TIMEOUT, eventually};

use super::{cluster_status, wait_logged};
use crate::support::hello::{Hello, WELCOME};
use crate::support::under_load::UnderLoad;
use crate::support::verdict::wait_for_verdict;

/// Returns true if `node` welcomes a member that trusts `trusted` and presents `own`.
fn welcomes(node: &Node, trusted: &SecurityFiles, own: Option<&KeyPairPaths>) -> bool {
    let socket = TcpStream::connect(node.peer_address()).expect("connects");
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout can be set");
    let hello = Hello { cluster_id: node.cluster_id(), ..Hello::default() };
    let stream = ClientTls::load(&trusted.ca_file(), own).expect("is usable").connect(NODE_NAME, socket);
    stream.and_then(|mut stream| hello.send(&mut stream)).is_ok_and(|(verdict, _)| verdict == WELCOME)
}

fn node_pair(files: &SecurityFiles, node_id: u64) -> KeyPairPaths {
    let dir = files.node_dir(node_id, "localhost");
    KeyPairPaths { certificate: dir.join(NODE_CERTIFICATE_FILE), key: dir.join(NODE_KEY_FILE) }
}

#[test]
fn the_peer_port_rejects_everything_but_a_valid_node_certificate() {
    let cluster = Cluster::start_secure(1, &[]);
    let (node, files) = (cluster.node(1), cluster.security());
    assert!(welcomes(node, files, Some(&node_pair(files, 8))));

    let hello = Hello { cluster_id: node.cluster_id(), ..Hello::default() };
    hello.send(&mut TcpStream::connect(node.peer_address()).expect("connects")).expect_err("plaintext is rejected");
    wait_logged(node, "does not use TLS");

    let (expired, yesterday) = (node_pair(files, 9), SystemTime::now() - Duration::from_hours(24));
    let issued = files.authority.issue_node("old", &[], yesterday..yesterday + Duration::from_hours(1));
    issued.and_then(|issued| issued.write(&expired)).expect("is issued");
    let other_cluster = SecurityFiles::generate();
    for (own, logged) in [
        (None, "sent no certificate"),
        (Some(files.client_certificate("alice")), "does not include the name walrus-node"),
        (Some(expired), "has expired"),
        (Some(node_pair(&other_cluster, 1)), "was not issued by a trusted CA"),
    ] {
        for _ in 0..3 {
            assert!(!welcomes(node, files, own.as_ref()), "{logged}");
        }
        wait_logged(node, logged);
        assert_eq!(node.log().matches(logged).count(), 1, "{logged}");
    }
}

#[test]
fn nodes_with_different_modes_or_cas_both_log_the_remedy() {
    let mut cluster = Cluster::prepare_here(5, &[]);
    cluster.set_secure(true);
    let other_cluster = SecurityFiles::generate();
    cluster.node_mut(2).set_security(None);
    cluster.node_mut(3).set_security(None);
    cluster.node_mut(5).set_security(Some(&other_cluster));
    for (id, join) in [(1, &[][..]), (2, &[]), (3, &[1]), (4, &[2]), (5, &[1])] {
        cluster.start_joining(id, join);
    }
    for (id, logged) in [
        (1, "does not use TLS"),
        (3, "uses TLS, but this node does not"),
        (2, "uses TLS, but this node does not"),
        (4, "does not use TLS"),
        (5, "was not issued by a trusted CA"),
        (1, "rejected this side's certificate"),
    ] {
        wait_logged(cluster.node(id), logged);
        wait_logged(cluster.node(id), "Start all nodes with --security-dir");
    }
}

#[test]
fn the_cluster_status_names_an_expired_certificate() {
    let cluster = Cluster::start_secure(2, &[]);
    let paths = node_pair(cluster.security(), 2);
    let mut not_after = SystemTime::now();
    eventually("the status names the certificate", || {
        // A node loads only a valid certificate, and a slow one may miss this one.
        if SystemTime::now() >= not_after && !cluster.node(2).log().contains("expires soon") {
            not_after = SystemTime::now() + Duration::from_secs(4);
            let issued = cluster.security().authority.issue_node("brief", &[], valid_for(1).start..not_after);
            issued.and_then(|issued| issued.write(&paths)).expect("is issued");
        }
        cluster_status(cluster.node(1)).contains("node.pem of node 2 or its issuer has expired")
    });
    wait_for_verdict(cluster.node(1), 4, &["certificate_expired"]);
}

#[test]
fn force_new_cluster_notices_a_running_node_in_secure_mode() {
    let mut cluster = Cluster::start_secure(2, &[FAILOVER]);
    cluster.node_mut(2).kill();
    let (dir, security) = (cluster.node(2).data_dir(), cluster.node(2).security_dir.clone().expect("is secure"));
    assert!(tool(&["force-new-cluster", "--yes"], &dir).with_code(1).stderr.contains("may be running"));
    let command = ["force-new-cluster", "--yes", "--security-dir", security.to_str().expect("is UTF-8")];
    assert!(tool(&command, &dir).with_code(1).stderr.contains("node 1 of this cluster is running"));
}

#[test]
fn the_ca_is_replaced_under_load_without_a_restart() {
    // Clients trust only the old CA, so the listeners keep a certificate of their own.
    let mut cluster = Cluster::prepare_here(3, &[FAILOVER]);
    cluster.set_secure(true);
    for id in cluster.ids() {
        let dir = cluster.security().node_dir(10 + id, &cluster.node(id).host);
        let flag = |name, file| format!("--{name}={}", dir.join(file).display());
        cluster.node_mut(id).flags.extend([flag("tls-cert", NODE_CERTIFICATE_FILE), flag("tls-key", NODE_KEY_FILE)]);
    }
    cluster.start_all_fresh();
    let mut under_load = UnderLoad::start(cluster, &[]);
    let (old, new) = (under_load.cluster.security(), SecurityFiles::generate());
    let (old_pair, new_pair) = (node_pair(old, 9), node_pair(&new, 9));
    let nodes = || (1..=3).map(|id| under_load.cluster.node(id));
    let file = |node: &Node, name| node.security_dir.as_ref().expect("is secure").join(name);
    let (old_ca, new_ca) = (&old.authority.own().certificate, &new.authority.own().certificate);

    for node in nodes() {
        fs::write(file(node, CA_FILE), format!("{old_ca}{new_ca}")).expect("is written");
    }
    nodes().for_each(|node| eventually("both CAs are trusted", || welcomes(node, old, Some(&new_pair))));
    for node in nodes() {
        let paths = KeyPairPaths { certificate: file(node, NODE_CERTIFICATE_FILE), key: file(node, NODE_KEY_FILE) };
        new.authority.issue_node("new", &[], valid_for(1)).and_then(|issued| issued.write(&paths)).expect("is issued");
    }
    nodes().for_each(|node| eventually("the new certificate is in use", || welcomes(node, &new, Some(&old_pair))));
    under_load.wait_for_progress();
    nodes().for_each(|node| fs::write(file(node, CA_FILE), new_ca).expect("is written"));
    nodes().for_each(|node| eventually("the old CA is distrusted", || !welcomes(node, &new, Some(&old_pair))));
    assert!(nodes().all(|node| !node.log().contains("failed to secure the connection")));

    // This forces new connections between the nodes.
    under_load.in_turn([3], UnderLoad::kill_and_restart);
    under_load.verify();
}
