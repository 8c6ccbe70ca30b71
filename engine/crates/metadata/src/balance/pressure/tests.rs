use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::balance::evening::{self, Restraints};
use crate::balance::tests::{carry_out, cluster_with_leader_racks, commit, leases};
use crate::state::fixtures::{cluster_in_racks, create_topic, fill_disks};
use crate::state::{Closing, Command};

const MIB: u64 = 1 << 20;

/// Returns the leases of nodes 1, 2, … with these pressures.
fn under(state: &State, percents: &[u64]) -> Leases {
    let ids: Vec<u64> = (1..=percents.len() as u64).collect();
    let pressures = ids.iter().zip(percents).map(|(id, percent)| (NodeId(*id), Pressure::of(*percent, 100)));
    Leases { pressures: pressures.collect_ordered(), ..leases(state, &ids) }
}

/// Adds a topic with three replicas and segments of 1 GiB. In an empty cluster, its first partition is led by node 1.
fn create(state: &mut State, name: &str, partitions: u32, rotation: Rotation) {
    let mut command = create_topic(name, 3);
    if let Command::CreateTopic { config, .. } = &mut command {
        (config.partitions, config.rotation) = (partitions, rotation);
        (config.segment_bytes, config.segment_entries) = (1024 * MIB, 1000);
    }
    let leases = under(state, &vec![0; state.nodes.len()]);
    commit(state, &leases, command);
}

fn six_nodes(partitions: u32) -> State {
    let mut state = cluster_in_racks(&[""; 6]);
    fill_disks(&mut state, &[]);
    create(&mut state, "t", partitions, Rotation::Load);
    state
}

fn report(partition: &PartitionInfo, recent_bytes: u64) -> HotSegment {
    let segment = SegmentAt { uid: partition.last().uid(partition.id), epoch: partition.last().epoch };
    HotSegment { segment, bytes: 8 * MIB, records: 1, recent_bytes }
}

/// Reports the first partitions with these rates, leaving out the idle ones.
fn reports(state: &State, rates: &[u64]) -> Vec<HotSegment> {
    state.partitions.values().zip(rates).filter(|(_, rate)| **rate > 0).map(|(it, rate)| report(it, *rate)).collect()
}

/// Carries out one plan, and returns its number of handovers.
fn rotate(state: &mut State, percents: &[u64], hot: &[HotSegment]) -> usize {
    let leases = under(state, percents);
    let plan = plan(state, &leases, hot);
    assert!(is_uneven(&leases) || plan.handovers.is_empty());
    carry_out(state, &leases, plan, 1)
}

fn replica_sets(state: &State) -> Vec<Vec<u64>> {
    let ids = |partition: &PartitionInfo| partition.last().leader_and_followers().iter().map(|id| id.0).collect();
    state.partitions.values().map(ids).collect()
}

/// Returns the replica sets after one plan, in a cluster of six nodes where partition N began on nodes N + 1 to N + 3.
fn after(percents: [u64; 6], rates: &[u64]) -> Vec<Vec<u64>> {
    let mut state = six_nodes(rates.len() as u32);
    let hot = reports(&state, rates);
    rotate(&mut state, &percents, &hot);
    replica_sets(&state)
}

#[test]
fn a_partition_moves_to_the_listed_set_with_most_room_and_keeps_its_leader_if_it_can() {
    assert_eq!(after([100, 100, 100, 0, 0, 0], &[100]), [[4, 5, 6]]);
    assert_eq!(after([89, 90, 0, 50, 20, 70], &[100]), [[1, 4, 3]]);
    assert_eq!(after([89, 90, 0, 50, 20, 10], &[100]), [[1, 5, 6]]);
    assert_eq!(after([0, 0, 90, 60, 60, 60], &[100]), [[1, 2, 3]]);
}

#[test]
fn a_synced_partition_that_saturates_its_node_by_itself_moves_only_for_space() {
    for (rates, full, moves) in [([100, 0], &[][..], 0), ([100, 100], &[], 1), ([100, 0], &[2], 1)] {
        let mut state = six_nodes(2);
        state.topics.get_mut("t").expect("was created").config.set("flush.messages", Some("1"));
        fill_disks(&mut state, full);
        let hot = reports(&state, &rates);
        assert_eq!(rotate(&mut state, &[0, 100, 0, 0, 0, 0], &hot), moves, "{rates:?}, {full:?}");
    }
}

#[test]
fn only_a_lack_of_space_takes_a_partition_off_the_list() {
    for (full, replicas) in [(&[][..], [[1, 2, 3]]), (&[2], [[1, 5, 3]])] {
        let mut state = six_nodes(1);
        fill_disks(&mut state, full);
        let hot = reports(&state, &[100]);
        rotate(&mut state, &[0, 100, 0, 60, 0, 60], &hot);
        assert_eq!(replica_sets(&state), replicas);
    }
}

#[test]
fn pressure_moves_a_leader_only_within_its_rack() {
    for (percents, leader) in [([0, 0, 100, 0, 0, 0], 4), ([0, 0, 100, 60, 0, 0], 3)] {
        let mut state = cluster_with_leader_racks();
        create(&mut state, "t", 1, Rotation::Load);
        let hot = reports(&state, &[100]);
        rotate(&mut state, &percents, &hot);
        assert_eq!(replica_sets(&state)[0][0], leader);
    }
}

#[test]
fn nothing_moves_without_pressure_or_without_room() {
    for percents in [[89, 89, 89, 0, 0, 0], [100; 6], [100, 100, 100, 51, 51, 51]] {
        assert_eq!(after(percents, &[100]), [[1, 2, 3]], "{percents:?}");
    }
}

#[test]
fn a_node_gives_up_a_follower_before_a_leader_unless_that_would_not_help() {
    assert_eq!(after([60, 100, 60, 60, 10, 0], &[50, 100]), [[1, 5, 6], [2, 3, 4]]);
    assert_eq!(after([60, 100, 60, 60, 10, 0], &[10, 100]), [[1, 2, 3], [6, 4, 3]]);
}

#[test]
fn internal_and_fixed_topics_stay() {
    for (name, rotation, moves) in
        [(INTERNAL_TOPICS[0], Rotation::Load, 0), ("t", Rotation::Never, 0), ("t", Rotation::Always, 1)]
    {
        let mut state = cluster_in_racks(&[""; 4]);
        create(&mut state, name, 1, rotation);
        let hot = reports(&state, &[100]);
        assert_eq!(rotate(&mut state, &[100, 0, 0, 0], &hot), moves, "{name}, {rotation}");
    }
}

#[test]
fn an_ordinary_rollover_keeps_the_new_followers_and_outdates_the_report() {
    let mut state = six_nodes(1);
    let hot = reports(&state, &[100]);
    rotate(&mut state, &[0, 100, 0, 0, 60, 60], &hot);

    let hot = reports(&state, &[100]);
    let calm = under(&state, &[0; 6]);
    commit(&mut state, &calm, Command::SealAndOpen { closings: vec![Closing::new(hot[0].segment, 1, 1)], at_ms: 0 });
    assert_eq!(replica_sets(&state), [[1, 4, 3]]);
    assert_eq!(rotate(&mut state, &[100, 0, 0, 0, 0, 0], &hot), 0);
}

#[test]
fn a_topic_that_always_rotates_passes_over_the_nodes_under_pressure_and_is_not_brought_back() {
    let mut state = cluster_in_racks(&[""; 6]);
    create(&mut state, "t", 1, Rotation::Always);
    let squeezed = under(&state, &[0, 90, 0, 100, 0, 0]);
    let closings = vec![Closing::new(report(state.named("t"), 1).segment, 1, 1)];
    commit(&mut state, &squeezed, Command::SealAndOpen { closings, at_ms: 0 });
    assert_eq!(replica_sets(&state), [[3, 6, 5]]);

    let evening_out = |leases: &Leases| {
        let without_room = leases.without_room(&state);
        let restraints = Restraints { without_room, skips_rotating: true, ..Restraints::default() };
        evening::plan(&state, leases, &restraints).handovers.len()
    };
    assert_eq!([&squeezed, &under(&state, &[0; 6])].map(evening_out), [0, 1]);
}

#[test]
fn the_smallest_segment_grows_with_the_chain() {
    let mut state = six_nodes(1);
    let mut ends_at = |bytes, records| {
        let leader = state.named("t").last().leader.0;
        let percents: Vec<u64> = (1..=6).map(|id| if id == leader { 100 } else { 0 }).collect();
        let hot = HotSegment { bytes, records, ..report(state.named("t"), 100) };
        rotate(&mut state, &percents, &[hot]) == 1
    };
    assert!(!ends_at(8 * MIB - 1, 499));
    assert_eq!((0..2000).take_while(|_| ends_at(8 * MIB, 1)).count(), 999);
    assert!(ends_at(16 * MIB, 1) && ends_at(1, 500));
}

/// Each round, a disk writes `SPEED`, and what it cannot write adds to its backlog. The plan sees the previous round's.
#[test]
fn two_hundred_nodes_with_100_000_partitions_settle_without_herding() {
    const NODES: usize = 200;
    const SPEED: u64 = 1000;
    const BACKLOG_MAX: u64 = 8 * SPEED;
    let mut state = cluster_in_racks(&[""; NODES]);
    fill_disks(&mut state, &[]);
    (0..10).for_each(|topic| create(&mut state, &format!("t{topic}"), 10_000, Rotation::Load));
    // 1,000 partitions need 60% of all disks' speed, and begin on a quarter of the nodes.
    let rates: Vec<u64> = (0..4000).map(|at| if at % 200 < 50 { 10 + at * 7 % 61 } else { 0 }).collect();
    let inflows = |state: &State| {
        let mut inflows = [0; NODES];
        for (partition, rate) in state.partitions.values().zip(&rates) {
            partition.last().replicas.iter().for_each(|replica| inflows[replica.node_id.0 as usize - 1] += rate);
        }
        inflows
    };

    let mut backlogs = [0; NODES];
    let mut moves = 0;
    for round in 0.. {
        let before = inflows(&state);
        let percents = backlogs.map(|backlog| 100 * backlog / BACKLOG_MAX);
        if before.iter().all(|inflow| *inflow <= SPEED) && percents.iter().all(|percent| *percent < 90) {
            break;
        }
        assert!(round < 10_000, "{before:?}");
        for (backlog, inflow) in backlogs.iter_mut().zip(before) {
            *backlog = (*backlog + inflow).saturating_sub(SPEED).min(BACKLOG_MAX);
        }
        if percents.iter().any(|percent| *percent >= 90) {
            let hot = reports(&state, &rates);
            moves += rotate(&mut state, &percents, &hot);
        }
        let gain = inflows(&state).into_iter().zip(before).map(|(after, before)| after.saturating_sub(before)).max();
        // A partition keeps its leader if a listed set allows it, so the neighbours of the busy nodes get the most.
        assert!(gain < Some(SPEED * 3 / 4), "a node has received {gain:?} in round {round}");
    }
    assert!(moves < 3000, "{moves} segments were added");
    let segments = state.partitions.values().flat_map(|partition| &partition.segments);
    let sets: BTreeSet<BTreeSet<NodeId>> = segments.map(|segment| segment.nodes().collect()).collect();
    assert!(sets.len() <= 2 * NODES, "{} replica sets", sets.len());
}

proptest! {
    #[test]
    fn wrong_reports_never_cost_a_replica_or_a_rack(rounds in vec((vec(0..130_u64, 7), vec(0..100_u64, 8)), 1..10)) {
        let mut state = cluster_in_racks(&["a", "a", "a", "b", "b", "c", "c"]);
        create(&mut state, "t", 8, Rotation::Load);
        for (percents, rates) in rounds {
            let (before, hot) = (replica_sets(&state), reports(&state, &rates));
            rotate(&mut state, &percents, &hot);
            for (old, new) in before.iter().zip(replica_sets(&state)) {
                let racks: BTreeSet<_> = new.iter().map(|id| state.rack(NodeId(*id))).collect();
                prop_assert_eq!((new.len(), racks.len()), (3, 3));
                prop_assert!(*old == new || old.iter().any(|id| !new.contains(id) && percents[*id as usize - 1] >= 90));
                prop_assert!(new.iter().all(|id| old.contains(id) || percents[*id as usize - 1] <= 50));
            }
        }
    }
}
