//! A partition leader is killed under load. No acknowledged record is lost, and writes resume.

use walrus_testkit::cluster::Cluster;
use walrus_testkit::timing::FAILOVER;

use crate::support::under_load::UnderLoad;

#[test]
fn writes_resume_after_the_partition_leader_is_killed() {
    let cluster = Cluster::start_with(3, &[FAILOVER]);
    let raft_leader = cluster.raft_leader();
    let topic = cluster.register_led_by(&[], |leader| leader != raft_leader);
    kill_the_leader_of(cluster, &topic);
}

#[test]
fn writes_resume_when_the_killed_partition_leader_is_also_the_raft_leader() {
    let cluster = Cluster::start_with(3, &[FAILOVER]);
    let raft_leader = cluster.raft_leader();
    let topic = cluster.register_led_by(&[], |leader| leader == raft_leader);
    kill_the_leader_of(cluster, &topic);
}

fn kill_the_leader_of(cluster: Cluster, topic: &str) {
    let mut under_load = UnderLoad::start_on(cluster, topic);
    let leader = under_load.leader();
    under_load.kill_and_restart(leader);
    assert_ne!(under_load.leader(), leader, "the leader must have changed");
    under_load.wait_for_recovery();
    under_load.verify();
}

#[test]
#[ignore = "long: every node is killed in turn, several times"]
fn killing_every_node_in_turn_during_rollovers_loses_nothing() {
    let mut under_load = UnderLoad::start(Cluster::start_with(3, &[FAILOVER]), &["segment_entries=500"]);
    under_load.in_turn([1, 2, 3].repeat(3), UnderLoad::kill_and_restart);
    under_load.verify();
}

#[test]
#[ignore = "long: the Raft leader is killed repeatedly"]
fn killing_the_raft_leader_repeatedly_loses_nothing() {
    let mut under_load = UnderLoad::start(Cluster::start_with(3, &[FAILOVER]), &["segment_entries=2000"]);
    under_load.in_turn(0..5, |under_load, _| under_load.kill_and_restart(under_load.cluster.raft_leader()));
    under_load.verify();
}
