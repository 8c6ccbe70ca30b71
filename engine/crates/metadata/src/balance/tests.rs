//! Tests of the plans together with the placement and the state machine that carry them out.

use proptest::collection::vec;
use proptest::prelude::*;

use walrus_common::types::Rotation;

use super::evening::Restraints;
use super::*;
use crate::state::fixtures::{cluster_in_racks, create_topic, fill_disks};
use crate::state::{Closing, Command, INTERNAL_TOPICS, LEADER_RACKS};

pub(super) fn leases(state: &State, live: &[u64]) -> Leases {
    let live = live.iter().map(|id| (NodeId(*id), state.nodes[&NodeId(*id)].incarnation_id)).collect();
    Leases { live, ..Leases::default() }
}

pub(super) fn commit(state: &mut State, leases: &Leases, mut command: Command) {
    placement::fill_in(&mut command, state, leases, 0, &mut None).expect("is placed");
    state.apply(&command);
}

fn create(state: &mut State, live: &[u64], name: &str, partitions: u32, rotation: Rotation) {
    let mut command = create_topic(name, 3);
    if let Command::CreateTopic { config, .. } = &mut command {
        (config.partitions, config.rotation) = (partitions, rotation);
    }
    let leases = leases(state, live);
    commit(state, &leases, command);
}

/// Carries out one plan, and returns its number of handovers.
fn balance(state: &mut State, live: &[u64], with_rotating: bool) -> usize {
    balance_with(state, live, Restraints { skips_rotating: !with_rotating, ..Restraints::default() })
}

fn balance_with(state: &mut State, live: &[u64], restraints: Restraints) -> usize {
    let leases = leases(state, live);
    let plan = evening::plan(state, &leases, &Restraints { without_room: leases.without_room(state), ..restraints });
    carry_out(state, &leases, plan, 0)
}

/// Seals each segment of the plan with this many `records`. An empty one leaves the chain.
pub(super) fn carry_out(state: &mut State, leases: &Leases, plan: Plan, records: u64) -> usize {
    let closing = |it: Handover| Closing { next: it.placement(state), ..Closing::new(it.segment, records, records) };
    let closings: Vec<Closing> = plan.handovers.into_iter().flat_map(|(_, handovers)| handovers).map(closing).collect();
    let count = closings.len();
    commit(state, leases, Command::SealAndOpen { closings, at_ms: 0 });
    count
}

/// Returns how many open segments each node leads, and how many it stores.
fn shares(state: &State) -> Vec<(usize, usize)> {
    let open = || state.partitions.values().map(PartitionInfo::last);
    let share = |node_id: &NodeId| {
        let stored = open().flat_map(|segment| &segment.replicas).filter(|replica| replica.node_id == *node_id);
        (open().filter(|segment| segment.leader == *node_id).count(), stored.count())
    };
    state.nodes.keys().map(share).collect()
}

#[test]
fn a_new_node_gets_its_share_of_leaders_and_followers() {
    let mut state = cluster_in_racks(&[""; 4]);
    create(&mut state, &[1, 2, 3], "t", 24, Rotation::Load);
    assert_eq!(balance(&mut state, &[1, 2, 3], true), 0);
    balance(&mut state, &[1, 2, 3, 4], true);
    assert_eq!(shares(&state), [(6, 18); 4]);
}

#[test]
fn a_follower_that_is_down_is_kept_if_no_node_can_replace_it() {
    let mut state = cluster_in_racks(&[""; 3]);
    create(&mut state, &[1, 2, 3], "t", 6, Rotation::Load);
    assert_eq!(balance(&mut state, &[1, 2], true), 0);
}

#[test]
fn rotating_partitions_change_leaders_only_on_request() {
    let mut state = cluster_in_racks(&[""; 3]);
    (0..6).for_each(|number| create(&mut state, &[1, 2], &format!("t{number}"), 1, Rotation::Always));
    balance(&mut state, &[1, 2, 3], false);
    assert_eq!(shares(&state), [(3, 6), (3, 6), (0, 6)]);
    balance(&mut state, &[1, 2, 3], true);
    assert_eq!(shares(&state), [(2, 6); 3]);
}

#[test]
fn a_topic_that_never_rotates_takes_a_new_node_only_for_a_missing_rack() {
    for (rack, stored) in [("a", 0), ("c", 6)] {
        let mut state = cluster_in_racks(&["a", "a", "b", rack]);
        create(&mut state, &[1, 2, 3], "t", 6, Rotation::Never);
        balance(&mut state, &[1, 2, 3, 4], true);
        assert_eq!(shares(&state)[3], (0, stored));
    }
}

#[test]
fn a_large_imbalance_takes_several_plans() {
    let mut state = cluster_in_racks(&[""; 3]);
    create(&mut state, &[1, 2], "t", 3 * STEPS_MAX as u32 + 3, Rotation::Load);
    assert!(evening::plan(&state, &leases(&state, &[1, 2, 3]), &Restraints::default()).is_partial);
    assert_eq!(balance(&mut state, &[1, 2, 3], true), STEPS_MAX);
}

#[test]
fn the_idle_partitions_are_evened_out_while_a_hot_one_stays() {
    let mut state = cluster_in_racks(&[""; 4]);
    create(&mut state, &[1, 2, 3], "idle", 12, Rotation::Load);
    create(&mut state, &[1, 2, 3], "hot", 1, Rotation::Load);
    let before = state.named("hot").last().clone();

    let restraints = Restraints { hot: [state.named("hot").id].into(), ..Restraints::default() };
    balance_with(&mut state, &[1, 2, 3, 4], restraints);
    assert_eq!(shares(&state), [(4, 10), (3, 10), (3, 10), (3, 9)]);
    assert_eq!(*state.named("hot").last(), before);
}

#[test]
fn a_disk_that_fills_and_empties_moves_no_idle_partition_twice() {
    let (mut state, all) = (cluster_in_racks(&[""; 6]), [1, 2, 3, 4, 5, 6]);
    fill_disks(&mut state, &[3]);
    create(&mut state, &all, "t", 24, Rotation::Load);
    assert_eq!((balance(&mut state, &all, true), shares(&state)[2]), (0, (0, 0)));

    fill_disks(&mut state, &[]);
    balance(&mut state, &all, true);
    assert_eq!(shares(&state), [(4, 12); 6]);
    for full in [&[3][..], &[], &[3], &[]] {
        fill_disks(&mut state, full);
        assert_eq!(balance(&mut state, &all, true), 0);
    }
}

#[test]
fn a_rack_is_regained_as_soon_as_its_node_has_room_even_by_a_hot_partition() {
    let (mut state, all) = (cluster_in_racks(&["a", "a", "b", "b", "c"]), [1, 2, 3, 4, 5]);
    create(&mut state, &all[..4], "t", 1, Rotation::Load);
    let restraints = Restraints { hot: [state.named("t").id].into(), ..Restraints::default() };
    for (full, exposed) in [(&[5][..], 1), (&[], 0)] {
        fill_disks(&mut state, full);
        balance_with(&mut state, &all, restraints.clone());
        assert_eq!(state.rack_exposed_segments(), exposed);
    }
}

/// Returns six nodes, of which 1 and 2 are in rack a, 3 and 4 in b, and 5 and 6 in c. Leaders belong in b, then in c.
pub(super) fn cluster_with_leader_racks() -> State {
    let mut state = cluster_in_racks(&["a", "a", "b", "b", "c", "c"]);
    state.apply(&Command::SetDefaults { version: 0, values: [(LEADER_RACKS.to_owned(), "b,c".to_owned())].into() });
    state
}

/// Ends all segments as leaders do that stop, if their nodes are not `live`.
fn fail_over(state: &mut State, live: &[u64]) {
    let orphaned = state.partitions.values().filter(|partition| !live.contains(&partition.last().leader.0));
    let at = |it: &PartitionInfo| SegmentAt { uid: it.last().uid(it.id), epoch: it.last().epoch };
    let closings =
        orphaned.map(|partition| Closing { hands_over: true, ..Closing::new(at(partition), 0, 0) }).collect();
    let leases = leases(state, live);
    commit(state, &leases, Command::SealAndOpen { closings, at_ms: 0 });
}

#[test]
fn leaders_leave_their_rack_only_when_all_its_nodes_fail_and_then_return() {
    for (name, rotation) in [("t", Rotation::Load), ("t", Rotation::Never), (INTERNAL_TOPICS[0], Rotation::Load)] {
        let (mut state, all) = (cluster_with_leader_racks(), [1, 2, 3, 4, 5, 6]);
        let led = |state: &State| shares(state).into_iter().map(|(led, _)| led).collect::<Vec<_>>();
        create(&mut state, &all, name, 12, rotation);
        assert_eq!(led(&state), [0, 0, 6, 6, 0, 0]);

        fail_over(&mut state, &[1, 2, 4, 5, 6]);
        assert_eq!(led(&state), [0, 0, 0, 12, 0, 0]);
        fail_over(&mut state, &[1, 2, 5, 6]);
        assert_eq!(led(&state), [0, 0, 0, 0, 6, 6]);

        balance(&mut state, &all, true);
        assert_eq!((led(&state), state.rack_exposed_segments()), (vec![0, 0, 6, 6, 0, 0], 0));
        assert_eq!(balance(&mut state, &all, true), 0);
    }
}

#[test]
fn a_topic_overrides_the_racks_of_the_cluster() {
    let (mut state, all) = (cluster_with_leader_racks(), [1, 2, 3, 4, 5, 6]);
    create(&mut state, &all, "t", 6, Rotation::Load);
    for (racks, led) in [("a", [3, 3, 0, 0, 0, 0]), ("", [1; 6])] {
        state.topics.get_mut("t").expect("was created").config.set(LEADER_RACKS, Some(racks));
        balance(&mut state, &all, true);
        assert!(shares(&state).into_iter().map(|(led, _)| led).eq(led), "{racks}: {:?}", shares(&state));
    }
}

proptest! {
    #[test]
    fn after_a_rack_returns_one_plan_restores_the_spread_and_the_next_is_empty(topics in vec(1..15_u32, 1..5)) {
        let (mut state, all) = (cluster_in_racks(&["a", "a", "b", "b", "c", "c"]), [1, 2, 3, 4, 5, 6]);
        for (number, partitions) in topics.into_iter().enumerate() {
            create(&mut state, &all[..4], &format!("t{number}"), partitions, Rotation::Load);
        }
        prop_assert_eq!(state.rack_exposed_segments(), state.partitions.len());
        balance(&mut state, &all, true);
        prop_assert_eq!(state.rack_exposed_segments(), 0);
        prop_assert_eq!(balance(&mut state, &all, true), 0);
    }
}
