use walrus_metadata::state::fixtures;

use super::*;

#[test]
fn deleted_partitions_are_pruned_from_the_repair_state() {
    let (mut state, mut memory) = (State::default(), RepairState::default());
    for number in 0..10_000 {
        let name = format!("t{number}");
        state.apply(&fixtures::create_topic(&name, 1));
        let id = state.named(&name).id;
        memory.verified.insert(SegmentUid { partition_id: id, number: 1 });
        memory.forget_gone(&state);
        if number % 100 != 0 {
            state.apply(&Command::DeleteTopic { name, id });
        }
    }
    assert!(memory.verified.len() <= 2 * FORGET_AT_MIN);
    assert!(
        state.partitions.values().all(|partition| memory.verified.contains(&partition.last().uid(partition.id))),
        "existing partitions are kept"
    );
}
