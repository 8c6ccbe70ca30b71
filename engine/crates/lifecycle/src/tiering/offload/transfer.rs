//! Uploads segments and reads them back, within the node's limits on memory and bandwidth.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use walrus_bucket::{BucketError, SegmentObject, Upload, pool};
use walrus_common::collections::SortCold;
use walrus_common::platform::exec;
use walrus_common::token_bucket::TokenBucket;
use walrus_common::types::PartitionId;
use walrus_context::error::BrokerError;
use walrus_metadata::state::Replica;
use walrus_partitions::Log;
use walrus_partitions::bucket_cache::chunks::CHUNK_BYTES;
use walrus_partitions::bucket_cache::{PART_BYTES, PARTS_MAX, RemoteStorage};
use walrus_partitions::read::peer::{Needs, summary_anywhere};
use walrus_partitions::rpc::call;
use walrus_partitions::rpc::messages::{ReplicaRequest, ReplicaResponse};
use walrus_store::SegmentSpec;
use walrus_store::sealed::{Encoder, Extent};

/// Number of bytes per read from a replica.
const READ_BYTES: usize = if cfg!(feature = "sim") { 512 } else { 1 << 20 };
/// Maximum number of parts for a segment's batches. S3 allows 10,000 in all.
const PARTS_PER_OBJECT_MAX: u64 = 9000;

/// The limits that a node's passes share.
pub(super) struct TransferLimits {
    /// One permit per part in memory.
    parts: Arc<Semaphore>,
    uploads: TokenBucket,
    read_backs: TokenBucket,
}

impl TransferLimits {
    pub(super) fn new(log: &Log) -> Self {
        let throttle = || TokenBucket::background(log.context().config.offload_bytes_per_second);
        TransferLimits { parts: Arc::new(Semaphore::new(PARTS_MAX)), uploads: throttle(), read_backs: throttle() }
    }
}

/// What a pass needs to move segments.
pub(super) struct Transfers<'a> {
    pub(super) log: &'a Arc<Log>,
    pub(super) storage: &'a RemoteStorage,
    pub(super) limits: &'a TransferLimits,
}

impl Transfers<'_> {
    /// Uploads a sealed segment of `count` records and about `bytes`. Verifies every batch on the way. Returns the
    /// position at which the batches end, and the size of the object.
    pub(super) async fn upload(
        &self,
        key: &str,
        spec: SegmentSpec,
        replicas: &[Replica],
        count: u64,
        bytes: u64,
        label: &[u8],
    ) -> Result<(u64, u64), BrokerError> {
        let part_bytes = PART_BYTES.max((bytes / PARTS_PER_OBJECT_MAX) as usize);
        let mut parts = Parts { transfers: self, key, part_bytes, next: None, upload: None, in_flight: JoinSet::new() };
        let mut encoder = Encoder::new(spec, count);
        parts.push(encoder.header(label).into()).await?;
        while let Some(from) = encoder.missing() {
            let batches = self.next_batches(&mut encoder, spec, replicas, from).await?;
            self.limits.uploads.pace(batches.len()).await;
            parts.push(batches).await?;
        }
        let before_loss = match self.log.partitions().by_id(spec.uid.partition_id) {
            Some(partition) if !encoder.has_whole_summary() => {
                Some(summary_anywhere(self.log, &partition, spec.uid, count, Needs::Transactions).await)
            }
            _ => None,
        };
        let (data_end, trailer) = encoder.finish(before_loss);
        let size = data_end + trailer.len() as u64;
        parts.push(trailer.into()).await?;
        parts.finish().await?;
        self.storage.update_status(|status| status.uploaded_bytes += size);
        Ok((data_end, size))
    }

    /// Adds the batches from the record `from` on to `encoder`, from the first replica that has them intact.
    async fn next_batches(
        &self,
        encoder: &mut Encoder,
        spec: SegmentSpec,
        replicas: &[Replica],
        from: u64,
    ) -> Result<Bytes, BrokerError> {
        let log = self.log;
        let mut sources: Vec<_> = replicas.iter().map(|replica| replica.node_id).collect();
        sources.sort_cold_by_key(|node_id| (*node_id != log.context().config.node_id, log.is_unresponsive(*node_id)));
        for node_id in sources {
            let read = ReplicaRequest::Read { spec: spec.into(), from, max_bytes: READ_BYTES };
            if let Ok((ReplicaResponse::Batches { .. }, batches)) = call(log, node_id, read, &Bytes::new()).await
                && let Ok(added) = exec::block_in_place(|| encoder.add(&batches))
                && !added.is_empty()
            {
                return Ok(added);
            }
        }
        Err(BrokerError::not_ready("no replica has returned the records of a sealed segment"))
    }

    /// Reads a whole object back, and verifies that it has all records of its segment.
    pub(super) async fn verify(&self, id: PartitionId, object: &SegmentObject) -> Result<(), BucketError> {
        let trailer = self.storage.folder().trailer(id, object).await?;
        let extents: Vec<Extent> = trailer.extents(0, CHUNK_BYTES).collect();
        let checks: Vec<_> = extents.iter().map(|extent| self.verify_extent(id, object, extent)).collect();
        stream::iter(checks).buffer_unordered(PARTS_MAX / 2).try_collect().await
    }

    async fn verify_extent(&self, id: PartitionId, object: &SegmentObject, extent: &Extent) -> Result<(), BucketError> {
        let folder = self.storage.folder();
        self.limits.read_backs.pace((extent.bytes.end - extent.bytes.start) as usize).await;
        let _memory = self.limits.parts.acquire().await;
        let bytes = folder.extent(id, object, extent).await?;
        exec::block_in_place(|| extent.verify(&bytes)).map_err(|defect| folder.corrupt(id, object.name(), &defect))
    }
}

/// Cuts the bytes of an object into parts of equal size, and uploads those concurrently.
struct Parts<'a> {
    transfers: &'a Transfers<'a>,
    key: &'a str,
    part_bytes: usize,
    /// The part that is being filled.
    next: Option<Part>,
    /// `None` while the object fits in one part, which needs only one request.
    upload: Option<Box<dyn Upload>>,
    in_flight: JoinSet<Result<(), BucketError>>,
}

struct Part {
    /// A pooled copy of the bytes that were read. The reads are allocated on many threads, so keeping their own buffers
    /// until the upload would leave a part's worth of memory in the allocator's arena of each thread.
    buffer: pool::Buffer,
    bytes: usize,
    memory: OwnedSemaphorePermit,
}

impl Part {
    fn finish(self) -> (Bytes, OwnedSemaphorePermit) {
        (self.buffer.freeze().slice(..self.bytes), self.memory)
    }
}

impl Parts<'_> {
    async fn push(&mut self, mut bytes: Bytes) -> Result<(), BucketError> {
        while !bytes.is_empty() {
            if let Some(full) = self.next.take_if(|part| part.bytes == self.part_bytes) {
                self.send(full).await?;
            }
            let part = if let Some(part) = &mut self.next {
                part
            } else {
                let memory = Arc::clone(&self.transfers.limits.parts).acquire_owned().await.expect("is never closed");
                self.next.insert(Part { buffer: pool::take(self.part_bytes), bytes: 0, memory })
            };
            let piece = bytes.split_to(bytes.len().min(self.part_bytes - part.bytes));
            part.buffer.as_mut()[part.bytes..][..piece.len()].copy_from_slice(&piece);
            part.bytes += piece.len();
        }
        Ok(())
    }

    async fn send(&mut self, part: Part) -> Result<(), BucketError> {
        let (bytes, memory) = part.finish();
        while let Some(sent) = self.in_flight.try_join_next() {
            sent.unwrap_or_else(|_| Err(cancelled()))?;
        }
        let upload = match &mut self.upload {
            Some(upload) => upload,
            None => self.upload.insert(self.transfers.storage.folder().objects().begin_upload(self.key).await?),
        };
        let response = upload.put_part(bytes);
        // Wait for the response in a separate task, which releases the part's memory when it arrives. This task may be
        // blocked waiting for memory for the next part, and could then never release any itself.
        self.in_flight.spawn(async move {
            let _memory = memory;
            response.await
        });
        Ok(())
    }

    async fn finish(mut self) -> Result<(), BucketError> {
        let last = self.next.take().expect("an object has a header");
        if self.upload.is_none() {
            let (bytes, _memory) = last.finish();
            return self.transfers.storage.folder().objects().put(self.key, bytes).await;
        }
        self.send(last).await?;
        while let Some(sent) = self.in_flight.join_next().await {
            sent.unwrap_or_else(|_| Err(cancelled()))?;
        }
        self.upload.take().expect("a part has been sent").complete().await
    }
}

fn cancelled() -> BucketError {
    BucketError::Unavailable("the upload was cancelled".to_owned())
}
