//! Tests of replicated segments. Most use a leader's store and a follower's store in separate directories.

use super::*;
use crate::{BatchError, Certainty, FencedReplica};

/// Ignores all events, because these tests inspect the segments directly.
#[derive(Debug)]
pub(super) struct NoopObserver;

impl Observer for NoopObserver {
    fn demand(&self) -> Demand {
        Demand::Nothing
    }
    fn submitted(&self, _segment: &Segment, _batch: &Submitted) {}
    fn progressed(&self, _segment: &Segment) {}
}

fn replica_config(config: &StoreConfig) -> StoreConfig {
    StoreConfig { data_dir: config.data_dir.with_file_name("replica"), ..config.clone() }
}

pub(super) fn open_replica(store: &Store, spec: SegmentSpec) -> Segment {
    let segment = store.open_replica(spec, Arc::new(NoopObserver)).unwrap().0;
    store.record_replicas(&[(segment.clone(), false)], Some(spec.uid)).unwrap();
    segment
}

/// Copies the missing batches from one replica to another.
fn copy_over(from: &Segment, to: &Segment, epoch: u64) {
    while to.next_index() < from.local_end() {
        let raw = from.read_batches(to.next_index(), 20_000).unwrap();
        to.append_batches(Epoch(epoch), &raw.bytes).unwrap();
        to.start_writing();
    }
    to.wait_local_end_blocking(from.local_end()).unwrap();
}

fn file_bytes(store: &Store, segment: &Segment) -> Vec<u8> {
    let bytes = std::fs::read(store.running.shared.files.path(segment.spec().uid)).unwrap();
    bytes[DATA_START as usize..segment.size_bytes() as usize].to_vec()
}

pub(super) fn fence(store: &Store, segment: &Segment, epoch: u64) -> Result<FencedReplica, BatchError> {
    store.fence(&[(segment.clone(), Epoch(epoch))]).unwrap().remove(0)
}

pub(super) fn replicas_are_byte_identical(config: StoreConfig) {
    let (here, there) = (Store::open(config.clone()).unwrap(), Store::open(replica_config(&config)).unwrap());
    for (partition, durability) in [(1, Durability::PageCache), (2, Durability::Synced)] {
        let leader = here.create_observed(spec(partition, durability), Arc::new(NoopObserver));
        for (start, end) in [(0, 3), (3, 700), (700, 701), (701, 2000), (2000, 2500)] {
            append_durably(&leader, start..end);
        }
        // Append one record at a time, so that batches get padded.
        for index in 2500..4000 {
            append(&leader, index..index + 1);
        }
        leader.wait_local_end_blocking(4000).unwrap();
        let replica = open_replica(&there, spec(partition, durability));
        copy_over(&leader, &replica, 3);
        assert_eq!(file_bytes(&here, &leader), file_bytes(&there, &replica));
        assert!(replica.read(0, 1, 1).unwrap().is_empty(), "uncommitted records are not readable");
        replica.commit(701);
        assert_eq!(read_all(&replica, 0).unwrap().len(), 701);
        replica.end_at(4000);
        expect(&replica, 0..4000);
    }
}

pub(super) fn a_replica_accepts_only_the_next_batch_of_its_segment(config: StoreConfig) {
    let (here, there) = (Store::open(config.clone()).unwrap(), Store::open(replica_config(&config)).unwrap());
    let leader = here.create_observed(spec(1, Durability::PageCache), Arc::new(NoopObserver));
    append_durably(&leader, 0..10);
    append_durably(&leader, 10..20);
    let (first, second) = (leader.read_batches(0, 1).unwrap(), leader.read_batches(10, 1).unwrap());
    assert_eq!((first.end_index, second.base_index, second.end_index), (10, 10, 20));
    let replica = open_replica(&there, spec(1, Durability::PageCache));
    assert!(matches!(replica.append_batches(Epoch(3), &second.bytes), Err(BatchError::Gap { next: 0 })));
    replica.append_batches(Epoch(3), &first.bytes).unwrap();
    replica.append_batches(Epoch(3), &first.bytes).unwrap();
    assert_eq!(replica.next_index(), 10, "duplicate batches are skipped");
    let mut corrupt = second.bytes.to_vec();
    corrupt[100] ^= 1;
    assert!(matches!(replica.append_batches(Epoch(3), &corrupt), Err(BatchError::Bad(_))));
    let other = open_replica(&there, spec(2, Durability::PageCache));
    assert!(matches!(other.append_batches(Epoch(3), &first.bytes), Err(BatchError::Bad(_))), "of another segment");
    assert!(
        matches!(replica.append_batches(Epoch(2), &second.bytes), Err(BatchError::Bad(_))),
        "the batch is newer than its sender"
    );
    assert!(replica.try_append(&[b"mine"], SplitPolicy::UpToLimit).is_err(), "a follower rejects local appends");
}

pub(super) fn a_fence_holds_across_restarts(config: StoreConfig) {
    let replica_config = replica_config(&config);
    let here = Store::open(config).unwrap();
    let leader = here.create_observed(spec(1, Durability::PageCache), Arc::new(NoopObserver));
    append_durably(&leader, 0..30);
    let there = Store::open(replica_config.clone()).unwrap();
    let replica = open_replica(&there, spec(1, Durability::PageCache));
    copy_over(&leader, &replica, 3);
    let fence_response = fence(&there, &replica, 5).unwrap();
    assert_eq!((fence_response.length, fence_response.certainty), (30, Certainty::Exact));
    append_durably(&leader, 30..40);
    let late = leader.read_batches(30, 1).unwrap();
    assert!(matches!(replica.append_batches(Epoch(3), &late.bytes), Err(BatchError::Fenced { fence_epoch: Epoch(5) })));
    assert!(matches!(fence(&there, &replica, 4), Err(BatchError::Fenced { fence_epoch: Epoch(5) })));
    crash(there);
    let there = Store::open(replica_config).unwrap();
    let replica = open_replica(&there, spec(1, Durability::PageCache));
    assert!(matches!(replica.append_batches(Epoch(3), &late.bytes), Err(BatchError::Fenced { fence_epoch: Epoch(5) })));
    replica.append_batches(Epoch(5), &late.bytes).unwrap();
    assert_eq!(fence(&there, &replica, 6).unwrap().length, 40, "a fence drains accepted batches first");
}

/// After a restart, the fence entry is gone and the node's metadata may not show the seal yet.
pub(super) fn a_sealed_replica_stays_closed_across_restarts(config: StoreConfig) {
    let replica_config = replica_config(&config);
    let here = Store::open(config).unwrap();
    let leader = here.create_observed(spec(1, Durability::PageCache), Arc::new(NoopObserver));
    append_durably(&leader, 0..30);
    let there = Store::open(replica_config.clone()).unwrap();
    let replica = open_replica(&there, spec(1, Durability::PageCache));
    copy_over(&leader, &replica, 3);
    replica.end_at(30);
    assert!(is_finished(&replica));
    append_durably(&leader, 30..40);
    let late = leader.read_batches(30, 1).unwrap();
    crash(there);
    let there = Store::open(replica_config).unwrap();
    let replica = open_replica(&there, spec(1, Durability::PageCache));
    assert!(matches!(replica.append_batches(Epoch(3), &late.bytes), Err(BatchError::Sealed { count: 30 })));
    expect(&replica, 0..30);
}

pub(super) fn a_fenced_leader_rejects_appends(config: StoreConfig) {
    let store = Store::open(config).unwrap();
    let leader = store.create_observed(spec(1, Durability::Synced), Arc::new(NoopObserver));
    append(&leader, 0..100);
    let fence_response = fence(&store, &leader, 4).unwrap();
    assert_eq!((fence_response.length, fence_response.certainty), (100, Certainty::Exact));
    assert!(matches!(leader.try_append(&[b"late"], SplitPolicy::UpToLimit), Err(StoreError::Closed)));
}

pub(super) fn a_replica_is_suspect_after_power_loss_until_it_is_cleared(config: StoreConfig) {
    let replica_config = replica_config(&config);
    let here = Store::open(config).unwrap();
    let certainty = |store: &Store, partition, durability, epoch| {
        let replica = open_replica(store, spec(partition, durability));
        fence(store, &replica, epoch).unwrap().certainty
    };
    let there = Store::open(replica_config.clone()).unwrap();
    for (partition, durability) in [(1, Durability::PageCache), (2, Durability::Synced), (3, Durability::PageCache)] {
        let leader = here.create_observed(spec(partition, durability), Arc::new(NoopObserver));
        append_durably(&leader, 0..10);
        copy_over(&leader, &open_replica(&there, spec(partition, durability)), 3);
    }
    crash(there);
    // Simulate that the file of partition 3 never reached the device.
    pretend_reboot(&replica_config.data_dir);
    let there = Store::open(replica_config.clone()).unwrap();
    there.remove(spec(3, Durability::PageCache).uid).unwrap();
    assert_eq!(certainty(&there, 1, Durability::PageCache, 4), Certainty::AtLeast);
    assert_eq!(
        certainty(&there, 2, Durability::Synced, 4),
        Certainty::Exact,
        "a synced replica keeps what it acknowledged"
    );
    assert_eq!(
        certainty(&there, 3, Durability::PageCache, 4),
        Certainty::AtLeast,
        "a replica whose file is lost must not claim that it was empty"
    );
    assert_eq!(certainty(&there, 9, Durability::PageCache, 4), Certainty::Exact, "this replica was never registered");
    let replica = open_replica(&there, spec(1, Durability::PageCache));
    there.clear_suspect(&[(replica.clone(), Epoch(3))]).unwrap();
    assert_eq!(
        certainty(&there, 1, Durability::PageCache, 5),
        Certainty::AtLeast,
        "a stale leader cannot clear the flag"
    );
    there.clear_suspect(&[(open_replica(&there, spec(1, Durability::PageCache)), Epoch(5))]).unwrap();
    assert_eq!(certainty(&there, 1, Durability::PageCache, 6), Certainty::Exact);
    there.shutdown();
    drop(there);
    pretend_reboot(&replica_config.data_dir);
    let there = Store::open(replica_config).unwrap();
    assert_eq!(
        certainty(&there, 1, Durability::PageCache, 7),
        Certainty::Exact,
        "a clean shutdown makes no replica suspect"
    );
}

pub(super) fn a_seal_truncates_later_records_and_completes_waiters(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    let segment = store.create_observed(spec(1, Durability::PageCache), Arc::new(NoopObserver));
    append_durably(&segment, 0..10);
    append_durably(&segment, 10..20);
    let waiting = |index| block_on(|cx| segment.poll_committed(index, cx));
    segment.end_at(10);
    assert!(waiting(10).is_ok(), "records below the sealed count are committed");
    assert!(matches!(waiting(20), Err(StoreError::Cut { .. })));
    expect(&segment, 0..10);
    // This segment was sealed with the records and then deleted, before its leader learned of either.
    let removed = store.create_observed(spec(2, Durability::PageCache), Arc::new(NoopObserver));
    append_durably(&removed, 0..10);
    removed.fail_waiters();
    removed.abandon();
    let outcome = block_on(|cx| removed.poll_committed(10, cx));
    assert!(matches!(outcome, Err(StoreError::Undecided { .. })));
    store.shutdown();
    drop(store);
    let store = Store::open(config).unwrap();
    expect(&store.sealed(spec(1, Durability::PageCache), 10), 0..10);
    let raw = store.sealed(spec(1, Durability::PageCache), 10).read_batches(0, 1 << 20).unwrap();
    assert_eq!((raw.base_index, raw.end_index), (0, 10));
}

pub(super) fn an_incomplete_replica_serves_its_records_and_catches_up_to_the_seal(config: StoreConfig) {
    let (here, there) = (Store::open(config.clone()).unwrap(), Store::open(replica_config(&config)).unwrap());
    let leader = here.create_observed(spec(1, Durability::PageCache), Arc::new(NoopObserver));
    append_durably(&leader, 0..10);
    append_durably(&leader, 10..20);
    append_durably(&leader, 20..30);
    let replica = open_replica(&there, spec(1, Durability::PageCache));
    replica.append_batches(Epoch(3), &leader.read_batches(0, 1).unwrap().bytes).unwrap();
    replica.start_writing();
    replica.wait_local_end_blocking(10).unwrap();
    replica.end_at(20);
    expect(&replica, 0..10);
    assert!(replica.read(10, 1, 1).unwrap().is_empty());
    let straddling = leader.read_batches(10, usize::MAX).unwrap();
    assert!(matches!(replica.append_batches(Epoch(3), &straddling.bytes), Err(BatchError::Sealed { count: 20 })));
    let past = leader.read_batches(20, 1).unwrap();
    replica.append_batches(Epoch(3), &leader.read_batches(10, 1).unwrap().bytes).unwrap();
    assert!(matches!(replica.append_batches(Epoch(3), &past.bytes), Err(BatchError::Sealed { count: 20 })));
    replica.start_writing();
    replica.wait_local_end_blocking(20).unwrap();
    expect(&replica, 0..20);
}

pub(super) fn a_new_handle_inherits_the_fence_epoch(config: StoreConfig) {
    let store = Store::open(config).unwrap();
    // A recovery at epoch 9 fences the segment before this node learns that it leads it at epoch 3.
    let replica = open_replica(&store, spec(1, Durability::PageCache));
    fence(&store, &replica, 9).unwrap();
    let late = store.create_observed(spec(1, Durability::PageCache), Arc::new(NoopObserver));
    assert!(matches!(late.try_append(&[b"no"], SplitPolicy::UpToLimit), Err(StoreError::Closed)));
    let next = SegmentSpec { epoch: Epoch(9), ..spec(1, Durability::PageCache) };
    store.create(next).try_append(&[b"yes"], SplitPolicy::UpToLimit).unwrap();
}

/// Nodes may have different write buffer sizes, and a follower must accept any batch that its leader accepted.
pub(super) fn a_replica_accepts_batches_larger_than_its_buffer_pool(config: StoreConfig) {
    const RECORD_BYTES: usize = 3 << 20;
    let here = Store::open(config.clone()).unwrap();
    let small = StoreConfig { pool_bytes: 1 << 20, ..replica_config(&config) };
    let there = Store::open(small).unwrap();
    for (partition, durability) in [(1, Durability::PageCache), (2, Durability::Synced)] {
        let leader = here.create_observed(spec(partition, durability), Arc::new(NoopObserver));
        let replica = open_replica(&there, spec(partition, durability));
        for fill in 0..3 {
            leader.append_blocking(&[&vec![fill; RECORD_BYTES]], SplitPolicy::AllOrNone).unwrap();
            append(&leader, 0..1);
        }
        leader.wait_local_end_blocking(6).unwrap();
        while replica.next_index() < 6 {
            let raw = leader.read_batches(replica.next_index(), 1).unwrap();
            while let Err(error) = replica.append_batches(Epoch(3), &raw.bytes) {
                assert!(matches!(error, BatchError::Store(StoreError::PoolEmpty)), "{error}");
                let shared = &there.running.shared;
                shared.pool.waiters().until_blocking(|| shared.space());
            }
            replica.start_writing();
        }
        replica.wait_local_end_blocking(6).unwrap();
        assert_eq!(file_bytes(&here, &leader), file_bytes(&there, &replica));
    }
}

pub(super) fn corruption_is_repaired_batch_by_batch(config: StoreConfig) {
    let (here, there) = (Store::open(config.clone()).unwrap(), Store::open(replica_config(&config)).unwrap());
    let leader = here.create_observed(spec(1, Durability::PageCache), Arc::new(NoopObserver));
    let replica = open_replica(&there, spec(1, Durability::PageCache));
    for first in 0..10 {
        append_durably(&leader, first * 10..first * 10 + 10);
    }
    copy_over(&leader, &replica, 3);
    let intact = file_bytes(&there, &replica);
    replica.end_at(100);
    assert!(is_finished(&replica));
    let [start, end] = [20, 70].map(|index| {
        let before: usize = leader.read_batches(0, usize::MAX).unwrap().bytes.len();
        before - leader.read_batches(index, usize::MAX).unwrap().bytes.len()
    });
    let file = segment_file(&there, replica.spec().uid);
    file.write_all_at(&vec![0xff; end - start], DATA_START + start as u64).unwrap();
    // Invalidate the footer to force a scan.
    file.set_len(file.metadata().unwrap().len() - 1).unwrap();
    let again = there.sealed(spec(1, Durability::PageCache), 100);
    for index in (20..70).step_by(10) {
        assert_eq!(again.corrupt_ranges().unwrap(), std::slice::from_ref(&(index..70)));
        again.repair(&leader.read_batches(index, 1).unwrap().bytes).unwrap();
    }
    assert!(again.corrupt_ranges().unwrap().is_empty() && again.is_complete().unwrap());
    expect(&again, 0..100);
    assert_eq!(file_bytes(&there, &again), intact);
}
