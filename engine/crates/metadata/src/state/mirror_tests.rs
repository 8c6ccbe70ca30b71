//! The segments of a mirror.

use walrus_common::types::{Durability, Offset};

use super::fixtures::topic_config;
use super::segment_spec::segment_spec;
use super::tests::{at, placement, run, seal_with_loss};
use super::{Command, Mirror, TopicConfig};

#[test]
fn the_last_segment_of_a_promoted_mirror_stays_synced_and_its_gap_covers_any_hole() {
    let mirror = |promoted| Some(Box::new(Mirror { source: "s".into(), promoted }));
    let config = TopicConfig { mirror: mirror(false), durability: Durability::PageCache, ..topic_config(1) };
    let create = Command::CreateTopic { name: "t".into(), config, placement: placement(), others: vec![], at_ms: 0 };
    let (mut state, _) = run(&[create]);
    state.configure("t", |config| config.mirror = mirror(true));
    state.apply(&seal_with_loss(at(1, 1, 1), 3));
    let partition = state.named("t");
    let [copied, open] =
        [0, 1].map(|index| segment_spec(partition.id, &state.topics["t"].config, &partition.segments[index]));
    assert_eq!((copied.durability, open.durability), (Durability::Synced, Durability::PageCache));
    assert!(open.segment_entries < copied.segment_entries);
    assert!(partition.last().base_offset >= Offset(copied.segment_entries + i32::MAX as u64));
}
