use super::*;
use crate::state::tests::{create, register, run};
use crate::state::{Command, Outcome};

/// Else the last vote that is needed would go.
#[test]
fn those_that_stay_suffice_only_while_a_majority_of_them_is_there() {
    let leave = Command::LeaveNode { node_id: 1, generation: 0, lost: false };
    let (state, _) = run(&[register(1, 0, "a"), register(2, 0, "b"), register(3, 0, "c"), leave]);
    let suffice = |live: &[(u64, u64)]| state.others_suffice(&live.iter().copied().collect(), |_| true);
    assert!(suffice(&[(2, 1), (3, 1)]));
    let is_caught_up = |id| id != 3;
    let live = BTreeMap::from([(2, 1), (3, 1)]);
    assert!(!state.others_suffice(&live, is_caught_up), "one that came back empty has a lease before it can vote");
    assert!(!suffice(&[(1, 1), (2, 1)]), "the one that leaves does not count");
    assert!(!suffice(&[(2, 1), (3, 9)]), "a lease of another run is no sign of this one");
}

/// It has started with the generation of the first reply, and nobody sends entries to it under another one.
#[test]
fn a_node_that_asks_twice_to_be_let_in_keeps_its_generation() {
    let (state, _) = run(&[register(2, 0, "d"), register(2, 1, "e")]);
    let asks = |disk_id, incarnation_id| {
        let Command::RegisterNode { node_id, info } = register(2, u64::MAX, disk_id) else { unreachable!() };
        state.generation_to_join(node_id, &NodeInfo { incarnation_id, ..info })
    };
    assert_eq!(asks("e", 1), 1);
    assert_eq!((asks("e", 2), asks("f", 1)), (2, 2), "what it has promised may be forgotten");
}

#[test]
fn a_node_with_another_disk_needs_the_next_generation_and_no_generation_comes_back() {
    let leave = Command::LeaveNode { node_id: 2, generation: 1, lost: false };
    let remove = Command::RemoveNode { node_id: 2, generation: 1 };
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
    assert_eq!(state.nodes[&2].generation, 2);
}

/// Each of two nodes may be told at once that the other one stays.
#[test]
fn the_last_node_does_not_leave() {
    let leave = |node_id| Command::LeaveNode { node_id, generation: 0, lost: false };
    let (state, outcomes) = run(&[register(1, 0, "d"), register(2, 0, "e"), leave(1), leave(2), leave(1)]);
    let applied = Outcome::Applied(vec![true]);
    assert_eq!(outcomes[2..], [applied.clone(), Outcome::Stale, applied]);
    assert_eq!(state.members(), 1);
}

#[test]
fn a_node_stays_while_a_segment_names_it() {
    let leave = Command::LeaveNode { node_id: 1, generation: 0, lost: false };
    let remove = Command::RemoveNode { node_id: 1, generation: 0 };
    let delete = Command::DeleteTopic { name: "t".into(), id: 3 };
    let nodes = [register(1, 0, "d"), register(2, 0, "e")];
    let (_, outcomes) = run(&[&nodes[..], &[create("t"), leave, remove.clone(), delete, remove]].concat());
    assert_eq!((&outcomes[4], &outcomes[6]), (&Outcome::Stale, &Outcome::Applied(vec![true])));
}

/// Its disk was not lost after all, or it has another one: either way it can be asked.
#[test]
fn a_node_that_was_given_up_and_comes_back_is_waited_for_again() {
    let lost = Command::LeaveNode { node_id: 2, generation: 0, lost: true };
    let nodes = [register(1, 0, "d"), register(2, 0, "e"), lost];
    assert!(run(&nodes).0.declared_dead.contains(&2));
    for back in [register(2, 0, "e"), register(2, 1, "f")] {
        let (state, _) = run(&[&nodes[..], &[back]].concat());
        assert!(state.declared_dead.is_empty());
    }
}
