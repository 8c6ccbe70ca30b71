//! Compares the walk through the indexes with the rule that it implements, applied to each batch.

use proptest::prelude::*;
use walrus_common::records::kafka::{Decision, HEADER_BYTES, Header, Producer, RecordBatch};
use walrus_store::TransactionIndex;

use super::*;

/// What a log has at one offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Slot {
    Batch(i64),
    Marker(i64, Decision),
    Lost,
}

/// Returns a slot, and whether a segment starts with it.
fn slot() -> impl Strategy<Value = (Slot, bool)> {
    let slot = prop_oneof![
        12 => (0..3i64).prop_map(Slot::Batch),
        3 => (0..3i64).prop_map(|id| Slot::Marker(id, Decision::Commit)),
        3 => (0..3i64).prop_map(|id| Slot::Marker(id, Decision::Abort)),
        1 => Just(Slot::Lost),
    ];
    (slot, proptest::bool::weighted(0.2))
}

/// Returns the outcome of the batch at `offset` by the rule, or `None` if its transaction is open.
fn outcome(log: &[(Slot, bool)], offset: usize, producer_id: i64) -> Option<Decision> {
    log[offset..].iter().find_map(|(slot, _)| match slot {
        Slot::Marker(id, decision) if *id == producer_id => Some(*decision),
        Slot::Lost => Some(Decision::Abort),
        _ => None,
    })
}

fn index_of(slots: &[(Slot, bool)]) -> TransactionIndex {
    let (mut index, mut bytes) = (TransactionIndex::default(), Vec::new());
    for (at, (slot, _)) in (0..).zip(slots) {
        let (id, decision) = match *slot {
            Slot::Batch(id) => (id, None),
            Slot::Marker(id, decision) => (id, Some(decision)),
            Slot::Lost => break,
        };
        RecordBatch::marker(Producer { id, epoch: 0 }, decision.unwrap_or(Decision::Abort), 0, &mut bytes);
        if decision.is_none() {
            // Clear the control bit.
            bytes[22] &= !32;
        }
        index.add(at, &Header::read(&bytes).expect("a batch"), &bytes[HEADER_BYTES..]);
    }
    index
}

/// Walks like `outcomes_here`. Each index also lists the records after its segment, as if they were not committed.
fn walk(log: &[(Slot, bool)], range: &Range<usize>) -> Outcomes {
    let starts_segment = |at: usize| at == 0 || log[at].1 || log[at].0 == Slot::Lost || log[at - 1].0 == Slot::Lost;
    let mut base = (0..=range.start).rfind(|at| starts_segment(*at)).expect("offset 0 starts a segment");
    let mut walk = Walk::new(Offset(range.start as u64)..Offset(range.end as u64));
    while base < log.len() && !walk.is_done_at(Offset(base as u64)) {
        if log[base].0 == Slot::Lost {
            walk.add_gap(Offset(base as u64));
            break;
        }
        let end = (base + 1..log.len()).find(|at| starts_segment(*at)).unwrap_or(log.len());
        walk.add_segment(&index_of(&log[base..]), Offset(base as u64), (end - base) as u64);
        base = end;
    }
    walk.finish(Offset(base as u64))
}

proptest! {
    #[test]
    fn a_consumer_sees_exactly_the_committed_batches_from_any_offset(
        log in proptest::collection::vec(slot(), 1..60),
        start in any::<prop::sample::Index>(),
        length in 1..30usize,
    ) {
        let start = start.index(log.len());
        prop_assume!(log[start].0 != Slot::Lost);
        let range = start..log.len().min(start + length);
        let outcomes = walk(&log, &range);
        let stable_end = outcomes.stable_end.0 as usize;
        let is_open = |at: usize| matches!(log[at].0, Slot::Batch(id) if outcome(&log, at, id).is_none());
        let may_stop = stable_end == range.end || log[stable_end].0 == Slot::Lost || (0..=stable_end).any(is_open);
        prop_assert!(may_stop, "{outcomes:?} holds back stable records");

        // A Kafka client consumes one entry of the list with each abort marker.
        let mut listed = outcomes.aborted.clone();
        for (at, (slot, _)) in log.iter().enumerate().take(stable_end).skip(start) {
            let offset = Offset(at as u64);
            let begun = |id| listed.iter().position(|one| one.producer_id == id && one.first_offset <= offset);
            match *slot {
                Slot::Batch(id) => {
                    let decision = if begun(id).is_some() { Decision::Abort } else { Decision::Commit };
                    prop_assert_eq!(Some(decision), outcome(&log, at, id));
                    prop_assert_eq!(outcomes.is_aborted(id, offset), decision == Decision::Abort);
                }
                Slot::Marker(id, Decision::Abort) => drop(begun(id).map(|position| listed.remove(position))),
                Slot::Marker(..) => {}
                Slot::Lost => prop_assert!(false, "the result crosses a gap"),
            }
        }
    }
}
