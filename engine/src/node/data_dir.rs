//! Opens the store of a data directory, unless an earlier release must upgrade it first, or its metadata is outdated.

use std::sync::Arc;

use walrus_common::level::Levels;
use walrus_common::platform::disk::Disk;
use walrus_raft::{MetadataError, StoppedMetadata};
use walrus_store::format::STORE_VERSION_LEVEL_3;
use walrus_store::{Store, StoreConfig, stored_version};

use super::NodeError;

/// Recovers the store, and enables the formats of feature level 3. Blocks.
///
/// # Errors
///
/// [`MetadataError::Level`] if the directory is older than level 3, and its cluster is below the `supported` levels. No
/// file has changed then.
/// [`NodeError::OutdatedMetadata`] if the node is alone, and its Raft log has lost entries.
pub(super) fn open_store(
    config: StoreConfig,
    supported: Levels,
    has_peers: bool,
    disk: Arc<dyn Disk>,
) -> Result<Store, NodeError> {
    let dir = config.data_dir.join("metadata");
    // Starting the store replays the journals and raises the version in `store.json`, after which a release before
    // 0.3.0 could not open the directory. So the level of such a directory is checked first. A directory at level 3
    // already has the current version, and its node is refused when it registers. Damaged metadata is reported when it
    // is opened.
    if stored_version(&config.data_dir).is_some_and(|version| version < STORE_VERSION_LEVEL_3)
        && let Ok(Some(metadata)) = StoppedMetadata::read(&dir)
    {
        metadata.check_level(supported).map_err(MetadataError::from)?;
    }
    let store = Store::begin(config, disk)?;
    // A member of a cluster gets the missing entries from the others.
    if !has_peers
        && let Ok(Some(metadata)) = StoppedMetadata::read(&dir)
        && let Some(uid) = metadata.first_unknown(store.list()?)
    {
        return Err(NodeError::OutdatedMetadata(uid, dir.join("log")));
    }
    // A release before 0.3.0 would not replay the writeback journal, and would misread reused files.
    store.raise_version(STORE_VERSION_LEVEL_3)?;
    Ok(store)
}
