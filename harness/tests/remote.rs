//! Measures Walrus clusters in another network namespace through `--bootstrap`. Needs root.
#![cfg(feature = "kafka")]
#![allow(clippy::unwrap_used)]

use std::collections::HashMap;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use walrus_client::Client;
use walrus_wait::{WAIT_TIMEOUT, poll_for};

/// Three nodes that form a cluster, and a single node.
const BIG: &str = "10.0.0.2:9091,10.0.0.2:9092,10.0.0.2:9093";
const SMALL: &str = "10.0.0.2:9094";

/// Kills its processes on drop.
struct Processes(Vec<Child>);

impl Drop for Processes {
    fn drop(&mut self) {
        self.0.iter_mut().for_each(|child| _ = child.kill().and_then(|()| child.wait()));
    }
}

/// Moves this thread, and the processes that it starts from now on, into a new network namespace.
fn enter_new_namespace() -> bool {
    // SAFETY: a plain system call.
    unsafe { libc::unshare(libc::CLONE_NEWNET) == 0 }
}

/// Starts the brokers in this thread's namespace, and moves the thread to another one that is linked with it.
fn start_brokers(dir: &Path) -> Processes {
    let shell = |script: &str| assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success());
    shell("ip link set lo up; ip address add 10.0.0.2/32 dev lo");
    let start = |node: u32| {
        let more = match node {
            2 | 3 => "--join 127.0.0.1:6001",
            5 => "--client-advertise-host 127.0.0.1",
            _ => "",
        };
        let flags = format!("--node-id {node} --data-dir {node} --client-port 909{node} --raft-port 600{node} {more}");
        let mut command = Command::new(Path::new(env!("CARGO_BIN_EXE_harness")).with_file_name("walrus"));
        command.args(flags.split_whitespace()).args(["--client-host", "10.0.0.2", "--insecure", "--log", "error"]);
        command.current_dir(dir).spawn().unwrap()
    };
    let brokers = Processes((1..=5).map(start).collect());
    assert!(enter_new_namespace());
    shell(&format!(
        "ip link add near type veth peer name far netns {0}; ip address add 10.0.0.1/24 dev near
         ip link set near up; ip link set lo up
         nsenter -t {0} -n sh -ec 'ip link set far up; ip route add 10.0.0.1 dev far'",
        brokers.0[0].id()
    ));
    brokers
}

fn wait_for(is_done: impl FnMut() -> bool) {
    poll_for(2 * WAIT_TIMEOUT, is_done).expect("it happens before the timeout");
}

#[test]
fn clusters_in_another_namespace_are_verified_and_left_as_they_were() {
    if !enter_new_namespace() {
        _ = std::io::Write::write_all(&mut std::io::stderr(), b"SKIPPED: network namespaces need root\n");
        return;
    }
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let _brokers = start_brokers(dir.path());
    let harness = |bootstrap: &str, more: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_harness"));
        command.args(["run", "--profile", "smoke", "--bootstrap", bootstrap]).args(more.split_whitespace());
        command.current_dir(&dir).stdin(Stdio::null());
        command
    };
    let rejects = |bootstrap: &str, more: &str, text: &str| {
        let output = harness(bootstrap, more).output().unwrap();
        output.status.code() == Some(2) && String::from_utf8_lossy(&output.stderr).contains(text)
    };
    wait_for(|| rejects(&format!("{SMALL} {BIG}"), "--replicas 2 --dry-run", "cluster-a has 1;"));
    wait_for(|| rejects(BIG, "--replicas 4 --dry-run", "cluster-a has 3;"));
    wait_for(|| rejects("10.0.0.2:9095", "--dry-run", "advertises 127.0.0.1:9095, which is unreachable"));
    assert!(rejects(&format!("{BIG},10.0.0.2:1"), "", "10.0.0.2:1 is unreachable"));
    assert!(rejects(&format!("{BIG},{SMALL}"), "", "different clusters"));
    let _silent = std::net::TcpListener::bind("10.0.0.1:80").unwrap();
    assert!(rejects("10.0.0.1:80", "", "does not answer Kafka requests"));
    assert!(!dir.path().join("results").exists());

    let mut client = Client::connect("10.0.0.2:9091").unwrap();
    assert_eq!(client.call_raw(b"REGISTER bench-1-0").unwrap(), b"OK");
    let status = harness(&format!("big={BIG} {SMALL}"), "--workload writes-burst,failover --out results/one").status();
    assert!(status.unwrap().success());
    let rows = csv::Reader::from_path(dir.path().join("results/one/summary.csv")).unwrap().into_deserialize();
    let rows: Vec<HashMap<String, String>> = rows.map(Result::unwrap).collect();
    for (system, nodes) in [("big", "3"), ("cluster-b", "1")] {
        let row = rows.iter().find(|row| row["system"] == system).unwrap();
        assert_eq!(["verified", "nodes", "replicas", "peak_rss_mb"].map(|name| &row[name]), ["true", nodes, "1", ""]);
    }
    assert!(std::fs::read_to_string(dir.path().join("results/one/env.json")).unwrap().contains("cannot kill a remote"));

    let interrupted = harness(BIG, "--workload typical --set round_s=60 --replicas 2").spawn().unwrap();
    let mut interrupted = Processes(vec![interrupted]);
    let mut own_topic = || {
        let topics = client.topics().unwrap();
        topics.split('"').find(|word| word.starts_with("walrus-")).map(str::to_owned)
    };
    let mut topic = None;
    wait_for(|| {
        topic = own_topic();
        topic.is_some()
    });
    let state = Client::connect("10.0.0.2:9091").unwrap().state(&topic.unwrap()).unwrap().to_owned();
    assert_eq!(serde_json::from_str::<serde_json::Value>(&state).unwrap()["settings"]["replicas"], 2, "{state}");
    // SAFETY: a plain system call; the child was not reaped yet, so the pid is still its own.
    unsafe { libc::kill(interrupted.0[0].id().cast_signed(), libc::SIGINT) };
    assert_eq!(interrupted.0[0].wait().unwrap().code(), Some(130));
    wait_for(|| own_topic().is_none());
    assert!(client.state("bench-1-0").unwrap().contains("\"next_offset\":0"), "other topics are untouched");
}
