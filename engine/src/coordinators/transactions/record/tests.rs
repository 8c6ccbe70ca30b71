//! Tests of the decisions about one transactional id.

use proptest::prelude::*;

use super::Decision::{Abort, Commit};
use super::TransactionError::{Concurrent, Fenced, InvalidState, UnknownProducer};
use super::*;

const SPARE_ID: i64 = 8;

fn at(epoch: i16) -> Producer {
    Producer { id: 7, epoch }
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
    assert_eq!(fresh.end(at(0), Abort), Err(Fenced));
    assert_eq!(fresh.add(at(1), &partitions(&[1], 0), 0), Err(Fenced));
    assert_eq!(fresh.verify(at(0), PartitionId(1)), Err(VerifyError::Fenced));
    assert_eq!(fresh.end(Producer { id: 9, epoch: 2 }, Abort), Err(UnknownProducer));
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
    assert_eq!(aborted.end(at(0), Commit), Err(Fenced));
    assert_eq!(init(&aborted, Some(at(0))).map(|record| record.producer), Ok(at(1)));
    assert_eq!(init(&init(&aborted, None).unwrap(), Some(at(0))), Err(Fenced));
}

#[test]
fn a_producer_that_aborts_after_a_timeout_continues_with_its_epoch() {
    let timed_out = ongoing(0).abort_by_force();
    assert_eq!(timed_out.end(at(0), Abort), Err(Concurrent), "all markers must have the same epoch");
    let aborted = timed_out.complete().end(at(0), Abort).unwrap().unwrap();
    assert_eq!(aborted, ongoing(0).end(at(0), Abort).unwrap().unwrap().complete());

    let replaced = init(&ongoing(0), None).unwrap().complete();
    assert_eq!(replaced.end(at(0), Abort), Err(Fenced));
    let continued = init(&timed_out.complete(), Some(at(0))).unwrap();
    assert_eq!(continued.end(at(0), Abort), Err(Fenced), "the request was delayed");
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
    assert_eq!(Record::new(7, 1000, 0).end(at(0), Abort), Err(InvalidState));
    let decided = ongoing(0).end(at(0), Commit).unwrap().unwrap();
    for record in [decided.complete(), decided] {
        assert_eq!((record.end(at(0), Commit), record.end(at(0), Abort)), (Ok(None), Err(InvalidState)));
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

proptest! {
    /// Each step is a request from the current epoch or one of the two before it, a timeout, or the last marker.
    #[test]
    fn every_verified_write_is_followed_by_one_decision(
        steps in prop::collection::vec((0..7u8, 0..3i16, 0..3u64), 0..200),
    ) {
        let mut record = Record { producer: at(EPOCH_MAX - 10), ..Record::new(7, 1000, 0) };
        let (mut open, mut ended) = (Vec::new(), 0);
        for (kind, age, partition) in steps {
            let caller = Producer { epoch: record.producer.epoch - age, ..record.producer };
            if let Ok(number) = record.verify(caller, PartitionId(partition)) {
                prop_assert!(number.0 > ended);
                open.push((caller.id, number, PartitionId(partition)));
            }
            let next = match kind {
                0 => init(&record, None).ok(),
                1 => init(&record, Some(caller)).ok(),
                2 => record.add(caller, &partitions(&[partition], 0), 0).ok().flatten(),
                3 => record.end(caller, Commit).ok().flatten(),
                4 => record.end(caller, Abort).ok().flatten(),
                5 => (record.phase == Phase::Ongoing).then(|| record.abort_by_force()),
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
