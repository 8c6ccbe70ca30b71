//! Reads the store of a stopped node, for the offline tools. Nothing here changes the contents of a file.
//!
//! A segment is read as the next start will see it: batches that are only in the journal count as part of their file.

mod segment;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use walrus_common::collections::CollectOrdered;
use walrus_common::platform::atomic_file::sync_parent;
use walrus_common::platform::disk::{PAGE_BYTES, RealDisk};
use walrus_common::types::{DirectoryStamp, Member, SegmentUid};

pub use self::segment::{SegmentFile, SegmentScan};
use crate::StoreError;
use crate::disk::segment_files;
use crate::flush::copies::split_batches;
use crate::format::{DurableRange, FenceEntry, RoundHeader};
use crate::recovery::data_dir::{Identity, check_identity, lock_unchanged};
use crate::recovery::{consistency, salvage};
use crate::replica::fences;
use crate::write::journal;
use crate::write::journal::replay::{FORMER_FILE_NAMES, Scan};

/// What the journal has of one segment.
#[derive(Debug, Default)]
struct Journaled {
    /// By their position in its file. Position 0 is the file header.
    batches: BTreeMap<u64, Vec<u8>>,
    ranges: Vec<DurableRange>,
}

/// Something in a file that is not as it was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub file: PathBuf,
    /// False for the traces of a crash, which the next start cleans up.
    pub is_damage: bool,
    /// Position in the file, in bytes.
    pub position: Option<u64>,
    /// Indices of the affected records within their segment.
    pub records: Option<Range<u64>>,
    pub problem: String,
}

impl Finding {
    /// Describes damage that concerns a file as a whole.
    pub fn damage(file: &Path, problem: impl Into<String>) -> Self {
        Finding { file: file.to_owned(), is_damage: true, position: None, records: None, problem: problem.into() }
    }

    fn at(self, position: u64) -> Self {
        Finding { position: Some(position), ..self }
    }
}

/// What `store.json` says about a data directory.
#[derive(Debug, Clone)]
pub struct StoreRecord {
    /// 32 hex digits.
    pub disk_id: String,
    pub stamp: DirectoryStamp,
    pub member: Option<Member>,
    pub ended_cleanly: bool,
}

/// A data directory that no broker uses. None can start on it while this value exists.
#[derive(Debug)]
pub struct StoppedStore {
    dir: PathBuf,
    identity: Result<Identity, StoreError>,
    journaled: BTreeMap<SegmentUid, Journaled>,
    journal_findings: Vec<Finding>,
    _lock: File,
}

impl StoppedStore {
    /// Returns true if `dir` holds any part of a data directory.
    pub fn is_at(dir: &Path) -> bool {
        ["store.json", "fences", "metadata/cluster.json"].iter().any(|name| dir.join(name).is_file())
    }

    /// Locks the directory and reads its journal. Without `is_exclusive`, other readers may open it too. Fails with
    /// [`StoreError::InUse`] if a broker runs on it, and if it belongs to another release. The only damage that makes
    /// it fail is that of `store.json`, with `is_exclusive`.
    pub fn open(dir: &Path, is_exclusive: bool) -> Result<Self, StoreError> {
        match check_identity(dir) {
            Err(error @ StoreError::UnknownFormat { .. }) => return Err(error),
            // The directory may be that of another release, and an exclusive lock may create a file.
            Err(error) if is_exclusive => return Err(error),
            _ => {}
        }

        let lock = lock_unchanged(dir, is_exclusive)?;
        let shared_lock = lock.try_clone().map_err(|error| StoreError::io("locking the data directory", error))?;
        let identity = Identity::load(dir, &RealDisk, shared_lock);
        let mut journaled: BTreeMap<SegmentUid, Journaled> = BTreeMap::new();
        let mut journal_findings = Vec::new();
        if let Ok(identity) = &identity {
            for name in std::iter::once("journal").chain(FORMER_FILE_NAMES) {
                journal_findings.extend(read_journal(&dir.join(name), identity, &mut journaled));
            }
        }
        Ok(StoppedStore { dir: dir.to_owned(), identity, journaled, journal_findings, _lock: lock })
    }

    /// Returns the contents of `store.json`.
    pub fn record(&self) -> Result<StoreRecord, StoreError> {
        let identity = self.identity.as_ref().map_err(StoreError::clone)?;
        Ok(StoreRecord {
            disk_id: format!("{:032x}", identity.disk_id()),
            stamp: identity.stamp(),
            member: identity.member(),
            ended_cleanly: identity.ended_cleanly(),
        })
    }

    /// Fails if a broker would refuse to start because the store's files do not belong together.
    pub fn check_consistency(&self) -> Result<(), StoreError> {
        let identity = self.identity.as_ref().map_err(StoreError::clone)?;
        consistency::check(identity, &self.dir, self.fences()?.stamp, &RealDisk)
    }

    /// Verifies all files of the store, except the contents of the segments.
    pub fn verify_control_files(&self) -> Vec<Finding> {
        let mut findings = self.journal_findings.clone();
        let path = self.dir.join("fences");
        // The consistency check reports a file that is missing or unreadable.
        let bytes = fs::read(&path).unwrap_or_default();
        for (index, slot) in bytes.as_chunks::<{ FenceEntry::BYTES }>().0.iter().enumerate() {
            if slot.iter().any(|byte| *byte != 0) && FenceEntry::decode(slot).is_err() {
                findings
                    .push(Finding::damage(&path, "a fence entry is corrupt").at((index * FenceEntry::BYTES) as u64));
            }
        }

        match (self.check_consistency(), &self.identity) {
            (Ok(()), _) => {}
            (Err(StoreError::ForeignFiles { path, .. }), Ok(identity)) => {
                let problem = "another node or cluster has written the file; move it out of the data directory";
                let foreign = consistency::foreign_files(identity, &self.dir).unwrap_or_else(|_| vec![path]);
                findings.extend(foreign.iter().map(|path| Finding::damage(path, problem)));
            }
            (Err(error), _) => findings.push(Finding::damage(&self.dir.join("store.json"), error.to_string())),
        }
        findings
    }

    /// Returns the segments that have a file, sorted by uid.
    pub fn segments(&self) -> Result<Vec<SegmentUid>, StoreError> {
        let dir = self.dir.join("segments");
        segment_files::list(&dir).map_err(|error| StoreError::io(format!("listing {}", dir.display()), error))
    }

    /// Returns the segments that have a fence entry, with or without a file.
    pub fn fenced_segments(&self) -> Result<Vec<SegmentUid>, StoreError> {
        Ok(self.fences()?.entries.into_keys().collect())
    }

    /// Returns the number of records that each unsealed replica is known to have had.
    pub fn minimum_lengths(&self) -> Result<BTreeMap<SegmentUid, u64>, StoreError> {
        Ok(self.fences()?.entries.into_values().map(|entry| (entry.uid, entry.length_min)).collect_ordered())
    }

    /// Returns the path of a segment's file, which need not exist.
    pub fn segment_path(&self, uid: SegmentUid) -> PathBuf {
        self.dir.join("segments").join(segment_files::file_name(uid))
    }

    /// Returns true if the power may have failed since a broker last ran on the directory.
    pub fn has_lost_page_cache(&self) -> bool {
        self.identity.as_ref().is_ok_and(Identity::machine_crashed)
    }

    /// Opens a segment file of this store.
    pub fn open_segment(&self, path: &Path) -> io::Result<SegmentFile<'_>> {
        let mut file = SegmentFile::open(path)?;
        file.journaled = self.journaled.get(&file.uid);
        file.lost_page_cache = self.has_lost_page_cache();
        Ok(file)
    }

    /// Returns the path under which [`StoppedStore::keep_orphan`] keeps a segment.
    pub fn orphan_path(&self, uid: SegmentUid) -> PathBuf {
        self.segment_path(uid).with_extension("seg.orphan")
    }

    /// Durably links a segment's file under a second name, which a broker neither reads nor deletes.
    pub fn keep_orphan(&self, uid: SegmentUid) -> Result<(), StoreError> {
        let link = self.orphan_path(uid);
        let linked = match fs::hard_link(self.segment_path(uid), &link) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => sync_parent(&link),
        };
        linked.map_err(|error| StoreError::io(format!("creating {}", link.display()), error))
    }

    fn fences(&self) -> Result<fences::StoredFences, StoreError> {
        let path = self.dir.join("fences");
        fences::read(&path).map_err(|error| StoreError::io(format!("reading {}", path.display()), error))
    }
}

/// Adds what the next start will replay to `journaled`. Returns the invalid rounds of the last incarnation's journal.
fn read_journal(path: &Path, identity: &Identity, journaled: &mut BTreeMap<SegmentUid, Journaled>) -> Vec<Finding> {
    let id = identity.journal_id();
    let is_needed = !identity.ended_cleanly();
    let unreadable = |problem: String| Finding { is_damage: is_needed, ..Finding::damage(path, problem) };
    let (bytes, read_problem) = match File::open(path).and_then(|file| salvage::read_with_holes(&file, &RealDisk)) {
        Ok((bytes, is_complete)) => (bytes, (!is_complete).then(|| unreadable("some pages are unreadable".into()))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => (Vec::new(), None),
        Err(error) => (Vec::new(), Some(unreadable(format!("failed to read: {error}")))),
    };

    let rounds = (0..bytes.len()).step_by(PAGE_BYTES as usize).filter_map(|at| {
        let header = RoundHeader::decode(&bytes[at..]).ok().filter(|header| header.journal_id == id)?;
        Some((at as u64, header, header.verify(&bytes[at..]).is_ok()))
    });
    let (valid, invalid): (Vec<_>, Vec<_>) = rounds.partition(|(_, _, is_valid)| *is_valid);
    let newest = valid.iter().map(|(_, header, _)| header.sequence).max().unwrap_or(0);
    let was_in_flight = |header: &RoundHeader| journal::may_overlap(header.sequence, newest);

    let findings = invalid.into_iter().map(|(position, header, _)| {
        // A crash tears only the rounds in flight, which were never acknowledged, and the old rounds that those
        // overwrite.
        let end = position + (RoundHeader::BYTES + header.length as usize) as u64;
        let next = valid.iter().find(|(at, _, _)| *at > position);
        let is_overwritten = next.is_some_and(|(at, next, _)| *at < end && was_in_flight(next));
        let is_damage = is_needed && !was_in_flight(&header) && !is_overwritten;
        let problem = if is_damage { "a round is corrupt" } else { "a round is invalid, but not needed" };
        Finding { is_damage, ..Finding::damage(path, problem).at(position) }
    });

    let mut scan = Scan::new(id);
    scan.add(if is_needed { &bytes } else { &[] });
    for (uid, entries) in scan.finish() {
        let Journaled { batches, ranges } = journaled.entry(uid).or_default();
        ranges.extend(entries.ranges);
        for part in entries.parts {
            let body = &bytes[part.source()];
            let mut position = part.position;
            for batch in split_batches(body, uid).unwrap_or_else(|| vec![body]) {
                batches.insert(position, batch.to_vec());
                position += batch.len() as u64;
            }
        }
    }
    findings.chain(read_problem).collect()
}
