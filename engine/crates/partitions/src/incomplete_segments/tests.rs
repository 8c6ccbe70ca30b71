//! Tests of which partitions count as lagging, based on metadata alone.

use walrus_metadata::state::{Command, NodeInfo, Placement, Segments, fixtures};

use super::*;

/// The incarnation id under which every node is registered.
pub(crate) const INCARNATION_ID: u64 = 7;

pub(crate) fn replica(node_id: u64) -> Replica {
    Replica { node_id: NodeId(node_id), disk_id: format!("disk {node_id}") }
}

/// Returns a cluster with one partition `t` of three replicas, which has a sealed and an open segment.
pub(crate) fn cluster(nodes: u64, sealed: &[u64], open: &[u64]) -> State {
    let mut state = State::default();
    for node_id in 1..=nodes {
        let (peer_address, client_address, listeners, levels) = Default::default();
        let disk_id = replica(node_id).disk_id;
        state.nodes.insert(
            NodeId(node_id),
            NodeInfo {
                generation: 0,
                disk_id,
                rack: None,
                incarnation_id: INCARNATION_ID,
                peer_address,
                client_address,
                listeners,
                levels,
            },
        );
    }
    let replicas = open.iter().copied().map(replica).collect();
    let placement =
        Placement { leader: NodeId(open[0]), leader_incarnation: INCARNATION_ID, replicas, write_quorum: 2 };
    let config = fixtures::topic_config(3);
    state.apply(&Command::CreateTopic { name: "t".into(), config, placement, others: Vec::new(), at_ms: 1 });
    let segments = segments(&mut state);
    segments.push(SegmentInfo { number: 2, ..segments[0].clone() });
    segments.edit(0, |first| first.phase = Phase::Sealed { count: 1, bytes: 1, at_ms: 1 });
    segments.edit(0, |first| first.replicas = sealed.iter().copied().map(replica).collect());
    state
}

fn segments(state: &mut State) -> &mut Segments {
    &mut state.partitions.get_mut(&state.topics["t"].id).expect("exists").segments
}

fn started(state: &State, node_id: u64) -> IncompleteSegments {
    let backlog = IncompleteSegments::default();
    backlog.initialize(state, &replica(node_id), INCARNATION_ID + 1);
    backlog
}

fn lags(backlog: &IncompleteSegments, state: &State, node_id: u64) -> bool {
    !backlog.lagging_partitions(state, &replica(node_id)).is_empty()
}

#[test]
fn a_restarted_node_lags_until_each_of_its_replicas_is_confirmed() {
    let state = cluster(3, &[1, 2, 3], &[1, 2, 3]);
    assert!(lags(&IncompleteSegments::default(), &state, 3), "before it has current metadata");
    let backlog = started(&state, 3);
    for number in [2, 1] {
        assert!(lags(&backlog, &state, 3));
        backlog.remove(SegmentUid { partition_id: state.named("t").id, number });
    }
    assert!(!lags(&backlog, &state, 3));
}

#[test]
fn a_new_disk_lags_until_any_node_has_restored_the_missing_replica() {
    let mut state = cluster(5, &[1, 2, 3], &[2, 3, 4]);
    let bystander = started(&state, 5);
    segments(&mut state).edit(0, |first| first.replicas[0].disk_id = "replaced".into());
    let replaced = started(&state, 1);
    assert!(lags(&replaced, &state, 1));
    assert!(!lags(&bystander, &state, 5), "one replacement must not make the whole cluster unready");
    segments(&mut state).edit(0, |first| first.replicas[0] = replica(5));
    assert!(!lags(&replaced, &state, 1));
    assert_eq!(replaced.prune(&state, &replica(1)), None);
}

#[test]
fn a_segment_in_recovery_keeps_a_new_disk_lagging() {
    let mut state = cluster(5, &[2, 3, 4], &[1, 2, 3]);
    segments(&mut state).edit(1, |last| {
        last.replicas[0].disk_id = "replaced".into();
        last.phase = Phase::Sealing { recoverer: NodeId(2), recoverer_incarnation: INCARNATION_ID };
    });
    assert!(lags(&started(&state, 1), &state, 1));
}

#[test]
fn a_running_node_lags_when_it_has_missed_a_segment() {
    let empty = || IncompleteSegments { backlog: Mutex::new(Some(BTreeMap::new())), ..IncompleteSegments::default() };
    assert!(lags(&empty(), &cluster(3, &[1, 2], &[1, 2, 3]), 3));
    let mut state = cluster(5, &[1, 2, 3], &[1, 2, 4]);
    segments(&mut state).edit(0, |first| first.incomplete = vec![NodeId(3)]);
    assert!(lags(&empty(), &state, 3));
    let mut state = cluster(4, &[1, 2, 4], &[1, 2, 3]);
    state.leaving.insert(NodeId(4));
    assert!(!lags(&empty(), &state, 3), "a planned decommission keeps the remaining nodes ready");
}
