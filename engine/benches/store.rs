//! Per-record cost of the store: appends (including the checksum and the write to the page cache), reads, the recovery
//! scan of an open segment, and the checksum alone.
//!
//! Run with `cargo bench -p walrus-benches --bench store`.

use std::hint::black_box;
use std::path::Path;

use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use tempfile::TempDir;
use walrus_client::protocol::records::put_record;
use walrus_common::types::{Durability, Epoch, PartitionId, SegmentUid};
use walrus_store::{Segment, SegmentSpec, SplitPolicy, Store, StoreConfig};

const RECORDS: u64 = 10_000;

fn spec(number: u64, durability: Durability) -> SegmentSpec {
    SegmentSpec {
        uid: SegmentUid { partition_id: PartitionId(1), number },
        epoch: Epoch(number),
        durability,
        segment_entries: 1_000_000,
        segment_bytes: 1 << 30,
    }
}

fn payloads() -> Vec<Vec<u8>> {
    (0..RECORDS as usize).map(|n| vec![n as u8; 500 + n % 525]).collect()
}

fn open(dir: &Path) -> Store {
    Store::open(StoreConfig::new(dir)).expect("the store opens")
}

/// Appends the records in batches of 300 and waits until they reach the segment's durability level.
fn append(segment: &Segment, records: &[&[u8]]) {
    for group in records.chunks(300) {
        segment.append_blocking(group, SplitPolicy::UpToLimit).expect("the segment has capacity");
    }
    segment.wait_local_end_blocking(records.len() as u64).expect("the write succeeds");
}

/// Like [`append`], but takes record lists in wire format.
fn append_lists(segment: &Segment, lists: &[(Vec<u8>, u64)]) {
    for (list, count) in lists {
        segment.try_append_list(list, *count).expect("the segment has capacity");
    }
    segment.wait_local_end_blocking(RECORDS).expect("the write succeeds");
}

fn lists_of(records: &[&[u8]], count: usize) -> Vec<(Vec<u8>, u64)> {
    let list_of = |group: &[&[u8]]| {
        let mut list = Vec::new();
        group.iter().for_each(|record| put_record(&mut list, record));
        (list, group.len() as u64)
    };
    records.chunks(count).map(list_of).collect()
}

fn appends(criterion: &mut Criterion) {
    let payloads = payloads();
    let records: Vec<&[u8]> = payloads.iter().map(Vec::as_slice).collect();
    let dir = TempDir::new().expect("a temporary directory");
    let store = open(dir.path());
    let mut number = 0;
    // Setup, which is not measured.
    let mut fresh = |durability| {
        let last = SegmentUid { partition_id: PartitionId(1), number };
        store.remove(last).expect("the previous segment is removed");
        number += 1;
        store.create(spec(number, durability))
    };
    let mut group = criterion.benchmark_group("append");
    group.throughput(Throughput::Elements(RECORDS)).sample_size(20);
    for (name, durability) in [("page-cache", Durability::PageCache), ("synced", Durability::Synced)] {
        group.bench_function(name, |bencher| {
            bencher.iter_batched(
                || fresh(durability),
                |segment| {
                    append(&segment, &records);
                    segment
                },
                BatchSize::PerIteration,
            );
        });
    }
    for (name, count) in [("page-cache, lists", 300), ("page-cache, lists of 23 KB", 30)] {
        let lists = lists_of(&records, count);
        group.bench_function(name, |bencher| {
            bencher.iter_batched(
                || fresh(Durability::PageCache),
                |segment| {
                    append_lists(&segment, &lists);
                    segment
                },
                BatchSize::PerIteration,
            );
        });
    }
    group.finish();
}

fn reads(criterion: &mut Criterion) {
    let payloads = payloads();
    let records: Vec<&[u8]> = payloads.iter().map(Vec::as_slice).collect();
    let dir = TempDir::new().expect("a temporary directory");
    let store = open(dir.path());
    let segment = store.create(spec(1, Durability::PageCache));
    append(&segment, &records);
    let mut group = criterion.benchmark_group("read");
    group.throughput(Throughput::Elements(RECORDS)).sample_size(20);
    group.bench_function("from the page cache, checksums compared", |bencher| {
        bencher.iter(|| {
            let mut next = 0;
            while next < RECORDS {
                let batches = segment.read(next, u64::MAX, 1 << 20).expect("what was written is read");
                next = batches.last().map_or(RECORDS, |last| last.base_index + last.count);
                black_box(&batches);
            }
        });
    });
    group.bench_function("recovery scan of an open segment", |bencher| {
        bencher.iter_batched(
            || drop(segment.clone()),
            |()| store.recover(spec(1, Durability::PageCache)).expect("the segment is intact"),
            BatchSize::PerIteration,
        );
    });
    group.finish();
}

/// Measures the CRC32C implementation used for batches, which uses CPU instructions where available.
fn checksums(criterion: &mut Criterion) {
    let bytes = vec![7; 1 << 20];
    let mut group = criterion.benchmark_group("checksum");
    for (name, length) in [("a record of 762 bytes", 762), ("a batch of 1 MiB", 1 << 20)] {
        group.throughput(Throughput::Bytes(length as u64));
        group.bench_function(name, |bencher| bencher.iter(|| crc_fast::crc32_iscsi(black_box(&bytes[..length]))));
    }
    group.finish();
}

criterion_group!(benches, appends, reads, checksums);
criterion_main!(benches);
