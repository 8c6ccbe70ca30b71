//! Streams an output to its replicas. One node encodes the bytes for all of them, so their files are identical.

use std::sync::Arc;

use bytes::Bytes;
use tokio::task::JoinSet;
use walrus_common::collections::SortCold;
use walrus_common::counts::Holes;
use walrus_common::platform::clock::now_ms;
use walrus_common::records::{RecordFormat, kafka};
use walrus_common::types::{NodeId, Offset};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{CompactionStep, Replica};
use walrus_store::SegmentSpec;
use walrus_store::format::{BATCH_HEADER_BYTES, BatchHeader, Crc, DATA_START};

use crate::Log;
use crate::rpc::call;
use crate::rpc::messages::{ReplicaRequest, ReplicaResponse};

/// Consecutive Kafka batches are packed into one batch of the store, up to this size. It is kept small because a read
/// always loads and verifies whole batches of the store.
const BATCH_BYTES: usize = if cfg!(feature = "sim") { 256 } else { 64 << 10 };
/// The buffer is sent once it has this size.
const SEND_BYTES: usize = 16 * BATCH_BYTES;
/// Maximum number of `Sync` requests to one replica. The replica waits two seconds for its fsync before it responds
/// that the fsync is still in progress.
const SYNC_ATTEMPTS: usize = 60;

/// A file that is being written to replace sealed segments. See [`super::swap::Claim::open_output`].
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) struct Output {
    replicas: Replicas,
    base_offset: Offset,
    /// The batches of the store that have not been sent. The header of the open one is still blank.
    buffer: Vec<u8>,
    /// The position of the open batch in `buffer`, and its first offset.
    open: Option<(usize, Offset)>,
    end: Offset,
    kafka_bytes: u64,
    /// Size of the file without `buffer`.
    file_bytes: u64,
    /// The ranges of the output that have no record, as indexes relative to `base_offset`.
    holes: Holes,
}

impl Output {
    pub(super) fn new(replicas: Replicas, base_offset: Offset) -> Self {
        Output {
            replicas,
            base_offset,
            buffer: Vec::new(),
            open: None,
            end: base_offset,
            kafka_bytes: 0,
            file_bytes: DATA_START,
            holes: Holes::NONE,
        }
    }

    /// Returns the size of the Kafka batches so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.kafka_bytes
    }

    /// Appends whole Kafka batches, which must continue the output without skipping an offset. Fails if fewer replicas
    /// than a quorum have stored the earlier ones.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) async fn append(&mut self, batches: &[u8]) -> Result<(), BrokerError> {
        let expected_bytes = self.kafka_bytes + batches.len() as u64;
        for (header, batch) in kafka::batches(batches) {
            assert!(header.base_offset as u64 == self.end.0 && header.span() > 0, "an output has every offset once");
            let end = self.end + header.span();
            let is_full = |(start, first): (usize, Offset)| {
                self.buffer.len() - start + batch.len() > BATCH_BYTES || end - first > u64::from(u32::MAX)
            };
            if self.open.is_some_and(is_full) {
                self.close_batch();
                if self.buffer.len() >= SEND_BYTES {
                    self.send().await?;
                }
            }
            if self.open.is_none() {
                self.open = Some((self.buffer.len(), self.end));
                self.buffer.extend_from_slice(&[0; BATCH_HEADER_BYTES]);
            }
            self.buffer.extend_from_slice(batch);
            self.kafka_bytes += batch.len() as u64;
            self.holes.push(self.end - self.base_offset..end - self.base_offset, header.visible_count());
            self.end = end;
        }
        assert_eq!(self.kafka_bytes, expected_bytes, "an output consists of whole batches");
        Ok(())
    }

    /// Sends the rest, and waits for the fsyncs. Returns the step that swaps the file in, and its size.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(super) async fn complete(mut self) -> Result<(CompactionStep, u64), BrokerError> {
        self.close_batch();
        self.send().await?;
        self.replicas.sync(self.end - self.base_offset).await?;
        let Output { end, file_bytes: bytes, replicas, holes, .. } = self;
        Ok((CompactionStep::Swap { end, bytes, synced: replicas.nodes, holes }, bytes))
    }

    fn close_batch(&mut self) {
        let Some((start, first)) = self.open.take() else { return };
        let (blank, records) = self.buffer[start..].split_at_mut(BATCH_HEADER_BYTES);
        let header = BatchHeader {
            form: RecordFormat::Kafka,
            crc: 0,
            length: records.len() as u32,
            uid: self.replicas.spec.uid,
            epoch: self.replicas.spec.epoch,
            base_index: first - self.base_offset,
            count: (self.end - first) as u32,
            filler: 0,
            timestamp_ms: now_ms(),
        };
        let mut crc = Crc::new();
        crc.update(records);
        blank.copy_from_slice(&header.seal(crc));
    }

    async fn send(&mut self) -> Result<(), BrokerError> {
        let batches = Bytes::from(std::mem::take(&mut self.buffer));
        self.file_bytes += batches.len() as u64;
        self.replicas.write(batches, self.end - self.base_offset).await
    }
}

/// The replicas of a file that have confirmed every request so far.
pub(super) struct Replicas {
    log: Arc<Log>,
    spec: SegmentSpec,
    nodes: Vec<NodeId>,
    quorum: usize,
    /// The metadata index that a replica must have applied in order to know the file.
    index: u64,
}

impl Replicas {
    pub(super) fn new(log: &Arc<Log>, spec: SegmentSpec, replicas: &[Replica], quorum: usize) -> Self {
        let mut nodes: Vec<NodeId> = replicas.iter().map(|replica| replica.node_id).collect();
        // Leave out the unresponsive nodes if the others form a quorum. Otherwise every file would wait for their
        // timeouts.
        let responds = |node_id: &NodeId| !log.is_unresponsive(*node_id);
        if nodes.iter().copied().filter(responds).count() >= quorum {
            nodes.retain(responds);
        }
        Replicas { log: Arc::clone(log), spec, nodes, quorum, index: *log.context.metadata.applied().borrow() }
    }

    /// Waits until the replicas hold `count` records durably.
    pub(super) async fn sync(&mut self, count: u64) -> Result<(), BrokerError> {
        let request = ReplicaRequest::Sync { spec: self.spec.into(), count, index: self.index };
        self.ask(&request, &Bytes::new(), |response| *response == ReplicaResponse::Pong).await
    }

    /// Appends batches, after which the file has `count` records.
    async fn write(&mut self, batches: Bytes, count: u64) -> Result<(), BrokerError> {
        let request = ReplicaRequest::WriteOutput { spec: self.spec.into(), index: self.index };
        let is_stored = |response: &_| matches!(response, ReplicaResponse::Stored { stored, .. } if *stored == count);
        self.ask(&request, &batches, is_stored).await
    }

    /// Sends a request to all replicas, and leaves out those that do not confirm it. Fails unless a quorum remains.
    async fn ask(
        &mut self,
        request: &ReplicaRequest,
        batches: &Bytes,
        confirms: impl Fn(&ReplicaResponse) -> bool,
    ) -> Result<(), BrokerError> {
        let mut calls = JoinSet::new();
        for node_id in std::mem::take(&mut self.nodes) {
            let log = Arc::clone(&self.log);
            let request = request.clone();
            let batches = batches.clone();
            calls.spawn(async move { (node_id, ask_one(&log, node_id, &request, &batches).await) });
        }

        let mut cause = "the segment has too few replicas".to_owned();
        // A task is cancelled only when the runtime shuts down.
        while let Some(joined) = calls.join_next().await {
            match joined {
                Ok((node_id, response)) if confirms(&response) => self.nodes.push(node_id),
                Ok((node_id, ReplicaResponse::Failed { reason })) => cause = format!("node {node_id}: {reason}"),
                Ok((node_id, _)) => cause = format!("node {node_id} has fallen behind"),
                Err(_) => {}
            }
        }
        self.nodes.sort_cold();

        if self.nodes.len() < self.quorum {
            let text = format!("failed to store segment {} on {} replicas; {cause}", self.spec.uid, self.quorum);
            return Err(BrokerError::new(ErrorKind::NotEnoughReplicas, text));
        }
        Ok(())
    }
}

async fn ask_one(log: &Arc<Log>, node_id: NodeId, request: &ReplicaRequest, batches: &Bytes) -> ReplicaResponse {
    for _ in 0..SYNC_ATTEMPTS {
        match call(log, node_id, request.clone(), batches).await {
            Ok((ReplicaResponse::Syncing, _)) => {}
            Ok((response, _)) => return response,
            Err(error) => return ReplicaResponse::Failed { reason: error.to_string() },
        }
    }
    ReplicaResponse::Syncing
}
