use std::path::PathBuf;
use std::time::Duration;

use tempfile::TempDir;
use walrus_common::types::{SegmentUid, TopicSettings};
use walrus_metadata::state::{Command, Outcome, Phase, Replica, SegmentInfo};

use crate::log::Log;
use crate::node::test_nodes::{RECORDS, Running, eventually};

/// The first segment of the one topic, once it is sealed.
fn first_sealed(log: &Log) -> Option<(SegmentUid, SegmentInfo)> {
    log.metadata.view(|state| {
        let topic = state.topics.values().next()?;
        let segment = topic.segments.first().filter(|segment| matches!(segment.phase, Phase::Sealed { .. }))?;
        Some((SegmentUid { partition_id: topic.id, number: segment.number }, segment.clone()))
    })
}

fn path(dir: &TempDir, uid: SegmentUid) -> PathBuf {
    dir.path().join("segments").join(format!("{:016x}-{:010}.seg", uid.partition_id, uid.number))
}

/// Has the metadata name other copies, and returns once that is followed here.
fn name_copies(at: &Running, uid: SegmentUid, from: &[Replica], to: &[Replica]) {
    at.runtime.block_on(async {
        let command = Command::SetReplicas {
            incarnation_id: at.log().metadata.incarnation_id(),
            uid,
            from: from.to_vec(),
            to: to.to_vec(),
        };
        let outcome = at.log().metadata.propose(command).await.expect("is applied");
        assert_eq!(outcome, Outcome::Applied(vec![true]));
        at.log().in_step().await;
    });
}

/// The last entry before a stop names this node's copy, and the next run begins without that entry: the
/// copy stays until a quorum has said what came last.
#[test]
fn a_copy_that_only_the_last_entry_names_outlives_a_restart() {
    let dirs = [tempfile::tempdir().expect("temp dir"), tempfile::tempdir().expect("temp dir")];
    let mut nodes = Running::start_cluster(&[dirs[0].path(), dirs[1].path()]);
    let mut client = nodes[0].client();
    client.register("t", TopicSettings { replicas: Some(1), ..TopicSettings::default() }).expect("is registered");
    for _ in 0..RECORDS {
        client.put("t", b"a record").expect("is taken");
    }
    drop(client);
    let (uid, segment) = eventually("the first segment is sealed", || first_sealed(nodes[0].log()));
    let holder_id = segment.replicas[0].node_id;
    let dir = &dirs[holder_id as usize - 1];
    let holder = nodes.remove(holder_id as usize - 1);

    // As if it had been elsewhere until this node adopted it.
    let (file, aside) = (path(dir, uid), dir.path().join("aside"));
    std::fs::copy(&file, &aside).expect("is copied");
    let elsewhere = [Replica { node_id: 3, disk_id: "another".into() }];
    name_copies(&holder, uid, &segment.replicas, &elsewhere);
    assert!(!file.exists(), "what is not wanted here any more is removed");
    std::fs::rename(&aside, &file).expect("is there again");
    name_copies(&holder, uid, &elsewhere, &segment.replicas);
    drop((holder, nodes));

    let holder = Running::start(holder_id, dir.path(), &[]);
    let names_it = |log: &Log| first_sealed(log).is_some_and(|(_, info)| info.replicas == segment.replicas);
    assert!(!names_it(holder.log()), "the run begins with an older picture, or this test shows nothing");
    assert!(file.exists(), "the copy was removed");
    let other_id = 3 - holder_id;
    let _other = Running::start(other_id, dirs[other_id as usize - 1].path(), &[&holder]);
    eventually("the last entry is known", || names_it(holder.log()).then_some(()));
    let read = holder.client().fetch("t", 0, 100, 1 << 20, Duration::ZERO).expect("is read").records.len();
    assert_eq!(read as u64, RECORDS);
}
