//! What a recovery does with the answers that it has.

use walrus_common::types::Durability;
use walrus_store::{Certainty, FencedReplica};

use super::*;

/// A set of two, both of which must hold every record; only the first has answered.
fn one_of_two(length: u64) -> State {
    let replica = |node_id: u64| Replica { node_id, disk_id: format!("disk {node_id}") };
    let spec = SegmentSpec {
        uid: SegmentUid { partition_id: 6, number: 6 },
        epoch: 9,
        durability: Durability::PageCache,
        segment_entries: 10,
        segment_bytes: 1000,
    };
    let recovery = Recovery { spec, replicas: vec![replica(1), replica(3)], write_quorum: 2 };
    let recoveries = Recoveries::default();
    let (_, mut state) = State::begin(&recoveries, recovery.clone()).unwrap();
    assert!(State::begin(&recoveries, recovery).is_none(), "one decides on an end");
    state.answers[0] = Some(Answer::Holds(FencedReplica { length, bytes: 0, certainty: Certainty::Exact }));
    state
}

#[test]
fn an_empty_segment_is_closed_as_soon_as_its_end_is_known() {
    let state = one_of_two(0);
    let end = end(&state.answers, 2).expect("one of two is enough to know the end");
    let closing = close_at_once(&state, end).expect("nothing is to be copied");
    assert_eq!((closing.count, closing.possible_loss), (0, false));
}

#[test]
fn a_segment_with_records_waits_until_a_write_quorum_holds_them() {
    let mut state = one_of_two(5);
    let end = end(&state.answers, 2).expect("one of two is enough to know the end");
    assert!(close_at_once(&state, end).is_none());
    state.tried[0] = true;
    assert!(!state.has_heard_enough(), "the other one may have them, too");
    state.tried[1] = true;
    assert!(state.has_heard_enough(), "it does not answer");
}

#[tokio::test]
async fn a_copy_that_answers_a_moment_later_is_waited_for_but_not_for_long() {
    let (mut state, mut tasks) = (one_of_two(5), JoinSet::new());
    state.tried[0] = true;
    let end = End { count: 5, possible_loss: false };
    assert!(state.waits_for_others(end, &mut tasks));
    assert!(matches!(tasks.join_next().await, Some(Ok(Found::Waited))));
    assert!(!state.waits_for_others(end, &mut tasks));
    let mut state = one_of_two(5);
    state.tried.fill(true);
    assert!(!state.waits_for_others(end, &mut tasks), "nobody is left");
}

/// All machines lost their power, and one of them for ever.
#[test]
fn a_node_that_will_not_come_back_is_not_waited_for() {
    let mut state = one_of_two(5);
    let uid = state.recovery.spec.uid;
    state.answers[0] = Some(Answer::Holds(FencedReplica { length: 5, bytes: 0, certainty: Certainty::AtLeast }));
    assert_eq!(end(&state.answers, 2), None, "the other one may have more");
    let mut states = HashMap::from([(uid, state)]);
    give_up(&mut states, &[3]);
    assert_eq!(end(&states[&uid].answers, 2), None, "it has not been asked yet");
    states.get_mut(&uid).expect("is there").tried.fill(true);
    give_up(&mut states, &[2]);
    assert_eq!(end(&states[&uid].answers, 2), None, "it is not meant");
    give_up(&mut states, &[3]);
    assert_eq!(end(&states[&uid].answers, 2), Some(End { count: 5, possible_loss: true }));
}

/// The only copy that is left may be damaged, and the other disk was replaced.
#[cfg(not(feature = "sim"))]
#[test]
fn what_cannot_be_copied_does_not_keep_new_records_waiting_for_ever() {
    let mut state = one_of_two(5);
    state.tried.fill(true);
    state.failing_since = Some(Instant::now());
    assert!(state.has_heard_enough() && !state.is_in_vain(), "it is tried again");
    state.failing_since = Instant::now().checked_sub(LOST_AFTER);
    assert!(!state.is_in_vain(), "the other one may still come back");
    state.answers[1] = Some(Answer::Unknown);
    assert!(state.is_in_vain());
}

/// Its disk is full, and has records that may soon be nowhere else.
#[test]
fn a_copy_that_cannot_be_completed_is_kept() {
    let mut state = one_of_two(5);
    state.answers[1] = Some(Answer::Holds(FencedReplica { length: 3, bytes: 0, certainty: Certainty::Exact }));
    let end = end(&state.answers, 2).expect("both have answered");
    let closing = close_in_vain(&state, end);
    assert_eq!((closing.count, closing.holders), (5, Some(state.recovery.replicas)));
}

/// Three of five records arrived before the recoverer was started anew.
#[cfg(not(feature = "sim"))]
#[test]
fn a_copy_that_was_broken_off_is_gone_on_with() {
    use walrus_common::types::TopicSettings;

    use crate::node::test_nodes::{Running, eventually};

    let dirs = [tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory")];
    let nodes = Running::start_cluster(&[dirs[0].path(), dirs[1].path()]);
    let mut client = nodes[0].client();
    client.register("t", TopicSettings { replicas: Some(1), ..TopicSettings::default() }).expect("is registered");
    // Too large to be sent together.
    (0..5).for_each(|_| client.put("t", &vec![b'x'; 700 << 10]).expect("is stored"));
    let topic = |node: &Running| eventually("it knows the topic", || node.log().partitions.get("t"));
    let leader = eventually("a node leads", || nodes.iter().position(|node| topic(node).is_led_here()));
    let segment = topic(&nodes[leader]).chain().last().segment.clone().expect("is led here");
    let spec = SegmentSpec { epoch: segment.spec().epoch + 1, ..*segment.spec() };
    let recovery = Recovery { spec, replicas: Vec::new(), write_quorum: 1 };
    let (source, target) = (leader as u64 + 1, 2 - leader as u64);
    let copy = |count| {
        let copied = write_back::copy_to(nodes[leader].log(), &recovery, source, target, 0, count);
        nodes[leader].runtime.block_on(copied).expect("is copied")
    };
    copy(3);
    assert_eq!(copy(5).node_id, target);
}
