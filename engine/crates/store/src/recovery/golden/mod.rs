//! Pins `store.json` and the structures of the binary files. See [`walrus_common::golden`].

use walrus_common::golden;
use walrus_common::records::RecordFormat;
use walrus_common::types::{Durability, Epoch, PartitionId, SegmentUid};

use super::consistency::segments_stamp;
use super::data_dir::Record;
use crate::format::{
    BatchHeader, Crc, FenceEntry, FileHeader, FlushedMark, Footer, PartHeader, ReuseMark, RoundHeader,
};

#[test]
fn store_json() {
    golden::check_local::<Record>(golden::fixture!("store.json"));
}

#[test]
fn stamp_of_the_segment_directory() {
    assert_eq!(segments_stamp(10, false), "000000000000000a running\n");
    assert_eq!(segments_stamp(10, true), "000000000000000a stopped\n");
}

#[test]
fn binary_structures() {
    let (uid, epoch) = (SegmentUid { partition_id: PartitionId(2), number: 3 }, Epoch(4));
    let batch = |form| {
        let header =
            BatchHeader { form, crc: 0, length: 5, uid, epoch, base_index: 6, count: 7, filler: 1, timestamp_ms: 8 };
        header.seal(Crc::new()).to_vec()
    };
    let fence = FenceEntry {
        uid,
        fence_epoch: epoch,
        complete_since: 5,
        suspect: false,
        clean_length: None,
        length_min: 0,
        index_limit: None,
        forgotten: false,
    };
    let round = RoundHeader { crc: 0, sequence: 5, length: 4, parts: 1, journal_id: 6 };
    let structures = [
        FileHeader { uid, epoch, durability: Durability::PageCache, disk_id: 0 }.encode().to_vec(),
        FileHeader { uid, epoch, durability: Durability::Synced, disk_id: 5 << 64 | 6 }.encode().to_vec(),
        FlushedMark { position: 5, index: 6 }.encode().to_vec(),
        batch(RecordFormat::Plain),
        batch(RecordFormat::Kafka),
        Footer { uid, epoch, count: 5, data_end: 6, entries: 1, summary_bytes: 0, summary_crc: 0 }.encode(&[(7, 8)]),
        round.seal([b"body".as_slice()].into_iter()).to_vec(),
        PartHeader { uid, position: 5, length: 6, is_copy: false }.encode().to_vec(),
        FenceEntry { suspect: true, ..fence }.encode().to_vec(),
        FenceEntry { forgotten: true, clean_length: Some(6), ..fence }.encode().to_vec(),
        ReuseMark { written_end: 5 }.encode().to_vec(),
        FenceEntry { index_limit: Some(7), ..fence }.encode().to_vec(),
        crate::format::DurableRange { start: 5, end: FlushedMark { position: 6, index: 7 } }.encode().to_vec(),
    ];
    golden::check_bytes(golden::fixture!("structures.hex"), structures);
}
