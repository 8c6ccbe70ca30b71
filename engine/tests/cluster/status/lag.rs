//! The CLI, the console, the metrics and the text protocol show the same lag.

use std::time::Duration;

use serde_json::Value;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

use crate::support::verdict::{admin_json, cli, cli_json, metric};

const PARTITIONS: u64 = 10;
const RECORDS_PER_PARTITION: u64 = 7;

fn rows_of<'a>(rows: &'a Value, field: &'a str, group: &'a str) -> impl Iterator<Item = &'a Value> {
    rows.as_array().into_iter().flatten().filter(move |row| row[field] == group)
}

fn sum(rows: &Value, field: &str, group: &str) -> u64 {
    rows_of(rows, field, group).filter_map(|row| row["lag"].as_u64()).sum()
}

/// No node has a replica of every partition, so none can tell their ends by itself.
#[test]
fn every_view_has_the_whole_lag_and_its_age_on_five_nodes() {
    let cluster = Cluster::start_open(5, &[]);
    let (node, nodes) = (cluster.node(1), || cluster.ids().into_iter().map(|id| cluster.node(id)));
    cluster.register("t", &[&format!("partitions={PARTITIONS}"), "replicas=3"]);
    for seek in ["readers", "workers --share"] {
        let line = format!("group seek {seek} --create --topic t --to first");
        eventually("the group is created", || cli(node, &line).status.success());
    }
    let mut client = cluster.client(1);
    for index in 0..PARTITIONS {
        client.append(&format!("t/{index}"), [b"x".as_slice(); RECORDS_PER_PARTITION as usize]).expect("is stored");
    }
    // A record that is locked still counts.
    eventually("a worker holds a record", || {
        client.take("t", "workers", 1, Duration::ZERO).is_ok_and(|it| it.len() == 1)
    });

    let json = |reply: Result<&str, _>| reply.ok().and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default();
    for group in ["readers", "workers"] {
        let labels = format!("{{group=\"{group}\",");
        let lags = || {
            [
                cli_json(node, &format!("group describe {group}"))["lag"].as_u64().unwrap_or(0),
                sum(&admin_json(node, "/api/groups")["rows"], "name", group),
                nodes().map(|node| metric(node, &format!("walrus_group_lag{labels}")) as u64).sum(),
                nodes()
                    .map(|node| sum(&node.metrics().unwrap_or_default()["walrus"]["consumers"], "group", group))
                    .sum(),
                sum(&json(node.client().all_groups()), "group", group),
            ]
        };
        eventually(&format!("every view has the lag of {group}"), || lags() == [PARTITIONS * RECORDS_PER_PARTITION; 5]);
        let ages_ms = || {
            let listed = |rows: &Value, field| rows_of(rows, field, group).find_map(|row| row["lag_ms"].as_u64());
            let seconds: f64 = nodes().map(|node| metric(node, &format!("walrus_group_lag_seconds{labels}"))).sum();
            [
                listed(&cli_json(node, "group list"), "group"),
                listed(&admin_json(node, "/api/groups")["rows"], "name"),
                Some((1000.0 * seconds) as u64),
            ]
        };
        eventually(&format!("every view has the age of the lag of {group}"), || {
            ages_ms().iter().all(|age_ms| age_ms.is_some_and(|age_ms| (1..600_000).contains(&age_ms)))
        });
    }
    let rows: Value = json(node.client().groups("t"));
    assert_eq!(sum(&rows, "group", "readers"), PARTITIONS * RECORDS_PER_PARTITION);
}

#[test]
fn a_lag_that_lacks_a_partition_is_marked_and_not_exported() {
    let mut cluster = Cluster::start_open(3, &[FAILOVER]);
    cluster.register("t", &["partitions=3", "replicas=1"]);
    eventually("the group is created", || {
        cli(cluster.node(1), "group seek readers --create --topic t --to first").status.success()
    });
    let victim = cluster.leader(1, "t/0");
    (0..3).for_each(|index| cluster.client(1).put(&format!("t/{index}"), b"x").expect("is stored"));
    cluster.node_mut(victim).kill();
    let node = cluster.node(cluster.other_than(&[victim]));
    eventually("the lag is marked", || admin_json(node, "/api/groups")["rows"][0]["partial"] == true);
    for id in cluster.running() {
        assert!(!cluster.node(id).admin_get("/metrics").expect("a scrape").1.contains("walrus_group_lag{"));
    }
}
