//! What an idle cluster sends, which costs money between zones.

use std::time::Duration;

use walrus_testkit::cluster::{Cluster, Network};
use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

#[test]
fn three_idle_nodes_send_less_than_20_kb_per_second() {
    let Some(network) = Network::build(3) else { return };
    let mut cluster = Cluster::prepare_on(&network, 3, &[FAILOVER]);
    cluster.set_secure(false);
    cluster.start_all_fresh();
    eventually("the nodes send little", || {
        let before = network.sent_bytes();
        std::thread::sleep(Duration::from_secs(2));
        network.sent_bytes() - before < 2 * 20_000
    });
}
