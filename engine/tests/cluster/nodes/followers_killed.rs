//! Both followers are killed. The leader acknowledges nothing until they return.

use std::time::Duration;

use walrus_testkit::cluster::Cluster;
use walrus_testkit::history::{Outcome, now};
use walrus_testkit::timing::FAILOVER;

use crate::support::load::Load;

#[test]
fn nothing_is_acknowledged_while_both_followers_are_down() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    cluster.register("t", &[]);
    let load = Load::start(&cluster, "t");
    load.wait_acked(2_000);
    let leader = cluster.leader(1, "t");
    let followers: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    followers.iter().for_each(|id| cluster.node_mut(*id).kill());
    let alone_from = now();
    // Long enough for the leader's lease to expire and for a wrong takeover to happen.
    std::thread::sleep(Duration::from_secs(3));
    let alone_until = now();
    followers.iter().for_each(|id| cluster.start_node(*id));
    cluster.wait_healthy();
    load.wait_acked(2_000);
    let history = load.finish();
    let wrong = history.sent.iter().filter(|sent| {
        sent.sent_at > alone_from && sent.completed_at < alone_until && matches!(sent.outcome, Outcome::Acked(_))
    });
    assert_eq!(wrong.count(), 0, "writes were acknowledged without a quorum");
    cluster.verify("t", history);
}
