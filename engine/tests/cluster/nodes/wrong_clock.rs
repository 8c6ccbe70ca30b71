//! A machine's wall clock jumps by a month and is then corrected.

use std::time::Duration;

use walrus_faults::DiskSize;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

const DISK: DiskSize = DiskSize::bytes(256 << 20);
/// Longer than the retention of both records and groups.
const MONTH: i64 = 30 * 86_400;
/// The retention check interval in milliseconds.
const CHECK_INTERVAL_MS: &str = "20";
/// How long each clock setting lasts: about fifty retention checks.
const MOMENT: Duration = Duration::from_secs(1);

#[test]
fn a_brief_clock_jump_expires_neither_records_nor_cursors() {
    let mut cluster = Cluster::prepare_here(1, &[FAILOVER, "--monitor-check-ms", CHECK_INTERVAL_MS]);
    if !cluster.node_mut(1).put_on_machine(DISK) {
        return;
    }
    cluster.node_mut(1).machine_mut().enable_clock().expect("the clock library compiles");
    cluster.start_all_fresh();
    cluster.register("t", &["segment_entries=2", "retention_ms=86400000"]);
    let mut client = cluster.client(1);
    (0..5).for_each(|_| client.put("t", b"record").expect("PUT"));
    client.get("t", Some("g")).expect("GET").expect("a record");
    eventually("the cursor is checkpointed", || (cluster.state(1, "t")["cursors"]["g"] == 1).then_some(()));
    for wrong_by in [MONTH, 0, -MONTH, 0] {
        cluster.node(1).machine().set_clock(wrong_by).expect("the clock can be set");
        std::thread::sleep(MOMENT);
        let state = cluster.state(1, "t");
        assert_eq!((&state["cursors"]["g"], &state["first_offset"]), (&1.into(), &0.into()), "{wrong_by} s: {state}");
    }
}
