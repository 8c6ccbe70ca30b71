//! A leader is paused beyond its lease, is replaced, and resumes with writes in flight. It must not acknowledge a write
//! that is then lost.

use std::time::Duration;

use walrus_testkit::cluster::Cluster;
use walrus_testkit::timing::FAILOVER;

use crate::support::under_load::UnderLoad;

#[test]
fn a_leader_that_resumes_after_its_lease_expired_loses_nothing() {
    let mut under_load = UnderLoad::start(Cluster::start_with(3, &[FAILOVER]), &[]);
    let paused = under_load.leader();
    under_load.cluster.node(paused).pause();
    under_load.wait_for_progress_without(paused);
    under_load.cluster.node(paused).resume();
    under_load.wait_for_recovery();
    under_load.verify();
}

#[test]
#[ignore = "long: pauses every node in turn, twice"]
fn pausing_every_node_in_turn_during_rollovers_loses_nothing() {
    let mut under_load = UnderLoad::start(Cluster::start_with(3, &[FAILOVER]), &["segment_entries=700"]);
    under_load.in_turn(0..6, |under_load, turn| {
        let paused = turn % 3 + 1;
        under_load.cluster.node(paused).pause();
        // Cover pauses both shorter and longer than a lease.
        std::thread::sleep(Duration::from_millis(500 * turn));
        under_load.cluster.node(paused).resume();
    });
    under_load.verify();
}
