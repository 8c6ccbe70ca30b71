//! Idle clients cannot use up the file descriptors that the node itself needs.

use std::net::TcpStream;
use std::process::Command;

use walrus_testkit::eventually;
use walrus_testkit::process::{Broker, binary};
use walrus_testkit::secure::{ADMIN_PASSWORD, SecurityFiles};
use walrus_testkit::text::RawClient;

/// More than the limit set by [`start_limited`].
const CLIENTS: usize = 170;

/// Starts the binary with a limit of 160 open files. `which` is `-S` for the soft limit, or empty for both limits.
fn start_limited(which: &str, dir: &std::path::Path, flags: &[&str]) -> Broker {
    let mut shell = Command::new("sh");
    let script = format!("ulimit {which} -n 160 && exec \"$0\" --admin-port 0 \"$@\"");
    shell.arg("-c").arg(script).arg(binary());
    Broker::start_by(shell, dir, flags)
}

/// Asserts that the node can still create files and that its admin port responds.
fn assert_operational(broker: &Broker, early: &mut RawClient) {
    for topic in 0..100 {
        assert_eq!(early.call(format!("REGISTER t{topic}")), "OK");
        assert_eq!(early.call(format!("PUT t{topic} x")), "OK");
    }
    let (_, rest) = broker.startup_log.split_once("console: http://").expect("an admin port");
    let admin = rest.split('/').next().and_then(|address| address.parse().ok()).expect("an address");
    assert_eq!(crate::admin::get(admin, "/healthz").0, 200);
}

#[test]
fn a_soft_limit_is_raised_so_that_all_clients_are_served() {
    let dir = tempfile::tempdir().expect("temp dir");
    let broker = start_limited("-S", dir.path(), &[]);
    let mut early = RawClient::connect(broker.address);
    let idle: Vec<TcpStream> = (0..CLIENTS).map(|_| TcpStream::connect(broker.address).expect("connects")).collect();
    // Connections are accepted in order, so all earlier ones have been accepted too.
    assert_eq!(RawClient::connect(broker.address).call("PING"), "OK");
    assert_operational(&broker, &mut early);
    drop(idle);
}

#[test]
fn a_crowd_behind_one_address_logs_in_while_connections_are_free() {
    let dir = tempfile::tempdir().expect("temp dir");
    let files = SecurityFiles::generate();
    let security = format!("--security-dir={}", files.node_dir(1, "127.0.0.1").display());
    let broker = start_limited("", dir.path(), &[security.as_str(), "--listener=a=127.0.0.1:0,plaintext"]);
    // Only five descriptors are set aside for pending clients.
    let mut crowd: Vec<RawClient> = (0..20).map(|_| RawClient::connect(broker.address)).collect();
    for client in crowd.iter_mut().rev() {
        assert_eq!(client.call(format!("AUTH admin {ADMIN_PASSWORD}")), "OK");
    }
}

#[test]
fn clients_beyond_a_hard_limit_are_rejected_and_the_others_are_served() {
    let dir = tempfile::tempdir().expect("temp dir");
    let broker = start_limited("", dir.path(), &[]);
    assert!(broker.startup_log.contains("the open file limit allows fewer clients"), "{}", broker.startup_log);
    let mut early = RawClient::connect(broker.address);
    assert_eq!(early.call("PING"), "OK");
    // Silent connections make room for those that send a request, until the latter reach the limit.
    let mut idle: Vec<RawClient> = (0..CLIENTS).map(|_| RawClient::connect(broker.address)).collect();
    let refusal = loop {
        let mut client = RawClient::connect(broker.address);
        match client.call("PING") {
            reply if reply == "OK" => idle.push(client),
            reply => break reply,
        }
    };
    assert_eq!(refusal, "ERR Overloaded too many connections");
    assert!(idle.len() > CLIENTS);
    assert_operational(&broker, &mut early);
    assert!(early.json("METRICS")["walrus"]["connections_max"].as_u64().expect("a number") < 160);
    drop(idle);
    eventually("the idle connections are closed", || early.json("METRICS")["walrus"]["connections"] == 1);
    assert_eq!(RawClient::connect(broker.address).call("PING"), "OK");
}
