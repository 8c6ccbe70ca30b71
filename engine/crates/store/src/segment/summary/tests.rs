//! Tests that a summary agrees with the batches, however it was obtained.

#![allow(clippy::unwrap_used)]

use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering;

use proptest::prelude::*;
use walrus_common::records::RecordFormat;
use walrus_common::records::kafka::{self, Decision, Producer, RecordBatch};
use walrus_common::types::{Durability, Epoch, Offset, PartitionId, SegmentUid};

use super::*;
use crate::format::{BatchHeader, Crc, FOOTER_BYTES, Footer};
use crate::tests::is_finished;
use crate::{SegmentSpec, Store, StoreConfig};

const SPEC: SegmentSpec = SegmentSpec {
    uid: SegmentUid { partition_id: PartitionId(1), number: 1 },
    epoch: Epoch(1),
    durability: Durability::PageCache,
    segment_entries: 1 << 20,
    segment_bytes: 1 << 30,
};

/// Returns a record batch with one record, whose sequence number and timestamp are `index`.
fn record_batch(producer_id: i64, index: u64, value_bytes: usize) -> Vec<u8> {
    let mut list = Vec::new();
    walrus_common::records::put_record(&mut list, &vec![0; value_bytes]);
    let mut batch = kafka::from_payloads(&list, 1, Offset(index), index);
    batch[43..51].copy_from_slice(&producer_id.to_be_bytes());
    batch[51..53].fill(0);
    batch[53..57].copy_from_slice(&(index as i32).to_be_bytes());
    let crc = Crc::of(&batch[21..]);
    batch[17..21].copy_from_slice(&crc.to_be_bytes());
    batch
}

/// Encodes one record batch per producer id, three to a stored batch.
fn stored(producers: &[i64]) -> Vec<u8> {
    let mut out = Vec::new();
    for (base_index, ids) in (0..).step_by(3).zip(producers.chunks(3)) {
        let records: Vec<u8> = (base_index..).zip(ids).flat_map(|(index, id)| record_batch(*id, index, 1)).collect();
        let header = BatchHeader {
            form: RecordFormat::Kafka,
            crc: 0,
            length: records.len() as u32 + 100,
            uid: SPEC.uid,
            epoch: SPEC.epoch,
            base_index,
            count: ids.len() as u32,
            filler: 100,
            timestamp_ms: 0,
        };
        out.extend(header.seal(Crc::new()).iter().chain(&records).chain(&[0; 100]));
    }
    out
}

/// Returns the indices of each producer's last batches, newest first.
fn last_batches(batches: impl DoubleEndedIterator<Item = (u64, i64)>) -> BTreeMap<i64, Vec<u64>> {
    let mut last: BTreeMap<i64, Vec<u64>> = BTreeMap::new();
    batches.rev().for_each(|(index, id)| last.entry(id).or_default().push(index));
    last.values_mut().for_each(|indices| indices.truncate(BATCHES_IN_FLIGHT_MAX));
    last
}

fn listed(summary: &Summary) -> Option<BTreeMap<i64, Vec<u64>>> {
    Some(last_batches(summary.producer_batches()?.iter().map(|batch| (batch.index, batch.sequence.producer_id))))
}

proptest! {
    #[test]
    fn a_summary_lists_the_last_batches_of_each_producer_or_none(
        producers in proptest::collection::vec(0..6i64, 1..300),
        piece_bytes in 1..500usize,
        truncated in 0..40usize,
    ) {
        let (bytes, mut summarizer) = (stored(&producers), Summarizer::new(&Budget::new(1 << 20)));
        summarizer.add(bytes.chunks(piece_bytes));
        // A follower receives batches again after a failed write.
        summarizer.add([&bytes[..]]);
        let count = producers.len().saturating_sub(truncated);
        let summary = summarizer.summary(count as u64);
        let expected = last_batches(producers[..count].iter().enumerate().map(|(index, id)| (index as u64, *id)));
        match listed(&summary) {
            Some(found) => prop_assert_eq!(found, expected),
            None => prop_assert!(truncated > BATCHES_IN_FLIGHT_MAX, "the batches in flight can be truncated"),
        }
        prop_assert_eq!(Summary::decode(&summary.encode()), Some(summary));
    }
}

#[test]
fn the_budget_limits_producers_but_not_batches_and_is_returned() {
    let budget = Budget::new(100 * size_of::<ProducerBatch>());
    let summarize = |producers: i64| {
        let mut summarizer = Summarizer::new(&budget);
        summarizer.add([&stored(&(0..1000).map(|index| index % producers).collect::<Vec<_>>())[..]]);
        summarizer.summary(1000)
    };
    let many = summarize(1000);
    assert_eq!((many.producer_batches(), many.time_blocks().collect::<Vec<_>>()), (None, vec![(0..1000, 999)]));
    assert!(summarize(5).producer_batches().is_some());
    assert_eq!(budget.free_batches.load(Ordering::Relaxed), 100);
}

#[test]
fn appending_scanning_and_reading_the_footer_give_the_same_summary() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Store::open(StoreConfig::new(dir.path())).unwrap();
    let store = open();
    let segment = store.create(SPEC);
    for index in 0..200 {
        // Large batches are written unbuffered.
        let batch = record_batch(index as i64 % 3, index, if index % 10 == 0 { 50_000 } else { 5_000 });
        segment.try_append_batch(RecordBatch::parse(&batch).unwrap(), Offset(0)).unwrap();
        if index % 10 == 9 {
            segment.wait_local_end_blocking(index + 1).unwrap();
        }
    }
    let contents = |summary: Summary| (listed(&summary), summary.time_blocks().collect::<Vec<_>>());
    let appended = contents(segment.summary().unwrap());
    assert_eq!(appended.0.as_ref().unwrap()[&1], [199, 196, 193, 190, 187]);
    assert!(appended.1.len() > 3 && appended.1.iter().all(|(range, max_ms)| *max_ms as u64 == range.end - 1));
    assert_eq!((segment.max_time_ms(200), segment.max_time_ms(201)), (199, i64::MAX));
    store.shutdown();
    drop((segment, store));

    let store = open();
    assert_eq!(contents(store.sealed(SPEC, 200).summary().unwrap()), appended, "there is no footer yet");
    let (segment, _) = store.recover(SPEC).unwrap();
    assert_eq!(contents(segment.summary().unwrap()), appended);
    segment.end_at(200);
    assert!(is_finished(&segment));
    assert_eq!(segment.max_time_ms(200), i64::MAX, "the memory is released");
    assert_eq!(contents(segment.summary().unwrap()), appended);

    let file = store.running.shared.files.get(SPEC.uid).unwrap();
    let mut footer = [0; FOOTER_BYTES];
    file.read_exact_at(&mut footer, file.metadata().unwrap().len() - FOOTER_BYTES as u64).unwrap();
    file.write_all_at(&[0xaa], Footer::decode(&footer).unwrap().data_end + 30).unwrap();
    assert_eq!(segment.summary().unwrap(), Summary::default(), "a corrupt summary is not used");
}

/// Returns a transactional batch of producer `id`.
fn transactional_batch((id, kind): (i64, u8), index: u64) -> Vec<u8> {
    // The largest batches are written unbuffered.
    let mut batch = record_batch(id, index, if kind == 2 { 40_000 } else { 10 });
    batch[22] |= 16;
    let crc = Crc::of(&batch[21..]);
    batch[17..21].copy_from_slice(&crc.to_be_bytes());
    batch
}

/// Appends a batch for each producer id and kind: 0 aborts, 1 commits, and the others are data. Returns the index after
/// each number of batches.
fn append_transactions(segment: &Segment, batches: &[(i64, u8)]) -> Vec<TransactionIndex> {
    let (mut indexes, mut marker) = (vec![TransactionIndex::default()], Vec::new());
    for (index, &(id, kind)) in (0..).zip(batches) {
        let data = transactional_batch((id, kind), index);
        let batch = match [Decision::Abort, Decision::Commit].get(usize::from(kind)) {
            Some(decision) => RecordBatch::marker(Producer { id, epoch: 1 }, *decision, 0, &mut marker),
            None => RecordBatch::parse(&data).unwrap(),
        };
        segment.try_append_batch(batch, Offset(0)).unwrap();
        segment.wait_local_end_blocking(index + 1).unwrap();
        indexes.push(segment.with_transactions(|index, _| index.clone()));
    }
    indexes
}

/// Returns all that readers use of an index.
fn outcomes(index: &TransactionIndex) -> impl PartialEq + std::fmt::Debug + use<> {
    let aborted = index.ended_from(0).iter().filter(|ended| ended.decision == Decision::Abort).copied();
    let first_ends = [0, 1, 2].map(|id| index.first_end(id, u64::MAX));
    (aborted.collect::<Vec<_>>(), first_ends, index.open_at(u64::MAX).collect::<Vec<_>>())
}

#[test]
fn commits_do_not_grow_the_transaction_index() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(StoreConfig::new(dir.path())).unwrap();
    // Producer 1 also commits transactions that have no batch in this partition.
    let round = [(0, 3), (1, 3), (0, 1), (1, 1), (1, 1)];
    let batches = [&round.repeat(20)[..], &[(0, 3), (0, 0)], &round.repeat(20)].concat();
    let index = append_transactions(&store.create(SPEC), &batches).pop().unwrap();
    assert_eq!(index.ended_from(0).iter().map(|ended| ended.end).collect::<Vec<_>>(), [2, 3, 101, 199, 200]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]
    #[test]
    fn appending_cutting_scanning_and_reading_the_footer_give_the_same_transaction_index(
        batches in proptest::collection::vec((0..3i64, 0..6u8), 1..60),
        sealed in any::<prop::sample::Index>(),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(StoreConfig::new(dir.path())).unwrap();
        let segment = store.create(SPEC);
        let appended = append_transactions(&segment, &batches);
        // A producer writes again only after its marker is committed.
        let writes_again = |at: usize| batches[at..].iter().any(|(id, kind)| *id == batches[at].0 && *kind >= 2);
        let committed = (0..batches.len()).rfind(|at| batches[*at].1 == 1 && writes_again(*at)).map_or(0, |at| at + 1);
        for (count, expected) in (0..).zip(&appended) {
            let cut = segment.inner().summarizer.lock().summary(count);
            if count >= committed as u64 {
                prop_assert_eq!(outcomes(cut.transactions()), outcomes(expected));
            }
            prop_assert_eq!(Summary::decode(&cut.encode()), Some(cut));
        }
        store.shutdown();
        drop((segment, store));

        let store = Store::open(StoreConfig::new(dir.path())).unwrap();
        let count = committed.max(sealed.index(batches.len()) + 1);
        let index_of = |segment: &Segment| segment.summary().unwrap().into_transactions();
        prop_assert_eq!(&index_of(&store.sealed(SPEC, count as u64)), &appended[count], "there is no footer yet");
        let (segment, _) = store.recover(SPEC).unwrap();
        prop_assert_eq!(&index_of(&segment), &appended[batches.len()]);
        segment.end_at(count as u64);
        prop_assert!(is_finished(&segment));
        prop_assert_eq!(outcomes(&index_of(&segment)), outcomes(&appended[count]));
    }
}

#[test]
fn a_summary_without_transactions_omits_their_sections() {
    let mut summarizer = Summarizer::new(&Budget::new(0));
    summarizer.add([&stored(&[5])[..]]);
    assert_eq!(summarizer.summary(1).encode().len(), 16 + (4 + 16) + (4 + 26));
}
