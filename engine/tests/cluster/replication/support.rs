//! Starts the clusters of these scenarios, and records and verifies what was written.

use std::time::Duration;

use walrus_client::{Client, ClientError};
use walrus_testkit::cluster::Cluster;
use walrus_testkit::poll_until_timeout;

/// Starts `count` nodes at the same time and waits until they form a healthy cluster.
pub fn start(count: u64, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare_here(count, flags);
    (1..=count).for_each(|node| spawn(&mut cluster, node));
    cluster.wait_healthy();
    cluster
}

/// Starts or restarts a node. All nodes except node 1 join through node 1.
pub fn spawn(cluster: &mut Cluster, node: u64) {
    // Some scenarios wait for debug messages.
    cluster.node_mut(node).log_filter = "info,walrus=debug,openraft=warn".to_owned();
    cluster.start_joining(node, if node == 1 { &[] } else { &[1] });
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
    let mut offset = 0;
    let mut last_error = None;
    let complete = poll_until_timeout(|| {
        loop {
            match client.fetch(topic, offset, 10_000, 1 << 20, Duration::ZERO) {
                Ok(fetched) if fetched.records.is_empty() => return true,
                Ok(fetched) => {
                    records.extend(fetched.records.iter().map(<[u8]>::to_vec));
                    offset = fetched.next_offset;
                }
                Err(error) => {
                    walrus_testkit::cluster::pass_loss(&mut client, &error);
                    last_error = Some(error);
                    return false;
                }
            }
        }
    });
    assert!(complete.is_some(), "{last_error:?}");
    records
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
