//! Connections that have not logged in cannot keep other clients out.

use std::io::Write;
use std::net::TcpStream;

use walrus_testkit::eventually;
use walrus_testkit::process::Broker;
use walrus_testkit::secure::{ADMIN_PASSWORD, SecurityFiles};
use walrus_testkit::text::{RawClient, frame};

use super::manage::Node;
use super::wire::{Wire, listener};
use crate::support::TestBroker;

#[test]
fn silent_connections_do_not_count_against_the_limit_and_may_still_send() {
    let broker = TestBroker::start_with(|config| config.max_connections = 2);
    let mut silent: Vec<RawClient> = (0..20).map(|_| broker.client()).collect();
    let mut active = broker.client();
    assert_eq!(active.call("REGISTER t"), "OK");
    assert_eq!(silent[0].call(format!("PUT t {}", "x".repeat(1 << 20))), "OK");
    assert_eq!(silent[1].call("PING"), "ERR Overloaded too many connections");
}

#[test]
fn only_clients_that_have_logged_in_count_against_the_limit() {
    let files = SecurityFiles::generate();
    let broker = Broker::start_secure(&files, &["--max-connections=1"]);
    let mut stranger = Wire::tls(broker.address, &files.client_tls());
    assert_eq!(stranger.text("PING"), "OK");
    let _admin = Wire::admin(&broker, &files);
    assert_eq!(stranger.text(&format!("AUTH admin {ADMIN_PASSWORD}")), "ERR Overloaded too many connections");
}

#[test]
fn anonymous_clients_get_all_but_the_connections_of_admin_unless_a_quota_names_them() {
    // Four are kept for admin, which has one of the others.
    let flags = ["--max-connections=17", "--listener=a=127.0.0.1:0", "--listener=b=127.0.0.1:0,plaintext,auth=none"];
    for (named, expected) in [(None, 12), (Some("ANONYMOUS"), 6)] {
        let mut node = Node::start(&flags);
        node.set_quota(named, "max_groups", Some(100.0));
        let connect = || {
            let mut client = RawClient::connect(listener(&node.broker, "b"));
            (client.call("PING") == "OK").then_some(client)
        };
        let held: Vec<RawClient> = std::iter::from_fn(connect).collect();
        assert_eq!(held.len(), expected);
        let _admin = Wire::admin(&node.broker, &node.files);
    }
}

#[test]
fn unfinished_first_requests_leave_memory_for_the_large_requests_of_known_clients() {
    let broker = TestBroker::start();
    let mut known = broker.client();
    assert_eq!(known.call("REGISTER t"), "OK");
    let begun = &frame(&vec![b'x'; 8 << 20])[..20 << 10];
    let start = |_| {
        let mut stream = TcpStream::connect(broker.address()).expect("connects");
        stream.write_all(begun).expect("fits in the socket");
        stream
    };
    let _strangers: Vec<TcpStream> = (0..280).map(start).collect();
    eventually("the strangers have begun", || known.json("METRICS")["walrus"]["connections"] == 281);
    let used = known.json("METRICS")["walrus"]["connection_buffer_bytes"].as_u64().expect("a number");
    assert!(used < 42 << 20, "a quarter of the budget and one frame, not {used} bytes");
    assert_eq!(known.call(format!("PUT t {}", "x".repeat(7 << 20))), "OK");
}

#[test]
#[ignore = "slow"]
fn a_client_that_does_not_log_in_is_closed_after_the_deadline() {
    let files = SecurityFiles::generate();
    let broker = Broker::start_secure(&files, &[]);
    let mut admin = Wire::admin(&broker, &files);
    for mut stranger in [Wire::plain(broker.address), Wire::tls(broker.address, &files.client_tls())] {
        stranger.expect_closed();
    }
    assert_eq!(admin.text("PING"), "OK");
}
