//! One append to the store, from the copy into the write buffer until it may be acknowledged.

use std::time::{Duration, Instant};

use walrus_common::types::{Durability, Epoch, PartitionId, SegmentUid};
use walrus_store::{SegmentSpec, SplitPolicy, Store, StoreConfig};

use crate::{RECORD, Table};

/// Too large for the journal.
const BATCH: [&[u8]; 128] = [RECORD; 128];
/// A segment is deleted after this many writes, so that the kernel never throttles the writer for its dirty pages.
const WRITES_PER_SEGMENT: u64 = 512;

/// The ways in which a batch reaches the kernel.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Route {
    Caller,
    WriterThread,
    Ring,
}

/// Times each route that a batch of each durability can take.
pub fn measure(table: &mut Table) {
    let kib = BATCH.len() * RECORD.len() / 1024;
    for (durability, route, how) in [
        (Durability::PageCache, Route::Caller, "to the page cache with pwrite on the caller's thread"),
        (Durability::PageCache, Route::WriterThread, "to the page cache with pwrite on a writer thread"),
        (Durability::Synced, Route::WriterThread, "synced with pwrite on a writer thread"),
        (Durability::Synced, Route::Ring, "synced through io_uring"),
    ] {
        measure_route(table, &format!("Write {kib} KiB {how}"), durability, route);
    }
}

fn measure_route(table: &mut Table, step: &str, durability: Durability, route: Route) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let config = StoreConfig {
        disable_io_uring: route != Route::Ring,
        hand_over_always: route != Route::Caller,
        ..StoreConfig::new(dir.path())
    };
    let store = Store::open(config).expect("the store opens");
    if route == Route::Ring && store.backend() != "io_uring" {
        return println!("SKIPPED: {step}: io_uring is not available");
    }

    let mut number = 0;
    table.measure(step, |bencher| {
        bencher.iter_custom(|mut remaining| {
            let mut elapsed = Duration::ZERO;
            while remaining > 0 {
                let writes = remaining.min(WRITES_PER_SEGMENT);
                number += 1;
                elapsed += time_writes(&store, number, durability, writes);
                remaining -= writes;
            }
            elapsed
        });
    });
    assert_eq!(store.backend() == "io_uring", route == Route::Ring, "the ring failed during the measurement");
}

/// Times `writes` writes to a new segment, one at a time, without the creation and the deletion of its file.
fn time_writes(store: &Store, number: u64, durability: Durability, writes: u64) -> Duration {
    let uid = SegmentUid { partition_id: PartitionId(1), number };
    let spec =
        SegmentSpec { uid, epoch: Epoch(number), durability, segment_entries: 1_000_000, segment_bytes: 1 << 30 };
    let segment = store.create(spec);
    let write = || {
        let appended = segment.append_blocking(&BATCH, SplitPolicy::AllOrNone).expect("the segment has capacity");
        segment.wait_local_end_blocking(appended.first_index + appended.count).expect("the write succeeds");
    };
    write();

    let began = Instant::now();
    for _ in 0..writes {
        write();
    }
    let elapsed = began.elapsed();

    segment.abandon();
    store.remove(uid).expect("the segment is removed");
    elapsed
}
