//! The status and the metrics count recoveries and changes of leader, and show the replication streams.

use std::process::Command;

use serde_json::Value;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

fn status(cluster: &Cluster, flags: &[&str]) -> String {
    let address = cluster.node(cluster.running()[0]).client_address();
    let mut command = Command::new(env!("CARGO_BIN_EXE_walrus-cli"));
    let output = command.args(["--addr", &address, "cluster", "status"]).args(flags).output().expect("runs");
    String::from_utf8(output.stdout).expect("text")
}

/// Returns the sum of a counter over the running nodes, if the status and the metrics agree on it.
fn total(cluster: &Cluster, name: &str, cause: &str) -> Option<u64> {
    let status: Value = serde_json::from_str(&status(cluster, &["--json"])).ok()?;
    let listed: u64 = status["nodes"].as_array()?.iter().filter_map(|node| node[name][cause].as_u64()).sum();

    let series = format!("walrus_{name}_total{{cause=\"{cause}\"}} ");
    let scraped = cluster.running().into_iter().map(|id| {
        let (_, page) = cluster.node(id).admin_get("/metrics")?;
        page.lines().find_map(|line| line.strip_prefix(&series))?.parse::<u64>().ok()
    });
    (scraped.sum::<Option<u64>>()? == listed).then_some(listed)
}

#[test]
fn a_stop_and_a_kill_are_counted_by_the_nodes_that_take_over() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    cluster.register("t", &[]);
    eventually("both followers are listed", || {
        let metrics = cluster.node(cluster.leader(1, "t")).metrics()?;
        let peers = metrics["walrus"]["peers"].as_array()?;
        let is_measured = |peer: &Value| peer["round_trip_us"].as_u64() > Some(0) || !cfg!(target_os = "linux");
        (peers.len() == 2 && peers.iter().all(is_measured)).then_some(())
    });
    eventually("the status has the links", || status(&cluster, &[]).contains("LEADER  FOLLOWER  ROUND TRIP  QUEUED"));

    let stopped = cluster.leader(1, "t");
    cluster.node_mut(stopped).stop();
    eventually("the handover is counted", || total(&cluster, "leader_changes", "step_down") == Some(1));
    cluster.start_node(stopped);
    cluster.wait_healthy();

    // A busy machine can cause further recoveries, so these counts are not exact.
    let killed = cluster.leader(stopped, "t");
    cluster.node_mut(killed).kill();
    eventually("the recovery is counted", || total(&cluster, "recoveries", "expired_lease") >= Some(1));
    eventually("the failover is counted", || total(&cluster, "leader_changes", "failover") >= Some(1));
    eventually("the status names the cause", || status(&cluster, &[]).contains(" for expired_lease"));
}
