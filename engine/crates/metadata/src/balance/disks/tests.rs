use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::subsequence;
use walrus_common::types::PartitionId;

use super::*;
use crate::state::fixtures::{cluster_in_racks, create_topic, replica};

/// Builds a layout from each node's rack, and each segment's size and holders. Node ids equal the indices.
fn layout(racks: &[usize], segments: Vec<(u64, Vec<usize>)>) -> Layout {
    let disk = |(node, rack): (usize, &usize)| {
        let held = segments.iter().filter(|(_, holders)| holders.contains(&node));
        Disk { node_id: NodeId(node as u64), rack: *rack, bytes: held.map(|(bytes, _)| bytes).sum() }
    };
    let nodes = racks.iter().enumerate().map(disk).collect();
    let sealed = |(number, (bytes, holders))| {
        let uid = SegmentUid { partition_id: PartitionId(1), number };
        Sealed { uid, bytes, holders }
    };
    Layout { nodes, segments: (0..).zip(segments).map(sealed).collect() }
}

fn apply(layout: &mut Layout, moved: &SegmentMove) {
    let (from, to) = (moved.from.0 as usize, moved.to.0 as usize);
    let holders = &mut layout.segments[moved.uid.number as usize].holders;
    assert!(holders.contains(&from) && !holders.contains(&to), "{moved:?}");
    holders.retain(|holder| *holder != from);
    holders.push(to);
    layout.nodes[from].bytes -= moved.bytes;
    layout.nodes[to].bytes += moved.bytes;
}

fn potential(layout: &Layout) -> (usize, u64) {
    let rack = |node: &usize| layout.nodes[*node].rack;
    let pairs_in_one_rack = |Sealed { holders, .. }: &Sealed| {
        holders.iter().map(|a| holders.iter().filter(|b| rack(a) == rack(b)).count()).sum::<usize>()
    };
    (layout.segments.iter().map(pairs_in_one_rack).sum(), layout.nodes.iter().map(|disk| disk.bytes.pow(2)).sum())
}

fn layouts() -> impl Strategy<Value = Layout> {
    vec(0..5_usize, 3..8).prop_flat_map(|racks| {
        let segment = (0..1000_u64, subsequence((0..racks.len()).collect::<Vec<_>>(), 1..=3));
        vec(segment, 0..40).prop_map(move |segments| layout(&racks, segments))
    })
}

proptest! {
    #[test]
    fn every_move_lowers_the_potential_until_none_is_left(mut layout in layouts()) {
        while let moves @ [_, ..] = &layout.clone().plan().moves[..] {
            for moved in moves {
                let before = potential(&layout);
                apply(&mut layout, moved);
                prop_assert!(potential(&layout) < before, "{:?}", moved);
            }
        }
    }
}

#[test]
fn a_new_node_receives_nearly_its_share_from_segments_of_all_ages() {
    let mut layout = layout(&[0, 1, 2, 3], vec![(10, vec![0, 1, 2]); 400]);
    let plan = layout.clone().plan();
    assert!((270..=300).contains(&plan.moves.len()), "{}", plan.moves.len());
    assert_eq!(plan.usage[3].1.incoming_bytes, 10 * plan.moves.len() as u64);
    let old = plan.moves.iter().filter(|moved| moved.uid.number < 200).count();
    assert!(old.abs_diff(plan.moves.len() / 2) < 20, "{old}");
    plan.moves.iter().for_each(|moved| apply(&mut layout, moved));
    assert_eq!(layout.plan().moves, []);
}

#[test]
fn a_new_node_in_one_of_three_racks_relieves_only_that_rack() {
    let moves = layout(&[0, 1, 2, 2], vec![(10, vec![0, 1, 2]); 100]).plan().moves;
    assert!(moves.len() >= 45 && moves.iter().all(|moved| moved.from == NodeId(2)), "{moves:?}");
}

#[test]
fn a_segment_that_was_written_while_a_rack_was_down_is_spread_again() {
    let moves = layout(&[0, 0, 1, 2], vec![(10, vec![0, 1, 2]), (1000, vec![3])]).plan().moves;
    assert!(matches!(moves[..], [SegmentMove { from: NodeId(0 | 1), to: NodeId(3), .. }]), "{moves:?}");
}

#[test]
fn segments_stay_if_they_need_repair_or_expire_soon_or_a_node_is_leaving() {
    let moves = |change: fn(&mut State, &mut SegmentInfo)| {
        let mut state = cluster_in_racks(&["a", "a", "b", "c"]);
        state.apply(&create_topic("t", 3));
        let open = state.partition("t", 0).expect("was created").last().clone();
        let phase = Phase::Sealed { count: 1, bytes: 10, at_ms: 0 };
        let mut sealed = SegmentInfo { phase, replicas: [1, 2, 3].map(replica).into(), ..open.clone() };
        change(&mut state, &mut sealed);
        state.named_mut("t").segments = vec![sealed, open].into();
        Layout::of(&state).plan().moves.len()
    };
    assert_eq!(moves(|_, _| {}), 1);
    assert_eq!(moves(|_, sealed| sealed.incomplete.push(NodeId(3))), 0);
    assert_eq!(moves(|_, sealed| sealed.replicas.truncate(2)), 0);
    assert_eq!(moves(|_, sealed| sealed.replicas[2].disk_id.clear()), 0);
    assert_eq!(moves(|state, _| state.leaving.extend([NodeId(4)])), 0);
    let trimmed = |state: &mut State, sealed: &mut SegmentInfo| {
        state.topics.get_mut("t").expect("was created").config.retention_bytes = Some(10);
        sealed.base_offset.0 = 1;
    };
    assert_eq!(moves(trimmed), 0);
}
