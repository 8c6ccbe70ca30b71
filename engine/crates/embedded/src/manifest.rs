//! The file `log.json`, which lists the topics and bounds their offsets.
//!
//! It does not list segments: each segment file holds its own base offset, so a rollover needs no fsync. A deletion is
//! written here before any file is removed, and the next open removes the files that a crash left behind.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use walrus_common::platform::atomic_file;
use walrus_common::types::PartitionId;

use crate::options::SEGMENT_OFFSETS_MAX;
use crate::{Durability, Error};

const VERSION: u32 = 1;
/// Number of offsets that are reserved at a time, and so the largest gap that one power failure leaves at the end.
pub(crate) const RESERVED_OFFSETS: u64 = 1 << 32;
const _: () = assert!(RESERVED_OFFSETS > 2 * SEGMENT_OFFSETS_MAX);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Manifest {
    version: u32,
    /// The store's directory stamp, which exposes a manifest from a backup or from another log.
    pub(crate) stamp: u64,
    /// The number of the store's power failures that the topics' offsets already account for.
    pub(crate) power_failures: u64,
    /// The durability with which the log was last opened.
    pub(crate) durability: Durability,
    /// Ids are never reused, so the files of a deleted topic cannot pass for those of a new one.
    last_topic_id: u64,
    pub(crate) topics: BTreeMap<String, Entry>,
}

/// The persistent state of a topic.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Entry {
    pub(crate) id: PartitionId,
    /// Retention has deleted the segments below this number, and the offsets below `start_offset`.
    pub(crate) start_segment: u64,
    pub(crate) start_offset: u64,
    /// The number of the first segment since the log was last opened.
    pub(crate) open_segment: u64,
    /// The end offset when the log was last opened or closed.
    pub(crate) end_offset: u64,
    /// No offset at or above this one has been assigned.
    pub(crate) offset_limit: u64,
}

impl Manifest {
    /// Returns the manifest at `path`, or `None` if there is no such file.
    pub(crate) fn read(path: &Path) -> Result<Option<Manifest>, Error> {
        /// The one field that every version has.
        #[derive(Deserialize)]
        struct Version {
            version: u32,
        }
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| Error::io("read", path, &error))?,
        };
        let failed = |error: serde_json::Error| Error::io("parse", path, &error.into());
        let Version { version } = serde_json::from_slice(&bytes).map_err(failed)?;
        if version != VERSION {
            return Err(Error::Invalid(format!(
                "{} has format {version}, but this library reads format {VERSION}; use the release that wrote it",
                path.display()
            )));
        }
        serde_json::from_slice(&bytes).map(Some).map_err(failed)
    }

    pub(crate) fn add_topic(&mut self, name: &str) -> Entry {
        self.last_topic_id += 1;
        let entry = Entry {
            id: PartitionId(self.last_topic_id),
            start_segment: 1,
            start_offset: 0,
            open_segment: 1,
            end_offset: 0,
            offset_limit: RESERVED_OFFSETS,
        };
        assert!(self.topics.insert(name.to_owned(), entry).is_none(), "topic {name} must not exist yet");
        entry
    }

    pub(crate) fn entry(&mut self, name: &str) -> &mut Entry {
        self.topics.get_mut(name).expect("every topic of the log is in its manifest")
    }
}

/// The manifest of an open log.
#[derive(Debug)]
pub(crate) struct ManifestFile {
    path: PathBuf,
    current: Mutex<Manifest>,
}

impl ManifestFile {
    /// Durably replaces the file at `path` with `manifest`.
    pub(crate) fn create(path: PathBuf, manifest: Manifest) -> Result<Self, Error> {
        let file = ManifestFile { path, current: Mutex::new(manifest) };
        file.update(|manifest| manifest.version = VERSION)?;
        Ok(file)
    }

    /// Applies `change` atomically and durably. After an error, the manifest in memory is unchanged.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Manifest) -> T) -> Result<T, Error> {
        let mut current = self.current.lock();
        let mut next = current.clone();
        let result = change(&mut next);
        let text = serde_json::to_vec(&next).map_err(io::Error::from);
        let written = text.and_then(|text| atomic_file::replace_text(&self.path, text));
        written.map_err(|error| Error::io("write", &self.path, &error))?;
        *current = next;
        Ok(result)
    }
}
