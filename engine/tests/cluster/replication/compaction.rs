//! Leaders rotate and are killed while they compact a partition. No key is lost, and all replicas end up compacted.

use std::time::Duration;

use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::keyed::{Row, Table, read_rows};
use walrus_testkit::timing::FAILOVER;

use super::settings::set;
use super::support::{get_all, spawn, start};
use crate::support::kafka_client::KafkaClient;

fn write(table: &mut Table, client: &mut KafkaClient, batches: usize) {
    table.write(batches, |batch| eventually("the batch is acknowledged", || client.produce(batch.clone())) as i64);
}

fn read(client: &mut KafkaClient) -> Vec<Row> {
    read_rows(0, |offset| eventually("the leader answers", || client.fetch_within(offset, 0)))
}

fn is_compacting(cluster: &Cluster, node: u64) -> bool {
    cluster.node(node).admin_get("/metrics").is_some_and(|(_, text)| text.contains("\nwalrus_compaction_running 1\n"))
}

/// Returns the offsets of the records that the text protocol finds through `node`, which reads its own replicas.
fn offsets_at(cluster: &Cluster, node: u64) -> Option<Vec<i64>> {
    let (mut client, mut offsets, mut offset) = (cluster.client(node), Vec::new(), 0);
    loop {
        let fetched = client.fetch("t", offset, 1000, 16 << 10, Duration::ZERO).ok()?;
        if fetched.next_offset == offset {
            return Some(offsets);
        }
        offsets.extend(fetched.first_offset() as i64..fetched.next_offset as i64);
        offset = fetched.next_offset;
    }
}

#[test]
fn a_node_without_a_replica_reads_past_removed_offsets() {
    let cluster = start(3, &["--monitor-check-ms", "100"]);
    cluster.register("t", &["rotate=always", "replicas=1", "segment_entries=20"]);
    let (mut table, mut client) = (Table::default(), KafkaClient::new(cluster.addresses(), "t"));
    write(&mut table, &mut client, 12);
    // Retention keeps the segments from being merged, so some are left without a record.
    for (name, value) in
        [("retention.ms", "3600000"), ("max.compaction.lag.ms", "1"), ("cleanup.policy", "compact,delete")]
    {
        set(&cluster, 1, name, value);
    }
    eventually("the topic is compacted", || read(&mut client) == table.compacted());
    let offsets: Vec<i64> = table.compacted().iter().map(|row| row.0).collect();
    for node in cluster.ids() {
        assert_eq!(offsets_at(&cluster, node).as_ref(), Some(&offsets), "node {node}");
        assert_eq!(get_all(&cluster, node, "t", &format!("g{node}")).len(), offsets.len(), "node {node}");
    }
}

#[test]
#[ignore = "long"]
fn rotating_and_killed_leaders_lose_no_key() {
    let mut cluster = start(3, &[FAILOVER, "--monitor-check-ms", "100", "--compaction-bytes-per-second", "4MB"]);
    cluster.register("t", &["rotate=always", "segment_bytes=300000"]);
    let (mut table, mut client) = (Table::default(), KafkaClient::new(cluster.addresses(), "t"));
    write(&mut table, &mut client, 60);
    set(&cluster, 1, "min.cleanable.dirty.ratio", "0.01");
    set(&cluster, 1, "cleanup.policy", "compact");
    for round in 0..3 {
        let compacting = eventually("a node compacts", || {
            write(&mut table, &mut client, 3);
            cluster.ids().into_iter().find(|node| is_compacting(&cluster, *node))
        });
        // The leadership moves on while the pass runs.
        write(&mut table, &mut client, 16 * round);
        // The other nodes receive the output of the pass.
        let victim = if round == 2 { cluster.other_than(&[compacting]) } else { compacting };
        cluster.node_mut(victim).kill();
        write(&mut table, &mut client, 20);
        table.check(&read(&mut client));
        spawn(&mut cluster, victim);
        cluster.wait_healthy();
    }
    set(&cluster, 1, "max.compaction.lag.ms", "1");
    eventually("the topic is compacted", || {
        let rows = read(&mut client);
        table.check(&rows);
        rows == table.compacted()
    });
    set(&cluster, 1, "delete.retention.ms", "1");
    let rows = table.compacted();
    let remains = |row: &&Row| row.2.is_some() || Some(*row) == rows.last();
    let values: Vec<i64> = rows.iter().filter(remains).map(|row| row.0).collect();
    eventually("the tombstones are gone", || read(&mut client).iter().map(|row| &row.0).eq(&values));
    cluster.wait_fully_replicated(1);
    for node in cluster.ids() {
        eventually("every node has the same records", || offsets_at(&cluster, node).as_ref() == Some(&values));
    }
    assert_eq!(cluster.reported_loss("t"), None);
}
