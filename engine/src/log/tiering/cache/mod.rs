//! This node's access to the bucket of tiered storage: the caches that readers share, and the bucket's status.
//!
//! [`crate::log::tiering::offload`] writes to the bucket, and `log/read/bucket.rs` reads records from it.

pub(in crate::log) mod chunks;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use walrus_bucket::{BucketError, Folder, Manifest, ObjectName, SegmentObject};
use walrus_common::types::{PartitionId, SegmentUid};
use walrus_metadata::state::{Offloaded, SegmentInfo};
use walrus_store::sealed::Trailer;

use self::chunks::Chunks;
use crate::error::{BrokerError, ErrorKind};
use crate::memory::lru::Lru;

/// Memory for manifests, which is enough for 90,000 segments.
const MANIFEST_BYTES_MAX: usize = 8 << 20;
/// Memory for the indexes and summaries of segments, which take about 330 kB per gigabyte.
const TRAILER_BYTES_MAX: usize = 8 << 20;
/// The memory of a cached manifest or trailer besides its lists.
const OVERHEAD_BYTES: usize = 1024;
/// Maximum size of a part of an upload, unless the segment would have too many of them. S3 allows no smaller parts.
pub(in crate::log) const PART_BYTES: usize = if cfg!(feature = "sim") { 2048 } else { 5 << 20 };
/// Maximum number of parts that are being filled, uploaded or read back.
pub(in crate::log) const PARTS_MAX: usize = 5;

const _: () = assert!(
    MANIFEST_BYTES_MAX + TRAILER_BYTES_MAX + PARTS_MAX * PART_BYTES + chunks::BYTES_MAX <= 96_000_000,
    "docs/tiered-storage.md promises 128 MB, which includes the buffers of the requests in flight"
);

/// The cluster's folder in the bucket, as this node uses it.
pub struct RemoteStorage {
    folder: Folder,
    /// The manifest of each partition that was last read or written.
    manifests: Mutex<Lru<PartitionId, Arc<Manifest>>>,
    trailers: Mutex<Lru<(PartitionId, ObjectName), Arc<Trailer>>>,
    chunks: Chunks,
    /// Repair adds a segment again after each of its attempts, so the offloader may drop one after a failure.
    lost: Mutex<BTreeMap<SegmentUid, LostSegment>>,
    status: Mutex<Status>,
}

/// An offloaded segment of which no replica is complete.
pub(in crate::log) struct LostSegment {
    pub info: SegmentInfo,
    /// Number of records in the longest replica.
    pub left: u64,
}

/// What a node has done with the bucket since it started, and whether it can go on.
#[derive(Debug, Clone, Default)]
pub struct Status {
    /// Why this node neither uploads, evicts nor deletes, with the remedy. `None` if the last check has passed.
    pub problem: Option<String>,
    /// The problem is that a copy of this cluster uses the same folder.
    pub has_conflict: bool,
    /// Size of the segments that were uploaded.
    pub uploaded_bytes: u64,
    /// Size of the batches that were read for consumers.
    pub downloaded_bytes: u64,
    /// Number of objects that were deleted.
    pub deleted_objects: u64,
    /// Number of passes and sweeps that ended with an error.
    pub offload_failures: u64,
    /// Number of reads of evicted records that failed.
    pub read_failures: u64,
}

impl RemoteStorage {
    pub(in crate::log) fn new(folder: Folder) -> Self {
        RemoteStorage {
            folder,
            manifests: Mutex::new(Lru::new(MANIFEST_BYTES_MAX)),
            trailers: Mutex::new(Lru::new(TRAILER_BYTES_MAX)),
            chunks: Chunks::default(),
            lost: Mutex::default(),
            status: Mutex::default(),
        }
    }

    pub fn folder(&self) -> &Folder {
        &self.folder
    }

    pub(in crate::log) fn chunks(&self) -> &Chunks {
        &self.chunks
    }

    /// Asks this node's offloader to evict a segment, or to record its loss if the bucket lacks it too.
    pub(in crate::log) fn report_lost(&self, uid: SegmentUid, segment: LostSegment) {
        self.lost.lock().insert(uid, segment);
    }

    /// Returns the segments that were reported since the last call.
    pub(in crate::log) fn take_lost(&self) -> BTreeMap<SegmentUid, LostSegment> {
        std::mem::take(&mut self.lost.lock())
    }

    pub fn status(&self) -> Status {
        self.status.lock().clone()
    }

    pub(in crate::log) fn update_status<R>(&self, update: impl FnOnce(&mut Status) -> R) -> R {
        update(&mut self.status.lock())
    }

    /// Returns the manifest that the metadata describes as `offloaded`, from the cache if possible.
    pub async fn manifest(&self, id: PartitionId, offloaded: &Offloaded) -> Result<Arc<Manifest>, BucketError> {
        let cached = self.manifests.lock().get(id);
        match cached.filter(|manifest| manifest.attempt == offloaded.attempt) {
            Some(manifest) => Ok(manifest),
            None => Ok(self.keep_manifest(self.read_manifest(id, offloaded).await?)),
        }
    }

    /// Like [`RemoteStorage::manifest`], but always asks the bucket, which shows that the object is intact.
    pub(in crate::log) async fn read_manifest(
        &self,
        id: PartitionId,
        offloaded: &Offloaded,
    ) -> Result<Manifest, BucketError> {
        let (manifest, checksum) = self.folder.manifest(id, offloaded.attempt).await?;
        if checksum != offloaded.checksum {
            return Err(self.folder.corrupt(id, ObjectName::Manifest(offloaded.attempt), &"it has been replaced"));
        }
        Ok(manifest)
    }

    /// Caches a manifest in place of its partition's previous one.
    pub(in crate::log) fn keep_manifest(&self, manifest: Manifest) -> Arc<Manifest> {
        let bytes = OVERHEAD_BYTES + manifest.segments.capacity() * size_of::<SegmentObject>();
        let manifest = Arc::new(manifest);
        self.manifests.lock().insert(manifest.partition_id, Arc::clone(&manifest), bytes);
        manifest
    }

    /// Returns the index and the summary of a segment, from the cache if possible.
    pub(in crate::log) async fn trailer(
        &self,
        id: PartitionId,
        segment: &SegmentObject,
    ) -> Result<Arc<Trailer>, BucketError> {
        let key = (id, segment.name());
        if let Some(trailer) = self.trailers.lock().get(key) {
            return Ok(trailer);
        }
        let trailer = Arc::new(self.folder.trailer(id, segment).await?);
        let bytes = OVERHEAD_BYTES + (segment.size - segment.data_end) as usize;
        self.trailers.lock().insert(key, Arc::clone(&trailer), bytes);
        Ok(trailer)
    }
}

impl From<BucketError> for BrokerError {
    /// No kind makes a consumer move on. `NotReady` would make a Kafka client look for another leader.
    fn from(error: BucketError) -> Self {
        let kind = match error {
            BucketError::Corrupt { .. } | BucketError::NotFound(_) => ErrorKind::Corrupt,
            BucketError::Invalid(_) | BucketError::Unavailable(_) => ErrorKind::Timeout,
        };
        BrokerError::new(kind, format!("remote storage: {error}"))
    }
}
