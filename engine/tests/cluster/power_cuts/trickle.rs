//! Power cuts while so many partitions get small records that they share fsyncs through the journal.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use walrus_client::Client;
use walrus_faults::DiskCache;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::text::RawClient;
use walrus_testkit::timing::{BALANCER, FAILOVER};

use super::run::{DISK, Report, SURELY_FLUSHED};
use crate::support::rng::Rng;

/// Over twice the number at which fsyncs are shared, because a round of writeback may begin in the middle of a sweep.
const PARTITIONS: usize = 1_200;
/// The first partitions go idle long before each cut, and must never report a loss.
const IDLE_PARTITIONS: usize = 100;
const FLUSH_INTERVAL: Duration = Duration::from_secs(2);
const SWEEP_PAUSE: Duration = Duration::from_millis(700);

/// One partition. Each record is the number of the sweep that wrote it.
#[derive(Default)]
struct Partition {
    name: String,
    /// When each record since the last check was acknowledged.
    acked: BTreeMap<u64, Instant>,
    /// The records and the number of reported losses at the last check.
    records: Vec<(u64, u64)>,
    losses: u64,
}

/// Cuts the power of all `nodes` that many times. Returns `None` if the process lacks the required privileges.
pub fn run(nodes: u64, cuts: u64, seed: u64) -> Option<Report> {
    let mut cluster = Cluster::prepare_here(
        nodes,
        &[FAILOVER, BALANCER, "--flush-interval-ms", &FLUSH_INTERVAL.as_millis().to_string()],
    );
    let ids = cluster.ids();
    if !ids.iter().all(|id| cluster.node_mut(*id).put_on_machine(DISK)) {
        return None;
    }
    cluster.start_all_fresh();
    cluster.register("t", &[&format!("partitions={PARTITIONS}"), "durability=page-cache"]);
    let mut partitions: Vec<Partition> =
        (0..PARTITIONS).map(|index| Partition { name: format!("t/{index}"), ..Partition::default() }).collect();
    let mut rng = Rng(seed);
    let mut report = Report { cuts, ..Report::default() };
    let mut number = 0;
    for _ in 0..cuts {
        eventually("the nodes share fsyncs", || {
            sweep(&cluster, &mut partitions, &mut number);
            ids.iter().all(|id| cluster.node(*id).data_dir().join("journal").exists())
        });
        // A clean marker follows within fourteen flush intervals.
        let end = Instant::now() + 14 * FLUSH_INTERVAL + SURELY_FLUSHED + Duration::from_millis(rng.below(2_000));
        while Instant::now() < end {
            sweep(&cluster, &mut partitions[IDLE_PARTITIONS..], &mut number);
        }
        let cache = if rng.below(2) == 0 { DiskCache::Lost } else { DiskCache::HalfWritten(rng.next()) };
        let cut = Instant::now();
        cluster.cut_power(&ids, cache);
        ids.iter().for_each(|id| cluster.start_node(*id));
        cluster.wait_healthy();
        // A write succeeds only once its partition has recovered, and has reported any loss.
        eventually("all partitions take a record", || sweep(&cluster, &mut partitions, &mut number));
        let mut client = cluster.client(1);
        let oldest = partitions.iter_mut().filter_map(|it| it.check(&cluster, &mut client, &mut report)).min();
        let age = oldest.map_or(Duration::ZERO, |acked| cut - acked);
        println!("  {cache:?}: the oldest lost record was acknowledged {age:.1?} before the cut");
        if age > FLUSH_INTERVAL + SURELY_FLUSHED {
            report.violations.push(format!("a record was lost {age:?} after its acknowledgement"));
        }
    }
    report.false_reports.extend(partitions[..IDLE_PARTITIONS].iter().filter_map(|it| cluster.reported_loss(&it.name)));
    Some(report)
}

/// Writes the next record to each partition. Returns true if all were acknowledged.
fn sweep(cluster: &Cluster, partitions: &mut [Partition], number: &mut u64) -> bool {
    std::thread::sleep(SWEEP_PAUSE);
    *number += 1;
    let mut client = RawClient::connect(cluster.node(1).client_address().parse().expect("an address"));
    partitions.iter().for_each(|partition| client.send(format!("PUT {} {number}", partition.name)));
    for partition in &mut *partitions {
        if client.receive_text() == "OK" {
            partition.acked.insert(*number, Instant::now());
        }
    }
    partitions.iter().all(|partition| partition.acked.contains_key(number))
}

impl Partition {
    /// Returns the offset and number of every record.
    fn read(&self, client: &mut Client) -> Option<Vec<(u64, u64)>> {
        let mut records: Vec<(u64, u64)> = Vec::new();
        loop {
            let from = records.last().map_or(0, |(offset, _)| offset + 1);
            let fetched = match client.fetch(&self.name, from, 10_000, 1 << 20, Duration::ZERO) {
                Ok(fetched) => fetched,
                Err(error) => {
                    walrus_testkit::cluster::pass_loss(client, &error);
                    return None;
                }
            };
            let before = records.len();
            for (offset, bytes) in fetched.with_offsets() {
                records.push((offset, String::from_utf8_lossy(bytes).parse().expect("a number")));
            }
            if records.len() == before {
                return Some(records);
            }
        }
    }

    /// Compares the records with the acknowledgements. Returns when the oldest lost one was acknowledged.
    fn check(&mut self, cluster: &Cluster, client: &mut Client, report: &mut Report) -> Option<Instant> {
        let records = eventually("the partition is read", || self.read(client));
        if !records.starts_with(&self.records) || !records.is_sorted_by(|a, b| a.1 < b.1) {
            report.violations.push(format!("{}: had {:?}, and now has {records:?}", self.name, self.records));
        }
        report.acked += self.acked.len() as u64;
        let mut lost = std::mem::take(&mut self.acked);
        lost.retain(|acked, _| records.iter().all(|(_, number)| number != acked));
        report.lost += lost.len() as u64;
        let losses = cluster.state(1, &self.name)["losses"].as_u64().expect("a number");
        if !lost.is_empty() && losses == self.losses {
            report.violations.push(format!("{}: the loss of {:?} is not reported", self.name, lost.keys()));
        }
        self.records = records;
        self.losses = losses;
        lost.into_values().next()
    }
}
