//! Creating and deleting topics, shutdown, restarts and start-up errors.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use walrus_engine::node::Node;
use walrus_testkit::process::{Process, binary};
use walrus_testkit::text::frame;
use walrus_testkit::{WAIT_TIMEOUT, eventually};

use crate::support::{TestBroker, config};

#[test]
fn register_is_idempotent_and_rejects_conflicting_settings() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    assert_eq!(client.call("REGISTER t segment_entries=10 durability=synced"), "OK");
    assert_eq!(client.call("REGISTER t segment_entries=10 durability=synced"), "OK");
    assert_eq!(client.call("REGISTER t"), "OK", "omitted settings do not conflict");
    assert!(client.call("REGISTER t segment_entries=11").starts_with("ERR TopicExists "));
    assert!(client.call("REGISTER t retention_ms=5").starts_with("ERR TopicExists "));
    for name in [".", ".."] {
        assert!(client.call(format!("REGISTER {name}")).starts_with("ERR BadRequest "), "{name}");
    }
    assert_eq!(client.json("STATE t")["settings"]["durability"], "synced");
}

#[test]
fn a_deleted_topic_is_gone_with_its_data_and_may_be_registered_again() {
    let mut broker = TestBroker::start();
    let (mut client, mut other) = (broker.client(), broker.client());
    client.call("REGISTER t segment_entries=5");
    (0..12).for_each(|n| assert_eq!(client.call(format!("PUT t old{n}")), "OK"));
    assert_eq!(other.call("PUT t known to this connection"), "OK");
    let id = client.json("STATE t")["partition_id"].clone();
    assert_eq!(client.call("DELETE t"), "OK");
    assert!(client.call("DELETE t").starts_with("ERR UnknownTopic "));
    assert!(other.call("PUT t x").starts_with("ERR UnknownTopic "));
    assert_eq!(client.call("REGISTER t"), "OK");
    assert_ne!(client.json("STATE t")["partition_id"], id);
    assert_eq!(other.call("PUT t new"), "OK");
    assert_eq!(client.call("GET t"), "OK new", "its cursors are new as well");
    broker.restart();
    assert_eq!(broker.client().fetch_all("t", 0), [(0, b"new".to_vec())]);
}

#[test]
fn a_pipelined_delete_takes_effect_in_request_order() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t");
    let stream: Vec<u8> = ["PUT t a", "DELETE t", "PUT t b", "REGISTER t", "PUT t c"]
        .iter()
        .flat_map(|body| frame(body.as_bytes()))
        .collect();
    client.send_bytes(&stream);
    let replies: Vec<_> = (0..5).map(|_| client.receive_text()).collect();
    assert_eq!((&*replies[0], &*replies[1], &*replies[3], &*replies[4]), ("OK", "OK", "OK", "OK"));
    assert!(replies[2].starts_with("ERR UnknownTopic "));
    assert_eq!(client.fetch_all("t", 0), [(0, b"c".to_vec())]);
}

/// A client that is still sending receives all pending replies, followed by EOF.
#[test]
fn shutdown_delivers_all_pending_replies() {
    let mut broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t");
    let mut sending = client.stream.try_clone().expect("a second handle");
    let reading = std::thread::spawn(move || {
        let mut replies = Vec::new();
        let ended = client.stream.read_to_end(&mut replies);
        let answered = replies.as_chunks::<6>().0.iter().filter(|reply| *reply == b"\x02\0\0\0OK").count();
        (ended.map(|_| ()).map_err(|error| error.kind()), answered, replies.len())
    });
    let burst: Vec<u8> = (0..1000).flat_map(|_| frame(b"PUT t x")).collect();
    let sender = std::thread::spawn(move || while sending.write_all(&burst).is_ok() {});
    let mut observer = broker.client();
    eventually("many requests are in flight", || {
        observer.json("METRICS")["walrus"]["records_in"].as_u64().expect("a number") > 100_000
    });
    drop(observer);
    broker.stop();
    let (ended, answered, reply_bytes) = reading.join().expect("it reads to the end");
    assert_eq!(ended, Ok(()), "the replies must be followed by EOF, not a reset");
    assert_eq!(reply_bytes, 6 * answered, "every reply is a complete OK");
    sender.join().expect("the sender stops when its write fails");
    broker.restart();
    assert_eq!(broker.client().fetch_all("t", 0).len(), answered, "every stored record was acknowledged");
}

#[test]
fn restarts_keep_records_and_never_append_to_an_old_segment() {
    let mut broker = TestBroker::start();
    broker.client().call("REGISTER t");
    for run in 0..4u64 {
        let mut client = broker.client();
        assert_eq!(client.call(format!("PUT t run {run}")), "OK");
        let state = client.json("STATE t");
        assert_eq!(state["sealed_segments"].as_object().map(serde_json::Map::len), Some(run as usize));
        broker.restart();
    }
    // A restart without any new records adds no sealed segment.
    broker.restart();
    let mut client = broker.client();
    assert_eq!(client.json("STATE t")["sealed_segments"].as_object().map(serde_json::Map::len), Some(4));
    let records: Vec<_> =
        client.fetch_all("t", 0).into_iter().map(|(_, record)| String::from_utf8_lossy(&record).into_owned()).collect();
    assert_eq!(records, ["run 0", "run 1", "run 2", "run 3"]);
}

#[test]
fn a_node_whose_log_is_not_read_serves_and_stops() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (log, stderr) = std::io::pipe().expect("a pipe");
    let mut command = Command::new(binary());
    command.args(["--raft-port", "0", "--client-port", "0", "--disable-admin", "--log", "info", "--data-dir"]);
    let mut process = Process::spawn(command.arg(dir.path()).stderr(stderr));
    let mut lines = BufReader::new(log).lines().map_while(Result::ok);
    let ready = lines.find(|line| line.contains(" ready ")).expect("the node starts");
    let address = ready.split_whitespace().find_map(|word| word.strip_prefix("address=")).expect("an address");

    // Each request in a version that is no longer served costs one line, and a pipe holds 64 KiB.
    let fetch_version_3 = [0, 0, 0, 10, 0, 1, 0, 3, 0, 0, 0, 0, 0xff, 0xff];
    for _ in 0..1000 {
        let mut outdated = TcpStream::connect(address).expect("connects");
        outdated.set_read_timeout(Some(WAIT_TIMEOUT)).expect("sets the timeout");
        outdated.write_all(&fetch_version_3).expect("sends");
        outdated.read_to_end(&mut Vec::new()).expect("the node closes the connection");
    }
    walrus_client::Client::connect(address).expect("connects").ping().expect("the node serves");
    process.signal(libc::SIGTERM);
    assert!(eventually("the node stops", || process.try_wait()).success());
    drop(command);
    assert!(!lines.any(|line| line.contains("stopped")), "the pipe was not full");
}

fn start_error(dir: &Path) -> String {
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    runtime.block_on(Node::start(config(dir))).err().expect("the start fails").to_string()
}

#[test]
fn a_directory_in_use_is_rejected() {
    let broker = TestBroker::start();
    let error = start_error(broker.dir.path());
    assert!(error.contains("in use by another process") && error.contains("--data-dir"), "{error}");
}

#[test]
fn a_directory_with_an_unknown_format_version_is_rejected() {
    let mut broker = TestBroker::start();
    broker.stop();
    let path = broker.dir.path().join("metadata/log");
    let mut bytes = std::fs::read(&path).expect("reads");
    bytes[8] = 99;
    std::fs::write(&path, bytes).expect("writes");
    let error = start_error(broker.dir.path());
    assert!(error.contains("metadata format 99") && error.contains("reads format 4"), "{error}");
}

#[test]
fn a_port_in_use_is_rejected() {
    let broker = TestBroker::start();
    let dir = tempfile::tempdir().expect("temp dir");
    let mut config = config(dir.path());
    config.client_port = broker.address().port();
    let runtime = tokio::runtime::Runtime::new().expect("runtime");
    let error = runtime.block_on(Node::start(config)).err().expect("the start fails").to_string();
    assert!(error.contains("cannot listen on") && error.contains("--client-port"), "{error}");
}
