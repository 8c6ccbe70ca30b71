//! The invariants of zero-copy reads. See [`crate::segment::lend`].

use std::io::Read;
use std::net::{TcpListener, TcpStream};

use super::*;

/// Records per large batch, which then has about 23 KB.
const BATCH: u64 = 50;
const RECORDS: u64 = 10 * BATCH;

struct Fixture {
    store: Store,
    segment: Segment,
    _dir: tempfile::TempDir,
}

impl Fixture {
    /// Writes batches of the given numbers of records.
    fn of(batches: &[u64]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(StoreConfig { flush_interval_ms: 3_600_000, ..StoreConfig::new(dir.path()) }).unwrap();
        let segment = store.create(spec(1, Durability::PageCache));
        for count in batches {
            let first = segment.local_end();
            append_durably(&segment, first..first + count);
        }
        Fixture { store, segment, _dir: dir }
    }

    fn new() -> Self {
        Self::of(&[BATCH; 10])
    }

    fn file(&self) -> std::fs::File {
        segment_file(&self.store, self.segment.spec().uid)
    }

    fn read(&self, from: u64) -> Result<Vec<ReadBatch<RecordBytes>>, StoreError> {
        self.segment.read_zero_copy(from, u64::MAX, 1 << 20, RecordFormat::Plain)
    }

    fn seal(&self, count: u64) {
        self.segment.end_at(count);
        assert!(is_finished(&self.segment));
    }

    /// Reads everything, and returns true if that skipped the verification.
    fn is_trusted(&self) -> bool {
        let before = thread_read_bytes();
        assert_eq!(self.read(0).unwrap().iter().map(|batch| batch.count).sum::<u64>(), RECORDS);
        thread_read_bytes() - before < 10_000
    }

    fn read_until_trusted(&self) {
        eventually("an unchanged file is no longer verified", || self.is_trusted());
    }
}

fn thread_read_bytes() -> u64 {
    let io = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    io.split_whitespace().nth(1).unwrap().parse().unwrap()
}

fn range_of(batch: &ReadBatch<RecordBytes>) -> &FileRange {
    let RecordBytes::File(range) = &batch.records else { panic!("batch {} was copied", batch.base_index) };
    range
}

fn has_lapsed(batch: &ReadBatch<RecordBytes>) -> bool {
    OpenLoan::default().file_of(range_of(batch)).is_none()
}

fn load(batch: &ReadBatch<RecordBytes>) -> Bytes {
    batch.records.in_memory().cloned().unwrap_or_else(|| {
        let (mut open, range) = (OpenLoan::default(), range_of(batch));
        let bytes = RealDisk.read_new(open.file_of(range).unwrap(), range.position(), batch.records.len()).unwrap();
        assert!(range.checksum().matches(&bytes) && !range.checksum().matches(&bytes[1..]));
        bytes.into()
    })
}

/// Hands a batch to a socket. Returns a function that receives it later and checks that it has not changed.
fn send(batch: &ReadBatch<RecordBytes>) -> impl FnOnce() + use<> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (mut open, range, expected) = (OpenLoan::default(), range_of(batch), load(batch));
    let sent = rustix::fs::sendfile(&sender, open.file_of(range).unwrap(), Some(&mut range.position()), expected.len());
    assert_eq!(sent, Ok(expected.len()));
    move || {
        let mut received = vec![0; expected.len()];
        listener.accept().unwrap().0.read_exact(&mut received).unwrap();
        assert!(received == expected, "the bytes changed in the socket");
    }
}

#[test]
fn zero_copy_reads_return_the_same_records_as_copying_reads() {
    let sizes = [1, 200, 2, 2, 60, 60, 300, 1, 700, 200, 3];
    let fixture = Fixture::of(&sizes);
    let (total, mut lent) = (sizes.iter().sum::<u64>(), 0);
    for from in [0, 1, 2, 201, 205, 265, 325, 626, 1326, total - 1, total] {
        for (max_records, max_bytes) in [(u64::MAX, 1 << 20), (u64::MAX, 100_000), (260, 1 << 20), (1, 1), (0, 1)] {
            // A first read may leave a bookmark that changes where the next ones end.
            fixture.segment.read(from, max_records, max_bytes).unwrap();
            let copied = fixture.segment.read(from, max_records, max_bytes).unwrap();
            let batches = fixture.segment.read_zero_copy(from, max_records, max_bytes, RecordFormat::Plain).unwrap();
            let found: Vec<_> = batches.iter().map(|batch| (batch.base_index, batch.count, load(batch))).collect();
            let expected = copied.into_iter().map(|batch| (batch.base_index, batch.count, batch.records));
            assert!(expected.eq(found), "{max_records} records and {max_bytes} bytes from {from}");
            lent += batches.iter().filter(|batch| batch.records.in_memory().is_none()).count();
        }
    }
    assert!(lent > 20, "{lent}");
    let converted = fixture.segment.read_zero_copy(1, u64::MAX, 1 << 20, RecordFormat::Kafka).unwrap();
    assert!(converted.iter().all(|batch| batch.records.in_memory().is_some()), "the caller must convert them");
}

#[test]
fn corruption_is_found_before_and_after_a_batch_was_verified() {
    for is_verified in [false, true] {
        let fixture = Fixture::new();
        let size = |index| 4 + record(index).len() as u64;
        let fourth = DATA_START + 3 * 64 + (0..3 * BATCH).map(size).sum::<u64>();
        if is_verified {
            fixture.read_until_trusted();
        }
        fixture.file().write_all_at(b"??", fourth + 10_000).unwrap();
        assert_eq!(fixture.read(0).unwrap().len(), 3);
        assert!(matches!(fixture.read(3 * BATCH), Err(StoreError::Corrupt { first_index: 150, end_index: 200, .. })));
        assert_eq!(fixture.read(4 * BATCH).unwrap().len(), 6);
    }
}

#[test]
fn only_the_batches_that_were_read_count_as_verified() {
    let fixture = Fixture::new();
    fixture.file().write_all_at(b"??", fixture.segment.size_bytes() - 5).unwrap();
    eventually("the first batch counts as verified", || {
        let before = thread_read_bytes();
        fixture.segment.read_zero_copy(0, BATCH, 1 << 20, RecordFormat::Plain).unwrap();
        thread_read_bytes() - before < 10_000
    });
    assert_eq!(fixture.read(0).unwrap().len(), 9);
}

#[test]
fn evicted_pages_are_not_sent_and_are_verified_again() {
    let fixture = Fixture::new();
    let file = fixture.file();
    file.sync_all().unwrap();
    fixture.read_until_trusted();
    let batches = fixture.read(0).unwrap();
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    if rustix::fs::fstatfs(&file).unwrap().f_type == libc::TMPFS_MAGIC {
        return;
    }
    assert!(has_lapsed(&batches[0]));
    assert!(!fixture.is_trusted());
}

#[test]
fn a_loan_keeps_no_file_open_and_sent_bytes_survive_its_deletion() {
    let fixture = Fixture::new();
    let (batches, spec) = (fixture.read(0).unwrap(), *fixture.segment.spec());
    let receive = send(&batches[0]);
    fixture.store.remove(spec.uid).unwrap();
    // Repair may fetch the segment again.
    append_durably(&fixture.store.create(spec), 0..7);
    assert!(batches.iter().all(has_lapsed));
    receive();
}

#[test]
fn sent_bytes_survive_a_seal_below_them() {
    let fixture = Fixture::new();
    let batches = fixture.read(0).unwrap();
    let receive = send(&batches[4]);
    fixture.seal(4 * BATCH);
    receive();
    assert!(has_lapsed(&batches[5]));
    expect(&fixture.store.sealed(*fixture.segment.spec(), 4 * BATCH), 0..4 * BATCH);
}

#[test]
fn sent_bytes_survive_a_recovery_that_truncates_or_recreates_the_file() {
    for intact in [0, 4] {
        let fixture = Fixture::new();
        let (batches, spec) = (fixture.read(0).unwrap(), *fixture.segment.spec());
        let receive = send(&batches[intact]);
        // Corrupt the magic of that batch, which was never fsynced. Its records stay as they were.
        fixture.file().write_all_at(b"?", range_of(&batches[intact]).position() - 64).unwrap();
        assert_eq!(fixture.store.recover(spec).unwrap().1.count, intact as u64 * BATCH);
        if intact == 0 {
            append_durably(&fixture.store.create(spec), 0..7);
        }
        receive();
        assert!(has_lapsed(&batches[0]), "the file was replaced");
    }
}

#[test]
fn an_ordinary_seal_keeps_the_file_and_its_loans() {
    let fixture = Fixture::new();
    let batches = fixture.read(0).unwrap();
    fixture.seal(RECORDS);
    assert!(!has_lapsed(&batches[9]));
}
