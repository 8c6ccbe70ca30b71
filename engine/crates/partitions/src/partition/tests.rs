//! Tests of the chain.

use super::fixtures::partition_named;
use super::*;

fn next(number: u64, base_offset: u64, sealed_count: Option<u64>) -> SegmentEntry {
    let base_offset = Offset(base_offset);
    SegmentEntry { number, rewrite: 0, mirrored: false, epoch: Epoch(1), base_offset, sealed_count, segment: None }
}

#[test]
fn a_claim_is_in_use_until_its_last_user_ends() {
    let partition = partition_named("t");
    let (pass, is_alone) = ClaimUse::begin(&partition);
    let (pin, is_also_alone) = ClaimUse::begin(&partition);
    assert!(is_alone && !is_also_alone);
    drop(pass);
    assert!(partition.is_claim_in_use());
    drop(pin);
    assert!(!partition.is_claim_in_use());
}

#[test]
fn after_a_loss_the_end_of_records_is_reachable_by_consumers() {
    let partition = partition_named("t");
    let end = || {
        let offsets = partition.offsets();
        offsets.end_of_records(offsets.readable_end)
    };
    assert_eq!(end(), Offset(0));
    partition.change(|chain| chain.segments = VecDeque::from([next(1, 0, Some(500)), next(2, 500, None)]));
    assert_eq!(end(), Offset(500));
    partition.change(|chain| chain.segments[1] = next(2, 1 << 31, None));
    assert_eq!(end(), Offset(500), "no consumer can cross the gap yet");
    partition.change(|chain| drop(chain.segments.pop_front()));
    assert_eq!(end(), Offset(0), "everything is lost");
    partition.change(|chain| {
        chain.segments = VecDeque::from([next(2, 1 << 31, Some(7)), next(3, (1 << 31) + 7, None)]);
    });
    assert_eq!(end(), Offset((1 << 31) + 7));
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "segments overlap")]
fn a_change_that_would_reuse_offsets_is_caught() {
    partition_named("t").change(|chain| chain.segments = VecDeque::from([next(1, 0, Some(5)), next(2, 4, None)]));
}
