//! The real binary is killed or terminated under pipelined load. Every acknowledged record survives, in order.

use std::fs::File;
use std::io::{BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;

use walrus_testkit::process::{Broker, Process, binary};
use walrus_testkit::text::{RawClient, frame};
use walrus_testkit::{WAIT_TIMEOUT, eventually};

/// Sends numbered records until the connection breaks; returns how many were acknowledged.
fn load(address: SocketAddr, topic: &str, enough: &std::sync::Barrier) -> u64 {
    let stream = TcpStream::connect(address).expect("connects");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout can be set");
    let mut writer = stream.try_clone().expect("a second handle");
    let topic = topic.to_owned();
    let sending = std::thread::spawn(move || {
        let mut n = 0u64;
        loop {
            let burst: Vec<u8> = (n..n + 100).flat_map(|n| frame(format!("PUT {topic} {n:0200}").as_bytes())).collect();
            n += 100;
            if writer.write_all(&burst).is_err() {
                return;
            }
        }
    });
    let mut reader = BufReader::new(stream);
    let (mut acked, mut reply) = (0, [0; 6]);
    while reader.read_exact(&mut reply).is_ok() && &reply == b"\x02\0\0\0OK" {
        acked += 1;
        if acked == 20_000 {
            enough.wait();
        }
    }
    assert!(acked >= 20_000, "only {acked} records were acknowledged");
    sending.join().expect("the sender ends");
    acked
}

fn everything_acknowledged_survives(signal: i32, expect_success: bool) {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut broker = Broker::start_in(dir.path(), &[]);
    let mut client = RawClient::connect(broker.address);
    let topics = ["a", "b"];
    // Topic `a` rolls over many times, and topic `b` never does.
    assert_eq!(client.call("REGISTER a segment_entries=1500"), "OK");
    assert_eq!(client.call("REGISTER b"), "OK");
    let enough = std::sync::Barrier::new(topics.len() + 1);
    let acked: Vec<u64> = std::thread::scope(|scope| {
        let (address, enough) = (broker.address, &enough);
        let loads: Vec<_> = topics.iter().map(|topic| scope.spawn(move || load(address, topic, enough))).collect();
        enough.wait();
        broker.process.signal(signal);
        loads.into_iter().map(|load| load.join().expect("a load ends")).collect()
    });
    let status = broker.process.wait();
    assert_eq!(status.success(), expect_success);
    let broker = Broker::start_in(dir.path(), &[]);
    let mut client = RawClient::connect(broker.address);
    for (topic, acked) in topics.iter().zip(acked) {
        let records = client.fetch_all(topic, 0);
        assert!(records.len() as u64 >= acked, "{topic}: {} records, {acked} acknowledged", records.len());
        for (offset, record) in records {
            assert_eq!(String::from_utf8_lossy(&record), format!("{offset:0200}"));
        }
        let state = client.json(&format!("STATE {topic}"));
        assert_eq!(state["possible_loss"], serde_json::json!([]));
    }
    assert_eq!(client.call("PUT a goes on"), "OK");
}

#[test]
fn sigkill_loses_nothing_acknowledged() {
    everything_acknowledged_survives(libc::SIGKILL, false);
}

#[test]
fn sigterm_loses_nothing_and_exits_successfully() {
    everything_acknowledged_survives(libc::SIGTERM, true);
}

/// Standard error is on a full disk, or the process that read it has exited.
#[cfg(target_os = "linux")]
#[test]
fn a_failure_to_write_log_messages_does_not_affect_the_broker() {
    let dir = tempfile::tempdir().expect("temp dir");
    let address = TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a free port");
    let mut command = Command::new(binary());
    command.args(["--node-id", "1", "--raft-port", "0", "--client-port", &address.port().to_string(), "--data-dir"]);
    let mut process = Process::spawn(command.arg(dir.path()).stderr(File::create("/dev/full").expect("there is one")));
    eventually("the broker listens", || TcpStream::connect(address).is_ok());
    let mut client = RawClient::connect(address);
    assert_eq!((client.call("REGISTER t"), client.call("PUT t x")), ("OK".to_owned(), "OK".to_owned()));
    process.signal(libc::SIGTERM);
    assert!(process.wait().success());
}
