//! Readiness, the ISR, `TOPICS`, the console and the metrics agree on which replicas hold their data.

use serde_json::{Value, json};
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::timing::FAILOVER;

use super::dead_node::metadata;

fn append(cluster: &Cluster, topic: &str, count: usize) {
    cluster.client(1).append(topic, vec![b"a record".as_slice(); count]).expect("APPEND");
}

fn row_of(rows: &Value, topic: &str) -> Value {
    rows.as_array().into_iter().flatten().find(|row| row["topic"] == topic).cloned().unwrap_or_default()
}

fn topics_row(cluster: &Cluster, asked: u64, topic: &str) -> Value {
    row_of(&serde_json::from_str(cluster.client(asked).topics().expect("TOPICS")).expect("JSON"), topic)
}

fn status(cluster: &Cluster, asked: u64) -> Value {
    let body = cluster.node(asked).admin_get("/status.json").map(|(_, body)| body);
    body.and_then(|body| serde_json::from_str(&body).ok()).unwrap_or_default()
}

fn sorted_ids(ids: &Value) -> Vec<u64> {
    let mut ids: Vec<u64> = ids.as_array().into_iter().flatten().filter_map(Value::as_u64).collect();
    ids.sort_unstable();
    ids
}

/// Waits until Kafka's Metadata, `TOPICS` and the console of every running node show this ISR.
fn wait_in_sync(cluster: &Cluster, topic: &str, expected: &[u64]) {
    for asked in cluster.running() {
        eventually(&format!("node {asked} shows the ISR {expected:?}"), || {
            let response = metadata(cluster, asked);
            let described =
                response.topics.iter().find(|one| one.name.as_ref().is_some_and(|name| *name.0 == *topic))?;
            let kafka: Value = described.partitions.first()?.isr_nodes.iter().map(|id| id.0).collect();
            let (listed, page) = (topics_row(cluster, asked, topic), row_of(&status(cluster, asked)["topics"], topic));
            [&kafka, &listed["in_sync"], &page["in_sync"]].iter().all(|ids| sorted_ids(ids) == expected).then_some(())
        });
    }
}

/// Waits until node 3 serves requests and replicates an open segment that came after segment `after`.
fn wait_following(cluster: &mut Cluster, after: Option<u64>) {
    cluster.wait_healthy();
    eventually("node 3 replicates a new open segment", || {
        let state = cluster.state(1, "t");
        (state["current_segment"].as_u64() > after && sorted_ids(&state["replicas"]) == [1, 2, 3]).then_some(())
    });
}

fn assert_not_ready(cluster: &Cluster) {
    let reason = eventually("readiness reports the lagging partition", || {
        let (code, reason) = cluster.node(3).admin_get("/readyz")?;
        assert_eq!(code, 503, "node 3 lacks sealed segments");
        reason.contains("lacks records of 1 partition").then_some(reason)
    });
    // `/readyz` needs no login, so it must not reveal a topic's name in secure mode.
    assert_eq!(reason.contains("`t`"), cluster.node(3).security_dir.is_none(), "{reason}");
}

fn assert_catching_up(cluster: &Cluster) {
    wait_in_sync(cluster, "t", &[1, 2]);
    assert_not_ready(cluster);
    let (_, metrics) = cluster.node(3).admin_get("/metrics").expect("responds");
    assert!(metrics.contains("\nwalrus_lagging_partitions 1\n"), "{metrics}");
    assert!(metrics.contains("\nwalrus_under_replicated_partitions 1\n"), "{metrics}");
    eventually("the page shows it", || (status(cluster, 1)["nodes"][2]["lagging_partitions"] == 1).then_some(()));
    cluster.node(1).wait_ready();
}

#[test]
fn a_new_disk_is_not_healthy_before_its_sealed_segments_are_repaired_even_across_a_restart() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    cluster.register("t", &["segment_entries=100"]);
    (0..5).for_each(|_| append(&cluster, "t", 100));
    append(&cluster, "t", 1);
    let segment = cluster.state(1, "t")["current_segment"].as_u64();
    // At this rate the first segment takes longer than the test.
    cluster.node_mut(3).flags = vec!["--repair-bytes-per-second=1".into()];
    cluster.replace_disk(3);
    wait_following(&mut cluster, segment);
    assert_catching_up(&cluster);

    cluster.node_mut(3).kill();
    cluster.start_node(3);
    wait_following(&mut cluster, segment);
    assert_catching_up(&cluster);

    cluster.node_mut(3).kill();
    cluster.node_mut(3).flags.clear();
    cluster.start_node(3);
    cluster.node(3).wait_ready();
    assert_eq!(cluster.node(3).under_replicated(), Some(0));
    wait_in_sync(&cluster, "t", &[1, 2, 3]);
}

#[test]
fn a_node_that_was_paused_is_not_ready_before_it_has_the_segments_it_missed() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER, "--repair-bytes-per-second=1"]);
    cluster.register("t", &["segment_entries=100"]);
    cluster.node(3).wait_ready();
    cluster.node(3).pause();
    let segment = eventually("a segment with records has no replica on node 3", || {
        let before = cluster.state(1, "t");
        cluster.client(1).append("t", [b"a record".as_slice(); 100]).ok()?;
        before["current_segment"].as_u64().filter(|_| sorted_ids(&before["replicas"]) == [1, 2])
    });
    cluster.node(3).resume();
    wait_following(&mut cluster, Some(segment));
    assert_not_ready(&cluster);
}

#[test]
fn readiness_does_not_wait_for_segments_that_no_node_can_supply() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    cluster.register("t", &["replicas=1", "segment_entries=10"]);
    let holder = cluster.leader(1, "t");
    (0..4).for_each(|_| append(&cluster, "t", 10));
    cluster.give_up_disk(holder);
    cluster.node(holder).wait_ready();
    assert!(cluster.reported_loss("t").is_some(), "the loss is recorded before the node is ready");
}

#[test]
fn record_counts_agree_on_all_nodes_and_a_dead_replica_is_not_in_sync() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    let topic = cluster.register_led_by(&[], |leader| leader != 3);
    // Two nodes have no replica of this one.
    cluster.register("single", &["replicas=1"]);
    let topics = [topic.as_str(), "single"];
    topics.iter().for_each(|topic| append(&cluster, topic, 1_000));
    cluster.node_mut(3).stop();
    cluster.start_node(3);
    cluster.node(3).wait_ready();
    for asked in cluster.ids() {
        for topic in topics {
            eventually(&format!("node {asked} counts all records of {topic}"), || {
                let page = row_of(&status(&cluster, asked)["topics"], topic);
                (topics_row(&cluster, asked, topic)["next_offset"] == 1_000 && page["records"] == 1_000).then_some(())
            });
        }
    }
    cluster.node_mut(3).kill();
    wait_in_sync(&cluster, &topic, &[1, 2]);
    assert_eq!(topics_row(&cluster, 1, &topic)["fully_replicated"], json!(false));
}
