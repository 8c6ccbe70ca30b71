//! The store survives a failure of its io_uring. The test breaks every ring in the process, so it is a separate binary.
#![cfg(target_os = "linux")]

use std::fs::File;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::mpsc::channel;
use std::thread;

use walrus_common::types::{Durability, Epoch, PartitionId, SegmentUid};
use walrus_store::{Segment, SegmentSpec, SplitPolicy, Store, StoreConfig, StoreError};
use walrus_testkit::{eventually, skipped};

/// Too large for the journal. After a failed round, the batch would still get its own fsync.
const RECORD: &[u8] = &[7; 100_000];

#[test]
fn a_broken_ring_poisons_only_the_segments_with_writes_in_flight() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = Store::open(StoreConfig::new(dir.path())).expect("a store");
    if store.backend() != "io_uring" {
        return skipped("no io_uring here");
    }
    let [before, during, after, other] = [1, 2, 3, 4].map(|number| store.create(spec(number)));
    // The first write reserves space for the next ones.
    [&before, &during].into_iter().for_each(|segment| append(segment).expect("the ring works"));
    // Wait until the journal has grown and the threads sleep. Otherwise the ring's thread could notice
    // the failure before it receives the write.
    eventually("the journal has its spare zones", || {
        append(&other).expect("the ring works");
        dir.path().join("journal").metadata().is_ok_and(|file| file.len() == 6 << 20)
    });
    while !are_asleep("walrus-commit") || !are_asleep("walrus-uring") {
        thread::yield_now();
    }
    break_rings();
    // The outcome of this write is unknown, so it must not be acknowledged.
    assert!(matches!(append(&during), Err(StoreError::Poisoned { .. })));
    append(&after).expect("writes continue without the ring");
    assert_eq!(store.backend(), "blocking");
    append(&before).expect("a segment written through the ring is still writable");
    for (segment, count) in [(before, 2), (after, 1)] {
        let read = segment.read(0, u64::MAX, usize::MAX).expect("it is there");
        assert_eq!(read.iter().map(|batch| batch.count).sum::<u64>(), count);
    }
    store.shutdown();
}

fn spec(number: u64) -> SegmentSpec {
    SegmentSpec {
        uid: SegmentUid { partition_id: PartitionId(1), number },
        epoch: Epoch(1),
        durability: Durability::Synced,
        segment_entries: 1_000_000,
        segment_bytes: 1 << 30,
    }
}

/// Appends a record and waits until it is durable.
fn append(segment: &Segment) -> Result<(), StoreError> {
    let appended = segment.try_append(&[RECORD], SplitPolicy::AllOrNone)?;
    let (done, ended) = channel();
    let segment = segment.clone();
    thread::spawn(move || done.send(segment.wait_local_end_blocking(appended.first_index + 1)));
    ended.recv_timeout(walrus_testkit::WAIT_TIMEOUT).expect("the write completes or fails")
}

/// Returns true if all threads with this name are sleeping.
fn are_asleep(name: &str) -> bool {
    let tasks = std::fs::read_dir("/proc/self/task").expect("/proc");
    tasks.filter_map(|entry| std::fs::read_to_string(entry.ok()?.path().join("stat")).ok()).all(|stat| {
        // "pid (name) state ..."
        !stat.contains(&format!("({name})")) || stat.contains(&format!("({name}) S"))
    })
}

/// Replaces the file descriptor of every ring in this process with `/dev/null`.
fn break_rings() {
    let null = File::open("/dev/null").expect("/dev/null");
    let fds = std::fs::read_dir("/proc/self/fd").expect("/proc");
    let rings: Vec<RawFd> = fds
        .filter_map(|entry| {
            let path = entry.ok()?.path();
            let ring = std::fs::read_link(&path).ok()?.to_str()?.contains("io_uring");
            ring.then(|| path.file_name()?.to_str()?.parse().ok())?
        })
        .collect();
    assert!(!rings.is_empty(), "the store has no ring");
    for ring in rings {
        // SAFETY: both descriptors are open. Users of the ring get errors from the kernel, as the test intends.
        assert_eq!(unsafe { libc::dup2(null.as_raw_fd(), ring) }, ring);
    }
}
