//! Missing and corrupt replicas of sealed segments are repaired from other nodes.

use std::os::unix::fs::FileExt;

use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::frames::idempotent_batch;
use walrus_testkit::timing::FAILOVER;

use super::support::{AckLog, read_all, spawn, start};
use crate::support::kafka_client::KafkaClient;
use crate::support::verdict::cli_json;

fn segment_files(cluster: &Cluster, node: u64) -> Vec<std::path::PathBuf> {
    walrus_testkit::process::segment_files(&cluster.node(node).data_dir())
}

#[test]
fn a_restarted_node_fetches_the_segments_that_were_sealed_while_it_was_down() {
    let mut cluster = start(3, &[FAILOVER, "--max-segment-entries", "10"]);
    cluster.register("t", &[]);
    let away = 3;
    cluster.node_mut(away).kill();
    let mut ack_log = AckLog::default();
    let mut client = cluster.client(1);
    while ack_log.acknowledged.len() < 50 {
        let record =
            format!("record {}", ack_log.acknowledged.len() + ack_log.unknown.len() + ack_log.rejected as usize);
        ack_log.put(&mut client, "t", record.as_bytes());
    }
    spawn(&mut cluster, away);
    eventually("the node has a file for each segment", || segment_files(&cluster, away).len() >= 5);
    eventually("the node knows all sealed segments", || {
        let state = cluster.state(away, "t");
        let sealed: u64 = state["sealed_segments"].as_object().unwrap().values().map(|n| n.as_u64().unwrap()).sum();
        sealed >= 50
    });
    ack_log.check(&read_all(&cluster, away, "t"));
}

#[test]
fn a_corrupt_replica_is_repaired_without_errors_for_readers() {
    let cluster = start(3, &["--max-segment-entries", "10"]);
    cluster.register("t", &[]);
    let mut ack_log = AckLog::default();
    let mut client = cluster.client(1);
    for index in 0..30 {
        assert!(ack_log.put(&mut client, "t", format!("record {index}").as_bytes()));
    }
    let path = segment_files(&cluster, 2).remove(0);
    let original = std::fs::read(&path).unwrap();
    let file = std::fs::File::options().write(true).open(&path).unwrap();
    // Corrupt the header of the first batch and one record.
    file.write_all_at(&[0xff; 8], 4096).unwrap();
    file.write_all_at(&[0xff; 8], 4096 + 70).unwrap();
    assert_eq!(read_all(&cluster, 2, "t"), ack_log.acknowledged);
    eventually("the file is repaired", || std::fs::read(&path).unwrap()[..4096 + 200] == original[..4096 + 200]);
}

#[test]
fn records_whose_only_replica_was_lost_become_a_reported_gap() {
    let mut cluster = start(3, &[FAILOVER, "--max-segment-entries", "10"]);
    cluster.register("t", &["replicas=1"]);
    let mut client = cluster.client(1);
    (0..30).for_each(|index| client.put("t", format!("record {index}").as_bytes()).unwrap());
    let holder = (1..=3).find(|node| cluster.state(1, "t")["segment_leaders"]["1"] == *node).unwrap();
    cluster.node_mut(holder).kill();
    std::fs::remove_dir_all(cluster.node(holder).data_dir()).unwrap();
    let asked = holder % 3 + 1;
    spawn(&mut cluster, holder);
    cli_json(cluster.node(asked), &format!("cluster decommission {holder} --lost"));
    eventually("the loss is reported", || cluster.state(asked, "t")["possible_loss"][0]["from"] == 0);
    cluster.client(asked).put("t", b"goes on").unwrap();
    eventually("readers get past the gap", || {
        read_all(&cluster, asked, "t").last().is_some_and(|last| last == b"goes on")
    });
}

/// Both files lack a footer, as after a crash, and their corrupt range is larger than one repair fetch. The range is in
/// the middle of one file and at the end of the other.
#[test]
fn a_large_corrupt_range_is_repaired_completely() {
    const RECORD_BYTES: usize = 100_000;
    let mut cluster = start(3, &["--max-segment-entries", "40"]);
    cluster.register("t", &[]);
    let mut ack_log = AckLog::default();
    let mut client = cluster.client(1);
    while ack_log.acknowledged.len() < 81 {
        let record = format!("{} {}", ack_log.acknowledged.len() + ack_log.unknown.len(), "x".repeat(RECORD_BYTES));
        ack_log.put(&mut client, "t", record.as_bytes());
    }
    eventually("node 2 has all segment files", || segment_files(&cluster, 2).len() >= 3);
    cluster.node_mut(2).stop();
    let corrupt = |path: &std::path::Path, range: std::ops::Range<usize>| {
        let file = std::fs::File::options().write(true).open(path).unwrap();
        file.write_all_at(&vec![0xff; range.len()], range.start as u64).unwrap();
        file.set_len(file.metadata().unwrap().len() - 1).unwrap();
    };
    let paths = segment_files(&cluster, 2);
    let data_bytes = 40 * RECORD_BYTES;
    let original = [0, 1].map(|at| std::fs::read(&paths[at]).unwrap());
    corrupt(&paths[0], 1 << 20..data_bytes - 200_000);
    corrupt(&paths[1], 1 << 20..original[1].len());
    spawn(&mut cluster, 2);
    for (path, original) in paths.iter().zip(&original) {
        eventually("the file is repaired", || std::fs::read(path).unwrap()[..data_bytes] == original[..data_bytes]);
    }
    ack_log.check(&read_all(&cluster, 2, "t"));
}

#[test]
#[ignore = "long"]
fn a_record_of_50_mb_is_replicated_repaired_and_fetched() {
    let mut cluster = start(3, &[FAILOVER, "--max-frame-bytes=50MB", "--max-segment-bytes=1MB"]);
    cluster.register("t", &["rotate=load"]);
    let value = vec![b'x'; 49_999_000];
    let large = idempotent_batch(&[&value], (7, 0, 0));
    let mut client = KafkaClient::new(cluster.addresses(), "t");
    assert_eq!(eventually("the record is acknowledged", || client.produce(large.clone())), 0);
    let has_it = |cluster: &Cluster, node| {
        let mut files = segment_files(cluster, node).into_iter().filter_map(|file| std::fs::read(file).ok());
        files.any(|bytes| bytes.get(49_999_000) == Some(&b'x'))
    };
    eventually("all nodes have the record", || (1..=3).all(|node| has_it(&cluster, node)));
    cluster.replace_disk(3);
    cluster.node(3).wait_ready();
    eventually("the replica is repaired", || has_it(&cluster, 3));
    cluster.wait_fully_replicated(3);
    assert_eq!(eventually("the record is fetched", || client.fetch(0)), 1);
    assert!(read_all(&cluster, 3, "t") == [value]);
}

/// The segment takes many fetches, and its records differ in size, so that no request could guess where it begins.
#[test]
#[cfg(target_os = "linux")]
fn a_large_segment_is_copied_from_the_replica_in_the_same_rack() {
    const RECORDS: usize = 60;
    let mut cluster = Cluster::prepare_here(3, &[FAILOVER, "--max-segment-entries", "60"]);
    for (node, rack) in [(1, "far"), (2, "near"), (3, "near")] {
        cluster.node_mut(node).flags.extend(["--rack".to_owned(), rack.to_owned()]);
    }
    cluster.start_all_fresh();
    // The leader is the first of the replicas.
    let topic = cluster.register_led_by(&[], |leader| leader == 1);
    let mut ack_log = AckLog::default();
    let mut client = cluster.client(1);
    while ack_log.acknowledged.len() <= RECORDS {
        let number = ack_log.acknowledged.len() + ack_log.unknown.len();
        ack_log.put(&mut client, &topic, format!("{number} {}", "x".repeat(number % 5 * 100_000)).as_bytes());
    }
    cluster.wait_fully_replicated(1);
    cluster.node(2).wait_ready();

    let read_by_near_node = |cluster: &Cluster| -> usize {
        let counters = std::fs::read_to_string(format!("/proc/{}/io", cluster.node(2).pid())).unwrap();
        counters.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
    };
    let before = read_by_near_node(&cluster);
    cluster.replace_disk(3);
    cluster.wait_fully_replicated(3);

    let written: usize = ack_log.acknowledged.iter().map(Vec::len).sum();
    assert!(read_by_near_node(&cluster) - before > written / 2, "the copy has come from the other rack");
    ack_log.check(&read_all(&cluster, 3, &topic));
}

#[test]
fn every_node_stops_readers_at_a_batch_that_all_replicas_have_lost() {
    let mut cluster = start(3, &[FAILOVER, "--max-segment-entries", "10"]);
    cluster.register("t", &["replicas=2", "rotate=never"]);
    for index in 0..25 {
        eventually("a record is stored", || {
            cluster.client(1).put("t", format!("record {index:02}").as_bytes()).is_ok()
        });
    }
    cluster.wait_fully_replicated(1);
    cluster.ids().into_iter().for_each(|id| cluster.node_mut(id).stop());
    for path in cluster.ids().into_iter().flat_map(|id| segment_files(&cluster, id)) {
        let mut bytes = std::fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(9).take(64 << 10).position(|window| window == b"record 04") {
            bytes[at] ^= 1;
            std::fs::write(&path, bytes).unwrap();
        }
    }
    cluster.ids().into_iter().for_each(|id| spawn(&mut cluster, id));
    cluster.wait_healthy();

    // Follows the records from the start, and returns the error at the end of them.
    let read = |id| {
        let mut client = cluster.client(id);
        let mut offset = 0;
        loop {
            match client.fetch("t", offset, 100, 1 << 20, std::time::Duration::ZERO) {
                Ok(fetched) => {
                    assert_eq!(fetched.first_offset(), offset, "node {id} has skipped records");
                    assert!(!fetched.records.is_empty(), "node {id} has reached the end");
                    offset = fetched.next_offset;
                }
                Err(error) => return error.to_string(),
            }
        }
    };
    for id in cluster.ids() {
        eventually("the reader stops at the loss", || read(id).contains("cluster accept-loss"));
    }

    eventually("the loss is accepted", || cluster.client(1).accept_loss().is_ok());
    for id in cluster.ids() {
        assert!(read_all(&cluster, id, "t").len() >= 24);
    }
}
