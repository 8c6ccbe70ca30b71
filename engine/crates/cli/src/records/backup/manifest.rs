//! The description of a backup: its topics, their settings, and what each partition's file must hold.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use walrus_common::platform::atomic_file::sync_dir;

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
const VERSION: u64 = 1;

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Manifest {
    pub(super) cluster_id: String,
    pub(super) started_ms: i64,
    /// The topics that the command named, in order. Empty stands for all.
    pub(super) selection: Vec<String>,
    pub(super) topics: Vec<Topic>,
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
        if document["version"] != VERSION || document["checksum"] != checksum(&document["backup"]) {
            return Err(corrupt(&path, "has a checksum mismatch"));
        }

        let mut manifest = Manifest::deserialize(&document["backup"]).map_err(invalid)?;
        for topic in &mut manifest.topics {
            // This version of the format has both names for the setting, and `REGISTER` only one.
            topic.register = topic.register.replace(" tier=", " durability=");
        }

        // A name becomes part of a path, and a partition number becomes an index.
        let is_valid = |topic: &Topic| {
            let mut partitions = topic.groups.values().flat_map(Offsets::keys);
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
            let mut file = File::create(dir.join(TEMPORARY))?;
            file.write_all(format!("{document:#}\n").as_bytes())?;
            file.sync_all()?;
            fs::rename(dir.join(TEMPORARY), dir.join(INCOMPLETE))?;
            sync_dir(dir)
        };
        write().map_err(at(&dir.join(INCOMPLETE)))
    }
}

fn checksum(backup: &Value) -> u32 {
    let mut sorted = backup.clone();
    sorted.sort_all_objects();
    crc_fast::crc32_iscsi(sorted.to_string().as_bytes())
}
