//! Tests of `walrus_lifecycle::removal`.

use std::path::PathBuf;
use std::time::Duration;

use tempfile::TempDir;
use walrus_common::types::{NodeId, SegmentUid, TopicSettings};
use walrus_metadata::state::{Command, Outcome, Phase, Replica, SegmentInfo};
use walrus_partitions::Log;

use crate::nodes::{RECORDS, Running, eventually};

/// Returns the first segment of the only partition, once it is sealed.
fn first_sealed(log: &Log) -> Option<(SegmentUid, SegmentInfo)> {
    log.context().metadata.view(|state| {
        let partition = state.partitions.values().next()?;
        let segment =
            partition.segments.iter().next().filter(|segment| matches!(segment.phase, Phase::Sealed { .. }))?;
        Some((SegmentUid { partition_id: partition.id, number: segment.number }, segment.clone()))
    })
}

fn path(dir: &TempDir, uid: SegmentUid) -> PathBuf {
    dir.path().join("segments").join(format!("{:016x}-{:010}.seg", uid.partition_id, uid.number))
}

/// Changes a segment's replica set, and waits until the node has applied the change.
fn set_replicas(at: &Running, uid: SegmentUid, from: &[Replica], to: &[Replica]) {
    at.runtime.block_on(async {
        let command = Command::SetReplicas {
            incarnation_id: at.context().metadata.incarnation_id(),
            uid,
            from: from.to_vec(),
            to: to.to_vec(),
        };
        let outcome = at.context().metadata.propose(command).await.expect("is applied");
        assert_eq!(outcome, Outcome::Applied(vec![true]));
        at.log().wait_reconciled().await;
    });
}

/// The last Raft entry before a restart adds this node's replica, and the node restarts without having applied it. The
/// replica must survive until the node has caught up with a quorum.
#[test]
fn a_replica_listed_only_by_the_last_raft_entry_survives_a_restart() {
    let dirs = [tempfile::tempdir().expect("temp dir"), tempfile::tempdir().expect("temp dir")];
    let mut nodes = Running::start_cluster(&[dirs[0].path(), dirs[1].path()]);
    let mut client = nodes[0].client();
    client.register("t", TopicSettings { replicas: Some(1), ..TopicSettings::default() }).expect("is registered");
    for _ in 0..RECORDS {
        client.put("t", b"a record").expect("is taken");
    }
    drop(client);
    let (uid, segment) = eventually("the first segment is sealed", || first_sealed(nodes[0].log()));
    let holder_id = segment.replicas[0].node_id.0;
    let dir = &dirs[holder_id as usize - 1];
    let holder = nodes.remove(holder_id as usize - 1);

    // Pretend that the replica was on another node until this node adopted it.
    let (file, aside) = (path(dir, uid), dir.path().join("aside"));
    std::fs::copy(&file, &aside).expect("is copied");
    let elsewhere = [Replica { node_id: NodeId(3), disk_id: "another".into() }];
    set_replicas(&holder, uid, &segment.replicas, &elsewhere);
    assert!(!file.exists(), "an unlisted replica is removed");
    std::fs::rename(&aside, &file).expect("is there again");
    set_replicas(&holder, uid, &elsewhere, &segment.replicas);
    drop((holder, nodes));

    let holder = Running::start(holder_id, dir.path(), &[]);
    let names_it = |log: &Log| first_sealed(log).is_some_and(|(_, info)| info.replicas == segment.replicas);
    assert!(!names_it(holder.log()), "the test requires a restart with stale metadata");
    assert!(file.exists(), "the replica was removed");
    let other_id = 3 - holder_id;
    let _other = Running::start(other_id, dirs[other_id as usize - 1].path(), &[&holder]);
    eventually("the last entry is known", || names_it(holder.log()).then_some(()));
    let read = holder.client().fetch("t", 0, 100, 1 << 20, Duration::ZERO).expect("is read").records.len();
    assert_eq!(read as u64, RECORDS);
}
