//! Tests of damage that no other replica makes up for.

use super::replicas::{NoopObserver, fence};
use super::*;

/// Number of records per batch. About 70 batches lie between two index entries.
const BATCH: u64 = 2;
const COUNT: u64 = 6000;

pub(super) fn open_registered(store: &Store, spec: SegmentSpec) -> Segment {
    let segment = store.create_observed(spec, Arc::new(NoopObserver));
    store.record_replicas(&[(segment.clone(), true)], Some(spec.uid)).unwrap();
    segment
}

/// Writes a sealed segment. Returns a new handle of it, and the position of each batch.
fn sealed(store: &Store) -> (Segment, Vec<u64>) {
    let spec = spec(1, Durability::PageCache);
    let segment = store.create(spec);
    let write = |first| {
        let position = segment.size_bytes().max(DATA_START);
        append_durably(&segment, first..first + BATCH);
        position
    };
    let positions = (0..COUNT).step_by(BATCH as usize).map(write).collect();
    segment.end_at(COUNT);
    assert!(is_finished(&segment));
    (store.sealed(spec, COUNT), positions)
}

fn zero(store: &Store, segment: &Segment, bytes: std::ops::Range<u64>) {
    let zeros = vec![0; (bytes.end - bytes.start) as usize];
    segment_file(store, segment.spec().uid).write_all_at(&zeros, bytes.start).unwrap();
}

#[test]
fn an_examination_finds_the_exact_damage_and_makes_its_neighbours_readable() {
    let (_dir, store, _) = new_store();
    let (segment, positions) = sealed(&store);
    zero(&store, &segment, positions[3]..positions[4] + 1);
    assert!(segment.read(10, 1, 1).is_err(), "the headers before it are gone");
    let next = Some(Boundary { index: 10, position: positions[5] });
    let damaged = std::iter::once(6..10).collect();
    assert_eq!(segment.examine(7).unwrap(), Examined { damaged, next });
    assert_eq!(segment.examine(11).unwrap(), Examined { damaged: Vec::new(), next });
    expect(&segment, 10..COUNT);

    zero(&store, &segment, positions[positions.len() - 1] + 70..positions[positions.len() - 1] + 80);
    let damaged = std::iter::once(COUNT - BATCH..COUNT).collect();
    assert_eq!(segment.examine(COUNT - 1).unwrap(), Examined { damaged, next: None });
    assert_eq!(store.sealed(spec(2, Durability::Synced), 5).examine(0).unwrap(), Examined::default());
}

/// Verifies from the start in steps of `max_bytes`, and returns the index after the intact records.
fn verified_end(segment: &Segment, max_bytes: usize) -> u64 {
    let steps = std::iter::successors(Some(Boundary::FIRST), |from| {
        let is_done = Some(from.index) >= segment.sealed_count();
        (!is_done).then(|| segment.verify(*from, max_bytes).unwrap()).filter(|end| end != from)
    });
    steps.last().unwrap().index
}

fn flip(store: &Store, segment: &Segment, position: u64, bit: u8) {
    let file = segment_file(store, segment.spec().uid);
    let mut byte = [0];
    file.read_exact_at(&mut byte, position).unwrap();
    file.write_all_at(&[byte[0] ^ (1 << bit)], position).unwrap();
}

#[test]
fn a_verification_loads_no_index_and_stops_at_any_changed_bit_of_a_header_and_at_a_cut() {
    let (_dir, store, _) = new_store();
    let (segment, positions) = sealed(&store);
    assert_eq!([10_000, 100_000, usize::MAX].map(|max_bytes| verified_end(&segment, max_bytes)), [COUNT; 3]);
    assert_eq!(segment.inner().state().index().entries(), []);

    for position in positions[3]..positions[3] + 80 {
        for bit in 0..8 {
            flip(&store, &segment, position, bit);
            assert_eq!(verified_end(&segment, 100_000), 3 * BATCH, "bit {bit} of byte {position}");
            flip(&store, &segment, position, bit);
        }
    }
    segment_file(&store, segment.spec().uid).set_len(positions[900] + 70).unwrap();
    assert_eq!(verified_end(&segment, usize::MAX), 900 * BATCH);
}

#[test]
fn a_batch_that_is_too_large_to_load_on_trust_is_verified_in_pieces() {
    let (_dir, store, _) = new_store();
    let spec = SegmentSpec { segment_bytes: 1 << 30, ..spec(1, Durability::PageCache) };
    let segment = store.create(spec);
    segment.append_blocking(&[&vec![7; 9 << 20]], SplitPolicy::AllOrNone).unwrap();
    segment.wait_local_end_blocking(1).unwrap();
    segment.end_at(1);
    assert!(is_finished(&segment));
    assert_eq!((verified_end(&segment, 1), segment.examine(0).unwrap().damaged.len()), (1, 0));
    flip(&store, &segment, 9 << 20, 0);
    assert_eq!((verified_end(&segment, 1), segment.examine(0).unwrap().damaged.len()), (0, 1));
}

/// An open descriptor of a replaced file stands in for a page cache that differs from the device.
#[test]
fn a_verification_restores_a_batch_that_is_still_intact_in_memory() {
    let (_dir, store, _) = new_store();
    let (segment, positions) = sealed(&store);
    expect(&segment, 0..COUNT);
    let path = segment.inner().shared.files.path(segment.spec().uid);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[positions[3] as usize + 70] ^= 1;
    std::fs::remove_file(&path).unwrap();
    assert!(segment.verify(Boundary::FIRST, 1).is_err(), "the file is missing");
    std::fs::write(&path, bytes).unwrap();
    assert_eq!([(); 2].map(|()| verified_end(&segment, usize::MAX)), [3 * BATCH, COUNT]);
}

#[test]
fn a_file_that_is_cut_while_it_is_open_is_corrupt_from_the_cut_on() {
    let (_dir, store, _) = new_store();
    let (segment, positions) = sealed(&store);
    expect(&segment, 0..COUNT);
    segment_file(&store, segment.spec().uid).set_len(positions[3] + 70).unwrap();
    assert_eq!(segment.read_batches(0, 1 << 20).unwrap().end_index, 6);
    assert_eq!(segment.read(0, COUNT, 1 << 20).unwrap().len(), 3);
    assert!(matches!(segment.read(6, 1, 1), Err(StoreError::Corrupt { first_index: 6, .. })));
    assert_eq!(segment.examine(6).unwrap().damaged.first(), Some(&(6..COUNT)));
}

#[test]
fn placeholders_make_a_file_valid_again_and_keep_every_other_batch_in_its_place() {
    let (dir, store, _) = new_store();
    let (segment, positions) = sealed(&store);
    let (from, to) = (6, COUNT - 20);
    zero(&store, &segment, positions[3] + 30..positions[(to / BATCH) as usize]);
    let next = segment.examine(from).unwrap().next.unwrap();
    assert_eq!(next.index, to);

    // One replica has the file, and another one ends where the damage begins.
    let other = Store::open(StoreConfig::new(dir.path().join("other"))).unwrap();
    let copy = other.open_replica(*segment.spec(), Arc::new(NoopObserver)).unwrap().0;
    let append_raw = |bytes: &[u8]| {
        copy.append_batches(Epoch(3), bytes).unwrap();
        copy.start_writing();
        copy.wait_local_end_blocking(copy.next_index()).unwrap();
    };
    append_raw(&segment.read_batches(0, 1 << 20).unwrap().bytes);
    let placeholders: Vec<_> = copy.placeholders(from, next).unwrap().map(Result::unwrap).collect();
    assert_eq!(placeholders.len(), 2, "they have about 1 MiB each");
    placeholders.iter().for_each(|bytes| append_raw(bytes));
    assert_eq!((copy.local_end(), copy.size_bytes()), (to, next.position));

    segment.placeholders(from, next).unwrap().for_each(|bytes| segment.repair(&bytes.unwrap()).unwrap());
    let reopened = store.sealed(*segment.spec(), COUNT);
    assert!((0..COUNT).step_by(101).all(|index| reopened.read_batches(index, 1).unwrap().end_index > index));
    assert!(reopened.read(from, 1, 1).unwrap().is_empty() && read_all(&reopened, 0).unwrap().len() == from as usize);
    expect(&reopened, to..COUNT);
    let path = store.running.shared.files.path(segment.spec().uid);
    let scan = inspect::SegmentFile::open(&path).unwrap().scan(|_, _, _| Ok(())).unwrap();
    assert_eq!((scan.findings, scan.records, scan.placeholders), (Vec::new(), COUNT, to - from));
}

#[test]
fn a_sealed_file_keeps_its_later_batches_if_its_beginning_is_zeroed() {
    let (_dir, store, _) = new_store();
    let (segment, positions) = sealed(&store);
    zero(&store, &segment, 0..positions[10]);
    expect(&segment, 10 * BATCH..COUNT);
}

#[test]
fn a_changed_version_in_the_header_of_an_open_file_costs_no_record() {
    let (dir, store, _) = new_store();
    let spec = spec(1, Durability::Synced);
    append_durably(&open_registered(&store, spec), 0..5);
    store.shutdown();
    let file = segment_file(&store, spec.uid);
    drop(store);
    file.write_all_at(&[0x42], 5).unwrap();
    let (store, _) = store_on(dir.path());
    assert_eq!(store.open_replica(spec, Arc::new(NoopObserver)).unwrap().1.count, 5);
}

#[test]
fn an_open_replica_that_has_become_shorter_is_not_trusted() {
    for (durability, is_clean) in
        [Durability::Synced, Durability::PageCache].into_iter().flat_map(|it| [(it, true), (it, false)])
    {
        for how in ["intact", "missing", "empty", "older"] {
            let (dir, store, _) = new_store();
            let spec = spec(1, durability);
            let segment = open_registered(&store, spec);
            let path = store.running.shared.files.path(spec.uid);
            // These batches are too large for the journal, which would restore them.
            append_durably(&segment, 0..1000);
            let older = std::fs::read(&path).unwrap();
            append_durably(&segment, 1000..2000);
            if is_clean {
                store.shutdown();
                drop(store);
            } else {
                while store.running.shared.fences.get(spec.uid).unwrap().length_min == 0 {
                    std::thread::yield_now();
                }
                crash(store);
            }
            drop(segment);
            match how {
                "missing" => std::fs::remove_file(&path).unwrap(),
                "empty" => std::fs::write(&path, []).unwrap(),
                "older" if is_clean => std::fs::write(&path, older).unwrap(),
                _ => {}
            }
            let (store, _) = store_on(dir.path());
            let replica = store.open_replica(spec, Arc::new(NoopObserver)).unwrap().0;
            let fenced = fence(&store, &replica, 4).unwrap();
            assert_eq!(fenced.certainty == Certainty::Exact, fenced.length == 2000, "{durability} {is_clean} {how}");
        }
    }
}

#[test]
fn the_length_of_a_replica_is_recorded_when_it_has_doubled_or_is_idle() {
    let (_dir, store, _) = new_store();
    let spec = spec(1, Durability::Synced);
    let segment = open_registered(&store, spec);
    let shared = &store.running.shared;
    let wait_for = |length| {
        while shared.fences.get(spec.uid).unwrap().length_min != length {
            std::thread::yield_now();
        }
    };
    let end_interval = || shared.clean_markers.end_interval(shared, shared.background.take_active());
    append_durably(&segment, 0..10);
    wait_for(10);
    shared.fences.record_lengths(&[(spec.uid, 20)], 2).unwrap();
    wait_for(10);
    append_durably(&segment, 10..21);
    end_interval();
    wait_for(21);
    append_durably(&segment, 21..22);
    [(); 2].iter().for_each(|()| end_interval());
    wait_for(22);
}
