use std::collections::BTreeSet;

use walrus_common::types::{Durability, PartitionId};
use walrus_store::{Certainty, FencedReplica};

use super::*;

/// Returns a recovery with two replicas and a write quorum of two. Only the first replica has responded.
fn one_of_two(length: u64) -> State {
    let replica = |node_id: u64| Replica { node_id: NodeId(node_id), disk_id: format!("disk {node_id}") };
    let spec = SegmentSpec {
        uid: SegmentUid { partition_id: PartitionId(6), number: 6 },
        epoch: Epoch(9),
        durability: Durability::PageCache,
        segment_entries: 10,
        segment_bytes: 1000,
    };
    let recovery = Recovery { spec, replicas: vec![replica(1), replica(3)], write_quorum: 2 };
    let recoveries = Recoveries::default();
    let (_, mut state) = State::begin(&recoveries, recovery.clone()).unwrap();
    assert!(State::begin(&recoveries, recovery).is_none(), "only one recovery runs per epoch");
    state.answers[0] =
        Some(FenceResult::Holds(FencedReplica { length, bytes: 0, certainty: Certainty::Exact, index_limit: None }));
    state
}

#[test]
fn an_empty_segment_is_closed_as_soon_as_its_end_is_known() {
    let state = one_of_two(0);
    let end = end(&state.answers, 2).expect("one of two is enough to know the end");
    let closing = close_at_once(&state, end).expect("no write-back is needed");
    assert_eq!((closing.count, closing.possible_loss), (0, false));
}

#[test]
fn a_segment_with_records_waits_until_a_write_quorum_holds_them() {
    let mut state = one_of_two(5);
    let end = end(&state.answers, 2).expect("one of two is enough to know the end");
    assert!(close_at_once(&state, end).is_none());
    state.tried[0] = true;
    assert!(!state.has_heard_enough(), "the other replica may be complete");
    state.tried[1] = true;
    assert!(state.has_heard_enough(), "the other replica is unreachable");
}

#[tokio::test]
async fn recovery_waits_briefly_for_a_slow_replica() {
    let (mut state, mut tasks) = (one_of_two(5), JoinSet::new());
    state.tried[0] = true;
    let end = End { count: 5, possible_loss: false, index_limit: None };
    assert!(state.waits_for_others(end, &mut tasks));
    assert!(matches!(tasks.join_next().await, Some(Ok(TaskResult::Waited))));
    assert!(!state.waits_for_others(end, &mut tasks));
    let mut state = one_of_two(5);
    state.tried.fill(true);
    assert!(!state.waits_for_others(end, &mut tasks), "all replicas have been tried");
}

/// Returns a recovery with the replicas 1 to 3, and the lengths that they have reported.
fn three(lengths: [Option<u64>; 3], certainty: Certainty) -> State {
    let mut recovery = one_of_two(0).recovery;
    recovery.replicas.insert(1, Replica { node_id: NodeId(2), disk_id: "disk 2".to_owned() });
    let (_, mut state) = State::begin(&Recoveries::default(), recovery).unwrap();
    let answer = |length| FenceResult::Holds(FencedReplica { length, bytes: 0, certainty, index_limit: None });
    state.answers = lengths.map(|length| length.map(answer)).into();
    state.tried = lengths.map(|length| length.is_some()).into();
    state
}

#[test]
fn the_tail_of_an_unreachable_replica_is_dropped_only_if_the_others_prove_the_end() {
    let decided = |mut state: State| {
        let may_decide = state.avoid_bad_sources(&BTreeSet::from([NodeId(1)]));
        may_decide.then(|| end(&state.answers, 2).expect("is known").count)
    };
    assert_eq!(decided(three([Some(7), Some(5), Some(4)], Certainty::Exact)), Some(5));
    assert_eq!(decided(three([Some(7), Some(7), Some(4)], Certainty::Exact)), Some(7));
    assert_eq!(decided(three([Some(7), Some(5), Some(4)], Certainty::AtLeast)), Some(7), "they may have lost it");
    let mut waiting = three([Some(7), Some(5), None], Certainty::Exact);
    assert!(!waiting.avoid_bad_sources(&BTreeSet::from([NodeId(1)])), "the third response may prove it");
    assert!(waiting.avoid_bad_sources(&BTreeSet::new()));
    waiting.tried.fill(true);
    assert_eq!(decided(waiting), Some(7), "the third replica may have acknowledged it");
}

#[test]
fn a_replica_from_which_a_write_back_has_failed_is_avoided() {
    let mut state = three([Some(7), Some(5), Some(4)], Certainty::Exact);
    assert!(state.avoid_bad_sources(&BTreeSet::new()) && state.answers[0].is_some());
    state.record_failed_sources();
    assert!(state.avoid_bad_sources(&BTreeSet::new()));
    assert_eq!((state.answers[0], state.asked[0]), (None, true));
    assert_eq!(end(&state.answers, 2).map(|end| end.count), Some(5));
}

#[test]
fn a_failed_source_stays_if_the_write_quorum_needs_it() {
    let mut state = one_of_two(5);
    state.answers[1] = one_of_two(3).answers[0];
    state.tried.fill(true);
    state.record_failed_sources();
    assert!(state.avoid_bad_sources(&BTreeSet::new()) && state.answers[0].is_some());
}

/// All nodes lost power, and one never returns.
#[test]
fn recovery_does_not_wait_for_a_node_declared_dead() {
    let mut state = one_of_two(5);
    let uid = state.recovery.spec.uid;
    state.answers[0] = Some(FenceResult::Holds(FencedReplica {
        length: 5,
        bytes: 0,
        certainty: Certainty::AtLeast,
        index_limit: None,
    }));
    assert_eq!(end(&state.answers, 2), None, "the other one may have more");
    let mut states = HashMap::from([(uid, state)]);
    skip_dead_nodes(&mut states, &[NodeId(3)]);
    assert_eq!(end(&states[&uid].answers, 2), None, "it has not been asked yet");
    states.get_mut(&uid).expect("is there").tried.fill(true);
    skip_dead_nodes(&mut states, &[NodeId(2)]);
    assert_eq!(end(&states[&uid].answers, 2), None, "a different node was declared dead");
    skip_dead_nodes(&mut states, &[NodeId(3)]);
    assert_eq!(end(&states[&uid].answers, 2), Some(End { count: 5, possible_loss: true, index_limit: None }));
}

/// The only remaining replica is corrupt, and the other disk was replaced.
#[cfg(not(feature = "sim"))]
#[test]
fn a_failing_write_back_does_not_block_the_partition_forever() {
    let mut state = one_of_two(5);
    state.tried.fill(true);
    state.failing_since = Some(Instant::now());
    assert!(state.has_heard_enough() && !state.is_unrepairable(), "the write-back is retried");
    state.failing_since = Instant::now().checked_sub(LOST_AFTER);
    assert!(!state.is_unrepairable(), "the other one may still come back");
    state.answers[1] = Some(FenceResult::Unknown);
    assert!(state.is_unrepairable());
}

/// The replica's disk is full, but it may soon hold the only surviving records.
#[test]
fn a_replica_that_cannot_be_completed_is_kept() {
    let mut state = one_of_two(5);
    state.answers[1] =
        Some(FenceResult::Holds(FencedReplica { length: 3, bytes: 0, certainty: Certainty::Exact, index_limit: None }));
    let end = end(&state.answers, 2).expect("both have answered");
    let closing = close_without_quorum(&state, end);
    assert_eq!((closing.count, closing.holders), (5, Some(state.recovery.replicas)));
}
