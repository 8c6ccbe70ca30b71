use walrus_common::causes::RecoveryCause;
use walrus_common::collections::CollectOrdered;
use walrus_common::types::{Epoch, PartitionId, SegmentUid};

use super::*;
use crate::state::{Closing, Placement, fixtures};

/// Fills in a command that is alone in its entry.
fn fill_in(
    command: &mut Command,
    state: &State,
    live: &LiveNodes,
    full: &BTreeSet<NodeId>,
    turn: u64,
) -> Result<(), PlacementError> {
    let leases = Leases { live: live.clone(), full: full.clone(), ..Leases::default() };
    super::fill_in(command, state, &leases, turn, &mut None)
}

fn state(nodes: u64) -> State {
    fixtures::cluster_in_racks(&vec![""; nodes as usize])
}

fn live(nodes: &[u64]) -> LiveNodes {
    nodes.iter().map(|node_id| (NodeId(*node_id), 10 * node_id)).collect()
}

fn create(replicas: u32) -> Command {
    fixtures::create_topic("t", replicas)
}

fn created(nodes: u64, alive: &[u64], replicas: u32, turn: u64) -> Result<Placement, PlacementError> {
    created_with_full_disks(nodes, alive, &[], replicas, turn)
}

fn created_with_full_disks(
    nodes: u64,
    alive: &[u64],
    full: &[u64],
    replicas: u32,
    turn: u64,
) -> Result<Placement, PlacementError> {
    let mut command = create(replicas);
    fill_in(&mut command, &state(nodes), &live(alive), &full.iter().copied().map(NodeId).collect(), turn)?;
    let Command::CreateTopic { placement, .. } = command else { panic!("the command kind is unchanged") };
    Ok(placement)
}

#[test]
fn full_nodes_get_no_replicas_while_enough_others_have_space() {
    for turn in 0..3 {
        let placement = created_with_full_disks(3, &[1, 2, 3], &[2], 3, turn).expect("is placed");
        assert_eq!((placement.replicas.len(), placement.write_quorum), (2, 2));
        assert!(!nodes_of(&placement).contains(&2));
    }
}

#[test]
fn a_full_node_leads_if_too_few_nodes_have_space() {
    for turn in 0..3 {
        let placement = created_with_full_disks(3, &[1, 2, 3], &[2, 3], 3, turn).expect("is placed");
        assert_eq!(placement.replicas.len(), 3);
        assert!([NodeId(2), NodeId(3)].contains(&placement.leader), "node 1 would wait for a quorum that never forms");
    }
    let alone = created_with_full_disks(1, &[1], &[1], 3, 0).expect("is placed");
    assert_eq!(alone.leader, NodeId(1));
}

fn nodes_of(placement: &Placement) -> Vec<u64> {
    placement.replicas.iter().map(|replica| replica.node_id.0).collect()
}

#[test]
fn the_replication_factor_is_capped_at_the_cluster_size() {
    let one = created(1, &[1], 3, 0).expect("is placed");
    assert_eq!((nodes_of(&one), one.write_quorum, one.leader_incarnation), (vec![1], 1, 10));
    let three = created(5, &[1, 2, 3, 4, 5], 3, 3).expect("is placed");
    assert_eq!((three.leader, nodes_of(&three), three.write_quorum), (NodeId(4), vec![4, 5, 1], 2));
}

#[test]
fn the_quorum_counts_registered_nodes_not_live_ones() {
    let two = created(3, &[1, 3], 3, 1).expect("is placed");
    assert_eq!((two.leader, nodes_of(&two), two.write_quorum), (NodeId(3), vec![3, 1], 2));
    assert_eq!(created(3, &[2], 3, 0), Err(PlacementError::TooFewNodes { needed: 2, live: 1 }));
    assert_eq!(created(3, &[], 3, 0), Err(PlacementError::TooFewNodes { needed: 2, live: 0 }));
}

#[test]
fn a_leaving_node_gets_no_segments_and_is_not_counted() {
    let mut state = state(3);
    state.apply(&Command::LeaveNode { node_id: NodeId(2), generation: 0, lost: false });
    for turn in 0..3 {
        let mut command = create(3);
        fill_in(&mut command, &state, &live(&[1, 2, 3]), &BTreeSet::new(), turn).expect("is placed");
        let Command::CreateTopic { placement, .. } = command else { panic!("the command kind is unchanged") };
        assert_eq!((placement.replicas.len(), placement.write_quorum), (2, 2));
        assert!(!nodes_of(&placement).contains(&2));
    }
}

#[test]
fn a_leaving_node_is_used_while_too_few_others_are_live() {
    let mut state = state(3);
    state.apply(&Command::LeaveNode { node_id: NodeId(2), generation: 0, lost: false });
    let mut command = create(3);
    fill_in(&mut command, &state, &live(&[1, 2]), &BTreeSet::new(), 0).expect("is placed");
    let Command::CreateTopic { placement, .. } = command else { panic!("the command kind is unchanged") };
    assert_eq!((nodes_of(&placement).len(), placement.write_quorum), (2, 2));
}

fn with_topic(leader_turn: u64) -> (State, SegmentAt) {
    let mut state = state(3);
    let mut command = create(3);
    fill_in(&mut command, &state, &live(&[1, 2, 3]), &BTreeSet::new(), leader_turn).expect("is placed");
    state.apply(&command);
    (state, first_of(PartitionId(4)))
}

/// Otherwise the partition would be unavailable forever, and the dead nodes could never be removed.
#[test]
fn any_node_recovers_a_segment_whose_replicas_are_all_dead() {
    let (mut state, at) = with_topic(0);
    state.declared_dead.extend([NodeId(1), NodeId(2)]);
    assert_eq!(recoverer(&state, &live(&[4]), at), None, "node 3 may come back");
    state.declared_dead.insert(NodeId(3));
    assert_eq!(recoverer(&state, &live(&[4]), at), Some(Incarnation { node_id: NodeId(4), incarnation_id: 40 }));
}

fn closing(segment: SegmentAt) -> Closing {
    Closing::new(segment, 1, 1)
}

fn first_of(partition_id: PartitionId) -> SegmentAt {
    SegmentAt { uid: SegmentUid { partition_id, number: 1 }, epoch: Epoch(1) }
}

/// Returns the next leaders for closings that share one command.
fn next_leaders(state: &State, closings: Vec<Closing>, alive: &[u64], led: &mut Option<LeaderCounts>) -> Vec<u64> {
    let mut command = Command::SealAndOpen { closings, at_ms: 0 };
    super::fill_in(&mut command, state, &Leases { live: live(alive), ..Leases::default() }, 0, led).expect("is placed");
    let Command::SealAndOpen { closings, .. } = command else { panic!("the command kind is unchanged") };
    closings.iter().map(|closing| closing.next.leader.0).collect()
}

#[test]
fn the_next_leader_is_the_next_live_node() {
    let next = |turn, alive: &[u64]| {
        let (state, segment) = with_topic(turn);
        next_leaders(&state, vec![closing(segment)], alive, &mut None)[0]
    };
    assert_eq!([next(0, &[1, 2, 3]), next(1, &[1, 2, 3]), next(2, &[1, 2, 3])], [2, 3, 1]);
    assert_eq!([next(0, &[1, 3]), next(2, &[2, 3])], [3, 2]);
}

#[test]
fn partitions_are_assigned_round_robin_and_keep_their_leaders() {
    let mut state = state(3);
    let mut create = create(3);
    if let Command::CreateTopic { config, .. } = &mut create {
        (config.partitions, config.rotation) = (7, Rotation::Load);
    }
    fill_in(&mut create, &state, &live(&[1, 2, 3]), &BTreeSet::new(), 1).expect("is placed");
    state.apply(&create);
    let led = |state: &State| state.partitions.values().map(|partition| partition.last().leader.0).collect::<Vec<_>>();
    assert_eq!(led(&state), [2, 3, 1, 2, 3, 1, 2]);
    let next = |state: &State, partition_id: PartitionId, alive: &[u64], hands_over: bool| {
        next_leaders(state, vec![Closing { hands_over, ..closing(first_of(partition_id)) }], alive, &mut None)[0]
    };
    assert_eq!(next(&state, PartitionId(4), &[1, 2, 3], false), 2, "three partitions against two");
    assert_eq!(next(&state, PartitionId(4), &[1, 2, 3], true), 3, "the leader is shutting down");
    assert_eq!(next(&state, PartitionId(4), &[1, 3], false), 3, "the leader is down");
    let requested = |leader, alive: &[u64], hands_over| {
        let next = Placement { leader: NodeId(leader), ..Placement::default() };
        let closing = Closing { next, hands_over, ..closing(first_of(PartitionId(4))) };
        next_leaders(&state, vec![closing], alive, &mut None)[0]
    };
    assert_eq!(requested(1, &[1, 2, 3], false), 1);
    assert_eq!(requested(1, &[2, 3], false), 2, "the requested leader is down");
    assert_eq!(requested(2, &[1, 2, 3], true), 3, "the requested leader is shutting down");
}

/// Commands have a size limit.
#[test]
fn many_partitions_need_no_more_placements_than_there_are_leaders() {
    let mut state = state(3);
    let mut create = create(3);
    if let Command::CreateTopic { config, .. } = &mut create {
        config.partitions = 3000;
    }
    fill_in(&mut create, &state, &live(&[1, 2, 3]), &BTreeSet::new(), 0).expect("is placed");
    assert!(matches!(&create, Command::CreateTopic { others, .. } if others.len() == 2));
    state.apply(&create);
    assert_eq!(leader_counts(&state), [1, 2, 3].map(|node| (NodeId(node), 1000)).collect_ordered());
}

/// Otherwise a node that stops or fails would leave all its partitions to its successor in the ring.
#[test]
fn partitions_that_move_together_are_spread_over_nodes() {
    let mut state = state(3);
    for name in ["a", "b", "c", "d"] {
        let mut create = create(3);
        if let Command::CreateTopic { name: is, .. } = &mut create {
            *is = name.into();
        }
        fill_in(&mut create, &state, &live(&[1, 2, 3]), &BTreeSet::new(), 0).expect("is placed");
        if let Command::CreateTopic { placement, .. } = &mut create {
            placement.leader = NodeId(1);
        }
        state.apply(&create);
    }
    let partitions = state.partitions.values();
    let closings =
        partitions.map(|partition| Closing { hands_over: true, ..closing(first_of(partition.id)) }).collect();
    assert_eq!(next_leaders(&state, closings, &[1, 2, 3], &mut None), [2, 3, 2, 3]);
}

/// Each segment is sealed by its own command, as when their recoveries finish together.
#[test]
fn segments_that_end_together_do_not_all_go_to_the_node_that_leads_the_fewest() {
    let mut state = state(4);
    let mut create = create(3);
    if let Command::CreateTopic { config, .. } = &mut create {
        (config.partitions, config.rotation) = (30, Rotation::Load);
    }
    fill_in(&mut create, &state, &live(&[1, 2]), &BTreeSet::new(), 0).expect("is placed");
    state.apply(&create);
    let (mut led, mut leaders) = (None, LeaderCounts::new());
    for partition in state.partitions.values() {
        let next = next_leaders(&state, vec![closing(first_of(partition.id))], &[3, 4], &mut led);
        *leaders.entry(NodeId(next[0])).or_default() += 1;
    }
    assert_eq!(leaders, [(NodeId(3), 15), (NodeId(4), 15)].collect_ordered());
}

/// Without a placement, the partition's next segment would never have a leader.
#[test]
fn a_partition_that_the_leader_has_not_applied_yet_is_not_placed() {
    let (mut known, segment) = with_topic(0);
    let begin_seal =
        || Command::BeginSeal { segments: vec![segment], recoverers: Vec::new(), cause: RecoveryCause::Unknown };
    let filled = |state: &State| fill_in(&mut begin_seal(), state, &live(&[1, 2, 3]), &BTreeSet::new(), 0);
    assert_eq!(filled(&state(3)), Err(PlacementError::UnknownPartition));
    assert_eq!(filled(&known), Ok(()));
    known.apply(&Command::DeleteTopic { name: "t".into(), id: segment.uid.partition_id });
    assert_eq!(filled(&known), Ok(()), "the partition is deleted, so the command will be stale");
}

#[test]
fn the_recoverer_is_a_live_replica_and_preferably_a_follower() {
    let (state, at) = with_topic(0);
    assert_eq!(recoverer(&state, &live(&[2, 3]), at).map(|run| run.node_id), Some(NodeId(2)));
    assert_eq!(recoverer(&state, &live(&[1, 3]), at), Some(Incarnation { node_id: NodeId(3), incarnation_id: 30 }));
    assert_eq!(recoverer(&state, &live(&[1]), at), Some(Incarnation { node_id: NodeId(1), incarnation_id: 10 }));
    assert_eq!(recoverer(&state, &live(&[]), at), None);
}
