//! Large batches, which a leader sends from its file. Neither a failed write, nor a truncation, nor a reused file may
//! reach a follower as records.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use walrus_faults::DiskSize;
use walrus_testkit::cluster::{Cluster, Network};
use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

use super::support::start;

const RECORD_BYTES: usize = 300_000;
/// What a follower logs when a batch fails its verification.
const REJECTED: &str = "invalid batches";

fn record(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(RECORD_BYTES / 8)
}

/// Appends large records to the topic `t`.
#[derive(Default)]
struct Producer {
    /// The number of the last record. None is sent twice.
    number: u64,
    /// The numbers of the acknowledged records, by offset.
    acked: BTreeMap<u64, u64>,
    /// A node that would not answer. If it becomes the leader, the producer waits for the failover.
    paused: Option<u64>,
}

impl Producer {
    /// Appends until `count` records are acknowledged. It asks node `asked` for the leader, because forwarded records
    /// are always copied.
    fn append(&mut self, cluster: &Cluster, asked: u64, count: usize) {
        for _ in 0..count {
            let appended = eventually("a record is acknowledged", || {
                let leader = Some(cluster.leader(asked, "t")).filter(|leader| self.paused != Some(*leader))?;
                self.number += 1;
                cluster.client(leader).append("t", [&record(self.number)[..]]).ok()
            });
            self.acked.insert(appended.first_offset, self.number);
        }
    }

    /// Asserts that every node returns the acknowledged records from offset `from` on, and only records that were sent.
    fn check(&self, cluster: &Cluster, from: u64) {
        let last = *self.acked.keys().next_back().unwrap();
        for node in cluster.ids() {
            let mut client = cluster.client(node);
            for offset in from..=last {
                let found = eventually("the record is returned", || {
                    let fetched = client.fetch("t", offset, 1, 1, Duration::ZERO).ok()?;
                    fetched.records.iter().next().map(<[u8]>::to_vec)
                });
                let number = u64::from_le_bytes(*found.first_chunk().unwrap());
                let is_expected = self.acked.get(&offset).map_or((1..=self.number).contains(&number), |n| *n == number);
                assert!(is_expected && found == record(number), "node {node} has a wrong record at offset {offset}");
            }
        }
    }
}

fn last_segment(cluster: &Cluster, node: u64) -> PathBuf {
    let files = fs::read_dir(cluster.node(node).data_dir().join("segments")).unwrap();
    let paths = files.map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "seg")).max().unwrap()
}

fn assert_nothing_was_rejected(cluster: &Cluster) {
    for node in cluster.ids() {
        assert!(!cluster.node(node).log().contains(REJECTED), "node {node} was sent a damaged batch");
    }
}

#[test]
fn a_write_that_fails_halfway_on_the_leader_does_not_reach_its_followers() {
    // SAFETY: ignoring a signal installs no handler. The nodes inherit this, and get `EFBIG` instead of being killed.
    unsafe { libc::signal(libc::SIGXFSZ, libc::SIG_IGN) };
    let cluster = start(3, &[]);
    cluster.register("t", &["durability=page-cache"]);
    let leader = cluster.leader(1, "t");
    let mut producer = Producer::default();
    // The segment must be the node's largest file.
    producer.append(&cluster, leader, 40);
    let bytes = fs::metadata(last_segment(&cluster, leader)).unwrap().len() + RECORD_BYTES as u64 / 2;
    let limit = libc::rlimit { rlim_cur: bytes, rlim_max: bytes };
    let pid = libc::pid_t::try_from(cluster.node(leader).pid()).unwrap();
    // SAFETY: the limit outlives the call, and the old one is not requested.
    assert_eq!(unsafe { libc::prlimit(pid, libc::RLIMIT_FSIZE, &raw const limit, std::ptr::null_mut()) }, 0);
    producer.append(&cluster, leader, 5);
    assert!(cluster.node(leader).log().contains("failed to write the segment"));
    producer.check(&cluster, 0);
    assert_nothing_was_rejected(&cluster);
}

/// This is what a truncation does to the pages that are in a socket already.
#[test]
fn a_follower_rejects_batches_that_are_zeroed_on_their_way_and_gets_them_again() {
    // With TLS, the leader sends copies.
    let cluster = Cluster::start_open(3, &[FAILOVER]);
    cluster.register("t", &["durability=page-cache"]);
    let leader = cluster.leader(1, "t");
    let follower = cluster.other_than(&[leader]);
    let other = cluster.other_than(&[leader, follower]);
    let mut producer = Producer::default();
    producer.append(&cluster, leader, 16);
    let path = last_segment(&cluster, leader);
    let has_caught_up =
        |node| fs::read(last_segment(&cluster, node)).unwrap()[4096..] == fs::read(&path).unwrap()[4096..];
    // A round has no effect if the leader happens to copy all its batches, as it does while the kernel throttles it.
    eventually("the follower rejects a batch", || {
        eventually("the follower has caught up", || has_caught_up(follower));
        cluster.node(follower).pause();
        let start = fs::metadata(&path).unwrap().len();
        producer.append(&cluster, leader, 4);
        eventually("the other follower has them", || has_caught_up(other));
        let intact = fs::read(&path).unwrap().split_off(start as usize);
        let file = File::options().write(true).open(&path).unwrap();
        file.write_all_at(&vec![0; intact.len()], start).unwrap();
        cluster.node(follower).resume();
        let has_rejected = || cluster.node(follower).log().contains(REJECTED);
        let length = || fs::metadata(last_segment(&cluster, follower)).unwrap().len();
        eventually("the follower has read them", || has_rejected() || length() == start + intact.len() as u64);
        file.write_all_at(&intact, start).unwrap();
        has_rejected()
    });
    eventually("the follower has caught up", || has_caught_up(follower));
    producer.check(&cluster, 0);
}

#[test]
fn the_batches_that_a_deposed_leader_discards_reach_no_follower() {
    let Some(network) = Network::build(3) else { return };
    let cluster = Cluster::start_on(&network, 3, &[FAILOVER]);
    cluster.register("t", &["durability=page-cache"]);
    let leader = cluster.leader(1, "t");
    let follower = cluster.other_than(&[leader]);
    let mut producer = Producer::default();
    producer.append(&cluster, leader, 16);
    let path = last_segment(&cluster, leader);
    // The node truncates its file at the seal, or deletes it if the sealed segment has no replica there.
    let length = || fs::metadata(&path).map_or(0, |file| file.len());
    let committed_length = length();
    let mut client = cluster.client(leader);
    producer.number += 1;
    let stranded = record(producer.number);
    network.isolate(leader);
    std::thread::scope(|scope| {
        // The leader may append it again after the cut, in a later segment.
        scope.spawn(|| client.append("t", [&stranded[..]]).is_ok());
        eventually("the leader writes the batch", || length() > committed_length + RECORD_BYTES as u64);
        eventually("another node leads", || cluster.leader(follower, "t") != leader);
        producer.append(&cluster, follower, 4);
        network.heal();
    });
    eventually("the batch is discarded", || length() < committed_length + RECORD_BYTES as u64);
    producer.append(&cluster, follower, 4);
    assert_eq!(producer.acked.range(..20).count(), 20, "the batch has taken an offset");
    producer.check(&cluster, 0);
}

#[test]
#[ignore = "slow"]
fn a_follower_that_pauses_while_files_are_reused_gets_no_foreign_bytes() {
    const SEGMENT_BYTES: usize = 17 << 20;
    const SEGMENT_RECORDS: usize = SEGMENT_BYTES / RECORD_BYTES;
    let mut cluster = Cluster::prepare_here(3, &[FAILOVER, "--flush-interval-ms", "200", "--monitor-check-ms", "100"]);
    if !(1..=3).all(|node| cluster.node_mut(node).put_on_machine(DiskSize::bytes(1 << 30))) {
        return;
    }
    cluster.start_all_fresh();
    cluster.register(
        "t",
        &[
            &format!("segment_bytes={SEGMENT_BYTES}"),
            &format!("retention_bytes={SEGMENT_BYTES}"),
            "durability=page-cache",
        ],
    );
    let reused = |node| {
        let (_, metrics) = cluster.node(node).admin_get("/metrics").unwrap_or_default();
        metrics.lines().find_map(|line| line.strip_prefix("walrus_reused_files_total ")?.parse().ok()).unwrap_or(0)
    };
    let mut producer = Producer::default();
    for round in 0.. {
        assert!(round < 30, "no files are reused");
        let leader = cluster.leader(1, "t");
        let paused = cluster.other_than(&[leader, cluster.raft_leader()]);
        // The batches in its queue and its socket outlive their segment.
        cluster.node(paused).pause();
        producer.paused = Some(paused);
        let before: u64 = reused(leader);
        producer.append(&cluster, leader, 3 * SEGMENT_RECORDS);
        cluster.node(paused).resume();
        producer.paused = None;
        producer.append(&cluster, leader, 4);
        producer.check(&cluster, producer.acked.keys().next_back().unwrap() - 20);
        if round > 0 && reused(leader) > before {
            break;
        }
    }
    assert_nothing_was_rejected(&cluster);
}
