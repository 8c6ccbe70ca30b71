//! Opens a log's directory and rebuilds its topics from the manifest and the segment files.
//!
//! ```text
//! dir/log.json    the manifest
//! dir/store/      the store. A broker that is started on `dir` by mistake does not see these segments.
//! ```
//! Nothing is appended until the new manifest is durable, so a crash during recovery only repeats it.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use parking_lot::Mutex;
use walrus_common::platform::atomic_file::sync_dir;
use walrus_common::platform::disk::RealDisk;
use walrus_common::types::{PartitionId, SegmentUid};
use walrus_store::{Store, StoreError};

use crate::chain::{self, Sealed, SegmentEntry};
use crate::manifest::{Entry, Manifest, ManifestFile, RESERVED_OFFSETS};
use crate::{Durability, Error, Options, Shared, Topic};

pub(crate) fn open(dir: &Path, options: Options) -> Result<Shared, Error> {
    let path = dir.join("log.json");
    let store = open_store(dir, &path, &options)?;
    let files = store.list().map_err(Error::from_store)?;
    let found = Manifest::read(&path)?;
    if !store.stamp().accepts(found.as_ref().map(|manifest| manifest.stamp)) || found.is_none() && !files.is_empty() {
        return Err(Error::Mismatch { path });
    }

    let mut manifest = found.unwrap_or_default();
    let lost_page_cache = manifest.power_failures != store.power_failures();
    let may_have_lost = store.journal_is_torn() || lost_page_cache && manifest.durability == Durability::PageCache;

    let mut files_by_topic: BTreeMap<PartitionId, Vec<SegmentUid>> = BTreeMap::new();
    files.into_iter().for_each(|uid| files_by_topic.entry(uid.partition_id).or_default().push(uid));
    // Whether a hole in a file is a torn write or corruption depends on the durability with which it was written.
    let written_with = Options { durability: manifest.durability, ..options };
    let mut topics = Vec::new();
    for (name, entry) in &mut manifest.topics {
        let files = files_by_topic.remove(&entry.id).unwrap_or_default();
        let sealed = recover_topic(&store, &written_with, entry, &files, may_have_lost)?;
        topics.push((name.clone(), *entry, sealed));
    }

    manifest.stamp = store.stamp().now;
    manifest.power_failures = store.power_failures();
    manifest.durability = options.durability;
    // Recovery has fsynced the files, but a killed process may have left their names in the page cache.
    store.sync(&[]).map_err(Error::from_store)?;
    let manifest = Arc::new(ManifestFile::create(path, manifest)?);
    store.begun(None);
    if options.durability == Durability::Synced {
        store.upgrade_format().map_err(Error::from_store)?;
    }

    // The remaining files belong to deleted topics.
    files_by_topic.into_values().flatten().try_for_each(|uid| store.remove(uid)).map_err(Error::from_store)?;

    let shared = Shared { store, options, manifest, changing: Mutex::default(), topics: Mutex::default() };
    for (name, entry, sealed) in topics {
        let topic = Topic::new(&shared, &name, entry, sealed);
        shared.topics.lock().insert(name, topic);
    }
    Ok(shared)
}

/// Locks the directory and starts the store, unless the directory is not a log's.
fn open_store(dir: &Path, manifest: &Path, options: &Options) -> Result<Store, Error> {
    let store_dir = dir.join("store");
    if !manifest.exists() {
        if dir.join("store.json").exists() {
            return Err(Error::BrokerDirectory { dir: dir.to_owned() });
        }
        create_dir_durably(&store_dir).map_err(|error| Error::io("create", &store_dir, &error))?;
    } else if !store_dir.join("store.json").exists() {
        return Err(Error::Mismatch { path: store_dir.join("store.json") });
    }
    Store::begin(options.store_config(&store_dir), Arc::new(RealDisk)).map_err(|error| match error {
        StoreError::InUse { pid, .. } => Error::InUse { dir: dir.to_owned(), pid },
        other => Error::from_store(other),
    })
}

fn create_dir_durably(dir: &Path) -> io::Result<()> {
    let dir = std::path::absolute(dir)?;
    let missing = dir.ancestors().take_while(|dir| !dir.exists()).count();
    fs::create_dir_all(&dir)?;
    dir.ancestors().skip(1).take(missing.max(1)).try_for_each(sync_dir)
}

/// Recovers a topic's `files`, which are sorted, and moves `entry` to where the topic continues.
fn recover_topic(
    store: &Store,
    options: &Options,
    entry: &mut Entry,
    files: &[SegmentUid],
    mut may_have_lost: bool,
) -> Result<Vec<Sealed>, Error> {
    let mut sealed = Vec::new();
    let mut end = entry.start_offset;
    for &uid in files {
        let is_retained = uid.number >= entry.start_segment;
        let found = if is_retained { recover_segment(store, options, uid, end) } else { Ok(None) };
        let Some((segment, is_end_uncertain)) = found.map_err(Error::from_store)? else {
            store.remove(uid).map_err(Error::from_store)?;
            continue;
        };

        if segment.entry.base_offset < end {
            return Err(Error::Storage(format!("segment {uid} overlaps the segment before it").into()));
        }
        may_have_lost |= is_end_uncertain && uid.number >= entry.open_segment;
        end = segment.entry.end_offset();
        sealed.push(segment);
    }

    entry.end_offset = end.max(if may_have_lost { entry.offset_limit } else { entry.end_offset });
    entry.offset_limit = entry.end_offset + RESERVED_OFFSETS;
    entry.open_segment = files.last().map_or(0, |uid| uid.number).max(entry.open_segment).max(entry.start_segment) + 1;
    Ok(sealed)
}

/// Recovers and seals a segment that probably starts at `expected_offset`. Returns `None` if it is empty, and otherwise
/// also whether it may have lost its last records.
fn recover_segment(
    store: &Store,
    options: &Options,
    uid: SegmentUid,
    expected_offset: u64,
) -> Result<Option<(Sealed, bool)>, StoreError> {
    let spec = |base_offset| chain::spec(uid, base_offset, options);
    let (mut segment, recovered) = store.recover(spec(expected_offset))?;
    if recovered.count == 0 {
        return Ok(None);
    }

    let base_offset = chain::base_offset_of(recovered.epoch).unwrap_or(expected_offset);
    let bytes = segment.size_bytes();
    let summary = segment.summary()?;
    let newest_ms = summary.time_blocks().map(|(_, max_ms)| max_ms).max().filter(|_| summary.end() == recovered.count);

    if segment.sealed_count().is_some() {
        // This handle loads the index only if the segment is read.
        segment = store.sealed(spec(base_offset), recovered.count);
    } else if recovered.corrupt_ranges.is_empty() {
        if base_offset != expected_offset {
            // The footer gets the epoch of the handle.
            segment = store.recover(spec(base_offset))?.0;
        }
        segment.end_at(recovered.count);
    }

    let entry = SegmentEntry { segment, base_offset };
    let written_ms = chain::written_ms(newest_ms.unwrap_or(i64::MAX));
    // Without one valid batch, the base offset is a guess that may be too low.
    let is_end_uncertain = recovered.possible_loss || chain::base_offset_of(recovered.epoch).is_none();
    Ok(Some((Sealed { entry, bytes, written_ms }, is_end_uncertain)))
}
