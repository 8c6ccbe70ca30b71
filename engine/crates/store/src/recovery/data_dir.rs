//! The `LOCK` and `store.json` files, which identify a data directory and record how its last incarnation ended.
//!
//! **Invariant: a directory is not changed, not even by locking it, unless it is unused or has an intact `store.json` of
//! a version that this release reads.** The release that wrote it can therefore still open it.
//!
//! `store.json` is written before every other file that counts as [used](is_used), so a crash during the first startup
//! leaves a directory that is either unused or identified.

use std::fmt::Write as _;
use std::fs::{self, File, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use walrus_common::platform::atomic_file;
use walrus_common::platform::disk::Disk;
use walrus_common::platform::random::random_u64;
use walrus_common::types::{DirectoryStamp, Member};

use super::consistency;
use crate::StoreError;
use crate::format::{STORE_VERSION, STORE_VERSION_MIN};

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
    mount_id: Option<u64>,
    /// Random id of the last incarnation's journal, as 16 hex digits.
    journal_id: String,
    /// All data written since the machine booted, by any incarnation, has been fsynced.
    clean: bool,
    /// Number of times the page cache was lost while it may have held unsynced data.
    crashes: u64,
    /// Part of the last journal was unreadable, and the affected replicas may not be marked suspect yet.
    journal_is_torn: bool,
    /// The directory stamp; see [`crate::recovery::consistency`]. An operator removes it to skip the consistency check.
    #[serde(default)]
    stamp: u64,
    /// The previous stamp, which some files may still have until startup completes.
    previous_stamp: Option<u64>,
    /// The journal file exists and starts with `journal_id`.
    journal_is_marked: bool,
    /// The segment directory has the stamp.
    segments_are_stamped: bool,
    /// The node's last cluster membership.
    member: Option<Member>,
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
        // Taking the lock writes a file, so check first. `load` reads the record again, under the lock.
        check_identity(dir)?;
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
        let mut record = match read_record(dir)? {
            Some(record) => record,
            None => fresh(&boot_id, mount_id).map_err(failed)?,
        };

        let machine_crashed = !record.clean && !record.has_kept_page_cache(&boot_id, mount_id);
        // Both can hold, because only a reboot proves that the page cache is gone.
        let inherits_unflushed = !record.clean && record.boot_id == boot_id;
        let needs_journal = !record.clean && record.journal_is_marked && record.stamp != 0;

        // Draw a new stamp, unless an interrupted startup left one. A stamp of 0 (new directory, or removed by an
        // operator) disables the check even if a rejected startup left a `previous_stamp`.
        if record.stamp == 0 || record.previous_stamp.is_none() {
            record.previous_stamp = Some(record.stamp);
            record.stamp = random_u64().map_err(failed)?.max(1);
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
        DirectoryStamp { now: record.stamp, before: record.previous_stamp.unwrap_or(record.stamp) }
    }

    /// Returns true if the segment directory must have the stamp.
    pub(crate) fn segments_are_stamped(&self) -> bool {
        self.record.lock().segments_are_stamped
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
            record.previous_stamp = None;
            record.journal_is_torn = false;
            record.journal_is_marked = journal_is_marked;
            record.member = member.or(record.member.take());
            record.segments_are_stamped = consistency::stamp_segments(&self.dir, record.stamp, false);
        });
        // On failure, the next startup merely accepts the previous stamp as well.
        if let Err(error) = changed {
            tracing::warn!(%error, "failed to record the completed startup in store.json");
        }
    }

    /// Returns true if the directory has the newest version.
    pub(crate) fn is_upgraded(&self) -> bool {
        self.record.lock().format_version == STORE_VERSION
    }

    /// Durably gives the directory the newest version.
    pub(crate) fn upgrade(&self) -> Result<(), StoreError> {
        let changed = self.change(|record| record.format_version = STORE_VERSION);
        changed.map_err(|error| StoreError::io(format!("writing {}", self.path.display()), error))
    }

    /// Records that all data has been fsynced.
    pub(crate) fn record_clean_shutdown(&self) {
        let changed = self.change(|record| {
            record.segments_are_stamped &= consistency::stamp_segments(&self.dir, record.stamp, true);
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

/// Fails if the directory belongs to another release, or has data but no intact `store.json`. Changes nothing.
pub(crate) fn check_identity(dir: &Path) -> Result<(), StoreError> {
    read_record(dir).map(drop)
}

/// Returns the contents of `store.json`, or `None` if the directory is unused.
fn read_record(dir: &Path) -> Result<Option<Record>, StoreError> {
    let path = dir.join("store.json");
    match fs::read(&path) {
        Ok(bytes) if bytes.is_empty() => Err(StoreError::IdentityLost { path, found: "is empty" }),
        Ok(bytes) => decode(path, &bytes).map(Some),
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(StoreError::io(format!("opening the data directory {}", dir.display()), error))
        }
        Err(_) if is_used(dir) => Err(StoreError::IdentityLost { path, found: "is missing" }),
        Err(_) => Ok(None),
    }
}

fn decode(path: PathBuf, bytes: &[u8]) -> Result<Record, StoreError> {
    /// The one field that every version has.
    #[derive(Deserialize)]
    struct Version {
        format_version: u32,
    }
    #[derive(Deserialize)]
    struct Checksum {
        checksum: u32,
    }
    let failed = |error: serde_json::Error| StoreError::io(format!("reading {}", path.display()), error.into());

    let Version { format_version: found } = serde_json::from_slice(bytes).map_err(failed)?;
    if !(STORE_VERSION_MIN..=STORE_VERSION).contains(&found) {
        return Err(StoreError::UnknownFormat { path, found });
    }

    let record: Record = serde_json::from_slice(bytes).map_err(failed)?;
    let Checksum { checksum } = serde_json::from_slice(bytes).map_err(failed)?;
    if checksum != record.checksum() {
        return Err(StoreError::IdentityLost { path, found: "is corrupt" });
    }
    Ok(record)
}

fn fresh(boot_id: &str, mount_id: Option<u64>) -> io::Result<Record> {
    Ok(Record {
        format_version: STORE_VERSION_MIN,
        disk_id: random_hex(16)?,
        boot_id: boot_id.to_owned(),
        mount_id,
        journal_id: random_hex(8)?,
        clean: true,
        crashes: 0,
        journal_is_torn: false,
        stamp: 0,
        previous_stamp: None,
        journal_is_marked: false,
        segments_are_stamped: false,
        member: None,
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
