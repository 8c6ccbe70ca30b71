//! The `LOCK` and `store.json` files, which identify a data directory and record how its last incarnation ended.

use std::fmt::Write as _;
use std::fs::{self, File, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use walrus_common::level::is_default;
use walrus_common::platform::atomic_file;
use walrus_common::platform::disk::Disk;
use walrus_common::platform::random::random_u64;
use walrus_common::types::{DirectoryStamp, Member};

use super::consistency::{self, CreationTimes};
use crate::StoreError;
use crate::format::{STORE_VERSION, STORE_VERSION_LEVEL_1, STORE_VERSION_MIN};

/// Size of the lock file: a process id padded with spaces.
const PID_BYTES: usize = 20;

/// Contents of `store.json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent fields of a stored format")]
pub(super) struct Record {
    /// Version of the on-disk formats in the directory.
    format_version: u32,
    /// Random id chosen when the directory is created, as 32 hex digits.
    disk_id: String,
    /// The kernel's boot id when the last incarnation started.
    boot_id: String,
    /// Distinguishes mounts of the segments' file system within one boot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mount_id: Option<u64>,
    /// Random id of the last incarnation's journal, as 16 hex digits.
    journal_id: String,
    /// All data written since the machine booted, by any incarnation, has been fsynced.
    clean: bool,
    /// Number of times the page cache was lost while it may have held unsynced data.
    #[serde(default)]
    crashes: u64,
    /// Part of the last journal was unreadable, and the affected replicas may not be marked suspect yet.
    #[serde(default)]
    journal_is_torn: bool,
    /// The directory stamp; see [`crate::recovery::consistency`]. 0 disables the consistency check.
    #[serde(default)]
    mark: u64,
    /// The previous stamp, which some files may still have until startup completes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    earlier_mark: Option<u64>,
    /// The journal file exists and starts with `journal_id`.
    #[serde(default)]
    journal_is_marked: bool,
    /// The segment directory has the stamp. A release that does not stamp it drops this field.
    #[serde(default, skip_serializing_if = "is_default")]
    segments_are_marked: bool,
    /// The node's last cluster membership.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    member: Option<Member>,
    /// Identifies a segment directory that has no stamp yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "births")]
    creation_times: Option<CreationTimes>,
}

impl Record {
    /// Covers the fields that no other file confirms. With another disk id, the node would give up all its replicas.
    fn checksum(&self) -> u32 {
        let mut crc = crate::format::Crc::new();
        crc.update(self.disk_id.as_bytes());
        crc.update(&self.crashes.to_le_bytes());
        crc.finish()
    }

    /// Returns true if the page cache is known to have survived since the record was written. An unknown mount id
    /// proves nothing: if it counted as unchanged, the offsets of records that a failed volume lost would be reused.
    fn has_kept_page_cache(&self, boot_id: &str, mount_id: Option<u64>) -> bool {
        self.boot_id == boot_id && mount_id.is_some() && self.mount_id == mount_id
    }
}

/// An opened, locked data directory.
#[derive(Debug)]
pub(crate) struct Identity {
    dir: PathBuf,
    path: PathBuf,
    record: Mutex<Record>,
    boot_id: String,
    mount_id: Option<u64>,
    machine_crashed: bool,
    /// An earlier incarnation in this boot may have left unsynced data in the page cache.
    inherits_unflushed: bool,
    needs_journal: bool,
    /// Holds the directory lock. The kernel releases it when the process exits.
    lock: File,
}

impl Drop for Identity {
    fn drop(&mut self) {
        // Closing the file is not enough: a child process that is being spawned shares the lock until it calls `exec`.
        let _ = self.lock.unlock();
    }
}

impl Identity {
    /// Creates the directory if needed, locks it, and reads or generates its identity. `store.json` is not written
    /// until [`Identity::begin_incarnation`].
    pub(crate) fn open(dir: &Path, disk: &dyn Disk) -> Result<Self, StoreError> {
        let failed = |error| StoreError::io(format!("opening the data directory {}", dir.display()), error);
        fs::create_dir_all(dir).map_err(failed)?;
        Identity::load(dir, disk, take_lock(dir)?)
    }

    /// Reads or generates the identity of a directory whose lock is `held`. Writes nothing.
    pub(crate) fn load(dir: &Path, disk: &dyn Disk, held: File) -> Result<Self, StoreError> {
        let failed = |error| StoreError::io(format!("opening the data directory {}", dir.display()), error);
        let path = dir.join("store.json");
        let boot_id = disk.boot_id();
        // Only segment files hold unsynced data, and they may be on a volume of their own.
        let segments = dir.join("segments");
        let mount_id = disk.mount_id(if segments.exists() { &segments } else { dir });
        let mut record = match fs::read(&path) {
            Ok(bytes) if bytes.is_empty() => return Err(StoreError::IdentityLost { path, found: "is empty" }),
            Ok(bytes) => check(dir, &bytes)?,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
            Err(_) if is_used(dir) => return Err(StoreError::IdentityLost { path, found: "is missing" }),
            Err(_) => fresh(&boot_id, mount_id).map_err(failed)?,
        };
        let machine_crashed = !record.clean && !record.has_kept_page_cache(&boot_id, mount_id);
        // Both can hold, because only a reboot proves that the page cache is gone.
        let inherits_unflushed = !record.clean && record.boot_id == boot_id;
        let needs_journal = !record.clean && record.journal_is_marked && record.mark != 0;
        // Draw a new stamp, unless an interrupted startup left one. A stamp of 0 (new directory, or removed by an
        // operator) disables the check even if a rejected startup left an `earlier_mark`.
        if record.mark == 0 || record.earlier_mark.is_none() {
            record.earlier_mark = Some(record.mark);
            record.mark = random_u64().map_err(failed)?.max(1);
        }
        let record = Mutex::new(record);
        let dir = dir.to_owned();
        Ok(Identity {
            dir,
            path,
            record,
            boot_id,
            mount_id,
            machine_crashed,
            inherits_unflushed,
            needs_journal,
            lock: held,
        })
    }

    /// Returns the random id that was chosen when the directory was created.
    pub(crate) fn disk_id(&self) -> u128 {
        u128::from_str_radix(&self.record.lock().disk_id, 16).unwrap_or(0)
    }

    /// Returns the id of the current journal.
    pub(crate) fn journal_id(&self) -> u64 {
        u64::from_str_radix(&self.record.lock().journal_id, 16).unwrap_or(0)
    }

    /// Returns true if the last incarnation's journal may hold batches that its segment files lack.
    pub(crate) fn needs_journal(&self) -> bool {
        self.needs_journal
    }

    /// Returns true if the last incarnation fsynced everything before it exited, so that its journal needs no replay.
    pub(crate) fn ended_cleanly(&self) -> bool {
        !self.machine_crashed && !self.inherits_unflushed
    }

    /// Returns the current and the previous directory stamp.
    pub(crate) fn stamp(&self) -> DirectoryStamp {
        let record = self.record.lock();
        DirectoryStamp { now: record.mark, before: record.earlier_mark.unwrap_or(record.mark) }
    }

    /// Returns true if the segment directory must have the stamp.
    pub(crate) fn segments_are_marked(&self) -> bool {
        self.record.lock().segments_are_marked
    }

    /// Returns the creation times that an earlier release has recorded.
    pub(crate) fn creation_times(&self) -> Option<CreationTimes> {
        self.record.lock().creation_times
    }

    /// Returns the node's last cluster membership.
    pub(crate) fn member(&self) -> Option<Member> {
        self.record.lock().member.clone()
    }

    /// Returns true if a reboot has discarded the last incarnation's page cache.
    pub(crate) fn rebooted(&self) -> bool {
        self.record.lock().boot_id != self.boot_id
    }

    /// Returns true if the page cache may have been discarded without a clean shutdown, as in a power failure.
    pub(crate) fn machine_crashed(&self) -> bool {
        self.machine_crashed
    }

    /// Returns true if an earlier incarnation may have left unsynced data in the page cache.
    pub(crate) fn inherits_unflushed(&self) -> bool {
        self.inherits_unflushed
    }

    /// Returns the number of power failures so far. A page-cache replica that was last complete at a lower count is
    /// suspect.
    pub(crate) fn crashes(&self) -> u64 {
        self.record.lock().crashes
    }

    /// Marks the directory as in use, with the current boot id and a new journal id. The same atomic write increments
    /// the crash count if the machine crashed, and records whether the journal is torn (`is_torn`). Neither fact can
    /// therefore be lost if the node crashes again during startup.
    pub(crate) fn begin_incarnation(&self, is_torn: bool) -> Result<(), StoreError> {
        let failed = |error| StoreError::io(format!("writing {}", self.path.display()), error);
        let journal_id = random_hex(8).map_err(failed)?;
        let changed = self.change(|record| {
            record.crashes += u64::from(self.machine_crashed);
            record.boot_id.clone_from(&self.boot_id);
            record.mount_id = self.mount_id;
            record.journal_is_torn |= is_torn;
            record.journal_id = journal_id;
            record.journal_is_marked = false;
            record.clean = false;
        });
        changed.map_err(failed)
    }

    /// Returns true if replicas may lack batches from an unreadable part of the journal. Reset by
    /// [`Identity::finish_stamping`].
    pub(crate) fn journal_is_torn(&self) -> bool {
        self.record.lock().journal_is_torn
    }

    /// Stamps the segment directory, and records that every file now has this incarnation's stamp.
    pub(crate) fn finish_stamping(&self, journal_is_marked: bool, member: Option<Member>) {
        let changed = self.change(|record| {
            record.earlier_mark = None;
            record.journal_is_torn = false;
            record.journal_is_marked = journal_is_marked;
            record.member = member.or(record.member.take());
            record.segments_are_marked = consistency::stamp_segments(&self.dir, record.mark, false);
            record.creation_times = None;
        });
        // On failure, the next startup merely accepts the previous stamp as well.
        if let Err(error) = changed {
            tracing::warn!(%error, "failed to record the completed startup in store.json");
        }
    }

    /// Durably raises the directory's version, unless it is at least `version` already.
    pub(crate) fn raise_version(&self, version: u32) -> Result<(), StoreError> {
        assert!(version <= STORE_VERSION, "this release could not open version {version} again");
        let mut record = self.record.lock();
        if record.format_version < version {
            // Change the copy in memory last, or a retry after a failure would skip the write.
            let raised = Record { format_version: version, ..record.clone() };
            self.write(&raised).map_err(|error| StoreError::io(format!("writing {}", self.path.display()), error))?;
            *record = raised;
        }
        Ok(())
    }

    /// Records that all data has been fsynced.
    pub(crate) fn record_clean_shutdown(&self) {
        let changed = self.change(|record| {
            record.segments_are_marked &= consistency::stamp_segments(&self.dir, record.mark, true);
            record.clean = true;
        });
        // On failure, the next startup treats the shutdown as a crash.
        if let Err(error) = changed {
            tracing::warn!(%error, "failed to record the clean shutdown in store.json");
        }
    }

    fn change(&self, change: impl FnOnce(&mut Record)) -> io::Result<()> {
        let mut record = self.record.lock();
        change(&mut record);
        self.write(&record)
    }

    fn write(&self, record: &Record) -> io::Result<()> {
        #[derive(Serialize)]
        struct Stored<'a> {
            #[serde(flatten)]
            record: &'a Record,
            checksum: u32,
        }
        let stored = Stored { record, checksum: record.checksum() };
        atomic_file::replace_text(&self.path, serde_json::to_vec_pretty(&stored)?)
    }
}

/// Returns true if the directory contains data of a node.
fn is_used(dir: &Path) -> bool {
    let has_segments = || {
        let mut entries = fs::read_dir(dir.join("segments")).into_iter().flatten().flatten();
        entries.any(|entry| entry.path().extension().is_some_and(|extension| extension == "seg"))
    };
    ["journal", "fences", "metadata"].iter().any(|name| dir.join(name).exists()) || has_segments()
}

fn take_lock(dir: &Path) -> Result<File, StoreError> {
    let path = dir.join("LOCK");
    let failed = |error| StoreError::io(format!("locking {}", path.display()), error);
    let mut file = File::options().read(true).write(true).create(true).truncate(false).open(&path).map_err(failed)?;
    if file.try_lock().is_err() {
        let mut holder = String::new();
        let _ = file.read_to_string(&mut holder);
        return Err(StoreError::InUse { path: dir.to_path_buf(), pid: holder.trim().parse().unwrap_or(0) });
    }
    // Overwrite instead of truncating, because a full disk might have no block for the new contents.
    file.rewind().map_err(failed)?;
    file.write_all(format!("{:<PID_BYTES$}", std::process::id()).as_bytes()).map_err(failed)?;
    Ok(file)
}

/// Locks the directory like a broker, but writes nothing, so that it works on a read-only file system too.
pub(crate) fn lock_unchanged(dir: &Path, is_exclusive: bool) -> Result<File, StoreError> {
    let path = dir.join("LOCK");
    let failed = |error| StoreError::io(format!("locking {}", path.display()), error);
    let file = match File::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && is_exclusive => File::create(&path),
        // No broker holds a directory without a lock file, so a reader needs no more than a handle.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return File::open(dir).map_err(failed),
        opened => opened,
    };
    let file = file.map_err(failed)?;
    match if is_exclusive { file.try_lock() } else { file.try_lock_shared() } {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(StoreError::InUse { path: dir.to_path_buf(), pid: 0 }),
        Err(TryLockError::Error(error)) => Err(failed(error)),
    }
}

/// Returns the format version of a data directory without locking or changing it, or `None` if it cannot be read.
pub fn stored_version(dir: &Path) -> Option<u32> {
    Some(check(dir, &fs::read(dir.join("store.json")).ok()?).ok()?.format_version)
}

fn check(dir: &Path, bytes: &[u8]) -> Result<Record, StoreError> {
    /// The one field that every version has.
    #[derive(Deserialize)]
    struct Version {
        format_version: u32,
    }
    /// Releases up to 0.3.0 write none.
    #[derive(Deserialize)]
    struct Checksum {
        checksum: Option<u32>,
    }
    let failed = |error: serde_json::Error| {
        StoreError::io(format!("reading {}", dir.join("store.json").display()), error.into())
    };
    let found = serde_json::from_slice::<Version>(bytes).map_err(failed)?.format_version;
    if !(STORE_VERSION_MIN..=STORE_VERSION).contains(&found) {
        return Err(StoreError::Version { path: dir.to_path_buf(), found, wanted: STORE_VERSION });
    }
    let record: Record = serde_json::from_slice(bytes).map_err(failed)?;
    if serde_json::from_slice::<Checksum>(bytes).map_err(failed)?.checksum.is_some_and(|it| it != record.checksum()) {
        return Err(StoreError::IdentityLost { path: dir.join("store.json"), found: "is corrupt" });
    }
    Ok(record)
}

fn fresh(boot_id: &str, mount_id: Option<u64>) -> io::Result<Record> {
    Ok(Record {
        format_version: STORE_VERSION_LEVEL_1,
        disk_id: random_hex(16)?,
        boot_id: boot_id.to_owned(),
        mount_id,
        journal_id: random_hex(8)?,
        clean: true,
        crashes: 0,
        journal_is_torn: false,
        mark: 0,
        earlier_mark: None,
        journal_is_marked: false,
        segments_are_marked: false,
        member: None,
        creation_times: None,
    })
}

/// Returns `bytes` random bytes as hex digits.
fn random_hex(bytes: usize) -> io::Result<String> {
    let mut random = vec![0; bytes];
    walrus_common::platform::random::fill(&mut random)?;
    let mut hex = String::with_capacity(bytes * 2);
    for byte in random {
        // Writing to a string cannot fail.
        let _ = write!(hex, "{byte:02x}");
    }
    Ok(hex)
}
