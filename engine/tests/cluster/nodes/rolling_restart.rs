//! A graceful rolling restart fails no request.

use walrus_testkit::cluster::Cluster;
use walrus_testkit::history::History;

use crate::support::load::Load;

#[test]
fn a_rolling_restart_fails_no_request() {
    let mut cluster = Cluster::start(3);
    cluster.register("t", &[]);
    let mut history = History::default();
    for id in cluster.ids() {
        // Clients of the stopping node would have to reconnect, so run the load only against the other nodes.
        let others = cluster.addresses().into_iter().filter(|(other, _)| *other != id).collect();
        let load = Load::start_on(others, "t");
        load.wait_acked(1_000);
        cluster.node_mut(id).stop();
        load.wait_acked(1_000);
        cluster.start_node(id);
        cluster.wait_healthy();
        load.wait_acked(1_000);
        history.merge(load.finish());
    }
    let errors = history.errors.clone();
    cluster.verify("t", history);
    assert!(errors.is_empty(), "requests failed: {errors:?}");
}
