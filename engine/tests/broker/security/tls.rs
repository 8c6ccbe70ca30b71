//! TLS on the client ports: certificates, mismatches and the data path.

use std::io::Read;
use std::time::{Duration, SystemTime};

use kafka_protocol::messages::FetchRequest;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::records::Compression;
use walrus_security::generate::valid_for;
use walrus_security::tls::{ClientTls, KeyPairPaths};
use walrus_testkit::frames::{batch, name, produce_request};
use walrus_testkit::process::Broker;
use walrus_testkit::secure::{ADMIN_PASSWORD, SecurityFiles};
use walrus_testkit::text::{RawClient, frame, parse_fetched};

use super::manage::Node;
use super::wire::{Wire, listener};

#[test]
fn a_client_certificate_names_the_user_unless_it_is_foreign_or_expired() {
    let files = SecurityFiles::generate();
    let client_ca = format!("--client-ca={}", files.ca_file().display());
    let broker = Broker::start_secure(&files, &["--listener=a=127.0.0.1:0,auth=cert", &client_ca]);
    let connect = |own: Option<&KeyPairPaths>| {
        Wire::tls(broker.address, &ClientTls::load(&files.ca_file(), own).expect("the files are usable"))
    };
    let alice = files.client_certificate("alice");
    assert!(connect(Some(&alice)).text("REGISTER t").starts_with("ERR Forbidden User:CN=alice "));

    let (now, day) = (SystemTime::now(), Duration::from_hours(24));
    let expired = files.authority.issue_client("alice", now - 2 * day..now - day).expect("is issued");
    expired.write(&alice).expect("is written");
    let other_cluster = SecurityFiles::generate();
    let foreign = other_cluster.client_certificate("alice");
    for (own, reason) in [(Some(&alice), "has expired"), (Some(&foreign), "trusted CA"), (None, "sent no certificate")]
    {
        assert!(connect(own).0.read(&mut [0]).is_err(), "{reason}");
        broker.logged(reason);
    }
}

#[test]
fn a_common_name_is_the_user_unless_it_belongs_to_a_password() {
    let issuer = SecurityFiles::generate();
    let client_ca = format!("--client-ca={}", issuer.ca_file().display());
    let mut node = Node::start(&[
        "--listener=a=127.0.0.1:0",
        "--listener=b=127.0.0.1:0,auth=cert",
        "--client-principal=cn",
        &client_ca,
    ]);
    node.add_user("bob");
    let connect = |name: &str| {
        let tls = ClientTls::load(&node.files.ca_file(), Some(&issuer.client_certificate(name))).expect("is usable");
        Wire::tls(listener(&node.broker, "b"), &tls)
    };
    assert!(connect("alice").text("REGISTER t").starts_with("ERR Forbidden User:alice "));
    assert!(connect("bob").text("PING").contains("the name of a password user"));
    connect("admin").expect_closed();
    node.broker.logged("reserved names");
}

#[test]
fn a_tls_mismatch_is_explained_in_the_log() {
    let files = SecurityFiles::generate();
    let secure = Broker::start_secure(&files, &[]);
    RawClient::connect(secure.address).send("PING");
    secure.logged("does not use TLS");
    let open = Broker::start();
    assert!(files.client_tls().connect("localhost", RawClient::connect(open.address).stream).is_err());
    open.logged("the client uses TLS, but listener default does not");
}

#[test]
fn a_changed_certificate_is_used_without_a_restart_and_an_invalid_one_is_not() {
    let files = SecurityFiles::generate();
    let broker = Broker::start_secure(&files, &[]);
    let mut early = Wire::admin(&broker, &files);
    let accepts = |host| files.client_tls().connect(host, RawClient::connect(broker.address).stream).is_ok();
    let dir = files.ca_file().with_file_name("node1");
    let paths = KeyPairPaths { certificate: dir.join("node.pem"), key: dir.join("node.key") };
    std::fs::write(&paths.certificate, "garbage").expect("is written");
    broker.logged("failed to reload its certificates");
    assert!(accepts("localhost") && !accepts("renewed"));
    let renewed = files.authority.issue_node("node1", &["renewed"], valid_for(2)).expect("is issued");
    renewed.write(&paths).expect("is written");
    broker.logged("expires soon");
    assert!(accepts("renewed"));
    assert_eq!(early.text("PING"), "OK");
}

/// The socket is full whenever the broker encrypts the end of a reply, and no later write pushes that end out.
#[test]
fn a_slow_reader_receives_the_end_of_every_reply() {
    const RECORDS: usize = 6;
    let files = SecurityFiles::generate();
    let broker = Broker::start_secure(&files, &["--max-frame-bytes=16MiB"]);
    let mut wire = Wire::admin(&broker, &files);
    socket2::SockRef::from(wire.0.socket()).set_recv_buffer_size(64 << 10).expect("the size can be set");
    assert_eq!(wire.text("REGISTER t"), "OK");
    let record = "0123456789".repeat(100_000);
    for _ in 0..RECORDS {
        assert_eq!(wire.text(&format!("PUT t {record}")), "OK");
    }
    for _ in 0..3 {
        wire.send(&frame(b"FETCH t 0 100 8000000"));
        let (mut reply, mut length) = (Vec::new(), [0; 4]);
        wire.0.read_exact(&mut length).expect("a reply comes");
        reply.resize(u32::from_le_bytes(length) as usize, 0);
        for chunk in reply.chunks_mut(32 << 10) {
            wire.0.read_exact(chunk).expect("the reply is complete");
            std::thread::sleep(Duration::from_millis(1));
        }
        assert!(parse_fetched(&reply).1 == vec![record.as_bytes(); RECORDS]);
    }
}

/// The overhead of a TLS record must not pass for a pipelined request, which would repeat the earlier records too.
#[test]
fn a_tls_client_that_dies_gives_back_only_its_unread_record() {
    let files = SecurityFiles::generate();
    let broker = Broker::start_secure(&files, &[]);
    let (mut dying, mut other) = (Wire::admin(&broker, &files), Wire::admin(&broker, &files));
    for request in ["REGISTER t", "PUT t 0", "PUT t 1", "PUT t 2"] {
        assert_eq!(other.text(request), "OK");
    }
    assert_eq!(dying.text("GET t"), "OK 0");
    assert_eq!(dying.text("GET t"), "OK 1");
    dying.send(&frame(b"GET t"));
    assert_eq!(dying.0.socket().peek(&mut [0]).expect("a reply comes"), 1);
    drop(dying);

    let again = walrus_testkit::eventually("a record comes back", || {
        other.text("GET t").strip_prefix("OK ").map(str::to_owned)
    });
    assert_eq!(again, "2");
    assert_eq!(other.text("GET t"), "EMPTY");
}

/// Without TLS, a batch of this size is sent from its file.
#[test]
fn a_large_kafka_batch_is_encrypted_too() {
    let files = SecurityFiles::generate();
    let broker = Broker::start_secure(&files, &[]);
    assert_eq!(Wire::admin(&broker, &files).text("REGISTER t"), "OK");
    let mut wire = Wire::tls(broker.address, &files.client_tls());
    wire.handshake("PLAIN");
    assert_eq!(wire.authenticate(format!("\0admin\0{ADMIN_PASSWORD}")).error_code, 0);
    let batch = batch(&[vec![7; 500_000]], Compression::None);
    let produced = wire.kafka(&produce_request("t", batch.clone(), -1), 7);
    assert_eq!(produced.responses[0].partition_responses[0].error_code, 0);
    let partition = FetchPartition::default().with_partition_max_bytes(1 << 20);
    let topic = FetchTopic::default().with_topic(name("t")).with_partitions(vec![partition]);
    let fetched = wire.kafka(&FetchRequest::default().with_max_bytes(1 << 20).with_topics(vec![topic]), 11);
    let records = fetched.responses[0].partitions[0].records.clone().expect("records");
    assert!(records.ends_with(&batch[100..]));
}
