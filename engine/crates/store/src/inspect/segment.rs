//! Reads one segment file from start to end and verifies every checksum in it.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use walrus_common::platform::disk::RealDisk;
use walrus_common::records::{RecordFormat, Records, kafka};
use walrus_common::types::{Durability, SegmentUid};

use super::{Finding, Journaled};
use crate::disk::segment_files::parse_name;
use crate::format::{
    BATCH_HEADER_BYTES, BATCH_MAGIC_BYTES, BatchHeader, Crc, DATA_START, FOOTER_BYTES, FileHeader, FlushedMark, Footer,
    FormatError, MARK_POSITION,
};
use crate::recovery::marks::Marks;
use crate::recovery::read_footer;
use crate::recovery::scan::Window;
use crate::write::journal::replay;
use crate::write::reuse;

/// A segment file that is open for reading.
#[derive(Debug)]
pub struct SegmentFile<'a> {
    pub uid: SegmentUid,
    /// Present if the segment is sealed and its index and footer are intact.
    pub footer: Option<Footer>,
    path: PathBuf,
    file: File,
    pub(super) journaled: Option<&'a Journaled>,
    /// The power has failed since a broker last had the file open.
    pub(super) lost_page_cache: bool,
}

/// The result of reading a segment file.
#[derive(Debug, Default)]
pub struct SegmentScan {
    /// Number of valid batches.
    pub batches: u64,
    /// The index after the last valid record that a broker would keep. Corrupt records may lie below it.
    pub records: u64,
    /// Number of indices below that whose records are recorded as lost.
    pub placeholders: u64,
    /// The file position after that record.
    pub bytes: u64,
    pub findings: Vec<Finding>,
}

impl SegmentFile<'_> {
    /// Opens a file by itself, without the journal of its data directory.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let mut window = Window::new(&file, &RealDisk)?;
        let named = path.file_name().and_then(|name| parse_name(name.to_str()?));
        // A file that was renamed names its segment in its header, and again in each batch.
        let header = window.at(0, FileHeader::BYTES as u64)?.and_then(|bytes| FileHeader::decode(bytes).ok());
        let batch = window.at(DATA_START, BATCH_HEADER_BYTES as u64)?.and_then(|bytes| BatchHeader::decode(bytes).ok());
        let uid = named.or(header.map(|header| header.uid)).or(batch.map(|batch| batch.uid));
        let uid = uid.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "it is not a segment file"))?;
        let footer = read_footer(&file, &RealDisk, uid)?.map(|(footer, _)| footer);
        Ok(SegmentFile { uid, footer, path: path.to_owned(), file, journaled: None, lost_page_cache: false })
    }

    /// Verifies the file, and passes the position, header and records of each valid batch to `visit`. Continues after
    /// corruption.
    pub fn scan(&self, mut visit: impl FnMut(u64, &BatchHeader, &[u8]) -> io::Result<()>) -> io::Result<SegmentScan> {
        let mut marks = Marks::read(&self.file, &RealDisk)?;
        marks.flushed = replay::advance_mark(marks.flushed, self.journaled.map_or(&[], |it| &it.ranges));
        let mut window = Window::new(&self.file, &RealDisk)?.ending_at(marks.end_of_reused(self.lost_page_cache));
        let mut scan = SegmentScan::default();
        let mark = self.verify_header_page(&mut window, &mut scan.findings)?;
        let mark = if marks.reuse.is_some() { marks.flushed } else { mark };
        let durable = self.footer.map_or(mark, |footer| FlushedMark { position: footer.data_end, index: footer.count });
        let data_end = self.footer.map_or(u64::MAX, |footer| footer.data_end);
        // A file with a footer was fsynced, so the journal is not replayed into it.
        let journaled = self.journaled.filter(|_| self.footer.is_none());

        let mut position = DATA_START;
        let mut index = 0;
        let mut is_kept = true;
        while position < data_end {
            let batch = match journaled.and_then(|it| it.batches.get(&position)) {
                Some(bytes) => BatchHeader::decode(bytes).ok().map(|header| (header, bytes.as_slice())),
                None => match window.batch(position, self.uid)? {
                    Some(header) => Some(header).zip(window.at(position, header.total_bytes())?),
                    None => None,
                },
            };

            if let Some((header, bytes)) = batch.filter(|(header, _)| header.base_index == index) {
                let records = &bytes[header.records()];
                let end = index + u64::from(header.count);
                if header.is_placeholder() {
                    scan.placeholders += u64::from(header.count);
                } else if has_valid_records(&header, records) {
                    scan.batches += 1;
                    visit(position, &header, records)?;
                } else {
                    scan.findings.push(self.lost(position, index..end, "the records do not match their batch"));
                }

                position += header.total_bytes();
                index = end;
                if is_kept {
                    scan.records = index;
                    scan.bytes = position;
                }
                continue;
            }

            let Some((found, next)) = window.next_batch(position + 1, self.uid, index + 1)? else { break };
            // Above the flushed mark, recovery ends the segment at the first invalid batch.
            is_kept &= position < durable.position;
            if !is_kept && self.is_synced(&mut window)? {
                // The batches of one write reach the device in any order, and none was acknowledged.
                break;
            }
            scan.findings.push(self.lost(position, index..next.base_index, "a batch is corrupt"));
            position = found;
            index = next.base_index;
        }

        if index < durable.index {
            scan.findings.push(self.lost(position, index..durable.index, "the last batches are corrupt or missing"));
        } else if self.footer.is_none() && self.ends_like_footer(&mut window)? {
            let problem = "the index or footer is corrupt; a broker reads the segment without them";
            scan.findings.push(Finding::damage(&self.path, problem).at(position));
        } else if self.footer.is_none() && window.nonzero_after(position)? > 0 {
            let problem = "the file ends with an incomplete write that was not fsynced; a broker discards it";
            scan.findings.push(Finding { is_damage: false, ..Finding::damage(&self.path, problem).at(position) });
        }

        if let Some(footer) = self.footer
            && window.at(footer.data_end, footer.summary_bytes.into())?.map(Crc::of) != Some(footer.summary_crc)
        {
            let problem = "the summary is corrupt; a broker reads the segment without it";
            scan.findings.push(Finding::damage(&self.path, problem).at(footer.data_end));
        }
        Ok(scan)
    }

    /// Verifies the file header and the flushed mark, and returns the mark.
    fn verify_header_page(&self, window: &mut Window<'_>, findings: &mut Vec<Finding>) -> io::Result<FlushedMark> {
        let bytes = window.at(MARK_POSITION, FlushedMark::BYTES as u64)?.unwrap_or_default();
        let mark = FlushedMark::decode(bytes);
        if bytes.iter().any(|byte| *byte != 0) && bytes != mark.encode() {
            findings.push(Finding::damage(&self.path, "the flushed mark is corrupt").at(MARK_POSITION));
        }
        let replayed = self.journaled.filter(|_| self.footer.is_none());
        let copy = replayed.and_then(|it| it.batches.get(&0)).map(Vec::as_slice);
        let stored = window.at(0, FileHeader::BYTES as u64)?;
        let header = copy.or(stored).map_or(Err(FormatError::Short), FileHeader::decode);
        let problem = match header {
            Ok(header) if header.uid == self.uid => None,
            Ok(header) => Some(format!("the file belongs to segment {}", header.uid)),
            // A crash can leave a file that was allocated or reused, but never written.
            Err(_) if window.nonzero_after(0)? == 0 => None,
            Err(_) if window.at(0, DATA_START)? == Some(&reuse::blank_header_page()) => None,
            Err(error) => Some(format!("the file header is corrupt: {error}")),
        };
        findings.extend(problem.map(|problem| Finding::damage(&self.path, problem).at(0)));
        Ok(mark)
    }

    fn is_synced(&self, window: &mut Window<'_>) -> io::Result<bool> {
        let header = window.at(0, FileHeader::BYTES as u64)?.and_then(|bytes| FileHeader::decode(bytes).ok());
        Ok(header.is_some_and(|header| header.uid == self.uid && header.durability == Durability::Synced))
    }

    /// Returns true if the last bytes of the file are what is left of a footer: its magic number or its segment uid.
    fn ends_like_footer(&self, window: &mut Window<'_>) -> io::Result<bool> {
        let Some(position) = self.file.metadata()?.len().checked_sub(FOOTER_BYTES as u64) else { return Ok(false) };
        let Some(bytes) = window.at(position, FOOTER_BYTES as u64)? else { return Ok(false) };
        let uid = [self.uid.partition_id.0, self.uid.number].map(u64::to_le_bytes).concat();
        // A batch header has the uid in the same place.
        Ok(Footer::decode(bytes).is_ok() || (bytes[16..32] == *uid && !bytes.starts_with(&BATCH_MAGIC_BYTES)))
    }

    fn lost(&self, position: u64, records: Range<u64>, problem: &str) -> Finding {
        Finding { records: Some(records), ..Finding::damage(&self.path, problem).at(position) }
    }
}

/// Checks what the batch's own checksum does not cover: its record format, and the checksums that Kafka producers
/// computed before the records reached the broker.
fn has_valid_records(header: &BatchHeader, records: &[u8]) -> bool {
    let count = match header.form {
        RecordFormat::Plain => Records::parse(records).ok().map(|records| records.len()),
        RecordFormat::Kafka => {
            kafka::batches(records).map(|(header, batch)| kafka::has_checksum(batch).then(|| header.span())).sum()
        }
    };
    count == Some(u64::from(header.count))
}
