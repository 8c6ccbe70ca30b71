//! The cluster evens out its leaders and disks by itself, and survives the loss of a rack.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::Value;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;
use walrus_testkit::frames::{alter_request, call};
use walrus_testkit::timing::{EMPTY_DISK, FAILOVER};

use crate::support::kafka_client::{KafkaClient, configure, connect};
use crate::support::load::Load;
use crate::support::under_load::UnderLoad;

const FAST: [&str; 2] = ["--balance-delay-ms", "1000"];

/// Returns the `balance` object of a node's metrics.
fn balance(cluster: &Cluster, id: u64) -> Value {
    eventually("the node reports its metrics", || cluster.node(id).metrics())["walrus"]["balance"].take()
}

/// Returns one field of every node's row, as node 1 sees it.
fn column(cluster: &Cluster, field: &str) -> Vec<u64> {
    let balance = balance(cluster, 1);
    balance["nodes"].as_array().expect("a list").iter().map(|node| node[field].as_u64().expect("a number")).collect()
}

/// Starts three nodes. The fourth can join later.
fn three_of_four(flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare_here(4, flags);
    cluster.node_mut(4).is_member = false;
    cluster.start_all_fresh();
    cluster
}

#[test]
fn leaders_even_out_after_a_restart_and_a_join_without_failing_a_request() {
    let mut cluster = three_of_four(&[FAST[0], FAST[1], "--balance-bytes-per-second", "0"]);
    cluster.register("t", &["partitions=12"]);
    cluster.node_mut(3).stop();
    eventually("the stopped node leads nothing", || column(&cluster, "leaders")[2] == 0);
    let partitions: Vec<String> = (0..12).map(|index| format!("t/{index}")).collect();
    let load = Load::put_to_each(cluster.addresses()[..2].to_vec(), partitions);
    for (id, even) in [(3, &[4, 4, 4][..]), (4, &[3, 3, 3, 3])] {
        load.wait_acked(1_000);
        cluster.start_node(id);
        eventually(&format!("the leaders are {even:?}"), || column(&cluster, "leaders") == even);
    }
    // The followers change along with the leaders, so every node stores nine of the open segments.
    let stores = |index| {
        cluster.state(1, &format!("t/{index}"))["replicas"].as_array().is_some_and(|ids| ids.contains(&4.into()))
    };
    eventually("the new node follows its share", || (0..12).filter(|index| stores(*index)).count() == 9);
    let handovers = || (1..=4).map(|id| balance(&cluster, id)["handovers"].as_u64().expect("a number")).sum::<u64>();
    let (before, since) = (handovers(), Instant::now());
    while since.elapsed() < Duration::from_secs(2) {
        load.wait_acked(1_000);
    }
    assert!(before > 0 && handovers() == before, "an even cluster is left alone");
    for (partition, history) in load.finish_each() {
        assert!(history.errors.is_empty(), "{partition}: {:?}", history.errors);
        cluster.verify(&partition, history);
    }
    assert_eq!(balance(&cluster, 4)["moved_bytes"], 0, "moves are turned off");
}

#[test]
#[ignore = "long"]
fn a_new_node_receives_its_share_of_the_sealed_segments() {
    let cluster = three_of_four(&[FAST[0], FAST[1], EMPTY_DISK]);
    // With one replica, a move that dropped the old replica too early would lose records.
    cluster.register("single", &["replicas=1", "segment_entries=100"]);
    let single = Load::put_to_each(cluster.addresses()[..3].to_vec(), vec!["single".into()]);
    let mut under_load = UnderLoad::start(cluster, &["segment_entries=200"]);
    single.wait_acked(5_000);
    (0..5).for_each(|_| under_load.wait_for_progress());
    let single = single.finish();
    under_load.cluster.start_node(4);
    eventually("a move succeeds under load", || balance(&under_load.cluster, 4)["moved_bytes"].as_u64() > Some(0));
    let cluster = under_load.verify_and_keep();
    eventually("the disks are even", || {
        cluster.verify("single", single.clone());
        let stored = column(&cluster, "stored_bytes");
        let is_even = stored.iter().all(|bytes| 5 * stored[3] >= 4 * bytes);
        is_even && column(&cluster, "incoming_segments") == [0; 4]
    });
    cluster.verify("single", single);
    let status = || serde_json::from_str::<Value>(&cluster.node(1).admin_get("/status.json")?.1).ok();
    eventually("every node has one file per replica", || {
        let files = |id| walrus_testkit::process::segment_files(&cluster.node(id).data_dir()).len() as u64;
        let status = status()?;
        // Each of the two partitions may have a file for its next segment.
        let is_clean =
            |id: u64| Some(files(id)) <= status["nodes"][id as usize - 1]["segments"].as_u64().map(|n| n + 2);
        (1..=4).all(is_clean).then_some(())
    });
}

#[test]
fn six_nodes_in_three_racks_survive_the_loss_of_a_rack_under_load() {
    let rack_of = |id: u64| id.div_ceil(2);
    let mut cluster = Cluster::prepare_here(6, &[FAILOVER, FAST[0], FAST[1]]);
    for id in cluster.ids() {
        cluster.node_mut(id).flags.extend(["--rack".to_owned(), format!("rack-{}", rack_of(id))]);
    }
    cluster.start_all_fresh();
    // The node that is asked may know of a voter before the controller has granted it a lease.
    cluster.ids().into_iter().for_each(|id| cluster.node(id).wait_ready());
    let mut under_load = UnderLoad::start(cluster, &["segment_entries=2000", "rotate=load"]);
    let exposed =
        |cluster: &Cluster| balance(cluster, cluster.running()[0])["rack_exposed_segments"].as_u64().expect("a number");
    let open_racks = |cluster: &Cluster| {
        let state = cluster.state(cluster.running()[0], "t");
        let replicas = state["replicas"].as_array().expect("a list");
        replicas.iter().filter_map(Value::as_u64).map(rack_of).collect::<BTreeSet<u64>>()
    };
    eventually("the open segment is in all racks", || open_racks(&under_load.cluster).len() == 3);

    let lost = rack_of(under_load.leader());
    let victims = [2 * lost - 1, 2 * lost];
    victims.iter().for_each(|id| under_load.cluster.node(*id).begin_kill());
    for id in victims {
        under_load.cluster.node_mut(id).wait();
    }
    (0..3).for_each(|_| under_load.wait_for_progress());
    assert!(!open_racks(&under_load.cluster).contains(&lost));
    assert_ne!(exposed(&under_load.cluster), 0, "the two other racks hold three replicas");

    victims.iter().for_each(|id| under_load.cluster.start_node(*id));
    under_load.wait_for_recovery();
    let cluster = under_load.verify_and_keep();
    eventually("every segment is spread over the racks again", || exposed(&cluster) == 0);
    assert_eq!(cluster.reported_loss("t"), None);
}

#[test]
fn leaders_leave_their_preferred_rack_only_for_a_failure() {
    const RACKS: &str = "walrus.leader.racks";
    let rack_of = |id: u64| ["a", "b", "c"][(id as usize - 1) / 2];
    let mut cluster =
        Cluster::prepare_here(6, &[FAILOVER, FAST[0], FAST[1], "--topic-default", "walrus.leader.racks=a"]);
    for id in cluster.ids() {
        cluster.node_mut(id).flags.push(format!("--rack={}", rack_of(id)));
    }
    cluster.start_all_fresh();
    cluster.ids().into_iter().for_each(|id| cluster.node(id).wait_ready());
    cluster.register("t", &["partitions=6"]);
    let partitions: Vec<String> = (0..6).map(|index| format!("t/{index}")).collect();
    let led = |cluster: &Cluster| {
        let leaders: Vec<u64> = partitions.iter().map(|partition| cluster.leader(1, partition)).collect();
        [1, 2, 3, 4, 5, 6].map(|id| leaders.iter().filter(|leader| **leader == id).count())
    };
    eventually("the cluster's default applies", || led(&cluster) == [3, 3, 0, 0, 0, 0]);

    let mut stream = connect(&cluster.node(1).client_address()).expect("connects");
    let refused =
        call(&mut stream, &alter_request("t", RACKS, Some("b,d")), 0).expect("is answered").responses.remove(0);
    let message = refused.error_message.expect("it is refused");
    assert!(message.ends_with("no node is in rack `d`; the racks are a, b, c"), "{message}");

    let load = Load::put_to_each(cluster.addresses()[..2].to_vec(), partitions.clone());
    configure(&cluster, "t", &[(RACKS, "b,c")]);
    eventually("the topic's own value wins", || led(&cluster) == [0, 0, 3, 3, 0, 0]);
    cluster.node_mut(3).kill();
    eventually("the rack's other node takes over", || led(&cluster) == [0, 0, 0, 6, 0, 0]);
    cluster.node_mut(4).stop();
    eventually("the second rack takes over", || led(&cluster) == [0, 0, 0, 0, 3, 3]);
    [3, 4].into_iter().for_each(|id| cluster.start_node(id));
    eventually("the leaders return", || led(&cluster) == [0, 0, 3, 3, 0, 0]);
    load.finish_each().into_iter().for_each(|(partition, history)| cluster.verify(&partition, history));

    let mut client = KafkaClient::new(cluster.addresses(), "t");
    for group in ["g", "h", "i", "j"] {
        eventually("the coordinator is in the default rack", || client.coordinator(group).map(rack_of) == Some("a"));
    }
}
