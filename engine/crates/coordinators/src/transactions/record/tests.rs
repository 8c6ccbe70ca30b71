//! Tests of the decisions about one transactional id.

use proptest::prelude::*;

use super::Decision::{Abort, Commit};
use super::TransactionError::{Concurrent, Fenced, InvalidState, UnknownProducer};
use super::Version::One;
use super::*;

const SPARE_ID: i64 = 8;
const TWO: Version = Version::Two { spare_id: SPARE_ID };

fn at(epoch: i16) -> Producer {
    Producer { id: 7, epoch }
}

fn commit(producer: Producer) -> End {
    End { producer, decision: Commit }
}

fn abort(producer: Producer) -> End {
    End { producer, decision: Abort }
}

fn partitions(ids: &[u64], losses: u64) -> Participants {
    ids.iter().map(|id| (PartitionId(*id), losses)).collect()
}

fn init(record: &Record, claimed: Option<Producer>) -> Result<Record, TransactionError> {
    record.init(claimed, 1000, SPARE_ID, 0)
}

fn ongoing(epoch: i16) -> Record {
    let empty = Record { producer: at(epoch), ..Record::new(7, 1000, 0) };
    empty.add(at(epoch), &partitions(&[1], 0), 0).unwrap().unwrap()
}

#[test]
fn a_new_instance_aborts_the_transaction_and_fences_the_old_one() {
    let aborted = init(&ongoing(0), None).unwrap();
    assert_eq!(aborted.marker(), Some(Marker { producer: at(1), number: TransactionNumber(1), decision: Abort }));
    assert_eq!(init(&aborted, None), Err(Concurrent));
    assert_eq!(init(&aborted, Some(at(0))), Err(Fenced));
    let fresh = init(&aborted.complete(), None).unwrap();
    assert_eq!((fresh.producer, fresh.phase), (at(2), Phase::Empty));
    assert_eq!(fresh.end(abort(at(0)), One), Err(Fenced));
    assert_eq!(fresh.add(at(1), &partitions(&[1], 0), 0), Err(Fenced));
    assert_eq!(fresh.verify(at(0), PartitionId(1)), Err(VerifyError::Fenced));
    assert_eq!(fresh.end(abort(Producer { id: 9, epoch: 2 }), One), Err(UnknownProducer));
}

#[test]
fn a_repeated_init_bumps_the_epoch_once() {
    let first = init(&Record::new(7, 1000, 0), Some(at(0))).unwrap();
    assert_eq!(first.producer, at(1));
    assert_eq!(init(&first, Some(at(0))).as_ref(), Ok(&first));
    let begun = first.add(at(1), &partitions(&[1], 0), 0).unwrap().unwrap();
    assert_eq!(init(&begun, Some(at(0))), Err(Fenced), "a delayed request must not abort the transaction");
}

#[test]
fn after_a_timeout_the_producer_cannot_commit_but_can_start_over() {
    let aborted = ongoing(0).abort_by_force().complete();
    assert_eq!(aborted.end(commit(at(0)), One), Err(Fenced));
    assert_eq!(init(&aborted, Some(at(0))).map(|record| record.producer), Ok(at(1)));
    assert_eq!(init(&init(&aborted, None).unwrap(), Some(at(0))), Err(Fenced));
}

#[test]
fn a_producer_that_aborts_after_a_timeout_continues_with_its_epoch() {
    let timed_out = ongoing(0).abort_by_force();
    assert_eq!(timed_out.end(abort(at(0)), One), Err(Concurrent), "all markers must have the same epoch");
    let aborted = timed_out.complete().end(abort(at(0)), One).unwrap().unwrap();
    assert_eq!(aborted, ongoing(0).end(abort(at(0)), One).unwrap().unwrap().complete());

    let replaced = init(&ongoing(0), None).unwrap().complete();
    assert_eq!(replaced.end(abort(at(0)), One), Err(Fenced));
    let continued = init(&timed_out.complete(), Some(at(0))).unwrap();
    assert_eq!(continued.end(abort(at(0)), One), Err(Fenced), "the request was delayed");
}

#[test]
fn the_last_epoch_is_followed_by_a_new_producer_id_once_the_markers_are_written() {
    for claimed in [None, Some(at(EPOCH_MAX))] {
        let aborted = init(&ongoing(EPOCH_MAX), claimed).unwrap();
        assert_eq!(aborted.marker().unwrap().producer, at(i16::MAX));
        assert_eq!(aborted.complete().add(at(i16::MAX), &partitions(&[1], 0), 0), Err(Fenced));
        let fresh = init(&aborted.complete(), claimed).unwrap();
        assert_eq!(fresh.producer, Producer { id: SPARE_ID, epoch: 0 });
    }
}

#[test]
fn a_decision_may_be_repeated_but_not_reversed() {
    assert_eq!(Record::new(7, 1000, 0).end(abort(at(0)), One), Err(InvalidState));
    let decided = ongoing(0).end(commit(at(0)), One).unwrap().unwrap();
    for record in [decided.complete(), decided] {
        assert_eq!((record.end(commit(at(0)), One), record.end(abort(at(0)), One)), (Ok(None), Err(InvalidState)));
        assert_eq!(record.verify(at(0), PartitionId(1)), Err(VerifyError::NotInTransaction));
    }
}

#[test]
fn adding_a_partition_again_does_not_hide_a_loss() {
    assert_eq!(ongoing(0).add(at(0), &partitions(&[1], 5), 0), Ok(None));
    let record = ongoing(0).add(at(0), &partitions(&[1, 2], 5), 0).unwrap().unwrap();
    assert_eq!(record.participants, Participants::from([(PartitionId(1), 0), (PartitionId(2), 5)]));
    let verified = [2, 3].map(|id| record.verify(at(0), PartitionId(id)));
    assert_eq!(verified, [Ok(TransactionNumber(1)), Err(VerifyError::NotInTransaction)]);
}

#[test]
fn in_version_2_the_decision_raises_the_epoch_and_may_be_repeated_in_any_version() {
    let decided = ongoing(0).end(commit(at(0)), TWO).unwrap().unwrap();
    assert_eq!(decided.marker(), Some(Marker { producer: at(1), number: TransactionNumber(1), decision: Commit }));
    assert_eq!(decided.add(at(1), &partitions(&[1], 0), 0), Err(Concurrent));
    let initialized = init(&decided.complete(), Some(at(0))).unwrap();
    for record in [&decided, &decided.complete(), &initialized] {
        assert_eq!(record.producer, at(1));
        assert_eq!(record.add(at(0), &partitions(&[1], 0), 0), Err(Fenced));
        for version in [One, TWO] {
            assert_eq!(record.end(commit(at(0)), version), Ok(None));
            assert_eq!(record.end(abort(at(0)), version), Err(InvalidState));
        }
    }
    let next = decided.complete().add(at(1), &partitions(&[1], 0), 0).unwrap().unwrap();
    let replaced = init(&decided.complete(), None).unwrap();
    for record in [next, replaced] {
        assert_eq!(record.end(commit(at(0)), TWO), Err(Fenced), "the response would reveal the current epoch");
        assert_eq!(init(&record, Some(at(0))), Err(Fenced));
    }
}

#[test]
fn a_commit_in_version_1_may_be_repeated_after_its_producer_has_changed_to_version_2() {
    let committed = ongoing(0).end(commit(at(0)), One).unwrap().unwrap().complete();
    let repeated = committed.end(commit(at(0)), TWO).unwrap().unwrap();
    for record in [repeated, init(&committed, Some(at(0))).unwrap()] {
        assert_eq!(record.producer, at(1), "the client restarts its sequence numbers");
        assert_eq!([One, TWO].map(|version| record.end(commit(at(0)), version)), [Ok(None), Ok(None)]);
    }
}

#[test]
fn in_version_2_an_abort_needs_no_transaction() {
    let empty = Record::new(7, 1000, 0);
    assert_eq!(empty.end(commit(at(0)), TWO), Err(InvalidState));
    let timed_out = ongoing(0).abort_by_force().complete();
    assert_eq!(timed_out.end(commit(at(0)), TWO), Err(Fenced));
    for record in [empty, timed_out] {
        let aborted = record.end(abort(at(0)), TWO).unwrap().unwrap();
        assert_eq!((aborted.producer, aborted.marker()), (at(1), None));
        assert_eq!(aborted.end(abort(at(0)), One), Ok(None), "the old epoch must not return");
    }
}

#[test]
fn in_version_2_the_last_epoch_ends_under_its_own_producer_id() {
    let fresh = Producer { id: SPARE_ID, epoch: 0 };
    let decided = ongoing(EPOCH_MAX).end(commit(at(EPOCH_MAX)), TWO).unwrap().unwrap();
    assert_eq!((decided.producer, decided.marker().unwrap().producer), (fresh, at(i16::MAX)));
    assert_eq!(decided.complete().writer(), fresh);
    assert_eq!(decided.complete().end(commit(at(EPOCH_MAX)), Version::Two { spare_id: 9 }), Ok(None));
    let timed_out = ongoing(EPOCH_MAX).abort_by_force().complete();
    assert_eq!(timed_out.end(abort(at(EPOCH_MAX)), TWO).unwrap().unwrap().producer, fresh);
}

proptest! {
    /// Each step is a request from the current epoch or one of the two before it, a timeout, or the last marker.
    #[test]
    fn every_verified_write_is_followed_by_one_decision(
        steps in prop::collection::vec((0..9u8, 0..3i16, 0..3u64), 0..200),
    ) {
        let mut record = Record { producer: at(EPOCH_MAX - 10), ..Record::new(7, 1000, 0) };
        let (mut open, mut ended) = (Vec::new(), 0);
        let mut retired = Vec::new();
        for (spare_id, (kind, age, partition)) in (SPARE_ID..).zip(steps) {
            let two = Version::Two { spare_id };
            let caller = Producer { epoch: record.producer.epoch - age, ..record.producer };
            if let Ok(number) = record.verify(caller, PartitionId(partition)) {
                prop_assert!(number.0 > ended && !retired.contains(&caller));
                open.push((caller.id, number, PartitionId(partition)));
            }
            let next = match kind {
                0 => record.init(None, 1000, spare_id, 0).ok(),
                1 => record.init(Some(caller), 1000, spare_id, 0).ok(),
                2 => record.add(caller, &partitions(&[partition], 0), 0).ok().flatten(),
                3 => record.end(commit(caller), One).ok().flatten(),
                4 => record.end(abort(caller), One).ok().flatten(),
                5 => (record.phase == Phase::Ongoing).then(|| record.abort_by_force()),
                6 | 7 => {
                    let ended = record.end(if kind == 6 { commit(caller) } else { abort(caller) }, two);
                    retired.extend(ended.is_ok().then_some(caller));
                    ended.ok().flatten()
                }
                _ => record.marker().map(|_| record.complete()),
            };
            let Some(next) = next else { continue };
            prop_assert!(record.may_become(&next), "{record:?} became {next:?}");
            if let Some(marker) = record.marker() {
                prop_assert_eq!(next.phase, Phase::Completed(marker.decision));
                for (id, number, partition) in open.drain(..) {
                    prop_assert_eq!((id, number), (marker.producer.id, marker.number));
                    prop_assert!(record.participants.contains_key(&partition));
                }
                ended = marker.number.0;
            }
            prop_assert!(open.is_empty() || !next.is_idle());
            record = next;
        }
    }
}

#[test]
fn the_last_epoch_is_used_before_the_id_changes() {
    let decided = ongoing(EPOCH_MAX - 1).end(commit(at(EPOCH_MAX - 1)), TWO).unwrap().unwrap();
    assert_eq!(decided.producer, at(EPOCH_MAX));
}

#[test]
fn steps_that_the_diagram_lacks_are_illegal() {
    let begun = ongoing(0);
    let decided = begun.end(commit(at(0)), One).unwrap().unwrap();
    let completed = decided.complete();
    let illegal = [
        (&begun, completed.clone()),
        (&begun, ongoing(1)),
        (&begun, Record { participants: partitions(&[1], 1), ..begun.clone() }),
        (&begun, Record { participants: partitions(&[2], 0), ..decided.clone() }),
        (&begun, Record { producer: at(1), ended: None, ..decided.clone() }),
        (&begun, Record { producer: at(2), phase: Phase::Decided(Abort), ..decided.clone() }),
        (&decided, Record { phase: Phase::Completed(Abort), ..completed.clone() }),
        (&completed, Record { phase: Phase::Completed(Abort), ..completed.clone() }),
        (&completed, Record { producer: at(1), ended: None, ..completed.clone() }),
        (&completed, begun.clone()),
    ];
    for (record, next) in illegal {
        assert!(!record.may_become(&next), "{record:?} may become {next:?}");
    }
}
