use proptest::prelude::*;

use super::*;
use crate::state::fixtures;

fn replicas(node_id: u64) -> Vec<Replica> {
    vec![Replica { node_id: NodeId(node_id), disk_id: String::new() }]
}

/// Seals the last segment, or drops it if it has no `bytes`, and opens the next on a node.
fn roll_over(chain: &mut Segments, bytes: u64, node_id: u64) {
    let last = chain.pop().expect("is never empty");
    if bytes > 0 {
        chain.push(SegmentInfo { phase: Phase::Sealed { count: 1, bytes, at_ms: 0 }, ..last.clone() });
    }
    chain.push(SegmentInfo { number: last.number + 1, replicas: replicas(node_id), ..last });
}

/// Updates a reader's copy of the chain in the way that [`Segments::changed_since`] promises to be enough.
fn follow(copy: &mut Vec<SegmentInfo>, chain: &Segments, seen: ChainVersion) {
    let (excerpt, complete_from) = chain.changed_since(seen);
    copy.retain(|known| (excerpt[0].number..complete_from).contains(&known.number));
    for segment in excerpt.iter().cloned() {
        match copy.iter_mut().find(|known| known.number == segment.number) {
            Some(known) => *known = segment,
            None => copy.push(segment),
        }
    }
}

#[test]
fn an_excerpt_has_only_the_changes_until_the_reader_falls_too_far_behind() {
    let mut chain = fixtures::partition().segments;
    (0..5_000).for_each(|turn| roll_over(&mut chain, 10_000, turn % 3));
    assert_eq!(chain.replica_sets().count(), 5, "the first, those on each node, and the open one");
    let seen = chain.version();
    roll_over(&mut chain, 10_000, 1);
    chain.edit(99, |segment| segment.replicas = replicas(9));
    chain.trim(10);
    let numbers: Vec<u64> = chain.changed_since(seen).0.iter().map(|segment| segment.number).collect();
    assert_eq!(numbers, [11, 100, 5_001, 5_002]);
    (0..EDITS_MAX).for_each(|index| chain.edit(1_000 + index, |segment| segment.replicas = replicas(9)));
    assert_eq!(chain.changed_since(seen), (chain.clone(), 0));
}

proptest! {
    #[test]
    fn summaries_and_excerpts_match_the_list(steps in prop::collection::vec((0..12, 0..100usize, 0..3u64), 0..80)) {
        let mut chain = fixtures::partition().segments;
        let (mut copy, mut seen) = (Vec::new(), ChainVersion::default());
        for (step, index, node_id) in steps {
            let index = index % chain.len();
            match step {
                0..4 => roll_over(&mut chain, 10_000 * node_id, index as u64 % 3),
                4 => chain.edit(index, |segment| segment.replicas = replicas(node_id)),
                5 => chain.edit(index, |segment| segment.incomplete = vec![NodeId(node_id)]),
                6 => chain.trim(index / 2),
                7 if index + 1 < chain.len() => chain.remove(index..index + 1),
                8 => chain = serde_json::from_value(serde_json::to_value(&chain)?)?,
                _ => {
                    follow(&mut copy, &chain, std::mem::replace(&mut seen, chain.version()));
                    prop_assert!(chain.iter().eq(&copy));
                }
            }
            prop_assert_eq!(chain.sealed_bytes(), chain.iter().filter_map(sealed_bytes).sum::<u64>());
            prop_assert_eq!(chain.count_by_replicas(|_| true), chain.len());
            for (example, count) in chain.replica_sets() {
                prop_assert_eq!(chain.iter().filter(|one| replica_set(one) == replica_set(example)).count(), count);
            }
        }
    }
}
