//! Idle clients cannot use up the file descriptors that the node itself needs.

use std::net::TcpStream;
use std::process::Command;

use crate::process::Process;
use crate::support::RawClient;

/// More than the limit set by [`start_limited`].
const CLIENTS: usize = 170;

/// Starts the binary with a limit of 160 open files. `which` is `-S` for the soft limit, or empty for both limits.
fn start_limited(which: &str, dir: &std::path::Path) -> Process {
    let mut shell = Command::new("sh");
    let script = format!("ulimit {which} -n 160 && exec \"$0\" --admin-port 0 \"$@\"");
    shell.arg("-c").arg(script).arg(env!("CARGO_BIN_EXE_walrus"));
    Process::start_by(shell, dir)
}

/// Asserts that the node can still create files and that its admin port responds.
fn assert_operational(process: &Process, early: &mut RawClient) {
    for topic in 0..100 {
        assert_eq!(early.call(format!("REGISTER t{topic}")), "OK");
        assert_eq!(early.call(format!("PUT t{topic} x")), "OK");
    }
    let (_, rest) = process.log.split_once("status page: http://").expect("an admin port");
    let admin = rest.split('/').next().and_then(|address| address.parse().ok()).expect("an address");
    assert_eq!(crate::admin::get(admin, "/healthz").0, 200);
}

#[test]
fn a_soft_limit_is_raised_so_that_all_clients_are_served() {
    let dir = tempfile::tempdir().expect("temp dir");
    let process = start_limited("-S", dir.path());
    let mut early = RawClient::connect(process.address);
    let idle: Vec<TcpStream> = (0..CLIENTS).map(|_| TcpStream::connect(process.address).expect("connects")).collect();
    // Connections are accepted in order, so all earlier ones have been accepted too.
    assert_eq!(RawClient::connect(process.address).call("PING"), "OK");
    assert_operational(&process, &mut early);
    drop(idle);
}

#[test]
fn clients_beyond_a_hard_limit_are_rejected_and_the_others_are_served() {
    let dir = tempfile::tempdir().expect("temp dir");
    let process = start_limited("", dir.path());
    assert!(process.log.contains("the open file limit allows fewer clients"), "{}", process.log);
    let mut early = RawClient::connect(process.address);
    let idle: Vec<TcpStream> = (0..CLIENTS).map(|_| TcpStream::connect(process.address).expect("connects")).collect();
    let mut late = RawClient::connect(process.address);
    assert_eq!(late.receive_text(), "ERR Overloaded too many connections");
    assert_operational(&process, &mut early);
    assert!(early.json("METRICS")["walrus"]["connections_max"].as_u64().expect("a number") < 160);
    drop(idle);
    crate::support::eventually("the idle connections are closed", || {
        early.json("METRICS")["walrus"]["connections"] == 1
    });
    assert_eq!(RawClient::connect(process.address).call("PING"), "OK");
}
