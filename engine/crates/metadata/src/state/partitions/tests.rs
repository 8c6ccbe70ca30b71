use proptest::prelude::*;
use walrus_common::types::Offset;

use super::*;
use crate::state::fixtures::{cluster_in_racks, create_topic};
use crate::state::tests::any_command;
use crate::state::{Command, State};

fn with_topics(count: usize) -> State {
    let mut state = cluster_in_racks(&["", ""]);
    for number in 0..count {
        state.apply(&create_topic(&format!("t{number}"), 1));
    }
    state
}

fn delete_records(state: &mut State, topic: &str) {
    state.apply(&Command::DeleteRecords { partition_id: state.named(topic).id, upto: Offset(1) });
}

#[test]
#[cfg(not(feature = "sim"))]
fn an_index_visits_only_the_partitions_that_changed() {
    let mut state = with_topics(2 * CHECKED_MAX);
    let mut index = PartitionIndex::default();
    let mut found_and_visited = |state: &State| {
        let visited = std::cell::Cell::new(0);
        let found = index.filter(state, |partition| {
            visited.set(visited.get() + 1);
            partition.log_start_offset > Offset(0)
        });
        (found.count(), visited.get())
    };
    assert_eq!(found_and_visited(&state), (0, 2 * CHECKED_MAX));
    assert_eq!(found_and_visited(&state), (0, 0));
    delete_records(&mut state, "t7");
    assert_eq!(found_and_visited(&state), (1, 1));
    state.apply(&Command::LeaveNode { node_id: walrus_common::types::NodeId(2), generation: 0, lost: false });
    assert_eq!(found_and_visited(&state), (1, 2 * CHECKED_MAX));
}

#[test]
fn a_deletion_reaches_a_reader_that_is_behind_the_change_log_or_a_snapshot() {
    let mut state = with_topics(2);
    let ids = ["t0", "t1"].map(|topic| state.named(topic).id);
    let seen = state.partitions.version();
    let changed = |state: &State| state.partitions.changed_since(&mut seen.clone(), &ids);
    state.apply(&Command::DeleteTopic { name: "t0".into(), id: ids[0] });
    assert_eq!(changed(&state), ids[..1]);
    let restored: State = serde_json::from_slice(&serde_json::to_vec(&state).unwrap()).unwrap();
    assert_eq!(changed(&restored), ids);
    assert_eq!(restored.partitions.totals(), state.partitions.totals());
    (0..CHANGES_MIN).for_each(|_| delete_records(&mut state, "t1"));
    assert_eq!(state.partitions.change_log.len(), CHANGES_MIN);
    assert_eq!(changed(&state), ids);
}

proptest! {
    #[test]
    fn every_change_that_a_key_may_depend_on_is_reported(commands in prop::collection::vec(any_command(), 0..60)) {
        let inputs = |state: &State, id| {
            let partition = state.partition_by_id(id)?;
            let nodes = (state.nodes.clone(), state.leaving.clone(), state.declared_dead.clone(), state.level);
            Some((partition.clone(), state.topic_of(partition).clone(), nodes))
        };
        let mut state = State::default();
        for command in &commands {
            let before = state.clone();
            state.apply(command);
            let changed = state.partitions.changed_since(&mut before.partitions.version(), before.partitions.keys());
            for id in before.partitions.keys().chain(state.partitions.keys()).filter(|id| !changed.contains(id)) {
                prop_assert_eq!(inputs(&before, *id), inputs(&state, *id));
            }
        }
    }
}
