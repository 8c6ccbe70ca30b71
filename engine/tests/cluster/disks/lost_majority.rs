//! After the majority is lost, `walrus force-new-cluster` forms a new cluster from the survivors.

use std::fs;
use std::path::Path;
use std::time::Duration;

use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, FindCoordinatorRequest, GroupId, InitProducerIdRequest, OffsetFetchRequest,
    TxnOffsetCommitRequest,
};
use kafka_protocol::protocol::{Request, StrBytes};
use walrus_testkit::cluster::Cluster;
use walrus_testkit::frames::name;
use walrus_testkit::runbook::{Runbook, contents, tool};
use walrus_testkit::timing::FAILOVER;
use walrus_testkit::{eventually, poll_until_timeout};

use crate::support::kafka_client::{KafkaClient, call, connect};

const RECORDS: u64 = 25;

/// Starts three seeds, and writes [`RECORDS`] records to topic `t`, in segments of ten that every node holds.
fn cluster_with_records() -> Cluster {
    let mut cluster = Cluster::prepare_here(3, &[FAILOVER]);
    cluster.set_seeds(&[1, 2, 3]);
    (1..=3).for_each(|id| cluster.node_mut(id).start(&[]));
    cluster.wait_healthy();
    cluster.register("t", &["segment_entries=10", "acks=all"]);
    (0..RECORDS).for_each(|number| put(&cluster, 1, &number.to_string()));
    wait_for_metadata(&cluster);
    cluster
}

/// Waits until node 2, the survivor, has applied every metadata change so far.
fn wait_for_metadata(cluster: &Cluster) {
    let applied = |id| eventually("the node answers", || cluster.node(id).metrics()?["last_applied"]["index"].as_u64());
    let newest = applied(1).max(applied(3));
    eventually("node 2 has caught up", || applied(2) >= newest);
}

fn put(cluster: &Cluster, id: u64, value: &str) {
    let mut client = cluster.client(id);
    eventually("the record is stored", || client.put("t", value.as_bytes()).is_ok());
}

/// Returns the offset and value of each record.
fn records(cluster: &Cluster, id: u64) -> Vec<(u64, String)> {
    records_of(cluster, id, "t")
}

fn records_of(cluster: &Cluster, id: u64, topic: &str) -> Vec<(u64, String)> {
    let (mut client, mut all) = (cluster.client(id), Vec::<(u64, String)>::new());
    loop {
        let from = all.last().map_or(0, |(offset, _)| offset + 1);
        let more: Vec<_> = eventually("the records are readable", || {
            let fetched = match client.fetch(topic, from, 100, 1 << 20, Duration::ZERO) {
                Ok(fetched) => fetched,
                Err(error) => {
                    walrus_testkit::cluster::pass_loss(&mut client, &error);
                    return None;
                }
            };
            let values = fetched.records.iter().map(|value| String::from_utf8_lossy(value).into_owned());
            Some((fetched.first_offset()..).zip(values).collect())
        });
        if more.is_empty() {
            return all;
        }
        all.extend(more);
    }
}

/// Counts the segment files of a running node that hold a batch.
fn files_with_records(dir: &Path) -> usize {
    let files = fs::read_dir(dir.join("segments")).expect("a directory").flatten();
    files.filter(|file| fs::read(file.path()).is_ok_and(|bytes| bytes.get(4096..4100) == Some(b"WBAT"))).count()
}

fn kill_all(cluster: &mut Cluster) {
    cluster.running().into_iter().for_each(|id| cluster.node_mut(id).kill());
}

#[test]
fn the_runbook_restores_a_full_cluster_from_one_survivor() {
    let mut cluster = cluster_with_records();
    let before = records(&cluster, 2);
    let mut consumer = KafkaClient::new(cluster.addresses(), "t");
    eventually("the offset is committed", || consumer.commit("g", 7));
    let dir = cluster.node(2).data_dir();
    // The survivor need not be in the quorum of the commit.
    eventually("the survivor has the commit", || files_with_records(&dir) > 3);
    wait_for_metadata(&cluster);
    kill_all(&mut cluster);

    let mut runbook = Runbook::named("A majority is permanently lost");
    let files = contents(&dir);
    assert!(runbook.next_step(&dir, "").with_code(0).stdout.contains("No damage"));
    let planned = runbook.next_step(&dir, "").with_code(0).stdout;
    assert!(planned.contains("t/0: keeps 25; may lack offsets from 25 on"), "{planned}");
    assert!(planned.contains("walrus-cli cluster accept-loss"), "{planned}");
    assert!(!planned.contains("accept-transaction-loss"), "the cluster has had no transactions");
    assert!(tool(&["force-new-cluster"], &dir).with_code(1).stderr.contains("cancelled"));
    assert!(files == contents(&dir), "a file has changed without confirmation");
    assert!(runbook.next_step(&dir, "yes\n").with_code(0).stdout.contains("Formed cluster"));
    runbook.finish();
    assert!(tool(&["force-new-cluster", "--yes"], &dir).with_code(1).stderr.contains("already the only member"));
    assert!(tool(&["verify"], &dir).with_code(0).stdout.contains("No damage"));

    cluster.node_mut(2).start(&[]);
    cluster.node(2).wait_ready();
    assert_eq!(records(&cluster, 2), before);
    let fetch = OffsetFetchRequest::default().with_group_id(GroupId(StrBytes::from_static_str("g"))).with_topics(None);
    let mut stream = connect(&cluster.node(2).client_address()).expect("connects");
    let committed = eventually("the coordinator has loaded the group", || {
        Some(call(&mut stream, &fetch, 5).ok()?.topics.first()?.partitions[0].committed_offset)
    });
    assert_eq!(committed, 7);
    put(&cluster, 2, "new");
    let after = records(&cluster, 2);
    assert!(after[before.len()].0 > 1 << 40, "offsets that the old cluster may have assigned are not used again");

    // The old nodes are a majority of the old cluster, but must neither serve it nor disturb the new one.
    for id in [1, 3] {
        cluster.node_mut(id).start(&[]);
    }
    for id in [1, 3] {
        assert!(!cluster.node_mut(id).wait_for_exit().success());
        assert!(cluster.node(id).log().contains("was replaced by a new one"));
    }
    cluster.node_mut(2).stop();
    cluster.node_mut(1).start(&[]);
    assert!(!cluster.node_mut(1).wait_for_exit().success(), "the directory stays marked while the survivor is down");

    let old_disk = cluster.node(3).data_dir().with_extension("old");
    fs::rename(cluster.node(3).data_dir(), &old_disk).expect("the directory exists");
    cluster.node_mut(1).wipe();
    (1..=3).for_each(|id| cluster.node_mut(id).start(&[]));
    cluster.wait_healthy();
    cluster.wait_fully_replicated(2);
    cluster.node_mut(2).kill();
    assert_eq!(records(&cluster, 1), after, "the records have been replicated again");

    // The nodes that joined later stop an old node too.
    cluster.node_mut(3).kill();
    fs::remove_dir_all(cluster.node(3).data_dir()).expect("the directory exists");
    fs::rename(old_disk, cluster.node(3).data_dir()).expect("the directory exists");
    let path = cluster.node(3).data_dir().join("metadata/cluster.json");
    let mut identity: serde_json::Value = serde_json::from_slice(&fs::read(&path).expect("exists")).expect("JSON");
    identity.as_object_mut().and_then(|fields| fields.remove("superseded_by")).expect("the directory is marked");
    fs::write(path, identity.to_string()).expect("is written");
    cluster.node_mut(3).start(&[]);
    assert!(!cluster.node_mut(3).wait_for_exit().success());
}

#[test]
#[ignore = "long"]
fn the_runbook_keeps_the_records_of_all_survivors_when_the_voters_are_lost() {
    let mut cluster = Cluster::start_open(7, &[FAILOVER]);
    let topics: Vec<String> = (0..7).map(|number| format!("t{number}")).collect();
    let put_all = |cluster: &Cluster, id, value: &str| {
        let mut client = cluster.client(id);
        for topic in &topics {
            eventually("the record is stored", || client.put(topic, value.as_bytes()).is_ok());
        }
    };
    let read_all =
        |cluster: &Cluster, id| topics.iter().map(|topic| records_of(cluster, id, topic)).collect::<Vec<_>>();
    // With four replicas, every segment has one on a survivor, and no survivor has all segments.
    topics.iter().for_each(|topic| cluster.register(topic, &["segment_entries=4", "acks=all", "replicas=4"]));
    (0..6).for_each(|number| put_all(&cluster, 1, &number.to_string()));
    cluster.wait_fully_replicated(1);
    let before = read_all(&cluster, 1);
    let voters = eventually("the voters are stable", || Some(cluster.voters(1)).filter(|voters| voters.len() == 5));
    let (lost, kept): (Vec<u64>, Vec<u64>) = (1..=7).partition(|id| voters[..3].contains(id));
    cluster.node_mut(kept[0]).kill();
    cluster.register_at(kept[1], "newer", &[]);
    kill_all(&mut cluster);

    let dirs: Vec<_> = kept.iter().map(|id| cluster.node(*id).data_dir()).collect();
    let dirs: Vec<&Path> = dirs.iter().map(AsRef::as_ref).collect();
    let ids = kept.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
    let [outdated, plan] = ["outdated", "plan"].map(|name| dirs[0].with_extension(name).display().to_string());
    let refusal =
        |plan: &str, dir: &Path| tool(&["force-new-cluster", "--yes", "--plan", plan], dir).with_code(1).stderr;
    let _ = tool(&["force-new-cluster", "--keep-nodes", &ids, "--plan", &outdated], dirs[0]).with_code(0);
    assert!(refusal(&outdated, dirs[1]).contains("newer metadata than the plan"));
    fs::write(&outdated, "torn file").expect("is written");
    assert!(refusal(&outdated, dirs[1]).contains("damaged"));

    let mut runbook = Runbook::named("The voters are lost, but several nodes survive");
    let values = [("4,5,6,7", ids.as_str()), ("PLAN", plan.as_str())];
    let mut step = |dirs: &[&Path], input| {
        runbook.next_step_on(dirs, &values, input).into_iter().map(|ended| ended.with_code(0)).collect::<Vec<_>>()
    };
    let reports: Vec<_> = step(&dirs, "").iter().map(|ended| ended.json_lines().remove(0)).collect();
    let age = |index: &usize| ["metadata_term", "metadata_index"].map(|field| reports[*index][field].as_u64());
    let newest = (0..dirs.len()).max_by_key(age).expect("there are survivors");
    step(&[dirs[newest]], "");
    step(&dirs, "");
    step(&dirs[1..], "yes\n");
    runbook.finish();
    assert!(refusal(&plan, dirs[1]).contains("already adopted"));
    assert!(refusal(&plan, &cluster.node(lost[0]).data_dir()).contains("not among the nodes to keep"));

    // A survivor that was forgotten is stopped like a lost node that returns, but can still adopt the plan.
    // They run in turn, because the old leader would otherwise send the survivor entries that the plan lacks.
    kept[1..].iter().for_each(|id| cluster.start_node(*id));
    for id in [kept[0], lost[0]] {
        cluster.start_node(id);
        assert!(!cluster.node_mut(id).wait_for_exit().success());
    }
    let _ = tool(&["force-new-cluster", "--yes", "--plan", &plan], dirs[0]).with_code(0);
    cluster.start_node(kept[0]);

    // Recovery waits for 30 s before it gives up on the replicas of a dead node.
    let members =
        || Some(cluster.node(kept[0]).metrics()?["membership_config"]["membership"]["nodes"].as_object()?.len());
    let are_removed = (0..4).any(|_| poll_until_timeout(|| members().filter(|count| *count == kept.len())).is_some());
    assert!(are_removed, "the lost nodes are still members");
    put_all(&cluster, kept[0], "new");
    for (before, after) in before.iter().zip(read_all(&cluster, kept[0])) {
        assert_eq!(after[..before.len()], before[..]);
        assert!(after[before.len()].0 > 1 << 40, "offsets that the old cluster may have assigned are not used again");
    }
    for id in lost {
        cluster.node_mut(id).wipe();
        cluster.start_node(id);
    }
    cluster.wait_healthy();
}

/// Repeats a request on each running node until one responds with the error code 0.
fn call_any<R: Request>(cluster: &Cluster, request: &R, version: i16, code: fn(&R::Response) -> i16) -> R::Response {
    let attempt = |id| call(&mut connect(&cluster.node(id).client_address()).ok()?, request, version).ok();
    eventually("the coordinator responds", || {
        cluster.running().into_iter().filter_map(attempt).find(|response| code(response) == 0)
    })
}

#[test]
fn transactions_and_their_groups_work_again_once_the_loss_is_accepted() {
    const REMEDY: &str = "walrus-cli cluster accept-transaction-loss";
    let mut cluster = Cluster::start_open(3, &[FAILOVER]);
    cluster.register("t", &[]);
    let id = || StrBytes::from_static_str("x");
    for key_type in [0, 1] {
        let find = FindCoordinatorRequest::default().with_key(id()).with_key_type(key_type);
        call_any(&cluster, &find, 2, |it| it.error_code);
    }
    let init =
        InitProducerIdRequest::default().with_transactional_id(Some(id().into())).with_transaction_timeout_ms(600_000);
    let given = call_any(&cluster, &init, 4, |it| it.error_code);
    let add = AddOffsetsToTxnRequest::default()
        .with_transactional_id(id().into())
        .with_producer_id(given.producer_id)
        .with_producer_epoch(given.producer_epoch)
        .with_group_id(id().into());
    call_any(&cluster, &add, 3, |it| it.error_code);
    let partitions = vec![TxnOffsetCommitRequestPartition::default().with_committed_offset(5)];
    let commit = TxnOffsetCommitRequest::default()
        .with_transactional_id(id().into())
        .with_producer_id(given.producer_id)
        .with_producer_epoch(given.producer_epoch)
        .with_group_id(id().into())
        .with_topics(vec![TxnOffsetCommitRequestTopic::default().with_name(name("t")).with_partitions(partitions)]);
    call_any(&cluster, &commit, 3, |it| it.topics[0].partitions[0].error_code);
    let dir = cluster.node(2).data_dir();
    eventually("the survivor has the records of both coordinators", || files_with_records(&dir) >= 2);
    wait_for_metadata(&cluster);
    kill_all(&mut cluster);

    let report = tool(&["force-new-cluster", "--yes"], &dir).with_code(0).stdout;
    cluster.node_mut(2).start(&[]);
    cluster.node(2).wait_ready();
    let topic = OffsetFetchRequestTopic::default().with_name(name("t")).with_partition_indexes(vec![0]);
    let fetch = OffsetFetchRequest::default().with_group_id(id().into()).with_topics(Some(vec![topic]));
    let fetch = fetch.with_require_stable(true);
    let committed = || {
        let partition = &call_any(&cluster, &fetch, 7, |it| it.error_code).topics[0].partitions[0];
        (partition.error_code, partition.committed_offset)
    };
    let readiness = || cluster.node(2).admin_get("/readyz").expect("the node responds").1;
    assert_eq!(committed(), (88, -1), "UNSTABLE_OFFSET_COMMIT");
    assert!(report.contains(REMEDY), "{report}");
    eventually("the health check names the remedy", || readiness().contains(REMEDY));
    #[cfg(feature = "cli")]
    {
        let mut status = std::process::Command::new(env!("CARGO_BIN_EXE_walrus-cli"));
        let status = status.args(["--addr", &cluster.node(2).client_address(), "cluster", "status"]).output();
        let status = status.expect("walrus-cli runs");
        assert!(status.status.code() == Some(5) && String::from_utf8_lossy(&status.stdout).contains(REMEDY));
    }

    eventually("the loss is accepted", || cluster.client(2).accept_transaction_loss().is_ok());
    assert_eq!(committed(), (0, -1));
    assert_eq!(readiness(), "ready\n");
    call_any(&cluster, &init, 4, |it| it.error_code);
}

#[test]
fn records_that_the_survivor_lacks_are_reported_and_a_running_member_prevents_the_change() {
    let mut cluster = cluster_with_records();
    let mut expected = records(&cluster, 2);
    let dir = cluster.node(2).data_dir();
    cluster.node_mut(2).kill();
    let security = cluster.node(2).security_dir.as_ref().map(|dir| format!("--security-dir={}", dir.display()));
    let command: Vec<&str> = ["force-new-cluster", "--yes"].into_iter().chain(security.as_deref()).collect();
    assert!(tool(&command, &dir).with_code(1).stderr.contains("of this cluster is running"));
    kill_all(&mut cluster);

    let segments = tool(&["dump", "--json"], &dir).with_code(0).json_lines();
    let second = segments.iter().find(|segment| segment["base_offset"] == 10).expect("a segment");
    fs::remove_file(second["file"].as_str().expect("a path")).expect("the file exists");
    expected.drain(10..20);
    let report = tool(&["force-new-cluster", "--yes", "--json"], &dir).with_code(0).json_lines().remove(0);
    assert_eq!(report["partitions"][0]["lost"], serde_json::json!([{ "from": 10, "next": 20 }]), "{report}");
    assert_eq!(report["removed_nodes"], serde_json::json!([1, 3]));
    cluster.node_mut(2).start(&[]);
    cluster.node(2).wait_ready();
    assert_eq!(records(&cluster, 2), expected);
    assert_eq!(cluster.state(2, "t")["possible_loss"][0]["from"], 10);
}

#[test]
fn a_crash_at_any_step_leaves_either_the_old_cluster_or_the_new_one() {
    const FILES: [&str; 3] = ["snapshot", "log", "cluster.json"];
    let mut cluster = cluster_with_records();
    let expected = records(&cluster, 2);
    kill_all(&mut cluster);
    let dir = cluster.node(2).data_dir();
    let metadata = dir.join("metadata");
    let read = || FILES.map(|name| fs::read(metadata.join(name)).expect("the file exists"));
    let old = read();
    // The remains of a crash before the commit point.
    fs::create_dir(metadata.join("next.tmp")).expect("is created");
    fs::write(metadata.join("next.tmp/log"), "torn").expect("is written");
    let report = tool(&["force-new-cluster", "--yes", "--json"], &dir).with_code(0).json_lines().remove(0);
    let new = read();

    // After the commit point, any subset of the files may have been moved. The node starts from the last one.
    for moved in (0..8).rev() {
        fs::create_dir_all(metadata.join("next")).expect("is created");
        for (index, name) in FILES.iter().enumerate() {
            let (staged, is_moved) = (metadata.join("next").join(name), moved >> index & 1 == 1);
            fs::write(metadata.join(name), if is_moved { &new[index] } else { &old[index] }).expect("is written");
            fs::write(&staged, &new[index]).expect("is written");
            if is_moved {
                fs::remove_file(staged).expect("the file exists");
            }
        }
        let verified = tool(&["verify", "--json"], &dir).with_code(0).json_lines().remove(0);
        assert_eq!(verified["cluster_id"], report["new_cluster_id"]);
    }
    cluster.node_mut(2).start(&[]);
    cluster.node(2).wait_ready();
    assert_eq!(records(&cluster, 2), expected);
    assert!(!metadata.join("next").exists());
}

#[test]
fn a_segment_that_is_newer_than_the_metadata_is_kept_aside_and_its_number_is_not_used_again() {
    let mut cluster = cluster_with_records();
    let mut expected = records(&cluster, 2);
    let dir = cluster.node(2).data_dir();
    // The Raft log is as old as this copy, as if the survivor had received records but no further entries.
    cluster.node(2).pause();
    let metadata = contents(&dir.join("metadata"));
    cluster.node(2).resume();
    cluster.wait_healthy();
    eventually("the survivor has later segments", || {
        put(&cluster, 1, "later");
        files_with_records(&dir) > 4
    });
    kill_all(&mut cluster);
    metadata.iter().for_each(|(path, bytes)| fs::write(path, bytes).expect("is written"));

    let report = tool(&["force-new-cluster", "--yes", "--json"], &dir).with_code(0).json_lines().remove(0);
    cluster.node_mut(2).start(&[]);
    cluster.node(2).wait_ready();
    put(&cluster, 2, "new");
    let mut found = records(&cluster, 2);
    assert_eq!(found.pop().expect("a record").1, "new");
    expected.extend((RECORDS..found.len() as u64).map(|offset| (offset, "later".to_owned())));
    assert!(found == expected && found.len() <= 30, "{found:?}");
    cluster.node_mut(2).stop();
    let orphan = report["orphans"][0].as_str().expect("a path");
    assert!(tool(&["dump", "--records"], orphan.as_ref()).with_code(0).stdout.contains(r#"value="later""#));
}
