//! The file `open-segments`, which spares a clean restart the scan of every segment that has no footer.
//!
//! A footer would seal a segment, and only the metadata may do that. A clean shutdown therefore writes what a scan
//! would find to one file for the whole node: each segment's length, index and summary.
//!
//! *Invariant:* an entry is used only if the previous incarnation wrote it after the segment's last fsync, and the
//! segment's file still has the length and modification time that it had then. In every other case the file is
//! scanned, so `open-segments` may be lost, torn or stale, and needs no fsync. See `docs/decisions/020`.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use bytes::{Buf, BufMut};
use parking_lot::Mutex;
use walrus_common::types::{PartitionId, SegmentUid};

use super::scan::Scan;
use crate::format::{BATCH_HEADER_BYTES, BatchHeader, Crc, DATA_START, FileHeader, INDEX_ENTRY_BYTES};
use crate::segment::Inner;
use crate::segment::index::SparseIndex;
use crate::segment::state::Contents;
use crate::segment::summary::Summarizer;
use crate::{Shared, Summary};

/// Stands for the layout too. A release that changes the layout must change this.
const MAGIC: [u8; 4] = *b"WOP1";

/// The segment files that have no footer, as far as this incarnation knows their contents.
#[derive(Debug)]
pub(crate) struct OpenSegments {
    path: PathBuf,
    entries: Mutex<BTreeMap<SegmentUid, Entry>>,
}

#[derive(Debug)]
enum Entry {
    /// The previous incarnation left the file like this, and no handle has opened it for writing since.
    Saved(Arc<Saved>),
    /// This handle writes the file. Its state describes the file, unless a read has found corruption.
    Live { writer: Weak<Inner>, needs_scan: bool },
}

/// A segment file that is fsynced and ends with its last batch.
#[derive(Debug)]
struct Saved {
    version: FileVersion,
    index: SparseIndex,
    /// Describes all records, and is not pruned, because a seal may still cut it.
    summary: Summary,
    /// See [`Summarizer::block_bytes`].
    block_bytes: u64,
}

/// Changes when any program writes to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FileVersion {
    length: u64,
    modified_ns: i64,
}

impl FileVersion {
    fn of(file: &Metadata) -> Self {
        let modified_ns = file.mtime().wrapping_mul(1_000_000_000).wrapping_add(file.mtime_nsec());
        FileVersion { length: file.len(), modified_ns }
    }
}

impl OpenSegments {
    /// Loads the entries in `data_dir`, if the incarnation with `journal_id` wrote them.
    pub(crate) fn load(data_dir: &Path, journal_id: u64) -> Self {
        let path = data_dir.join("open-segments");
        let entries = fs::read(&path).ok().and_then(|bytes| decode(&bytes, journal_id));
        OpenSegments { path, entries: Mutex::new(entries.unwrap_or_default()) }
    }

    /// Records that `segment` is now the handle that writes its file.
    pub(crate) fn track(&self, segment: &Arc<Inner>) {
        let entry = Entry::Live { writer: Arc::downgrade(segment), needs_scan: false };
        self.entries.lock().insert(segment.spec.uid, entry);
    }

    /// Returns true if `segment` is the handle that writes its file.
    pub(crate) fn is_writer(&self, segment: &Inner) -> bool {
        let entries = self.entries.lock();
        let entry = entries.get(&segment.spec.uid);
        matches!(entry, Some(Entry::Live { writer, .. }) if std::ptr::eq(writer.as_ptr(), segment))
    }

    /// Returns true if a handle of this incarnation may have written to the file.
    pub(super) fn has_writer(&self, uid: SegmentUid) -> bool {
        matches!(self.entries.lock().get(&uid), Some(Entry::Live { .. }))
    }

    /// Returns the handles that write the files.
    pub(crate) fn writers(&self) -> Vec<Arc<Inner>> {
        let writer = |entry: &Entry| if let Entry::Live { writer, .. } = entry { writer.upgrade() } else { None };
        self.entries.lock().values().filter_map(writer).collect()
    }

    /// Makes the next open scan the file. It keeps its writer, which the journal may still have to fsync.
    pub(crate) fn require_scan(&self, uid: SegmentUid) {
        let mut entries = self.entries.lock();
        if let Some(Entry::Live { needs_scan, .. }) = entries.get_mut(&uid) {
            *needs_scan = true;
        } else {
            entries.remove(&uid);
        }
    }

    /// Forgets a file. It must be fsynced or about to be deleted, because the journal drops its copies.
    pub(crate) fn forget(&self, uid: SegmentUid) {
        self.entries.lock().remove(&uid);
    }

    /// Returns what a scan of `file` would find, if that is known. Reads only the headers of the file and of its first
    /// batch.
    pub(super) fn saved(
        &self,
        shared: &Shared,
        file: &File,
        uid: SegmentUid,
    ) -> io::Result<Option<(Scan, Summarizer)>> {
        let saved = match self.entries.lock().get(&uid) {
            Some(Entry::Saved(saved)) => Arc::clone(saved),
            _ => return Ok(None),
        };
        if shared.is_suspect(uid) || saved.version != FileVersion::of(&file.metadata()?) {
            return Ok(None);
        }
        let start = shared.disk.read_new(file, 0, DATA_START as usize + BATCH_HEADER_BYTES)?;
        let is_header_intact = FileHeader::decode(&start).is_ok_and(|header| header.uid == uid);
        let first = BatchHeader::decode(&start[DATA_START as usize..]).ok().filter(|batch| batch.uid == uid);
        let Some(first) = first.filter(|_| is_header_intact) else { return Ok(None) };
        let contents = Contents { index: saved.index.clone(), data_end: saved.version.length, ..Contents::default() };
        // One leader writes all batches of a segment, so they have the same epoch.
        let scan = Scan { count: saved.summary.end(), epoch: first.epoch, contents, ..Scan::default() };
        Ok(Some((scan, Summarizer::resume(&shared.summary_budget, saved.summary.clone(), saved.block_bytes))))
    }

    /// Writes the file for the next incarnation. The store's threads must have fsynced everything and stopped.
    pub(crate) fn save(&self, shared: &Shared, journal_id: u64) {
        let entries = std::mem::take(&mut *self.entries.lock());
        let saved = entries.into_iter().filter_map(|(uid, entry)| match entry {
            Entry::Saved(saved) => Some((uid, saved)),
            Entry::Live { needs_scan: true, .. } => None,
            Entry::Live { writer, .. } => Some((uid, Arc::new(describe(shared, &*writer.upgrade()?)?))),
        });
        if let Err(error) = fs::write(&self.path, encode(saved, journal_id)) {
            tracing::warn!(path = %self.path.display(), %error, "failed to write a file; the next start will be slower");
        }
    }
}

/// Returns the entry for a segment, or `None` if a scan might find something else in its file.
fn describe(shared: &Shared, segment: &Inner) -> Option<Saved> {
    let version = FileVersion::of(&fs::metadata(shared.files.path(segment.spec.uid)).ok()?);
    let summarizer = segment.summarizer.lock();
    let summary = summarizer.summary(u64::MAX);
    let block_bytes = summarizer.block_bytes();
    drop(summarizer);
    let state = segment.state();
    // A write that failed for lack of space may have left a part of its batch in the file, and all of it in the summary.
    let is_exact = version.length == state.data_end() && summary.end() == segment.local_end();
    let is_intact = state.is_fsynced() && state.corrupt_ranges().is_empty();
    let index = state.index().clone();
    (is_exact && is_intact && summary.end() > 0).then_some(Saved { version, index, summary, block_bytes })
}

fn encode(entries: impl Iterator<Item = (SegmentUid, Arc<Saved>)>, journal_id: u64) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    out.put_u64_le(journal_id);
    for (uid, saved) in entries {
        out.put_u64_le(uid.partition_id.0);
        out.put_u64_le(uid.number);
        out.put_u64_le(saved.version.length);
        out.put_i64_le(saved.version.modified_ns);
        out.put_u64_le(saved.block_bytes);
        out.put_u32_le((saved.index.entries().len() * INDEX_ENTRY_BYTES) as u32);
        for (index, position) in saved.index.entries() {
            out.put_u64_le(*index);
            out.put_u64_le(*position);
        }
        let summary = saved.summary.encode();
        out.put_u32_le(summary.len() as u32);
        out.put_slice(&summary);
    }
    out.put_u32_le(Crc::of(&out));
    out
}

fn decode(bytes: &[u8], journal_id: u64) -> Option<BTreeMap<SegmentUid, Entry>> {
    let (body, crc) = bytes.split_last_chunk()?;
    let mut rest = body.strip_prefix(&MAGIC)?;
    if Crc::of(body) != u32::from_le_bytes(*crc) || rest.try_get_u64_le().ok()? != journal_id {
        return None;
    }
    let mut entries = BTreeMap::new();
    while !rest.is_empty() {
        let partition_id = PartitionId(rest.try_get_u64_le().ok()?);
        let uid = SegmentUid { partition_id, number: rest.try_get_u64_le().ok()? };
        let version = FileVersion { length: rest.try_get_u64_le().ok()?, modified_ns: rest.try_get_i64_le().ok()? };
        let block_bytes = rest.try_get_u64_le().ok()?;
        let index = take_sized(&mut rest)?.as_chunks::<INDEX_ENTRY_BYTES>().0.iter().map(<[u8; _]>::as_slice);
        let index =
            SparseIndex::from_entries(index.map(|mut entry| (entry.get_u64_le(), entry.get_u64_le())).collect());
        let summary = Summary::decode(take_sized(&mut rest)?)?;
        entries.insert(uid, Entry::Saved(Arc::new(Saved { version, index, summary, block_bytes })));
    }
    Some(entries)
}

/// Splits off a 32-bit size and that many bytes, and returns the bytes.
fn take_sized<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let size = bytes.try_get_u32_le().ok()?;
    bytes.split_off(..size as usize)
}
