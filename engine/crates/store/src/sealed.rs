//! Encodes and reads the file of a sealed segment without a disk, for copies that are stored elsewhere.
//!
//! [`Encoder`] turns a segment's batches into the bytes of its file, front to back. A reader needs only the [`Trailer`]
//! and the byte ranges that it names. [`crate::format`] shows the layout.

use std::ops::Range;

use bytes::Bytes;
use walrus_common::types::SegmentUid;

use crate::format::{BatchHeader, Crc, DATA_START, FOOTER_BYTES, FileHeader, Footer, FormatError};
use crate::segment::index::SparseIndex;
use crate::segment::read::Cut;
use crate::segment::summary::{Budget, Summarizer};
use crate::{ReadBatch, SegmentSpec, Summary};

/// Memory for the producers' batches in one summary. A summary that needs more omits them, as in a replica.
const SUMMARY_BYTES_MAX: usize = 2 << 20;

/// The reason why bytes are not the expected part of a sealed file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Defect {
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The bytes are intact, but belong to another segment or to another position in this one.
    #[error("the data belongs to another segment or position")]
    Misplaced,
}

/// Builds the file of a sealed segment: [`Encoder::header`], the batches as they are, and [`Encoder::finish`].
pub struct Encoder {
    spec: SegmentSpec,
    count: u64,
    position: u64,
    next_index: u64,
    index: SparseIndex,
    summarizer: Summarizer,
}

impl Encoder {
    /// Starts the file of a segment that has `count` records.
    pub fn new(spec: SegmentSpec, count: u64) -> Self {
        let summarizer = Summarizer::new(&Budget::new(SUMMARY_BYTES_MAX));
        Encoder { spec, count, position: DATA_START, next_index: 0, index: SparseIndex::default(), summarizer }
    }

    /// Returns the bytes before the first batch.
    pub fn header(&self) -> Vec<u8> {
        let SegmentSpec { uid, epoch, durability, .. } = self.spec;
        let mut page = FileHeader { uid, epoch, durability }.encode().to_vec();
        page.resize(DATA_START as usize, 0);
        page
    }

    /// Returns the index of the first record that is still missing, or `None` if the file has all its batches.
    pub fn missing(&self) -> Option<u64> {
        (self.next_index < self.count).then_some(self.next_index)
    }

    /// Verifies and adds whole batches that start at [`Encoder::missing`]. Returns those that belong in the file, which
    /// are all unless the replica has more than `count` records.
    ///
    /// # Errors
    ///
    /// Fails if a batch is corrupt or not the next one. Nothing was added then.
    pub fn add(&mut self, batches: &Bytes) -> Result<Bytes, Defect> {
        let mut starts = Vec::new();
        let mut next_index = self.next_index;
        let mut length = 0;
        while length < batches.len() && next_index < self.count {
            let header = verified(self.spec.uid, &batches[length..])?;
            if header.base_index != next_index {
                return Err(Defect::Misplaced);
            }
            starts.push((next_index, self.position + length as u64));
            next_index = header.end_index();
            length += header.total_bytes() as usize;
        }
        starts.into_iter().for_each(|(index, position)| self.index.record(index, position));
        self.summarizer.add([&batches[..length]]);
        self.position += length as u64;
        self.next_index = next_index;
        Ok(batches.slice(..length))
    }

    /// Returns the position at which the batches end, and the trailer that follows them. Panics if records are missing.
    pub fn finish(self) -> (u64, Vec<u8>) {
        assert_eq!(self.missing(), None, "segment {} is incomplete", self.spec.uid);
        let summary = self.summarizer.summary(self.count).pruned().encode();
        let footer = Footer {
            uid: self.spec.uid,
            epoch: self.spec.epoch,
            count: self.count,
            data_end: self.position,
            entries: self.index.entries().len() as u32,
            summary_bytes: summary.len() as u32,
            summary_crc: Crc::of(&summary),
        };
        (self.position, [summary, footer.encode(self.index.entries())].concat())
    }
}

/// Consecutive whole batches of a sealed file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Extent {
    /// Their positions in the file.
    pub bytes: Range<u64>,
    /// The indices of their records.
    pub records: Range<u64>,
    uid: SegmentUid,
    /// The part of the file's index that points into the extent.
    index: SparseIndex,
}

/// What follows the batches of a sealed file: its summary, index and footer.
#[derive(Debug)]
pub struct Trailer {
    footer: Footer,
    index: Vec<(u64, u64)>,
    summary: Vec<u8>,
}

impl Trailer {
    /// Verifies and decodes the bytes from the position `data_end` to the end of the file of `count` records.
    pub fn decode(bytes: &[u8], uid: SegmentUid, count: u64, data_end: u64) -> Result<Self, Defect> {
        let footer = Footer::decode(&bytes[bytes.len().saturating_sub(FOOTER_BYTES)..])?;
        let (summary, index) = bytes.split_at_checked(footer.summary_bytes as usize).ok_or(FormatError::Short)?;
        let index = Footer::decode_index(index)?;
        if Crc::of(summary) != footer.summary_crc {
            return Err(FormatError::Checksum.into());
        }
        let is_ordered = index.first() == Some(&(0, DATA_START))
            && index.iter().chain([&(count, data_end)]).is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1);
        if (footer.uid, footer.count, footer.data_end) != (uid, count, data_end) || !is_ordered {
            return Err(Defect::Misplaced);
        }
        Ok(Trailer { footer, index, summary: summary.to_vec() })
    }

    /// Returns the summary of all records.
    pub fn summary(&self) -> Summary {
        Summary::decode(&self.summary).unwrap_or_default()
    }

    /// Divides the batches into extents of about `extent_bytes`, and returns those from the one with the record `from`
    /// on. The division does not depend on `from`, so that readers at different records can share an extent.
    pub fn extents(&self, from: u64, extent_bytes: u64) -> impl Iterator<Item = Extent> {
        let group_of = move |entry: &(u64, u64)| entry.1 / extent_bytes;
        let holder = &self.index[self.index.partition_point(|(index, _)| *index <= from) - 1];
        let mut next = self.index.partition_point(|entry| group_of(entry) < group_of(holder));
        self.index[next..].chunk_by(move |a, b| group_of(a) == group_of(b)).map(move |entries| {
            next += entries.len();
            let end = self.index.get(next).copied().unwrap_or((self.footer.count, self.footer.data_end));
            let index = SparseIndex::from_entries(entries.to_vec());
            Extent { index, ..Extent::new(self.footer.uid, entries[0].0..end.0, entries[0].1..end.1) }
        })
    }
}

impl Extent {
    /// Describes the batches that hold `records` and are at the positions `bytes`.
    pub fn new(uid: SegmentUid, records: Range<u64>, bytes: Range<u64>) -> Self {
        let index = SparseIndex::from_entries(vec![(records.start, bytes.start)]);
        Extent { bytes, records, uid, index }
    }

    /// Like [`crate::Segment::read`], but reads from the extent's `bytes`. `from` must be one of its records. The result
    /// is not empty, and shares the memory of `bytes`.
    ///
    /// # Errors
    ///
    /// Fails if the batch with the record `from` is corrupt. Later corruption ends the read early.
    pub fn read(&self, bytes: &Bytes, from: u64, max_records: u64, max_bytes: usize) -> Result<Vec<ReadBatch>, Defect> {
        assert!(self.records.contains(&from) && max_records > 0);
        let start = self.index.position_before(from).expect("an extent starts at an entry") - self.bytes.start;
        let mut rest = bytes.slice(bytes.len().min(start as usize)..);
        let mut cut = Cut::new(from, self.records.end, max_records, max_bytes);
        let mut add_next = |cut: &mut Cut| {
            let header = BatchHeader::decode(&rest)?;
            let is_wanted = header.end_index() > cut.next_index();
            if is_wanted && verified(self.uid, &rest)?.base_index > cut.next_index() {
                return Err(Defect::Misplaced);
            }
            let whole = rest.split_to(rest.len().min(header.total_bytes() as usize));
            Ok(!is_wanted || cut.add(&header, &whole.slice(header.records())))
        };
        let mut outcome = Ok(true);
        while outcome == Ok(true) && cut.wants_more() {
            outcome = add_next(&mut cut);
        }
        if cut.out.is_empty() { Err(outcome.err().unwrap_or(Defect::Misplaced)) } else { Ok(cut.out) }
    }

    /// Verifies that `bytes` are intact and hold all records of the extent.
    pub fn verify(&self, bytes: &Bytes) -> Result<(), Defect> {
        let mut next = self.records.start;
        // A read hides the corruption that ends it, and the next one reports it.
        while next < self.records.end {
            let batches = self.read(bytes, next, u64::MAX, usize::MAX)?;
            next = batches.last().map_or(next, |batch| batch.base_index + batch.count);
        }
        Ok(())
    }
}

/// Returns the header of the batch at the start of `bytes`, if the batch is intact and belongs to the segment.
fn verified(uid: SegmentUid, bytes: &[u8]) -> Result<BatchHeader, Defect> {
    let header = BatchHeader::decode(bytes)?;
    header.verify(bytes)?;
    if header.uid == uid { Ok(header) } else { Err(Defect::Misplaced) }
}

#[cfg(test)]
mod tests {
    use walrus_common::records::put_record;
    use walrus_common::types::{Durability, Epoch, PartitionId};

    use super::*;

    const UID: SegmentUid = SegmentUid { partition_id: PartitionId(1), number: 1 };
    const COUNT: u64 = 20;

    /// Returns a batch of two records of 20 kB, each filled with its index.
    fn batch(uid: SegmentUid, base_index: u64) -> Bytes {
        let mut records = Vec::new();
        (base_index..base_index + 2).for_each(|index| put_record(&mut records, &vec![index as u8; 20_000]));
        let blank = BatchHeader::blank(uid, Epoch(1), 1000 + base_index);
        let header = BatchHeader { length: records.len() as u32, base_index, count: 2, ..blank };
        let mut crc = Crc::new();
        crc.update(&records);
        [&header.seal(crc)[..], &records].concat().into()
    }

    fn encoder() -> Encoder {
        let durability = Durability::PageCache;
        Encoder::new(SegmentSpec { uid: UID, epoch: Epoch(1), durability, segment_entries: 0, segment_bytes: 0 }, COUNT)
    }

    /// Returns the file and the end of its batches.
    fn file() -> (Vec<u8>, usize) {
        let mut encoder = encoder();
        let mut file = encoder.header();
        while let Some(from) = encoder.missing() {
            let three = [0, 2, 4].map(|ahead| batch(UID, from + ahead)).concat();
            file.extend(encoder.add(&three.into()).expect("the batches follow"));
        }
        let (data_end, trailer) = encoder.finish();
        assert_eq!(data_end, file.len() as u64);
        ([file, trailer].concat(), data_end as usize)
    }

    fn read_one(file: &[u8], trailer: &Trailer, from: u64) -> Result<u8, Defect> {
        let extent = trailer.extents(from, 150_000).next().expect("the record exists");
        let bytes = Bytes::copy_from_slice(&file[extent.bytes.start as usize..extent.bytes.end as usize]);
        let batches = extent.read(&bytes, from, 1, 1)?;
        assert_eq!((batches.len(), batches[0].base_index, batches[0].count), (1, from, 1));
        Ok(batches[0].records[4])
    }

    #[test]
    fn every_record_of_an_encoded_file_is_found_through_its_trailer() {
        let (file, data_end) = file();
        let trailer = Trailer::decode(&file[data_end..], UID, COUNT, data_end as u64).expect("is intact");
        let records: Vec<_> = trailer.extents(0, 150_000).map(|extent| extent.records).collect();
        assert_eq!(records, [0..8, 8..16, 16..20]);
        assert_eq!(trailer.summary().time_blocks().last().map(|(block, max_ms)| (block.end, max_ms)), Some((20, 1018)));
        (0..COUNT).for_each(|index| assert_eq!(read_one(&file, &trailer, index), Ok(index as u8)));
    }

    #[test]
    fn corruption_fails_only_the_reads_that_start_at_it() {
        let (mut file, data_end) = file();
        let trailer = Trailer::decode(&file[data_end..], UID, COUNT, data_end as u64).expect("is intact");
        file[DATA_START as usize + 50_000] ^= 1;
        let corrupt = Defect::Format(FormatError::Checksum);
        assert_eq!(
            [1, 2, 3, 4].map(|from| read_one(&file, &trailer, from)),
            [Ok(1), Err(corrupt), Err(corrupt), Ok(4)]
        );
        let verify = |extent: Extent| {
            extent.verify(&Bytes::copy_from_slice(&file[extent.bytes.start as usize..extent.bytes.end as usize]))
        };
        assert_eq!(trailer.extents(0, 150_000).map(verify).collect::<Vec<_>>(), [Err(corrupt), Ok(()), Ok(())]);
    }

    #[test]
    fn a_changed_or_foreign_trailer_is_rejected() {
        let (file, data_end) = file();
        let decode = |bytes: &[u8], uid, count| Trailer::decode(bytes, uid, count, data_end as u64).err();
        for position in data_end..file.len() {
            let mut changed = file[data_end..].to_vec();
            changed[position - data_end] ^= 4;
            assert!(decode(&changed, UID, COUNT).is_some(), "byte {position}");
        }
        assert_eq!(decode(&file[data_end..], SegmentUid { number: 2, ..UID }, COUNT), Some(Defect::Misplaced));
        assert_eq!(decode(&file[data_end..], UID, COUNT + 1), Some(Defect::Misplaced));
        assert!(decode(&[], UID, COUNT).is_some());
    }

    #[test]
    fn the_encoder_accepts_only_the_next_intact_batch_of_its_segment() {
        let mut encoder = encoder();
        assert_eq!(encoder.add(&batch(UID, 2)), Err(Defect::Misplaced));
        assert_eq!(encoder.add(&batch(SegmentUid { number: 2, ..UID }, 0)), Err(Defect::Misplaced));
        assert_eq!(encoder.add(&batch(UID, 0).slice(..100)), Err(FormatError::Short.into()));
        assert_eq!(encoder.missing(), Some(0));
    }
}
