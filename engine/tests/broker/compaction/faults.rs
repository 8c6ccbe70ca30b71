//! A pass that is killed or runs out of space loses no key, and leaves no file behind.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use walrus_faults::{SmallDisk, or_skip};
use walrus_testkit::eventually;
use walrus_testkit::keyed::Table;
use walrus_testkit::process::Broker;
use walrus_testkit::text::RawClient;

use super::{compact, produce, rows_from};
use crate::admin::get;
use crate::kafka::client::Client;

/// The real binary, throttled so that a pass takes long enough to be interrupted.
struct Node {
    broker: Broker,
    admin: SocketAddr,
    text: RawClient,
    client: Client,
}

impl Node {
    fn start(dir: &Path) -> Self {
        let admin = TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a free port");
        let flags = format!("--monitor-check-ms 50 --compaction-bytes-per-second 8MB --admin-port {}", admin.port());
        let broker = Broker::start_in(dir, &flags.split(' ').collect::<Vec<_>>());
        let (mut text, client) = (RawClient::connect(broker.address), Client::over(RawClient::connect(broker.address)));
        assert_eq!(text.call("REGISTER t segment_bytes=400000"), "OK");
        Node { broker, admin, text, client }
    }

    fn metric(&self, name: &str) -> u64 {
        let (metrics, prefix) = (get(self.admin, "/metrics").2, format!("walrus_compaction_{name} "));
        metrics.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok()).expect("the metric exists")
    }

    fn wait_until_compacted(&mut self, table: &Table, dir: &Path) {
        eventually("the topic is compacted", || {
            let rows = rows_from(&mut self.client, 0);
            table.check(&rows);
            rows == table.compacted()
        });
        assert_eq!(self.text.json("STATE t")["losses"], 0);
        eventually("only the files of the chain remain", || {
            self.text.json("TOPICS")[0]["segments"].as_u64() >= Some(count_files(dir))
        });
    }
}

fn count_files(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir.join("segments")).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_name() != ".stamp").count() as u64
}

#[test]
#[ignore = "slow"]
fn sigkill_during_passes_loses_no_key() {
    let (dir, mut table) = (tempfile::tempdir().expect("temp dir"), Table::default());
    let mut node = Node::start(dir.path());
    table.write(150, |batch| produce(&mut node.client, batch));
    compact(&mut node.client);
    let mut interrupted = 0;
    // Each round lets the pass get further: from before its first output to behind its first swaps.
    for written_bytes in [0, 1, 100_000, 200_000, 300_000, 1, 400_000, 100_000] {
        eventually("a pass has got far enough", || {
            let is_running = node.metric("running") == 1;
            if !is_running {
                table.write(10, |batch| produce(&mut node.client, batch));
            }
            is_running && node.metric("written_bytes_total") >= written_bytes
        });
        interrupted += node.metric("running");
        node.broker.process.signal(libc::SIGKILL);
        node.broker.process.wait();
        node = Node::start(dir.path());
        table.check(&rows_from(&mut node.client, 0));
        table.write(20, |batch| produce(&mut node.client, batch));
    }
    assert!(interrupted >= 4, "only {interrupted} passes were interrupted");
    node.wait_until_compacted(&table, dir.path());
}

#[test]
#[ignore = "slow"]
fn a_disk_that_fills_during_a_pass_loses_no_key() {
    let (mount_point, mut table) = (tempfile::tempdir().expect("temp dir"), Table::default());
    let Some(disk) = or_skip(SmallDisk::mount(mount_point.path(), 96 << 20, 10_000)) else { return };
    let dir = mount_point.path().join("data");
    let mut node = Node::start(&dir);
    table.write(400, |batch| produce(&mut node.client, batch));
    compact(&mut node.client);
    eventually("the pass writes", || node.metric("written_bytes_total") > 0);
    eventually("the pass fails", || {
        // A swap may just have freed some space.
        disk.fill(usize::MAX).expect("the disk is filled");
        node.metric("failures_total") > 0
    });
    table.check(&rows_from(&mut node.client, 0));
    drop(node);
    let mut node = Node::start(&dir);
    table.check(&rows_from(&mut node.client, 0));
    disk.make_space().expect("space is freed");
    table.write(5, |batch| produce(&mut node.client, batch));
    node.wait_until_compacted(&table, &dir);
}
