//! The description of a backup: its topics, their settings, and what each partition's file must hold.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use walrus_common::platform::atomic_file::sync_dir;
use walrus_security::access::Change;

use super::files::Summary;
use super::{at, corrupt, width};
use crate::failure::Failure;
use crate::output;
use crate::records::offsets::Offsets;

/// The manifest of a finished backup. It gets this name in the last step.
pub(super) const COMPLETE: &str = "manifest.json";
/// The manifest of a backup in progress. It is written first, and again with the summaries of the files.
pub(super) const INCOMPLETE: &str = "incomplete.json";
/// A manifest that is being written.
pub(super) const TEMPORARY: &str = "manifest.tmp";
const VERSION: u64 = 2;

/// Offsets by partition.
pub(super) type Positions = BTreeMap<i32, u64>;
/// The settings that are set on a share group.
pub(super) type GroupSettings = BTreeMap<String, String>;

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Manifest {
    pub(super) cluster_id: String,
    pub(super) started_ms: i64,
    /// The topics that the command named, in order. Empty stands for all.
    pub(super) selection: Vec<String>,
    pub(super) topics: Vec<Topic>,
    #[serde(default)]
    pub(super) share_groups: BTreeMap<String, GroupSettings>,
    /// The changes that create the users, ACLs and quotas. They hold the hashes of the passwords.
    #[serde(default)]
    pub(super) access: Vec<Change>,
    /// What the backup omits, apart from records. A restore repeats these warnings.
    #[serde(default)]
    pub(super) warnings: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Topic {
    pub(super) name: String,
    /// The Kafka topic id, which tells this topic from a later one with the same name.
    pub(super) id: String,
    /// The settings that Kafka has no names for, as in `REGISTER`.
    pub(super) register: String,
    /// The Kafka settings that are set on the topic.
    pub(super) settings: BTreeMap<String, String>,
    pub(super) groups: BTreeMap<String, Offsets>,
    /// By share group. A group reads the partitions that it lacks from their beginning.
    #[serde(default)]
    pub(super) start_offsets: BTreeMap<String, Positions>,
    /// The cursors of `GET`, by name.
    #[serde(default)]
    pub(super) cursors: BTreeMap<String, Positions>,
    pub(super) partitions: Vec<Partition>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Partition {
    /// The offsets that the partition held when the backup started. For a compacted topic, the end may be later.
    pub(super) offsets: Range<i64>,
    pub(super) file: Summary,
}

impl Topic {
    pub(super) fn dir(&self, backup: &Path) -> PathBuf {
        backup.join("topics").join(&self.name)
    }

    pub(super) fn file(&self, backup: &Path, partition: usize) -> PathBuf {
        self.dir(backup).join(format!("{partition}.records"))
    }

    pub(super) fn records(&self) -> u64 {
        self.partitions.iter().map(|partition| partition.file.records).sum()
    }

    /// Returns how many offsets were deleted or lost between the start of the backup and their turn to be copied.
    pub(super) fn omitted(&self) -> u64 {
        self.partitions.iter().map(|partition| width(&partition.offsets).saturating_sub(partition.file.offsets)).sum()
    }

    /// Returns a warning if any offsets were [omitted](Self::omitted).
    pub(super) fn warning(&self) -> Option<String> {
        let name = &self.name;
        let offsets = output::count(self.omitted(), "offset");
        (self.omitted() > 0).then(|| format!("warning: the backup omits {offsets} of `{name}`, deleted while it ran"))
    }
}

impl Manifest {
    /// Reads the manifest called `name`. Returns `None` if there is none.
    pub(super) fn load(dir: &Path, name: &str) -> Result<Option<Self>, Failure> {
        let path = dir.join(name);
        let text = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text.map_err(at(&path))?,
        };

        let invalid = |error: serde_json::Error| corrupt(&path, &format!("is invalid: {error}"));
        let document: Value = serde_json::from_slice(&text).map_err(invalid)?;
        if let Some(version) = document["version"].as_u64().filter(|&version| version > VERSION) {
            let path = path.display();
            return Err(Failure::Refused(format!("{path} has format version {version}; use a newer walrus-cli")));
        }
        let is_first_format = document["version"] == 1;
        if !(is_first_format || document["version"] == VERSION) || document["checksum"] != checksum(&document["backup"])
        {
            return Err(corrupt(&path, "has a checksum mismatch"));
        }

        let mut manifest = Manifest::deserialize(&document["backup"]).map_err(invalid)?;
        if is_first_format {
            let text = "warning: a backup of format 1 has no share groups, cursors, users, ACLs or quotas";
            manifest.warnings.push(text.into());
        }
        for topic in &mut manifest.topics {
            // The first format has both names for the setting, and `REGISTER` only one.
            topic.register = topic.register.replace(" tier=", " durability=");
        }

        // A name becomes part of a path, and a partition number becomes an index.
        let is_valid = |topic: &Topic| {
            let others = topic.start_offsets.values().chain(topic.cursors.values()).flat_map(Positions::keys);
            let mut partitions = topic.groups.values().flat_map(Offsets::keys).chain(others);
            !matches!(&*topic.name, "" | "." | "..")
                && !topic.name.contains('/')
                && partitions.all(|partition| (0..topic.partitions.len() as i32).contains(partition))
        };
        if manifest.topics.iter().all(is_valid) {
            Ok(Some(manifest))
        } else {
            Err(corrupt(&path, "has an invalid topic"))
        }
    }

    /// Marks the backup as complete. The directory never has both manifests, whenever the process is killed.
    pub(super) fn complete(&self, dir: &Path) -> Result<(), Failure> {
        self.save(dir)?;
        fs::rename(dir.join(INCOMPLETE), dir.join(COMPLETE)).and_then(|()| sync_dir(dir)).map_err(at(dir))
    }

    /// Writes [`INCOMPLETE`] atomically and durably.
    pub(super) fn save(&self, dir: &Path) -> Result<(), Failure> {
        let write = || {
            let backup = serde_json::to_value(self)?;
            let document = json!({ "version": VERSION, "checksum": checksum(&backup), "backup": backup });
            let mut file = create(&dir.join(TEMPORARY), !self.access.is_empty())?;
            file.write_all(format!("{document:#}\n").as_bytes())?;
            file.sync_all()?;
            fs::rename(dir.join(TEMPORARY), dir.join(INCOMPLETE))?;
            sync_dir(dir)
        };
        write().map_err(at(&dir.join(INCOMPLETE)))
    }
}

/// Creates an empty file. With `is_secret`, fails unless only its owner can open it.
fn create(path: &Path, is_secret: bool) -> io::Result<File> {
    // A file that an interrupted run has left would keep its mode, and others may have it open.
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let file = File::options().write(true).create_new(true).mode(if is_secret { 0o600 } else { 0o666 }).open(path)?;
    if is_secret && file.metadata()?.mode() & 0o077 != 0 {
        return Err(io::Error::other(
            "this file system cannot keep the password hashes private; choose another directory, or name the topics",
        ));
    }
    Ok(file)
}

fn checksum(backup: &Value) -> u32 {
    let mut sorted = backup.clone();
    sorted.sort_all_objects();
    crc_fast::crc32_iscsi(sorted.to_string().as_bytes())
}
