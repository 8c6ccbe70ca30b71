//! The console of every node shows the whole cluster, also with a node down, and renders in a real browser.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use kafka_protocol::records::Compression;
use serde_json::{Value, json};
use walrus_client::{AckType, Client};
use walrus_testkit::cluster::Cluster;
use walrus_testkit::frames::batch;
use walrus_testkit::timing::FAILOVER;
use walrus_testkit::{eventually, skipped};

use crate::support::kafka_client::KafkaClient;

/// The exit code of `console.py` if Chromium is not installed.
const NO_CHROMIUM: i32 = 77;
const MARKUP: &str = "<img src=x onerror=alert(1)><script>alert(2)</script>";

/// Waits until a node's response to `/api/{route}` satisfies `check`.
fn wait_for(cluster: &Cluster, id: u64, route: &str, check: impl Fn(&Value) -> bool) {
    eventually(&format!("node {id} gives the expected response to {route}"), || {
        let (_, body) = cluster.node(id).admin_get(&format!("/api/{route}"))?;
        serde_json::from_str(&body).ok().filter(|response| check(response))
    });
}

fn has(rows: &Value, check: impl Fn(&Value) -> bool) -> bool {
    rows.as_array().is_some_and(|rows| rows.iter().any(check))
}

/// Runs steps in a browser; see `console.py`.
fn browse(cluster: &Cluster, id: u64, steps: &Value) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/status/console.py");
    let url = format!("http://{}/", cluster.node(id).admin_address());
    let output = Command::new("python3").arg(script).args([url, steps.to_string()]).output();
    match output.ok().filter(|output| output.status.code() != Some(NO_CHROMIUM)) {
        Some(output) => assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr)),
        None => skipped("Chromium or python3 is not installed"),
    }
}

/// Writes four awkward records to partition 0 of `topic`, and commits offset 1 for `group`.
fn fill(cluster: &Cluster, topic: &str, group: &str) {
    let huge = vec![b'x'; 3 << 20];
    let values: [&[u8]; 4] = [&huge, b"\xff\x00\x01", MARKUP.as_bytes(), br#"{"id":12345678901234567890}"#];
    let mut client = KafkaClient::new(cluster.addresses(), topic);
    eventually("the records are stored", || client.produce(batch(&values, Compression::Gzip)));
    eventually("the offset is committed", || client.commit(group, 1));
}

#[test]
fn every_node_shows_all_records_groups_and_failovers() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    cluster.register("single", &["replicas=1"]);
    fill(&cluster, "single", "readers");
    for id in cluster.ids() {
        wait_for(&cluster, id, "records?topic=single", |page| page["rows"][1]["value"]["text"] == MARKUP);
        wait_for(&cluster, id, "search?topic=single&text=67890", |step| step["rows"][0]["offset"] == "3");
        wait_for(&cluster, id, "groups", |list| list["rows"][0]["lag"] == 3 && list["is_complete"] == true);
        wait_for(&cluster, id, "cluster", |all| (0..3).all(|at| all["nodes"][at]["ready"] == true));
    }
    let topic = cluster.register_led_by(&[], |leader| leader == 3);
    cluster.node_mut(3).kill();
    for id in [1, 2] {
        wait_for(&cluster, id, "cluster", |all| {
            has(&all["problems"], |it| it["kind"] == "node_down" && it["node_id"] == 3)
        });
        wait_for(&cluster, id, "events", |list| {
            let is_failover = |event: &Value| event["kind"] == "failed_over" && event["from"] == 3;
            has(&list["events"], is_failover) && has(&list["events"], |event| event["kind"] == "node_unreachable")
        });
        wait_for(&cluster, id, &format!("topic?topic={topic}&unhealthy"), |topic| {
            topic["partition_list"]["total"] == 1
        });
    }
}

/// Returns one member of the share group `workers` on each node. Each has accepted one record and holds another.
fn start_workers(cluster: &Cluster) -> Vec<Client> {
    cluster.register("jobs", &["replicas=1"]);
    eventually("the group exists", || cluster.client(1).take("jobs", "workers", 1, Duration::ZERO).ok());
    cluster.client(1).append("jobs", [b"job".as_slice(); 10]).expect("the records are stored");
    let start = |id| {
        let mut client = cluster.client(id);
        let jobs = client.take("jobs", "workers", 2, Duration::ZERO).expect("any node serves TAKE");
        client.ack("jobs", 0, "workers", AckType::Accept, [jobs[1].offset]).expect("any node serves ACK");
        client
    };
    cluster.ids().into_iter().map(start).collect()
}

#[test]
fn every_node_shows_the_lag_and_the_locks_of_a_share_group() {
    let cluster = Cluster::start(3);
    let _workers = start_workers(&cluster);
    for id in cluster.ids() {
        wait_for(&cluster, id, "groups", |list| list["rows"][0]["lag"] == 7);
        wait_for(&cluster, id, "group?group=workers", |group| {
            group["partition_list"]["rows"][0]["lag"] == 7 && group["lock_list"][2]["first_offset"] == "4"
        });
    }
}

#[test]
fn the_pages_render_a_share_group() {
    let cluster = Cluster::start_open(3, &[]);
    let _workers = start_workers(&cluster);
    let steps = json!([
        { "open": "#/groups", "shows": ["workers share"] },
        { "click": "td a[href^='#/groups/']", "shows": ["Total lag\n7", "Locks", "share.delivery.count.limit"] },
    ]);
    browse(&cluster, 2, &steps);
}

#[test]
fn the_pages_render_untrusted_records_and_a_failed_node() {
    let mut cluster = Cluster::start_open(3, &[FAILOVER]);
    cluster.register("clicks", &["partitions=3"]);
    fill(&cluster, "clicks", MARKUP);
    let steps = json!([
        { "shows": ["Healthy", "3 of 3", "p99 latency", MARKUP] },
        { "click": "td a[href^='#/groups/']", "shows": ["Total lag\n3", "Committed offset"] },
        { "open": "#/topics?search=LICK", "shows": ["clicks", "Retention"] },
        { "open": "#/topics/clicks", "shows": ["Segment chain", "Records\n4"] },
        { "open": "#/topics/clicks/settings", "shows": ["retention.ms"] },
        { "open": "#/topics/clicks/messages?live=1", "shows": [MARKUP, "ff 00 01", "3 MiB"] },
        { "click": ".message", "shows": ["\"id\": 12345678901234567890"] },
        { "open": "#/topics/clicks/messages?partition=0&offset=0&open=1", "shows": ["Only the beginning of 3 MiB"] },
        { "open": "#/topics/clicks/search?text=%3C", "shows": ["Finished: 1 record found", MARKUP] },
        { "open": "#/topics/clicks/search?key=absent", "shows": ["No record matches"] },
        { "open": "#/events", "shows": ["Created", "became the Raft leader"] },
    ]);
    browse(&cluster, 2, &steps);
    cluster.node_mut(3).kill();
    let steps = json!([
        { "shows": ["Node 3 is down", "2 of 3"] },
        { "click": "a[href$='a-node-is-down']", "shows": ["Symptom:", "systemctl start walrus"] },
        { "open": "#/topics/clicks", "shows": ["under-replicated"] },
        { "open": "#/topics/clicks/messages", "shows": [MARKUP] },
        { "open": "#/events", "shows": ["from node 3 to node"] },
    ]);
    browse(&cluster, 2, &steps);
}

#[test]
#[ignore = "long: creates 10,000 partitions"]
fn the_pages_render_10000_partitions() {
    let cluster = Cluster::start_open(3, &[]);
    cluster.register("wide", &["partitions=10000"]);
    eventually("the last partition has a record", || cluster.client(1).put("wide/9999", b"needle").ok());
    let steps = json!([
        { "shows": ["Partitions\n10,000"] },
        { "open": "#/topics/wide?page=199", "shows": ["9,951–10,000 of 10,000", "Records\n"] },
        { "open": "#/topics/wide/messages", "shows": ["Showing 100 of 10,000 partitions"] },
        { "open": "#/topics/wide/messages?partition=9999&live=1", "shows": ["needle"] },
        { "open": "#/topics/wide/search?text=eedl&partition=9500-9999", "shows": ["500 of 500 partitions", "needle"] },
    ]);
    browse(&cluster, 2, &steps);
}
