use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::subsequence;

use super::*;
use crate::state::ROTATION;
use crate::state::fixtures::{cluster_in_racks, create_topic, fill_disks, replica, seal_on};

const GIB: u64 = 1 << 30;

/// Returns a cluster with a topic that has one sealed segment of this size on each of `sets`.
fn cluster(racks: &[&str], sets: &[&[u64]], bytes: u64) -> State {
    let mut state = cluster_in_racks(racks);
    state.apply(&create_topic("t", 1));
    seal_on(&mut state, "t", sets, bytes);
    state
}

fn apply(layout: &mut Layout, moved: &SegmentMove) {
    let segment = layout.segments.iter_mut().find(|segment| segment.uid == moved.uid).expect("may move");
    assert!(segment.holders.contains(&moved.from) && !segment.holders.contains(&moved.to), "{moved:?}");
    segment.holders = replaced(&segment.holders, moved.from, moved.to);
    layout.disks[&moved.from].bytes -= moved.bytes;
    let receiver = &mut layout.disks[&moved.to];
    receiver.bytes += moved.bytes;
    receiver.space = receiver.space.map(|space| space.after(moved.bytes));
}

/// Carries out plans until none is left. Returns the layout and the number of moves.
fn settle(state: &State) -> (Layout, usize) {
    let mut layout = Layout::of(state);
    let mut count = 0;
    while let moves @ [_, ..] = &layout.clone().plan().moves[..] {
        moves.iter().for_each(|moved| apply(&mut layout, moved));
        count += moves.len();
    }
    (layout, count)
}

fn ranks(layout: &Layout) -> Vec<Rank> {
    let rank = |Sealed { holders, .. }: &Sealed| {
        layout.rules.known(holders.len()).rank(holders, Records { bytes: 0, holders })
    };
    layout.segments.iter().map(rank).collect()
}

fn potential(layout: &Layout) -> (Vec<Rank>, Vec<u128>) {
    let mut shares: Vec<u128> = layout.disks.values().map(|disk| disk.share(0)).collect();
    shares.sort_unstable_by_key(|share| Reverse(*share));
    (ranks(layout), shares)
}

fn stored(layout: &Layout) -> Vec<u64> {
    layout.disks.values().map(|disk| disk.bytes).collect()
}

fn layouts() -> impl Strategy<Value = Layout> {
    vec((0..5_usize, 1..5_u64), 3..10).prop_flat_map(|nodes| {
        let set = subsequence((1..=nodes.len() as u64).collect::<Vec<_>>(), 1..=3);
        vec((0..1000_u64, set), 0..40).prop_map(move |segments| {
            let racks: Vec<&str> = nodes.iter().map(|(rack, _)| ["a", "b", "c", "d", ""][*rack]).collect();
            let mut state = cluster(&racks, &segments.iter().map(|(_, set)| &set[..]).collect::<Vec<_>>(), 0);
            for (index, (bytes, _)) in segments.iter().enumerate() {
                let phase = Phase::Sealed { count: 1, bytes: *bytes, at_ms: 0 };
                state.named_mut("t").segments.edit(index, |segment| segment.phase = phase);
            }
            for (node_id, (_, size)) in (1..).zip(&nodes) {
                state.spaces.insert(NodeId(node_id), DiskSpace { total_bytes: size * 10_000, free_bytes: size * 5000 });
            }
            Layout::of(&state)
        })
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
                prop_assert!(layout.disks[&moved.to].space.is_some_and(|space| space.has_room_for(0)));
            }
        }
    }
}

#[test]
fn a_new_node_receives_nearly_its_share_from_segments_of_all_ages() {
    let mut layout = Layout::of(&cluster(&[""; 4], &[&[1, 2, 3][..]; 400], 10));
    let plan = layout.clone().plan();
    assert!((280..=300).contains(&plan.moves.len()), "{}", plan.moves.len());
    assert_eq!(plan.usage[3].1.incoming_bytes, 10 * plan.moves.len() as u64);
    let old = plan.moves.iter().filter(|moved| moved.uid.number <= 200).count();
    assert!(old.abs_diff(plan.moves.len() / 2) < 20, "{old}");
    plan.moves.iter().for_each(|moved| apply(&mut layout, moved));
    assert_eq!(layout.plan().moves, []);
}

#[test]
fn three_new_nodes_among_twelve_fill_up_without_leaving_the_list() {
    let windows: Vec<Vec<u64>> = (0..1200).map(|first| (0..3).map(|step| (first + step) % 12 + 1).collect()).collect();
    let (layout, moves) = settle(&cluster(&[""; 15], &windows.iter().map(Vec::as_slice).collect::<Vec<_>>(), 10));
    assert!(ranks(&layout).iter().all(|rank| rank.unlisted == 0));
    assert!(stored(&layout).iter().all(|bytes| (2150..=2650).contains(bytes)), "{:?}", stored(&layout));
    assert!(moves < 2 * 720, "{moves} copies, where 720 would do without the list");
}

#[test]
fn a_segment_returns_to_the_list() {
    let state = cluster(&[""; 30], &[&[1, 10, 20]], 10);
    let (layout, moves) = settle(&state);
    assert_eq!((ranks(&layout)[0].unlisted, moves), (0, 2));
}

#[test]
fn disks_are_filled_in_proportion_to_their_sizes_and_only_while_they_have_room() {
    let mut state = cluster(&[""; 3], &[&[1][..]; 100], GIB);
    for (node_id, total, free) in [(1, 400, 300), (2, 100, 100), (3, 400, 97)] {
        state.spaces.insert(NodeId(node_id), DiskSpace { total_bytes: total * GIB, free_bytes: free * GIB });
    }
    assert_eq!(stored(&settle(&state).0), [78 * GIB, 18 * GIB, 4 * GIB]);
}

#[test]
fn a_disk_that_others_have_filled_receives_only_segments_that_gain_a_rack() {
    let moves = |racks: &[&str]| {
        let mut state = cluster(racks, &[&[1, 2][..]; 10], GIB);
        for (node_id, free) in [(1, 900), (2, 900), (3, 180)] {
            state.spaces.insert(NodeId(node_id), DiskSpace { total_bytes: 1000 * GIB, free_bytes: free * GIB });
        }
        Layout::of(&state).plan().moves.len()
    };
    assert_eq!([moves(&["a", "b", "c"]), moves(&["a", "a", "c"])], [0, 10]);
}

#[test]
fn a_new_node_in_one_of_three_racks_relieves_only_that_rack() {
    let moves = Layout::of(&cluster(&["a", "b", "c", "c"], &[&[1, 2, 3][..]; 100], 10)).plan().moves;
    assert!(moves.len() >= 45 && moves.iter().all(|moved| moved.from == NodeId(3)), "{moves:?}");
}

#[test]
fn a_segment_that_was_written_while_a_rack_was_down_is_spread_as_soon_as_there_is_room() {
    let mut state = cluster(&["a", "a", "b", "c"], &[&[1, 2, 3]], 10);
    fill_disks(&mut state, &[4]);
    assert_eq!(Layout::of(&state).plan().moves, []);

    fill_disks(&mut state, &[]);
    let moves = Layout::of(&state).plan().moves;
    assert!(matches!(moves[..], [SegmentMove { from: NodeId(1 | 2), to: NodeId(4), .. }]), "{moves:?}");
}

#[test]
fn segments_that_expire_soon_move_only_to_gain_a_rack() {
    let moves = |racks: &[&str]| {
        let mut state = cluster(racks, &[&[1, 2][..]; 10], 10);
        state.topics.get_mut("t").expect("was created").config.retention_bytes = Some(10);
        let partition = state.named("t");
        state.trim(partition.id, partition.segments[1].base_offset);
        Layout::of(&state).plan().moves.len()
    };
    assert_eq!([moves(&["a", "b", "c"]), moves(&["a", "a", "c"])], [0, 9]);
}

#[test]
fn segments_stay_if_they_need_repair_or_a_node_is_leaving() {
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
}

#[test]
fn segments_of_a_topic_that_never_rotates_move_only_to_another_rack() {
    let moves = |racks: &[&str], rotation| {
        let mut state = cluster_in_racks(racks);
        state.apply(&create_topic("t", 2));
        state.topics.get_mut("t").expect("was created").config.set(ROTATION, Some(rotation));
        let open = SegmentInfo { number: 10, ..state.named("t").last().clone() };
        let phase = Phase::Sealed { count: 1, bytes: 10, at_ms: 0 };
        let sealed = SegmentInfo { phase, replicas: [1, 2].map(replica).into(), ..open.clone() };
        let sealed = (1..10).map(|number| SegmentInfo { number, ..sealed.clone() });
        state.named_mut("t").segments = sealed.chain([open]).collect::<Vec<_>>().into();
        Layout::of(&state).plan().moves.len()
    };
    assert!(moves(&["a", "b", "c"], "load") > 0);
    assert_eq!(moves(&["a", "b", "c"], "never"), 0);
    assert_eq!(moves(&["a", "a", "c"], "never"), 9);
}
