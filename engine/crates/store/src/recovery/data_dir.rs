//! Who this data directory is, and how its last run ended: `LOCK` and `store.json`.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use serde::{Deserialize, Serialize};
use walrus_common::platform::atomic_file;
use walrus_common::platform::disk::Disk;
use walrus_common::platform::lock::lock;
use walrus_common::platform::random::random_u64;
use walrus_common::types::{DirectoryStamp, Member};

use super::consistency::CreationTimes;
use crate::StoreError;
use crate::format::{STORE_VERSION, STORE_VERSION_MIN};

/// Bytes of the lock file: a process id, and blanks.
const PID_BYTES: usize = 20;

/// Contents of `store.json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Record {
    /// Version of all layouts in the directory.
    format_version: u32,
    /// Random id made once with the directory, 32 hex digits.
    disk_id: String,
    /// The kernel's id of the boot in which the last run started.
    boot_id: String,
    /// Tells one mounting of the file system from the next, within a boot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mount_id: Option<u64>,
    /// Random id of the journal of the last run, 16 hex digits.
    journal_id: String,
    /// Everything that was written since the machine started has been flushed, whichever run wrote it.
    clean: bool,
    /// How often the machine went down with data that may not have been flushed.
    #[serde(default)]
    crashes: u64,
    /// The last run's journal could not be read as a whole, and the copies that may lack its batches are not known yet.
    #[serde(default)]
    journal_is_torn: bool,
    /// What all files of the directory bear: see [`crate::recovery::consistency`]. 0: nothing is compared.
    #[serde(default)]
    mark: u64,
    /// Some files may still bear this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    earlier_mark: Option<u64>,
    /// The journal has a file, which begins with its id.
    #[serde(default)]
    journal_is_marked: bool,
    /// As whom the node was last a member of a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    member: Option<Member>,
    /// By which the directory of segments is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "births")]
    creation_times: Option<CreationTimes>,
}

impl Record {
    /// Was it written before the machine started, or before the file system was mounted? Where one of the two mounts is not
    /// known, they pass for the same.
    fn is_of_another(&self, boot_id: &str, mount_id: Option<u64>) -> bool {
        let remounted = self.mount_id.zip(mount_id).is_some_and(|(then, now)| then != now);
        self.boot_id != boot_id || remounted
    }
}

/// An opened, locked data directory.
#[derive(Debug)]
pub(crate) struct Identity {
    path: PathBuf,
    record: Mutex<Record>,
    boot_id: String,
    mount_id: Option<u64>,
    machine_crashed: bool,
    /// An earlier run of this boot has left data that may not be flushed yet.
    inherits_unflushed: bool,
    needs_journal: bool,
    /// Held for as long as this lives; the kernel releases it when the process ends.
    _lock: File,
}

impl Identity {
    /// Locks the directory (made if it is missing) and reads or makes its identity. Changes nothing before
    /// [`Identity::begin_run`].
    pub(crate) fn open(dir: &Path, disk: &dyn Disk) -> Result<Self, StoreError> {
        let failed = |error| StoreError::io(format!("opening the data directory {}", dir.display()), error);
        fs::create_dir_all(dir).map_err(failed)?;
        let held = take_lock(dir)?;
        let path = dir.join("store.json");
        let (boot_id, mount_id) = (disk.boot_id(), disk.mount_id(dir));
        let mut record = match fs::read(&path) {
            Ok(bytes) if bytes.is_empty() => return Err(StoreError::IdentityLost { path, found: "is empty" }),
            Ok(bytes) => check(dir, &bytes)?,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
            Err(_) if is_used(dir) => return Err(StoreError::IdentityLost { path, found: "is missing" }),
            Err(_) => fresh(&boot_id, mount_id).map_err(failed)?,
        };
        let machine_crashed = !record.clean && record.is_of_another(&boot_id, mount_id);
        let inherits_unflushed = !record.clean && !machine_crashed;
        let needs_journal = !record.clean && record.journal_is_marked && record.mark != 0;
        // Without a mark (taken out by hand, or never made) nothing is compared, whatever a refused start has left.
        if record.mark == 0 || record.earlier_mark.is_none() {
            record.earlier_mark = Some(record.mark);
            record.mark = random_u64().map_err(failed)?.max(1);
        }
        let record = Mutex::new(record);
        Ok(Identity {
            path,
            record,
            boot_id,
            mount_id,
            machine_crashed,
            inherits_unflushed,
            needs_journal,
            _lock: held,
        })
    }

    /// Random id made once with the directory.
    pub(crate) fn disk_id(&self) -> u128 {
        u128::from_str_radix(&lock(&self.record).disk_id, 16).unwrap_or(0)
    }

    /// Id of the current journal.
    pub(crate) fn journal_id(&self) -> u64 {
        u64::from_str_radix(&lock(&self.record).journal_id, 16).unwrap_or(0)
    }

    /// Before [`Identity::begin_run`]: may the last run's journal hold what its segments lack?
    pub(crate) fn needs_journal(&self) -> bool {
        self.needs_journal
    }

    /// Before [`Identity::begin_run`]: was everything flushed when the last run ended? Then its journal holds nothing that
    /// the segments lack.
    pub(crate) fn ended_cleanly(&self) -> bool {
        !self.machine_crashed && !self.inherits_unflushed
    }

    /// What the files of the directory bear.
    pub(crate) fn mark(&self) -> DirectoryStamp {
        let record = lock(&self.record);
        DirectoryStamp { now: record.mark, before: record.earlier_mark.unwrap_or(record.mark) }
    }

    /// When the directories were made, if that is known and compared.
    pub(crate) fn creation_times(&self) -> Option<CreationTimes> {
        let record = lock(&self.record);
        record.creation_times.filter(|_| record.earlier_mark != Some(0))
    }

    /// As whom the node was last a member of a cluster.
    pub(crate) fn member(&self) -> Option<Member> {
        lock(&self.record).member.clone()
    }

    /// Has the last run's page cache gone, with the machine or with the mount of the file system?
    pub(crate) fn rebooted(&self) -> bool {
        lock(&self.record).is_of_another(&self.boot_id, self.mount_id)
    }

    /// Has it gone after a run that did not end cleanly?
    pub(crate) fn machine_crashed(&self) -> bool {
        self.machine_crashed
    }

    /// Is there data of an earlier run that may not be flushed yet?
    pub(crate) fn inherits_unflushed(&self) -> bool {
        self.inherits_unflushed
    }

    /// How often the machine went down with data that may not have been flushed. A copy that was
    /// whole at an earlier count is in doubt.
    pub(crate) fn crashes(&self) -> u64 {
        lock(&self.record).crashes
    }

    /// From here on the directory is in use: another boot, an empty journal, not clean. A crash of
    /// the machine is counted in the same write that records the new boot id, so that no run can
    /// take the one for granted without the other. The same goes for a journal that `is_torn`.
    pub(crate) fn begin_run(&self, is_torn: bool) -> Result<(), StoreError> {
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

    /// May any copy lack batches that only an unreadable part of a journal held? Until [`Identity::all_marked`].
    pub(crate) fn journal_is_torn(&self) -> bool {
        lock(&self.record).journal_is_torn
    }

    /// Every file bears the mark of this run now.
    pub(crate) fn all_marked(&self, journal_is_marked: bool, member: Option<Member>) {
        let changed = self.change(|record| {
            record.earlier_mark = None;
            record.journal_is_torn = false;
            record.journal_is_marked = journal_is_marked;
            record.member = member.or(record.member.take());
            record.creation_times = self.path.parent().and_then(CreationTimes::of);
        });
        // Without it the next start takes files of the run before this one as well.
        if let Err(error) = changed {
            tracing::warn!(%error, "noting that the directory is in use failed");
        }
    }

    /// Everything was flushed.
    pub(crate) fn end_run(&self) {
        // Without it the next start only looks closer.
        if let Err(error) = self.change(|record| record.clean = true) {
            tracing::warn!(%error, "noting the clean end failed");
        }
    }

    fn change(&self, change: impl FnOnce(&mut Record)) -> io::Result<()> {
        let mut record = lock(&self.record);
        change(&mut record);
        atomic_file::replace_text(&self.path, serde_json::to_vec_pretty(&*record)?)
    }
}

/// Has a node kept anything here?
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
    // Over the old one, not in a file made empty: on a full disk there would be no space for it.
    file.rewind().map_err(failed)?;
    file.write_all(format!("{:<PID_BYTES$}", std::process::id()).as_bytes()).map_err(failed)?;
    Ok(file)
}

fn check(dir: &Path, bytes: &[u8]) -> Result<Record, StoreError> {
    /// The one field that every version has.
    #[derive(Deserialize)]
    struct Version {
        format_version: u32,
    }
    let failed = |error: serde_json::Error| {
        StoreError::io(format!("reading {}", dir.join("store.json").display()), error.into())
    };
    let found = serde_json::from_slice::<Version>(bytes).map_err(failed)?.format_version;
    if !(STORE_VERSION_MIN..=STORE_VERSION).contains(&found) {
        return Err(StoreError::Version { path: dir.to_path_buf(), found, wanted: STORE_VERSION });
    }
    let record: Record = serde_json::from_slice(bytes).map_err(failed)?;
    // From this run on it may hold what only this version reads.
    Ok(Record { format_version: STORE_VERSION, ..record })
}

fn fresh(boot_id: &str, mount_id: Option<u64>) -> io::Result<Record> {
    Ok(Record {
        format_version: STORE_VERSION,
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
        member: None,
        creation_times: None,
    })
}

/// `bytes` random bytes as hex digits.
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
