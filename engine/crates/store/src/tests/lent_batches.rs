//! Invariant 12, and the unbuffered writes of replicas. See [`crate::disk::lent_batches`].

use parking_lot::Mutex;

use super::replicas::{NoopObserver, open_replica};
use super::*;

/// The size of a record that a leader lends.
const LARGE_BYTES: usize = write::group_commit::WRITE_HERE_BYTES_MIN;

/// Stands in for a leader's queues, and keeps the batches that are lent.
#[derive(Debug)]
pub(super) struct Queued {
    demand: Demand,
    lent: Mutex<Vec<Arc<LentBatch>>>,
    buffered: Mutex<Vec<std::ops::Range<u64>>>,
}

impl Observer for Queued {
    fn demand(&self) -> Demand {
        self.demand
    }

    fn submitted(&self, segment: &Segment, batch: &Submitted) {
        assert_eq!(segment.local_end(), batch.indices().start);
        match batch {
            Submitted::Lent(batch) => self.lent.lock().push(Arc::clone(batch)),
            Submitted::Buffered(_) => self.buffered.lock().push(batch.indices()),
        }
    }

    fn progressed(&self, _segment: &Segment) {}
}

impl Queued {
    pub(super) fn take(&self) -> Vec<Arc<LentBatch>> {
        std::mem::take(&mut self.lent.lock())
    }
}

/// Returns a leader's segment with one record, and with space for three large ones.
pub(super) fn lead(store: &Store, spec: SegmentSpec, demand: Demand) -> (Segment, Arc<Queued>) {
    store.running.shared.slow_writes.pin(false);
    let queued = Arc::new(Queued { demand, lent: Mutex::default(), buffered: Mutex::default() });
    let segment = store.create_observed(spec, Arc::<Queued>::clone(&queued));
    append_durably(&segment, 0..1);
    write::preallocate::prepare_file(segment.inner(), 4 * LARGE_BYTES as u64).unwrap();
    queued.buffered.lock().clear();
    (segment, queued)
}

fn append_one(segment: &Segment, bytes: usize) -> Result<(), StoreError> {
    let list = [&(bytes as u32).to_le_bytes()[..], &vec![segment.next_index() as u8; bytes]].concat();
    segment.wait_local_end_blocking(segment.try_append_list(&list, 1)?.first_index + 1)
}

pub(super) fn append_large(segment: &Segment) {
    append_one(segment, LARGE_BYTES).unwrap();
}

/// Returns the batch as a follower would receive it, or `None` if its loan has lapsed.
fn load(batch: &LentBatch) -> Option<Vec<u8>> {
    let records = batch.records();
    let file = batch.file(records.start)?;
    let bytes = RealDisk.read_new(&file, records.start, (records.end - records.start) as usize).unwrap();
    Some([&batch.header()[..], &bytes].concat())
}

/// Returns a leader's segment on the real disk, and its three lent batches, which hold the records 1 to 3.
fn three_lent() -> (tempfile::TempDir, Store, Segment, Vec<Arc<LentBatch>>) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(StoreConfig::new(dir.path())).unwrap();
    let (segment, queued) = lead(&store, spec(1, Durability::PageCache), Demand::BufferedOrLent);
    (0..3).for_each(|_| append_large(&segment));
    let lent = queued.take();
    assert_eq!(valid(&lent), [true; 3]);
    (dir, store, segment, lent)
}

fn valid(batches: &[Arc<LentBatch>]) -> Vec<bool> {
    batches.iter().map(|batch| load(batch).is_some()).collect()
}

#[test]
fn a_lent_batch_is_the_one_in_the_file() {
    let (_dir, _store, segment, lent) = three_lent();
    for (batch, index) in lent.iter().zip(1..) {
        let stored = segment.read_batches(index, 1).unwrap().bytes;
        assert_eq!((batch.indices(), batch.total_bytes()), (index..index + 1, stored.len()));
        assert!(load(batch).unwrap() == stored);
    }
}

#[test]
fn only_large_page_cache_batches_are_lent_and_only_on_demand() {
    let (_dir, store, _) = new_store();
    let cases = [
        (Durability::PageCache, Demand::BufferedOrLent, LARGE_BYTES, 1),
        (Durability::PageCache, Demand::BufferedOrLent, LARGE_BYTES / 2, 0),
        (Durability::PageCache, Demand::Buffered, LARGE_BYTES, 0),
        (Durability::Synced, Demand::BufferedOrLent, LARGE_BYTES, 0),
    ];
    for ((durability, demand, bytes, lent), partition) in cases.into_iter().zip(1..) {
        let (segment, queued) = lead(&store, spec(partition, durability), demand);
        append_one(&segment, bytes).unwrap();
        assert_eq!((queued.take().len(), queued.buffered.lock().len()), (lent, 1 - lent), "case {partition}");
    }
}

#[test]
fn a_batch_whose_write_failed_is_not_submitted() {
    for (errno, after_bytes) in [(libc::EIO, 0), (libc::EIO, 100_000), (libc::ENOSPC, LARGE_BYTES as u64)] {
        let (_dir, store, disk) = new_store();
        let (segment, queued) = lead(&store, spec(1, Durability::PageCache), Demand::BufferedOrLent);
        disk.set(Fault::Write { errno, after_bytes });
        assert!(append_one(&segment, LARGE_BYTES).is_err());
        disk.set(Fault::None);
        assert!(queued.take().is_empty() && queued.buffered.lock().is_empty());
        assert!(segment.read_batches(1, 1).unwrap().bytes.is_empty(), "a lagging follower does not get it either");
    }
}

#[test]
fn a_seal_recalls_only_the_batches_that_it_cuts() {
    for (count, expected) in [(4, [true; 3]), (2, [true, false, false])] {
        let (_dir, store, segment, lent) = three_lent();
        let _sending = lent[1].file(lent[1].records().start).unwrap();
        segment.end_at(count);
        assert!(is_finished(&segment));
        // Otherwise the missing pages alone would make the loans lapse.
        let file = segment_file(&store, segment.spec().uid);
        file.write_all_at(&vec![0; 3 * LARGE_BYTES], file.metadata().unwrap().len()).unwrap();
        assert_eq!(valid(&lent), expected);
    }
}

#[test]
fn a_file_that_is_truncated_and_written_again_does_not_revive_its_loans() {
    let (_dir, store, segment, old) = three_lent();
    let _sending = old[0].file(old[0].records().start).unwrap();
    let (again, queued) = lead(&store, *segment.spec(), Demand::BufferedOrLent);
    (0..3).for_each(|_| append_large(&again));
    let new = queued.take();
    assert_eq!(old[2].records(), new[2].records());
    assert_eq!(valid(&old), [false; 3]);
    drop(old);
    assert_eq!(valid(&new), [true; 3]);
}

#[test]
fn a_loan_lapses_with_its_pages() {
    let (_dir, store, segment, lent) = three_lent();
    let file = segment_file(&store, segment.spec().uid);
    if rustix::fs::fstatfs(&file).unwrap().f_type == libc::TMPFS_MAGIC {
        return println!("SKIPPED: tmpfs evicts nothing");
    }
    file.sync_all().unwrap();
    RealDisk.evict(&file, 0, 1 << 30);
    assert_eq!(valid(&lent), [false; 3]);
}

#[test]
fn a_loan_keeps_no_deleted_file_open() {
    let (_dir, store, segment, lent) = three_lent();
    store.remove(segment.spec().uid).unwrap();
    assert_eq!(valid(&lent), [false; 3]);
    drop(lent);
    assert_eq!(store.running.shared.files.lent_batches.first_position(segment.spec().uid), None);
}

/// Returns the next batch of a leader, and a replica that has the one before it and space for this one.
fn follow(leader_store: &Store, store: &Store) -> (Bytes, Segment) {
    let leader = leader_store.create_observed(spec(1, Durability::PageCache), Arc::new(NoopObserver));
    append_durably(&leader, 0..1);
    append_durably(&leader, 1..200);
    store.running.shared.slow_writes.pin(false);
    let replica = open_replica(store, *leader.spec());
    replica.append_batches(Epoch(3), &leader.read_batches(0, 1).unwrap().bytes).unwrap();
    replica.start_writing();
    replica.wait_local_end_blocking(1).unwrap();
    write::preallocate::prepare_file(replica.inner(), 1 << 20).unwrap();
    (leader.read_batches(1, 1).unwrap().bytes, replica)
}

#[test]
fn a_follower_verifies_a_large_batch_and_then_writes_it_without_a_copy() {
    let (_leader_dir, leader_store, _) = new_store();
    let (_dir, store, disk) = new_store();
    let (batch, replica) = follow(&leader_store, &store);
    let written = disk.written();
    let mut cut = batch.to_vec();
    cut[batch.len() - 100..].fill(0);
    assert!(matches!(replica.append_batches(Epoch(3), &cut), Err(BatchError::Bad(_))));
    assert_eq!(disk.written(), written);
    replica.append_batches(Epoch(3), &batch).unwrap();
    assert_eq!(replica.local_end(), 200, "nothing is left for `start_writing`");
    replica.commit(200);
    expect(&replica, 0..200);
}

#[test]
fn a_follower_acknowledges_nothing_of_a_failed_unbuffered_write() {
    let (_leader_dir, leader_store, _) = new_store();
    let (_dir, store, disk) = new_store();
    let (batch, replica) = follow(&leader_store, &store);
    disk.set(Fault::Write { errno: libc::EIO, after_bytes: 50_000 });
    replica.append_batches(Epoch(3), &batch).unwrap();
    disk.set(Fault::None);
    assert_eq!((replica.local_end(), replica.next_index()), (1, 1));
    assert!(matches!(replica.append_batches(Epoch(3), &batch), Err(BatchError::Store(_))));
}

#[test]
fn a_leader_passes_on_the_large_batches_of_a_recovery() {
    let (_other_dir, other, _) = new_store();
    let (ahead, _) = lead(&other, spec(1, Durability::PageCache), Demand::Buffered);
    append_large(&ahead);
    let (_dir, store, _) = new_store();
    let (segment, queued) = lead(&store, spec(1, Durability::PageCache), Demand::BufferedOrLent);
    segment.append_batches(Epoch(4), &ahead.read_batches(1, 1).unwrap().bytes).unwrap();
    segment.start_writing();
    segment.wait_local_end_blocking(2).unwrap();
    assert_eq!(queued.buffered.lock().pop(), Some(1..2));
}
