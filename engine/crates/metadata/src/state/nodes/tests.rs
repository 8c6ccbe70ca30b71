use walrus_common::types::PartitionId;

use super::*;
use crate::state::tests::{create, register, run};
use crate::state::{Command, Outcome};

/// The node has started with the generation in the first reply, and would receive no entries under another.
#[test]
fn a_repeated_join_request_gets_the_same_generation() {
    let (state, _) = run(&[register(2, 0, "d"), register(2, 1, "e")]);
    let asks = |disk_id, incarnation_id| {
        let Command::RegisterNode { node_id, info } = register(2, u64::MAX, disk_id) else { unreachable!() };
        state.generation_to_join(node_id, &NodeInfo { incarnation_id, ..info })
    };
    assert_eq!(asks("e", 1), 1);
    assert_eq!((asks("e", 2), asks("f", 1)), (2, 2), "it may have forgotten its votes");
}

#[test]
fn a_new_disk_needs_the_next_generation_and_generations_are_not_reused() {
    let leave = Command::LeaveNode { node_id: NodeId(2), generation: 1, lost: false };
    let remove = Command::RemoveNode { node_id: NodeId(2), generation: 1 };
    let (state, outcomes) = run(&[
        register(1, 0, "c"),
        register(2, 0, "d"),
        register(2, 0, "d"),
        register(2, 0, "e"),
        register(2, 1, "e"),
        register(2, 0, "d"),
        remove.clone(),
        leave.clone(),
        remove,
        register(2, 1, "e"),
        leave,
        register(2, 2, "e"),
    ]);
    let applied: Vec<bool> = outcomes.iter().map(|outcome| *outcome != Outcome::Stale).collect();
    assert_eq!(applied, [true, true, true, false, true, false, false, true, true, false, false, true]);
    assert_eq!(state.nodes[&NodeId(2)].generation, 2);
}

/// Two nodes may be asked to leave concurrently, each on the assumption that the other stays.
#[test]
fn the_last_node_does_not_leave() {
    let leave = |node_id| Command::LeaveNode { node_id: NodeId(node_id), generation: 0, lost: false };
    let (state, outcomes) = run(&[register(1, 0, "d"), register(2, 0, "e"), leave(1), leave(2), leave(1)]);
    let applied = Outcome::Applied(vec![true]);
    assert_eq!(outcomes[2..], [applied.clone(), Outcome::Stale, applied]);
    assert_eq!(state.members(), 1);
}

#[test]
fn a_node_is_not_removed_while_it_holds_a_replica() {
    let leave = Command::LeaveNode { node_id: NodeId(1), generation: 0, lost: false };
    let remove = Command::RemoveNode { node_id: NodeId(1), generation: 0 };
    let delete = Command::DeleteTopic { name: "t".into(), id: PartitionId(3) };
    let nodes = [register(1, 0, "d"), register(2, 0, "e")];
    let (_, outcomes) = run(&[&nodes[..], &[create("t"), leave, remove.clone(), delete, remove]].concat());
    assert_eq!((&outcomes[4], &outcomes[6]), (&Outcome::Stale, &Outcome::Applied(vec![true])));
}

/// Whether it has its old disk or a new one, the node can be queried again.
#[test]
fn a_node_that_registers_again_is_no_longer_declared_dead() {
    let lost = Command::LeaveNode { node_id: NodeId(2), generation: 0, lost: true };
    let nodes = [register(1, 0, "d"), register(2, 0, "e"), lost];
    assert!(run(&nodes).0.declared_dead.contains(&NodeId(2)));
    for back in [register(2, 0, "e"), register(2, 1, "f")] {
        let (state, _) = run(&[&nodes[..], &[back]].concat());
        assert!(state.declared_dead.is_empty());
    }
}
