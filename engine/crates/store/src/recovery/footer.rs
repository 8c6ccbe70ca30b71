//! Reads what follows the batches of a sealed segment: the summary, the index and the footer.

use std::fs::File;
use std::io;

use walrus_common::platform::disk::Disk;
use walrus_common::types::SegmentUid;

use super::marks::Marks;
use crate::Summary;
use crate::format::{BATCH_HEADER_BYTES, BatchHeader, Crc, DATA_START, FOOTER_BYTES, Footer};
use crate::segment::Inner;
use crate::segment::index::SparseIndex;

/// Returns the file's footer and index, or `None` if it has no valid footer.
pub(crate) fn read_footer(file: &File, disk: &dyn Disk, uid: SegmentUid) -> io::Result<Option<(Footer, SparseIndex)>> {
    let Some(footer) = read_unverified(file, disk, uid)? else { return Ok(None) };
    let mut bytes = vec![0; footer.total_bytes() as usize];
    disk.read(file, footer.index_start(), &mut bytes)?;
    Ok(Footer::decode_index(&bytes).ok().map(|entries| (footer, SparseIndex::from_entries(entries))))
}

/// Returns the summary in the segment's file, or `None` if there is no valid one. Does not read the index.
pub(crate) fn read_summary(segment: &Inner) -> io::Result<Option<Summary>> {
    let disk = &*segment.shared.disk;
    let uid = segment.spec.uid;
    let file = segment.shared.files.get(uid)?;
    let Some(footer) = read_unverified(&file, disk, uid)? else { return Ok(None) };
    let mut bytes = vec![0; footer.summary_bytes as usize];
    disk.read(&file, footer.data_end, &mut bytes)?;
    Ok(if Crc::of(&bytes) == footer.summary_crc { Summary::decode(&bytes) } else { None })
}

/// Returns the footer if it matches the segment and the length of the file. Does not verify its checksum.
fn read_unverified(file: &File, disk: &dyn Disk, uid: SegmentUid) -> io::Result<Option<Footer>> {
    let length = file.metadata()?.len();
    let Some(at) = length.checked_sub(FOOTER_BYTES as u64) else { return Ok(None) };
    let mut bytes = [0; FOOTER_BYTES];
    disk.read(file, at, &mut bytes)?;
    let fits = |footer: &Footer| length.checked_sub(footer.total_bytes()) == Some(footer.index_start());
    let Some(footer) = Footer::decode(&bytes).ok().filter(|footer| footer.uid == uid && fits(footer)) else {
        return Ok(None);
    };
    Ok(batches_end_at(file, disk, footer.data_end)?.then_some(footer))
}

/// Returns true if the file's batches end at `data_end`, and something else follows.
///
/// A file without a footer ends with bytes that a producer chose: its last record, or the old bytes of a reused file.
/// Without this check, a record that looks like a footer would decide how many records the segment has.
fn batches_end_at(file: &File, disk: &dyn Disk, data_end: u64) -> io::Result<bool> {
    // A bad sector in the header page must not cost a sealed segment its footer.
    let marks = Marks::read(file, disk).unwrap_or_default();
    if marks.reuse.is_some() {
        return Ok(false);
    }
    // The flushed mark is at a batch boundary. With a footer it is normally at `data_end`, so that one read is enough.
    let flushed = marks.flushed.position;
    let mut position = if (DATA_START..=data_end).contains(&flushed) { flushed } else { DATA_START };
    let mut bytes = [0; BATCH_HEADER_BYTES];
    while position <= data_end {
        disk.read(file, position, &mut bytes)?;
        match BatchHeader::decode(&bytes) {
            Ok(batch) => position += batch.total_bytes(),
            // Zeros are what a power failure leaves of a batch header.
            Err(_) => return Ok(position == data_end && bytes != [0; BATCH_HEADER_BYTES]),
        }
    }
    Ok(false)
}
