//! A cluster of broker processes, and helpers that record and verify what was written.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;
use walrus_client::protocol::TopicSettings;
use walrus_client::{Client, ClientConfig, ClientError};

use crate::serial::{self, SerialGuard};
use crate::{loopback, signal};

/// Timeout for every wait. Only a failing test reaches it.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// All nodes use the same ports, each on its own loopback address.
const CLIENT_PORT: u16 = 9091;
const PEER_PORT: u16 = 6001;

/// Brokers 1 to n. Stopped nodes keep their directories.
pub struct Cluster {
    root: TempDir,
    nodes: BTreeMap<u64, Child>,
    /// The first three octets of every address. The fourth is the node id.
    prefix: String,
    flags: Vec<String>,
    // Declared last, so that it is released after everything else has been dropped.
    _serial_guard: SerialGuard,
}

impl Cluster {
    pub fn start(count: u64, flags: &[&str]) -> Self {
        let serial_guard = serial::lock();
        let mut cluster = Cluster {
            root: tempfile::tempdir().unwrap(),
            nodes: BTreeMap::new(),
            prefix: loopback::prefix(),
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
            _serial_guard: serial_guard,
        };
        for node in 1..=count {
            cluster.spawn(node);
        }
        for node in 1..=count {
            eventually("the node knows all others", || cluster.voters(node) == count as usize);
        }
        cluster
    }

    pub fn voters(&self, node: u64) -> usize {
        let Ok(mut client) = self.try_client(node) else { return 0 };
        let Ok(metrics) = client.metrics() else { return 0 };
        let metrics: Value = serde_json::from_str(metrics).unwrap();
        let configs = &metrics["membership_config"]["membership"]["configs"];
        configs[0].as_array().map_or(0, Vec::len)
    }

    pub fn dir(&self, node: u64) -> PathBuf {
        self.root.path().join(node.to_string())
    }

    pub fn log(&self, node: u64) -> String {
        let mut text = String::new();
        let path = self.root.path().join(format!("{node}.log"));
        if let Ok(mut file) = File::open(path) {
            file.read_to_string(&mut text).unwrap();
        }
        text
    }

    /// Starts or restarts a node. All nodes except node 1 join through node 1.
    pub fn spawn(&mut self, node: u64) {
        self.spawn_joining(node, Some(1).filter(|first| *first != node));
    }

    /// Starts or restarts a node with `--join` pointing at `other`, if given.
    pub fn spawn_joining(&mut self, node: u64, other: Option<u64>) {
        let log = File::options().create(true).append(true).open(self.root.path().join(format!("{node}.log"))).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_walrus"));
        command
            .args(["--node-id", &node.to_string()])
            .args(["--client-host", &self.host(node), "--client-port", &CLIENT_PORT.to_string()])
            .args(["--raft-host", &self.host(node), "--raft-port", &PEER_PORT.to_string()])
            .arg("--data-dir")
            .arg(self.dir(node))
            .args(&self.flags)
            .env("RUST_LOG", "info,walrus=debug,openraft=warn")
            .env("NO_COLOR", "1")
            .stderr(Stdio::from(log));
        if let Some(other) = other {
            command.args(["--join", &self.peer_address(other)]);
        }
        self.nodes.insert(node, command.spawn().unwrap());
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, node: u64) {
        let mut child = self.nodes.remove(&node).expect("it runs");
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Stops a node with SIGTERM and asserts that it exits successfully.
    pub fn terminate(&mut self, node: u64) {
        let mut child = self.nodes.remove(&node).expect("it runs");
        let kill = Command::new("kill").arg(child.id().to_string()).status().unwrap();
        assert!(kill.success());
        let status = child.wait().unwrap();
        assert!(status.success(), "node {node} ended with {status}");
    }

    pub fn signal(&self, node: u64, signal: i32) {
        signal::send(&self.nodes[&node], signal);
    }

    pub fn running(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    fn host(&self, node: u64) -> String {
        format!("{}.{node}", self.prefix)
    }

    pub fn address(&self, node: u64) -> String {
        format!("{}:{CLIENT_PORT}", self.host(node))
    }

    pub fn peer_address(&self, node: u64) -> String {
        format!("{}:{PEER_PORT}", self.host(node))
    }

    fn try_client(&self, node: u64) -> Result<Client, ClientError> {
        Client::with_config(ClientConfig {
            connect_timeout: Duration::from_secs(2),
            request_timeout: Duration::from_secs(15),
            ..ClientConfig::new(self.address(node))
        })
    }

    pub fn client(&self, node: u64) -> Client {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            match self.try_client(node) {
                Ok(client) => return client,
                Err(error) => assert!(Instant::now() < deadline, "node {node}: {error}"),
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    pub fn state(&self, node: u64, topic: &str) -> Value {
        let mut client = self.client(node);
        serde_json::from_str(client.state(topic).unwrap()).unwrap()
    }

    /// Returns the leader of `topic` as `node` sees it.
    pub fn leader(&self, node: u64, topic: &str) -> u64 {
        self.state(node, topic)["leader_node"].as_u64().unwrap()
    }

    pub fn register(&self, node: u64, topic: &str, settings: &str) {
        let mut parsed = TopicSettings::default();
        settings.split_whitespace().for_each(|word| parsed.set(word).unwrap());
        self.client(node).register(topic, parsed).unwrap();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.nodes.values_mut() {
            // Both calls fail harmlessly if the process has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            // Include nodes that were killed. Nodes that never ran have no log.
            for (node, log) in (1..10).map(|node| (node, self.log(node))).filter(|(_, log)| !log.is_empty()) {
                let tail: Vec<&str> = log.lines().rev().take(60).collect();
                eprintln!("--- node {node} ---");
                tail.iter().rev().for_each(|line| eprintln!("{line}"));
            }
        }
    }
}

/// The outcome of every record that a producer sent.
#[derive(Debug, Default, Clone)]
pub struct AckLog {
    pub acknowledged: Vec<Vec<u8>>,
    pub unknown: Vec<Vec<u8>>,
    pub rejected: u64,
}

impl AckLog {
    /// Writes one record and records the outcome. Returns true if it was acknowledged.
    pub fn put(&mut self, client: &mut Client, topic: &str, record: &[u8]) -> bool {
        match client.put(topic, record) {
            Ok(()) => {
                self.acknowledged.push(record.to_vec());
                true
            }
            Err(ClientError::Rejected { code, .. }) if code.retry() == walrus_client::protocol::Retry::Safe => {
                self.rejected += 1;
                false
            }
            Err(_) => {
                self.unknown.push(record.to_vec());
                false
            }
        }
    }

    /// Asserts that `found` has every acknowledged record once and in order, and no rejected record.
    pub fn check(&self, found: &[Vec<u8>]) {
        let mut at = found.iter();
        for record in &self.acknowledged {
            assert!(
                at.any(|found| found == record),
                "{} was acknowledged but is missing or out of order",
                String::from_utf8_lossy(record)
            );
        }
        let mut seen = std::collections::HashSet::new();
        for record in found {
            assert!(seen.insert(record), "{} was stored twice", String::from_utf8_lossy(record));
            let known = self.acknowledged.contains(record) || self.unknown.contains(record);
            assert!(known, "{} was rejected but stored", String::from_utf8_lossy(record));
        }
    }
}

/// Reads a whole topic by offset through `node`.
pub fn read_all(cluster: &Cluster, node: u64, topic: &str) -> Vec<Vec<u8>> {
    let mut client = cluster.client(node);
    let mut records = Vec::new();
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut offset = 0;
    loop {
        match client.fetch(topic, offset, 10_000, 1 << 20, Duration::ZERO) {
            Ok(fetched) if fetched.records.is_empty() => return records,
            Ok(fetched) => {
                records.extend(fetched.records.iter().map(<[u8]>::to_vec));
                offset = fetched.next_offset;
            }
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
    }
}

/// Reads with a cursor through `node` until the end of the topic.
pub fn get_all(cluster: &Cluster, node: u64, topic: &str, group: &str) -> Vec<Vec<u8>> {
    let mut client = cluster.client(node);
    let mut records = Vec::new();
    while let Some(record) = client.get(topic, Some(group)).unwrap() {
        records.push(record.to_vec());
    }
    records
}

/// Polls until `holds` returns true. Panics after [`WAIT_TIMEOUT`].
pub fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}
