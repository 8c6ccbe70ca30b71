//! All nodes lose power at once, under load and with page-cache durability. Lost offsets are reported, all other
//! records survive, and no offset is reused.

use std::path::Path;

use walrus_testkit::cluster::Cluster;
use walrus_testkit::process::segment_files;
use walrus_testkit::timing::FAILOVER;

use crate::support::load::Load;

/// Simulates a power failure on a stopped node: changes the stored boot id and deletes the two newest segments, one of
/// which may already be sealed.
fn lose_newest(data_dir: &Path) {
    let identity = data_dir.join("store.json");
    let text = std::fs::read_to_string(&identity).expect("store.json is readable");
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("a boot id");
    std::fs::write(&identity, text.replace(boot.trim(), "another-boot")).expect("writable");
    for file in segment_files(data_dir).iter().rev().take(2) {
        std::fs::remove_file(file).expect("removable");
    }
}

#[test]
fn a_power_failure_of_all_nodes_reports_the_lost_offsets() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER, "--flush-interval-ms", "3600000"]);
    cluster.register("t", &["segment_entries=1500", "durability=page-cache"]);
    let load = Load::start(&cluster, "t");
    load.wait_acked(4_000);
    cluster.ids().iter().for_each(|id| cluster.node_mut(*id).kill());
    cluster.ids().iter().for_each(|id| lose_newest(&cluster.node(*id).data_dir()));
    cluster.ids().iter().for_each(|id| cluster.start_node(*id));
    cluster.wait_healthy();
    load.wait_acked(2_000);
    let history = load.finish();
    let lost = cluster.state(1, "t")["possible_loss"].as_array().map_or(0, Vec::len);
    assert!(lost > 0, "a loss is reported");
    let next_offset = cluster.final_state("t").next_offset;
    assert!(next_offset < 1_000_000, "the gap is small, but the log ends at {next_offset}");
    cluster.verify("t", history);
}
