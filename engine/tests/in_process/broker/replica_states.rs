//! Tests of `walrus_broker::replica_states`.

use std::collections::BTreeSet;

use walrus_broker::topics;
use walrus_common::types::{NodeId, TopicSettings};

use crate::nodes::{Running, eventually};

#[test]
fn only_the_nodes_that_hold_a_topic_and_renew_their_leases_are_asked() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("temp dir"));
    let nodes = Running::start_failover_cluster(&dirs.each_ref().map(tempfile::TempDir::path));
    let runtime = &nodes[0].runtime;
    let broker = nodes[0].broker();
    let settings = TopicSettings { replicas: Some(1), ..TopicSettings::default() };
    eventually("the topic is created", || runtime.block_on(topics::register(broker, "t", settings)).ok());
    let asked = || broker.take_asked_nodes();
    eventually("only the replica is asked", || {
        runtime.block_on(broker.recent_replica_lag(&["t"], &mut BTreeSet::new()));
        asked() == [broker.context.metadata.view(|state| state.named("t").last().leader)]
    });
    let asked_of_all = || {
        runtime.block_on(broker.replica_lag(|state| state.nodes.keys().copied().collect()));
        asked()
    };
    let stall = nodes[2].stall_metadata();
    eventually("node 3 is skipped", || asked_of_all() == [NodeId(1), NodeId(2)]);
    drop(stall);
    eventually("node 3 is asked again", || asked_of_all().len() == 3);
}
