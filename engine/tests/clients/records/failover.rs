//! The commands on a cluster whose leaders fail.

use std::io::Write;

use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::timing::{FAILOVER, NEVER_MS};

use super::{Cli, keyed_lines, lines_of};

pub(super) fn cli_of(cluster: &Cluster) -> Cli {
    Cli(cluster.addresses().into_iter().map(|(_, address)| address).collect::<Vec<_>>().join(","))
}

#[test]
#[ignore = "slow"]
fn produce_and_follow_survive_the_death_of_the_leader() {
    let mut cluster = Cluster::start_with(3, &[FAILOVER]);
    let cli = cli_of(&cluster);
    cluster.register("a", &["segment_entries=1500"]);
    let input = keyed_lines(20_000, 500);
    let (mut producer, mut consumer) = (cli.spawn("produce a"), cli.spawn("consume a --follow --count 20000"));
    let mut stdin = producer.stdin.take().unwrap();
    std::thread::scope(|scope| {
        let input = &input;
        scope.spawn(move || stdin.write_all(input.as_bytes()).unwrap());
        let mut lines = lines_of(&mut consumer);
        for (index, expected) in input.lines().enumerate() {
            assert_eq!(lines.next().as_deref(), Some(expected));
            if index == 1000 {
                let leader = cluster.leader(1, "a");
                cluster.node_mut(leader).kill();
            }
        }
    });
    assert!(producer.wait().unwrap().success() && consumer.wait().unwrap().success());
    assert!(cli.run("consume a") == input);
}

/// The input exceeds the sockets' buffers, so the producer may be writing when it meets the frozen node.
#[test]
#[ignore = "slow"]
fn produce_keeps_each_partition_in_order_while_leaders_move_and_one_freezes() {
    let cluster = Cluster::start_with(3, &[FAILOVER]);
    let cli = cli_of(&cluster);
    cluster.register("a", &["partitions=3", "segment_entries=1500", "rotate=always"]);
    let input = keyed_lines(30_000, 1000);
    let mut producer = cli.spawn(&format!("produce a --key-separator : --timeout-ms {NEVER_MS}"));
    let mut stdin = producer.stdin.take().unwrap();
    let half = input.len() / 2;
    stdin.write_all(&input.as_bytes()[..half]).unwrap();

    cluster.node(3).pause();
    std::thread::spawn(move || stdin.write_all(&input.as_bytes()[half..]));
    assert!(eventually("the producer ends", || producer.try_wait().unwrap()).success());
    cluster.node(3).resume();

    let number = |record: &serde_json::Value| record["value"].as_str().unwrap().parse::<usize>().unwrap();
    let records = cli.records("a");
    assert_eq!(records.len(), 30_000);
    assert!(records.is_sorted_by(|a, b| a["partition"] != b["partition"] || number(a) < number(b)));
}

#[test]
#[ignore = "slow"]
fn follow_leaves_a_frozen_leader_before_the_request_timeout() {
    let cluster = Cluster::start_with(3, &[FAILOVER]);
    cluster.register("a", &[]);
    let cli = cli_of(&cluster);
    cli.run("produce a before");
    let mut consumer = cli.spawn(&format!("consume a --follow --count 2 --timeout-ms {NEVER_MS}"));
    let mut lines = lines_of(&mut consumer);
    assert_eq!(lines.next().as_deref(), Some("before"));
    cluster.node(cluster.leader(1, "a")).pause();
    cli.run("produce a after --timeout-ms 120000");
    assert!(eventually("the consumer ends", || consumer.try_wait().unwrap()).success());
    assert_eq!(lines.next().as_deref(), Some("after"));
}

#[test]
#[ignore = "slow"]
fn a_restore_survives_its_own_death_and_that_of_the_leader() {
    let (mut cluster, dir) = (Cluster::start_with(3, &[FAILOVER]), tempfile::tempdir().unwrap());
    let (cli, dir) = (cli_of(&cluster), dir.path().display());
    cluster.register("a", &[]);
    let input = keyed_lines(100_000, 400);
    cli.feed("produce a", &input);
    cli.run(&format!("topic backup a --to {dir}"));
    let restored = |cluster: &Cluster| cluster.state(1, "b")["next_offset"].as_u64().unwrap();

    let mut restore = cli.spawn(&format!("topic restore --from {dir} --as b"));
    eventually("the topic exists", || cli.command("state b").output().unwrap().status.success());
    eventually("the restore has begun", || restored(&cluster) > 0);
    restore.kill().and_then(|()| restore.wait()).unwrap();
    let before = restored(&cluster);
    let mut restore = cli.spawn(&format!("topic restore --from {dir} --as b"));
    eventually("the restore has resumed", || restored(&cluster) > before || restore.try_wait().unwrap().is_some());
    let leader = cluster.leader(1, "b");
    cluster.node_mut(leader).kill();
    assert!(restore.wait().unwrap().success());
    assert!(cli.run("consume b") == input);
}
