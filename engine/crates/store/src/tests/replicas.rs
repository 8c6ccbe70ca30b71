//! What the store promises about copies of one segment on several nodes. Each scenario has a
//! leader's store and a replica's, in directories of their own.

use super::*;
use crate::{BatchError, Certainty, FencedReplica};

/// Takes note of nothing: these tests look at the segments themselves.
#[derive(Debug)]
pub(super) struct Nobody;

impl Observer for Nobody {
    fn submitted(&self, _segment: &Segment, _batch: &Arc<Batch>) {}
    fn progressed(&self, _segment: &Segment) {}
}

fn replica_config(config: &StoreConfig) -> StoreConfig {
    StoreConfig { data_dir: config.data_dir.with_file_name("replica"), ..config.clone() }
}

fn open_replica(store: &Store, spec: SegmentSpec) -> Segment {
    let segment = store.open_replica(spec, Arc::new(Nobody)).unwrap().0;
    store.record_replicas(&[(segment.clone(), false)], Some(spec.uid)).unwrap();
    segment
}

/// Sends what the replica lacks, one raw read at a time.
fn copy_over(from: &Segment, to: &Segment, epoch: u64) {
    while to.next_index() < from.local_end() {
        let raw = from.read_batches(to.next_index(), 20_000).unwrap();
        to.append_batches(epoch, &raw.bytes).unwrap();
        to.start_writing();
    }
    to.wait_local_end_blocking(from.local_end()).unwrap();
}

fn file_bytes(store: &Store, segment: &Segment) -> Vec<u8> {
    let bytes = std::fs::read(store.running.shared.files.path(segment.spec().uid)).unwrap();
    bytes[DATA_START as usize..segment.size_bytes() as usize].to_vec()
}

pub(super) fn fence(store: &Store, segment: &Segment, epoch: u64) -> Result<FencedReplica, BatchError> {
    store.fence(&[(segment.clone(), epoch)]).unwrap().remove(0)
}

pub(super) fn a_copy_is_the_same_bytes(config: StoreConfig) {
    let (here, there) = (Store::open(config.clone()).unwrap(), Store::open(replica_config(&config)).unwrap());
    for (topic, durability) in [(1, Durability::PageCache), (2, Durability::Synced)] {
        let leader = here.create_observed(spec(topic, durability), Arc::new(Nobody));
        for (start, end) in [(0, 3), (3, 700), (700, 701), (701, 2000), (2000, 2500)] {
            append_durably(&leader, start..end);
        }
        // One by one, so that batches are filled up.
        for index in 2500..4000 {
            append(&leader, index..index + 1);
        }
        leader.wait_local_end_blocking(4000).unwrap();
        let replica = open_replica(&there, spec(topic, durability));
        copy_over(&leader, &replica, 3);
        assert_eq!(file_bytes(&here, &leader), file_bytes(&there, &replica));
        assert!(replica.read(0, 1, 1).unwrap().is_empty(), "nothing is read that is not committed");
        replica.commit(701);
        assert_eq!(read_all(&replica, 0).unwrap().len(), 701);
        replica.end_at(4000);
        expect(&replica, 0..4000);
    }
}

pub(super) fn only_the_next_index_of_this_segment_is_taken(config: StoreConfig) {
    let (here, there) = (Store::open(config.clone()).unwrap(), Store::open(replica_config(&config)).unwrap());
    let leader = here.create_observed(spec(1, Durability::PageCache), Arc::new(Nobody));
    append_durably(&leader, 0..10);
    append_durably(&leader, 10..20);
    let (first, second) = (leader.read_batches(0, 1).unwrap(), leader.read_batches(10, 1).unwrap());
    assert_eq!((first.end_index, second.base_index, second.end_index), (10, 10, 20));
    let replica = open_replica(&there, spec(1, Durability::PageCache));
    assert!(matches!(replica.append_batches(3, &second.bytes), Err(BatchError::Gap { next: 0 })));
    replica.append_batches(3, &first.bytes).unwrap();
    replica.append_batches(3, &first.bytes).unwrap();
    assert_eq!(replica.next_index(), 10, "what is there already is passed over");
    let mut damaged = second.bytes.to_vec();
    damaged[100] ^= 1;
    assert!(matches!(replica.append_batches(3, &damaged), Err(BatchError::Bad(_))));
    let other = open_replica(&there, spec(2, Durability::PageCache));
    assert!(matches!(other.append_batches(3, &first.bytes), Err(BatchError::Bad(_))), "of another segment");
    assert!(
        matches!(replica.append_batches(2, &second.bytes), Err(BatchError::Bad(_))),
        "the batch is newer than its sender"
    );
    assert!(replica.try_append(&[b"mine"], SplitPolicy::UpToLimit).is_err(), "a copy has no writer of its own");
}

pub(super) fn a_fence_holds_across_restarts(config: StoreConfig) {
    let replica_config = replica_config(&config);
    let here = Store::open(config).unwrap();
    let leader = here.create_observed(spec(1, Durability::PageCache), Arc::new(Nobody));
    append_durably(&leader, 0..30);
    let there = Store::open(replica_config.clone()).unwrap();
    let replica = open_replica(&there, spec(1, Durability::PageCache));
    copy_over(&leader, &replica, 3);
    let standing = fence(&there, &replica, 5).unwrap();
    assert_eq!((standing.length, standing.certainty), (30, Certainty::Exact));
    append_durably(&leader, 30..40);
    let late = leader.read_batches(30, 1).unwrap();
    assert!(matches!(replica.append_batches(3, &late.bytes), Err(BatchError::Promised { promised: 5 })));
    assert!(matches!(fence(&there, &replica, 4), Err(BatchError::Promised { promised: 5 })));
    crash(there);
    let there = Store::open(replica_config).unwrap();
    let replica = open_replica(&there, spec(1, Durability::PageCache));
    assert!(matches!(replica.append_batches(3, &late.bytes), Err(BatchError::Promised { promised: 5 })));
    replica.append_batches(5, &late.bytes).unwrap();
    assert_eq!(fence(&there, &replica, 6).unwrap().length, 40, "what was taken before it is stored before it is told");
}

/// A node that has just started may know nothing yet of the seal, and what was promised is forgotten.
pub(super) fn a_sealed_copy_stays_closed_across_restarts(config: StoreConfig) {
    let replica_config = replica_config(&config);
    let here = Store::open(config).unwrap();
    let leader = here.create_observed(spec(1, Durability::PageCache), Arc::new(Nobody));
    append_durably(&leader, 0..30);
    let there = Store::open(replica_config.clone()).unwrap();
    let replica = open_replica(&there, spec(1, Durability::PageCache));
    copy_over(&leader, &replica, 3);
    replica.end_at(30);
    let mut finished = Box::pin(replica.finished());
    block_on(|cx| finished.as_mut().poll(cx));
    drop(finished);
    append_durably(&leader, 30..40);
    let late = leader.read_batches(30, 1).unwrap();
    crash(there);
    let there = Store::open(replica_config).unwrap();
    let replica = open_replica(&there, spec(1, Durability::PageCache));
    assert!(matches!(replica.append_batches(3, &late.bytes), Err(BatchError::Sealed { count: 30 })));
    expect(&replica, 0..30);
}

pub(super) fn a_fenced_leader_takes_nothing_more(config: StoreConfig) {
    let store = Store::open(config).unwrap();
    let leader = store.create_observed(spec(1, Durability::Synced), Arc::new(Nobody));
    append(&leader, 0..100);
    let standing = fence(&store, &leader, 4).unwrap();
    assert_eq!((standing.length, standing.certainty), (100, Certainty::Exact));
    assert!(matches!(leader.try_append(&[b"late"], SplitPolicy::UpToLimit), Err(StoreError::Closed)));
}

pub(super) fn a_rebooted_copy_is_in_doubt_until_it_is_whole_again(config: StoreConfig) {
    let replica_config = replica_config(&config);
    let here = Store::open(config).unwrap();
    let certainty = |store: &Store, topic, durability, epoch| {
        let copy = open_replica(store, spec(topic, durability));
        fence(store, &copy, epoch).unwrap().certainty
    };
    let there = Store::open(replica_config.clone()).unwrap();
    for (topic, durability) in [(1, Durability::PageCache), (2, Durability::Synced), (3, Durability::PageCache)] {
        let leader = here.create_observed(spec(topic, durability), Arc::new(Nobody));
        append_durably(&leader, 0..10);
        copy_over(&leader, &open_replica(&there, spec(topic, durability)), 3);
    }
    crash(there);
    // The file of topic 3 had not reached the device at all.
    pretend_reboot(&replica_config.data_dir);
    let there = Store::open(replica_config.clone()).unwrap();
    there.remove(spec(3, Durability::PageCache).uid).unwrap();
    assert_eq!(certainty(&there, 1, Durability::PageCache, 4), Certainty::AtLeast);
    assert_eq!(
        certainty(&there, 2, Durability::Synced, 4),
        Certainty::Exact,
        "what a synced copy acknowledged is there"
    );
    assert_eq!(
        certainty(&there, 3, Durability::PageCache, 4),
        Certainty::AtLeast,
        "it must not swear that it had none"
    );
    assert_eq!(certainty(&there, 9, Durability::PageCache, 4), Certainty::Exact, "it never had one of these");
    let copy = open_replica(&there, spec(1, Durability::PageCache));
    there.clear_suspect(&[(copy.clone(), 3)]).unwrap();
    assert_eq!(
        certainty(&there, 1, Durability::PageCache, 5),
        Certainty::AtLeast,
        "the leader of epoch 3 has no say any more"
    );
    there.clear_suspect(&[(open_replica(&there, spec(1, Durability::PageCache)), 5)]).unwrap();
    assert_eq!(certainty(&there, 1, Durability::PageCache, 6), Certainty::Exact);
    there.shutdown();
    drop(there);
    pretend_reboot(&replica_config.data_dir);
    let there = Store::open(replica_config).unwrap();
    assert_eq!(certainty(&there, 1, Durability::PageCache, 7), Certainty::Exact, "a clean stop leaves no doubt");
}

pub(super) fn a_seal_cuts_what_lies_past_it_and_settles_who_waits(config: StoreConfig) {
    let store = Store::open(config.clone()).unwrap();
    let segment = store.create_observed(spec(1, Durability::PageCache), Arc::new(Nobody));
    append_durably(&segment, 0..10);
    append_durably(&segment, 10..20);
    let waiting = |index| block_on(|cx| segment.poll_committed(index, cx));
    segment.end_at(10);
    assert!(waiting(10).is_ok(), "below the end it is stored on a quorum, whoever found that out");
    assert!(matches!(waiting(20), Err(StoreError::Cut { .. })));
    expect(&segment, 0..10);
    // This one was sealed with the records, and removed, before its leader heard of either.
    let removed = store.create_observed(spec(2, Durability::PageCache), Arc::new(Nobody));
    append_durably(&removed, 0..10);
    removed.fail_waiters();
    removed.abandon();
    let told = block_on(|cx| removed.poll_committed(10, cx));
    assert!(matches!(told, Err(StoreError::Undecided { .. })));
    store.shutdown();
    drop(store);
    let store = Store::open(config).unwrap();
    expect(&store.sealed(spec(1, Durability::PageCache), 10), 0..10);
    let raw = store.sealed(spec(1, Durability::PageCache), 10).read_batches(0, 1 << 20).unwrap();
    assert_eq!((raw.base_index, raw.end_index), (0, 10));
}

pub(super) fn a_short_copy_serves_what_it_has_and_is_finished_when_it_is_whole(config: StoreConfig) {
    let (here, there) = (Store::open(config.clone()).unwrap(), Store::open(replica_config(&config)).unwrap());
    let leader = here.create_observed(spec(1, Durability::PageCache), Arc::new(Nobody));
    append_durably(&leader, 0..10);
    append_durably(&leader, 10..20);
    append_durably(&leader, 20..30);
    let replica = open_replica(&there, spec(1, Durability::PageCache));
    replica.append_batches(3, &leader.read_batches(0, 1).unwrap().bytes).unwrap();
    replica.start_writing();
    replica.wait_local_end_blocking(10).unwrap();
    replica.end_at(20);
    expect(&replica, 0..10);
    assert!(replica.read(10, 1, 1).unwrap().is_empty());
    let past = leader.read_batches(20, 1).unwrap();
    replica.append_batches(3, &leader.read_batches(10, 1).unwrap().bytes).unwrap();
    assert!(matches!(replica.append_batches(3, &past.bytes), Err(BatchError::Sealed { count: 20 })));
    replica.start_writing();
    replica.wait_local_end_blocking(20).unwrap();
    expect(&replica, 0..20);
}

pub(super) fn a_new_handle_is_bound_by_what_was_promised_before(config: StoreConfig) {
    let store = Store::open(config).unwrap();
    // A recovery at epoch 9 asks before this node has heard that it leads the segment at epoch 3.
    let copy = open_replica(&store, spec(1, Durability::PageCache));
    fence(&store, &copy, 9).unwrap();
    let late = store.create_observed(spec(1, Durability::PageCache), Arc::new(Nobody));
    assert!(matches!(late.try_append(&[b"no"], SplitPolicy::UpToLimit), Err(StoreError::Closed)));
    let next = SegmentSpec { epoch: 9, ..spec(1, Durability::PageCache) };
    store.create(next).try_append(&[b"yes"], SplitPolicy::UpToLimit).unwrap();
}

/// Nodes may differ in `--pool-bytes`. What one has acknowledged the others must be able to hold.
pub(super) fn a_copy_takes_batches_that_are_larger_than_its_own_buffers(config: StoreConfig) {
    const RECORD_BYTES: usize = 3 << 20;
    let here = Store::open(config.clone()).unwrap();
    let small = StoreConfig { pool_bytes: 1 << 20, ..replica_config(&config) };
    let there = Store::open(small).unwrap();
    for (topic, durability) in [(1, Durability::PageCache), (2, Durability::Synced)] {
        let leader = here.create_observed(spec(topic, durability), Arc::new(Nobody));
        let replica = open_replica(&there, spec(topic, durability));
        for fill in 0..3 {
            leader.append_blocking(&[&vec![fill; RECORD_BYTES]], SplitPolicy::AllOrNone).unwrap();
            append(&leader, 0..1);
        }
        leader.wait_local_end_blocking(6).unwrap();
        while replica.next_index() < 6 {
            let raw = leader.read_batches(replica.next_index(), 1).unwrap();
            while let Err(error) = replica.append_batches(3, &raw.bytes) {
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

pub(super) fn damage_is_mended_piece_by_piece(config: StoreConfig) {
    let (here, there) = (Store::open(config.clone()).unwrap(), Store::open(replica_config(&config)).unwrap());
    let leader = here.create_observed(spec(1, Durability::PageCache), Arc::new(Nobody));
    let replica = open_replica(&there, spec(1, Durability::PageCache));
    for first in 0..10 {
        append_durably(&leader, first * 10..first * 10 + 10);
    }
    copy_over(&leader, &replica, 3);
    let sound = file_bytes(&there, &replica);
    replica.end_at(100);
    let mut finished = Box::pin(replica.finished());
    assert!(block_on(|cx| finished.as_mut().poll(cx)));
    let [start, end] = [20, 70].map(|index| {
        let before: usize = leader.read_batches(0, usize::MAX).unwrap().bytes.len();
        before - leader.read_batches(index, usize::MAX).unwrap().bytes.len()
    });
    let file = segment_file(&there, replica.spec().uid);
    file.write_all_at(&vec![0xff; end - start], DATA_START + start as u64).unwrap();
    // Without its footer it is looked at closely.
    file.set_len(file.metadata().unwrap().len() - 1).unwrap();
    let again = there.sealed(spec(1, Durability::PageCache), 100);
    for index in (20..70).step_by(10) {
        assert_eq!(again.damaged().unwrap(), std::slice::from_ref(&(index..70)));
        again.mend(&leader.read_batches(index, 1).unwrap().bytes).unwrap();
    }
    assert!(again.damaged().unwrap().is_empty() && again.is_whole().unwrap());
    expect(&again, 0..100);
    assert_eq!(file_bytes(&there, &again), sound);
}
