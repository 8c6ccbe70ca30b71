//! Zero-copy reads from the windows of [`crate::segment::read_ahead`].

use walrus_common::platform::disk::CHUNK_BYTES;

use super::*;
use crate::segment::read_ahead::{self, Access, Kind};

const FORM: RecordFormat = RecordFormat::Plain;
/// Each record is a batch of its own.
const RECORD_BYTES: usize = 100_000;
const RECORDS: u64 = 140;
const READ_BYTES: usize = 1 << 20;

type Batches = Vec<ReadBatch<RecordBytes>>;

struct Fixture {
    store: Store,
    segment: Segment,
    dir: tempfile::TempDir,
}

impl Fixture {
    fn open() -> Self {
        let dir = tempfile::tempdir().unwrap();
        // A write in the background, such as that of a clean marker, would end the windows.
        let store = Store::open(StoreConfig { flush_interval_ms: 3_600_000, ..StoreConfig::new(dir.path()) }).unwrap();
        let segment = store.create(spec(1, Durability::PageCache));
        for index in 0..RECORDS {
            segment.append_blocking(&[&vec![index as u8; RECORD_BYTES]], SplitPolicy::AllOrNone).unwrap();
            segment.wait_local_end_blocking(index + 1).unwrap();
        }
        Fixture { store, segment, dir }
    }

    fn sealed() -> Self {
        let fixture = Self::open();
        fixture.segment.end_at(RECORDS);
        assert!(is_finished(&fixture.segment));
        fixture
    }

    fn position_of(&self, index: u64) -> u64 {
        self.segment.inner().state().position_before(index)
    }

    /// Requests windows from a record on, as a read from the device does. Not every file system can evict its pages.
    fn request(&self, index: u64, max_bytes: usize) {
        let position = self.position_of(index);
        read_ahead::advance(self.segment.inner(), &(position..position), max_bytes, Kind::Mapped(FORM));
    }

    fn read(&self, from: u64, max_bytes: usize) -> Option<Batches> {
        read_ahead::read(self.segment.inner(), from, u64::MAX, max_bytes, Access::ZeroCopy(FORM))
    }

    /// Reads from windows, until `end` or until they lack a record. Returns where it has stopped.
    fn read_until(&self, mut next: u64, end: u64) -> u64 {
        while next < end
            && let Some(batches) = self.read(next, READ_BYTES)
        {
            assert!(batches.len() <= READ_BYTES / RECORD_BYTES);
            for batch in &batches {
                let (mut open, range) = (OpenLoan::default(), range_of(batch));
                let bytes =
                    RealDisk.read_new(open.file_of(range).unwrap(), range.position(), batch.records.len()).unwrap();
                assert!(range.mapping().is_some() && range.checksum().matches(&bytes));
                assert!(batch.base_index == next && bytes.ends_with(&vec![next as u8; RECORD_BYTES]));
                next += 1;
            }
        }
        next
    }

    fn damage(&self, index: u64) {
        let file = segment_file(&self.store, self.segment.spec().uid);
        file.write_all_at(&[0xff], self.position_of(index) + 1000).unwrap();
    }
}

fn range_of(batch: &ReadBatch<RecordBytes>) -> &FileRange {
    let RecordBytes::File(range) = &batch.records else { panic!("batch {} was copied", batch.base_index) };
    range
}

#[test]
fn windows_serve_a_sealed_segment_to_its_end_and_an_open_one_to_its_last_chunk() {
    let last_chunk = (6 * CHUNK_BYTES).div_ceil(RECORD_BYTES as u64);
    for (fixture, end) in [(Fixture::sealed(), RECORDS), (Fixture::open(), last_chunk)] {
        let mut next = 0;
        // The segment exceeds the budget, so this needs the threads to drop the windows that were passed.
        eventually("all records are read", || {
            fixture.request(next, READ_BYTES);
            next = fixture.read_until(next, RECORDS);
            next >= end
        });
        assert_eq!(next, end);
    }
}

#[test]
fn the_threads_prepare_a_window_only_for_zero_copy_reads_of_its_format() {
    let fixture = Fixture::sealed();
    assert!(fixture.read(0, READ_BYTES).is_none());
    fixture.request(0, READ_BYTES);
    let directory = fixture.dir.path().file_name().unwrap().to_str().unwrap();
    eventually("the file is mapped", || std::fs::read_to_string("/proc/self/maps").unwrap().contains(directory));
    assert!(fixture.read(0, READ_BYTES).is_some());
    let converted = fixture.segment.read_zero_copy(0, 3, READ_BYTES, RecordFormat::Kafka).unwrap();
    assert!(converted.iter().all(|batch| batch.records.in_memory().is_some()));
    assert_eq!(fixture.segment.read(0, 3, READ_BYTES).unwrap().len(), 3);
    assert_eq!(fixture.segment.read_zero_copy(0, 3, 1, FORM).unwrap().len(), 1, "the first batch may exceed the limit");
}

#[test]
fn unsent_windows_stay_mapped_and_within_the_budget() {
    let fixture = Fixture::sealed();
    fixture.request(0, usize::MAX);
    let unsent = fixture.read(0, usize::MAX).unwrap();
    assert_eq!(unsent.len() as u64, (3 * CHUNK_BYTES).div_ceil(RECORD_BYTES as u64));
    assert!(fixture.read(unsent.len() as u64, usize::MAX).is_none());
    assert!(unsent.iter().all(|batch| range_of(batch).mapping().is_some()));
    let with_first = unsent.iter().filter_map(|batch| batch.records.range_in_loan_of(range_of(&unsent[0])));
    assert_eq!(with_first.count() as u64, CHUNK_BYTES.div_ceil(RECORD_BYTES as u64));
}

#[test]
fn a_window_ends_before_a_damaged_batch() {
    // The last batch of the first window, and the first two of the second.
    for damaged in [20, 21, 22] {
        let fixture = Fixture::open();
        fixture.damage(damaged);
        fixture.request(0, READ_BYTES);
        assert_eq!(fixture.read_until(0, RECORDS), damaged);
        assert!(matches!(
            fixture.segment.read_zero_copy(damaged, 1, READ_BYTES, FORM),
            Err(StoreError::Corrupt { .. })
        ));
    }
}

#[test]
fn a_window_outlasts_no_write_to_its_file_except_an_append() {
    let fixture = Fixture::open();
    fixture.request(0, READ_BYTES);
    let first = fixture.read(0, READ_BYTES).unwrap();
    // File times are coarse, so the first write may not change them.
    eventually("the change is noticed", || {
        fixture.damage(1);
        fixture.read(0, READ_BYTES).is_none()
    });
    assert!(OpenLoan::default().file_of(range_of(&first[0])).is_some(), "the loan has not simply lapsed");

    fixture.request(100, READ_BYTES);
    assert!(fixture.read(100, 2 * RECORD_BYTES).is_some());
    append_durably(&fixture.segment, RECORDS..RECORDS + 1);
    assert!(fixture.read(101, 2 * RECORD_BYTES).is_some());
}

#[test]
fn a_truncation_ends_the_loans_of_a_window() {
    let fixture = Fixture::open();
    fixture.request(0, READ_BYTES);
    let lent = fixture.read(0, READ_BYTES).unwrap();
    fixture.segment.end_at(2);
    assert!(is_finished(&fixture.segment));
    eventually("the loan has ended", || OpenLoan::default().file_of(range_of(&lent[5])).is_none());
    assert_eq!(fixture.segment.read_zero_copy(0, u64::MAX, READ_BYTES, FORM).unwrap().len(), 2);
}

#[test]
fn small_batches_and_those_of_another_format_are_copied() {
    let after = |sizes: [usize; 2], form| {
        let batch =
            |bytes| ReadBatch { form, base_index: 0, count: 1, time_ms: 0, records: Bytes::from(vec![0; bytes]) };
        Kind::after(&sizes.map(|bytes| batch(bytes).into()), FORM)
    };
    assert_eq!(after([96, 4000], FORM), Kind::Mapped(FORM));
    assert_eq!([after([95, 4000], FORM), after([96, 4000], RecordFormat::Kafka)], [Kind::Copied; 2]);
}

#[test]
fn a_reader_that_cannot_take_whole_batches_keeps_getting_copies() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(StoreConfig::new(dir.path())).unwrap();
    let batch_bytes = 3 * (RECORD_BYTES + format::RECORD_PREFIX_BYTES);
    let cases = [(3, batch_bytes, true), (2, batch_bytes, false), (3, batch_bytes - 1, false)];
    for (number, (max_records, max_bytes, is_mapped)) in (1..).zip(cases) {
        let segment = store.create(spec(number, Durability::PageCache));
        for count in 1..=16 {
            segment.append_blocking(&[&vec![7; RECORD_BYTES][..]; 3], SplitPolicy::AllOrNone).unwrap();
            segment.wait_local_end_blocking(3 * count).unwrap();
        }
        read_ahead::advance(segment.inner(), &(DATA_START..DATA_START), max_bytes, Kind::Copied);
        let (mut next, mut was_mapped) = (0, false);
        while next < 15 {
            let batches =
                read_ahead::read(segment.inner(), next, max_records, max_bytes, Access::ZeroCopy(FORM)).unwrap();
            assert!(batches.iter().all(|batch| batch.count > 0));
            next += batches.iter().map(|batch| batch.count).sum::<u64>();
            was_mapped |= batches[0].records.in_memory().is_none();
        }
        assert_eq!(was_mapped, is_mapped);
    }
}

#[test]
fn a_read_continues_from_one_copied_window_into_the_next() {
    let fixture = Fixture::sealed();
    read_ahead::advance(fixture.segment.inner(), &(DATA_START..DATA_START), READ_BYTES, Kind::Copied);
    let batches = fixture.read(5, READ_BYTES).unwrap();
    assert!(batches.iter().map(|batch| batch.base_index).eq(5..15));
}

#[test]
fn all_of_a_window_counts_as_lent() {
    let fixture = Fixture::sealed();
    fixture.request(0, 2 * RECORD_BYTES);
    let first = &fixture.read(0, RECORD_BYTES * 3 / 2).unwrap()[0];
    let start = range_of(first).position();
    assert_eq!(first.records.slice(5..9).range_in_loan_of(range_of(first)), Some(start + 5..start + 9));
    let lent_end = fixture.segment.inner().shared.files.loans.suspend(fixture.segment.spec().uid).lent_end;
    assert_eq!(lent_end, fixture.position_of(21));
}
