//! Ten thousand idle connections use little memory. This is a separate binary because it uses nearly all file
//! descriptors.
#![cfg(target_os = "linux")]

use walrus_testkit::process::Broker;
use walrus_testkit::text::{RawClient, frame};

fn resident_bytes(broker: &Broker) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/statm", broker.process.pid())).expect("Linux");
    let pages: u64 = status.split(' ').nth(1).and_then(|pages| pages.parse().ok()).expect("a number");
    pages * 4096
}

/// Tries to raise the open file limit. Returns the limit in effect.
fn raise_descriptor_limit(wanted: u64) -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is valid for writes.
    unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) };
    let raised = libc::rlimit { rlim_cur: wanted, rlim_max: limit.rlim_max.max(wanted) };
    // SAFETY: `raised` is a valid limit. On failure the old limit stays in effect.
    if unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const raised) } == 0 { wanted } else { limit.rlim_cur }
}

#[test]
fn ten_thousand_idle_connections_use_less_than_100_mib() {
    // The broker inherits the limit, and reserves part of it for its files.
    let count = ((raise_descriptor_limit(21_000) - 500) / 2).min(10_000) as usize;
    if count < 10_000 {
        eprintln!("only {count} connections: the descriptor limit cannot be raised");
    }
    let broker = Broker::start();
    let mut busy = RawClient::connect(broker.address);
    busy.call("REGISTER t");
    let before = resident_bytes(&broker);
    let mut idle: Vec<RawClient> = (0..count).map(|_| RawClient::connect(broker.address)).collect();
    // Every connection sends one request, and one in a hundred then sends a partial frame.
    for (n, client) in idle.iter_mut().enumerate() {
        client.send("PUT t once");
        if n % 100 == 0 {
            client.send_bytes(&frame(b"PUT t never finished")[..10]);
        }
    }
    for client in &mut idle {
        assert_eq!(client.receive_text(), "OK");
    }
    let used = resident_bytes(&broker).saturating_sub(before);
    assert!(used < 100 << 20, "{count} idle connections use {used} bytes");
    assert_eq!(busy.json("METRICS")["walrus"]["connections"], count + 1);
    assert_eq!(busy.call("PUT t still served"), "OK");
}
