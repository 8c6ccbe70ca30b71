//! Power cuts while a segment overwrites an expired file.
//!
//! A topic takes mostly large records and keeps few of them. The store's own tests add old bytes that imitate the new
//! segment's batches. On Btrfs, the same records must go to new files through the page cache.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use walrus_client::{Client, ClientConfig};
use walrus_common::types::Durability;
use walrus_faults::DiskCache;
use walrus_testkit::cluster::{Cluster, client_config, is_transient, pass_loss};
use walrus_testkit::eventually;
use walrus_testkit::timing::{BALANCER, FAILOVER};

use super::run::{DISK, Report, SURELY_FLUSHED};
use crate::support::load::{CONNECT_TIMEOUT, PACE};
use crate::support::long_run::from_env;
use crate::support::rng::Rng;

/// No multiple of a block, so that most writes end within one.
const RECORD_BYTES: usize = 250_000;
/// Only segments of at least 16 MiB get spare files.
const SEGMENT_BYTES: u64 = 17 << 20;
const REUSED_FILES: &str = "walrus_reused_files_total ";
const DIRECT_BYTES: &str = "walrus_direct_write_bytes_total ";

/// A topic and what was acknowledged to its one producer.
struct Topic {
    durability: Durability,
    /// The number of the next record. Each record consists of its number.
    next_number: u64,
    /// The numbers of the records that were acknowledged since the last check, by offset.
    acked: BTreeMap<u64, u64>,
    /// The offset after the last record that a check has read, and that record's number.
    checked: (u64, u64),
}

/// Cuts the power of all `nodes` that many times. Returns `None` if the process lacks the required privileges.
pub fn run(nodes: u64, cuts: u64, seed: u64, durability: Durability) -> Option<Report> {
    let mut cluster =
        Cluster::prepare_here(nodes, &[FAILOVER, BALANCER, "--flush-interval-ms", "500", "--monitor-check-ms", "500"]);
    let ids = cluster.ids();
    if !ids.iter().all(|id| cluster.node_mut(*id).put_on_machine(DISK)) {
        return None;
    }
    cluster.start_all_fresh();
    let mut topic = Topic::new(&cluster, durability);
    let address = cluster.node(1).client_address();
    let mut rng = Rng(seed);
    let mut report = Report { cuts, ..Report::default() };
    let overwrites = from_env::<String>("WALRUS_TEST_FILE_SYSTEM").is_none_or(|name| name != "btrfs");
    for cut in 0..cuts {
        let cache = if rng.below(3) == 0 { DiskCache::Lost } else { DiskCache::HalfWritten(rng.next()) };
        // These cuts show that an fsync makes the records of a reused file durable.
        let is_quiet = cut % 4 == 1;
        let stop = AtomicBool::new(false);
        let acked = AtomicU64::new(0);
        // A partition that has been read lately is written through the page cache.
        let is_direct = overwrites && durability == Durability::Synced && cut % 2 == 0;
        if is_direct && cut > 0 {
            ids.iter().for_each(|id| cluster.node_mut(*id).kill());
            ids.iter().for_each(|id| cluster.start_node(*id));
        }
        std::thread::scope(|scope| {
            let has = |counter: &str| ids.iter().any(|id| count(&cluster, *id, counter) > 0);
            let _stop = SetOnDrop(&stop);
            scope.spawn(|| topic.produce(&address, &acked, &stop));
            if overwrites {
                eventually("a file is reused", || has(REUSED_FILES));
                eventually("the page cache is bypassed", || !is_direct || has(DIRECT_BYTES));
            } else {
                eventually("a segment is full", || acked.load(Ordering::Relaxed) > SEGMENT_BYTES / RECORD_BYTES as u64);
                assert!(!has(REUSED_FILES) && !has(DIRECT_BYTES));
            }
            let target = acked.load(Ordering::Relaxed) + rng.below(SEGMENT_BYTES / RECORD_BYTES as u64);
            eventually("the segment grows", || acked.load(Ordering::Relaxed) >= target);
            if is_quiet {
                stop.store(true, Ordering::Relaxed);
                std::thread::sleep(SURELY_FLUSHED);
            }
            cluster.cut_power(&ids, cache);
        });
        ids.iter().for_each(|id| cluster.start_node(*id));
        cluster.wait_healthy();
        topic.check(&cluster, is_quiet, &mut report);
    }
    Some(report)
}

/// Stops the producers even if the test panics, because their scope would otherwise never end.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn count(cluster: &Cluster, id: u64, counter: &str) -> u64 {
    let (_, metrics) = cluster.node(id).admin_get("/metrics").unwrap_or_default();
    metrics.lines().find_map(|line| line.strip_prefix(counter)?.parse().ok()).unwrap_or(0)
}

fn record(number: u64) -> Vec<u8> {
    // A small one goes through the journal.
    number.to_le_bytes().repeat(if number.is_multiple_of(7) { 100 } else { RECORD_BYTES / 8 })
}

impl Topic {
    fn new(cluster: &Cluster, durability: Durability) -> Self {
        let settings = [
            format!("durability={durability}"),
            format!("segment_bytes={SEGMENT_BYTES}"),
            format!("retention_bytes={}", 4 * SEGMENT_BYTES),
        ];
        cluster.register(&durability.to_string(), &settings.each_ref().map(String::as_str));
        Topic { durability, next_number: 1, acked: BTreeMap::new(), checked: (0, 0) }
    }

    fn produce(&mut self, address: &str, acked: &AtomicU64, stop: &AtomicBool) {
        let config = ClientConfig { connect_timeout: CONNECT_TIMEOUT, ..client_config(address) };
        let name = self.durability.to_string();
        let mut client = None;
        while !stop.load(Ordering::Relaxed) {
            let number = self.next_number;
            self.next_number += 1;
            client = client.or_else(|| Client::with_config(config.clone()).ok());
            if let Some(Ok(appended)) = client.as_mut().map(|client| client.append(&name, [&record(number)[..]])) {
                self.acked.insert(appended.first_offset, number);
                acked.fetch_add(1, Ordering::Relaxed);
            } else {
                client = None;
                std::thread::sleep(PACE);
            }
        }
    }

    /// Compares the records since the last check with the acknowledgements. `was_fsynced` is true if all of them had
    /// time to reach the device.
    fn check(&mut self, cluster: &Cluster, was_fsynced: bool, report: &mut Report) {
        let name = self.durability.to_string();
        let mut client = cluster.client(1);
        // A write succeeds only once the partition has recovered, and has reported any loss.
        let last = eventually("the topic takes a record", || {
            self.next_number += 1;
            client.append(&name, [&record(self.next_number - 1)[..]]).ok()
        });
        report.acked += self.acked.len() as u64;
        while self.checked.0 <= last.first_offset {
            let first_offset = cluster.state(1, &name)["first_offset"].as_u64().expect("a number");
            self.acked = self.acked.split_off(&first_offset);
            let fetched = match client.fetch(&name, self.checked.0.max(first_offset), 16, 4 << 20, Duration::ZERO) {
                Ok(fetched) => fetched,
                Err(error) => {
                    let has_expired = cluster.state(1, &name)["first_offset"] != first_offset;
                    assert!(is_transient(&error) || has_expired || pass_loss(&mut client, &error), "{name}: {error}");
                    continue;
                }
            };
            for (offset, bytes) in fetched.with_offsets() {
                let number = bytes.first_chunk().map_or(0, |first| u64::from_le_bytes(*first));
                let is_new = (self.checked.1 + 1..self.next_number).contains(&number) && bytes == record(number);
                if !is_new || self.acked.remove(&offset).is_some_and(|acked| acked != number) {
                    report.violations.push(format!("{name}: offset {offset} holds an old or foreign record"));
                }
                self.checked = (offset + 1, number);
            }
        }
        let reported = cluster.final_state(&name).lost;
        let may_lose = self.durability == Durability::PageCache && !was_fsynced;
        for offset in std::mem::take(&mut self.acked).into_keys() {
            report.lost += 1;
            if !may_lose || !reported.iter().any(|range| range.contains(&offset)) {
                report.violations.push(format!("{name}: the record at offset {offset} is lost"));
            }
        }
    }
}
