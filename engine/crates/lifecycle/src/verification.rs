//! Reads whole replicas of sealed segments with their checksums, and waits while their nodes repair what is damaged.
//!
//! **Invariant:** a replica on a disk of the cluster leaves its replica set only after every replica that stays has been
//! verified here. The one that leaves is listed until then, so it is a source for their repair.
//!
//! Each node reads its own device, and only the position travels. Below [`Level::VERIFIED_COPIES`], another node is asked
//! to send the batches instead, which it verifies as its page cache has them.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_common::level::Level;
use walrus_common::token_bucket::TokenBucket;
use walrus_common::types::NodeId;
use walrus_metadata::state::segment_spec::segment_spec;
use walrus_metadata::state::{Phase, Replica, SegmentInfo};
use walrus_partitions::claim::Pin;
use walrus_partitions::partition::Partition;
use walrus_partitions::rpc::call;
use walrus_partitions::rpc::messages::{ReplicaRequest, ReplicaResponse};
use walrus_partitions::{Log, throttle};
use walrus_store::{Boundary, SegmentSpec};

/// Size of one step. It sustains the default rate over a link with a round trip of 60 ms.
const STEP_BYTES: usize = if cfg!(feature = "sim") { 8 << 10 } else { 4 << 20 };
/// The lowest rate before a deletion. A copy's rate may be low to spare the network, which this does not need.
const BYTES_PER_SECOND_MIN: u64 = 50_000_000;
/// How long a step waits for the repair of a damaged batch.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(4);
const REPAIR_CHECK: Duration = Duration::from_millis(250);

/// The progress through one node's replica.
pub(crate) struct Verification<'a> {
    log: &'a Arc<Log>,
    node_id: NodeId,
    spec: SegmentSpec,
    count: u64,
    /// The replica set lists the node. Otherwise the caller has fetched the replica, and its lock keeps a repair out.
    is_listed: bool,
    next: Boundary,
    /// Number of steps that have come to a damaged batch.
    pub(crate) damaged: u64,
}

impl<'a> Verification<'a> {
    pub(crate) fn new(log: &'a Arc<Log>, partition: &Partition, info: &SegmentInfo, node_id: NodeId) -> Self {
        let Phase::Sealed { count, .. } = info.phase else { unreachable!("only sealed segments are verified") };
        let spec = segment_spec(partition.id, &partition.config(), info);
        let is_listed = info.nodes().any(|listed| listed == node_id);
        Verification { log, node_id, spec, count, is_listed, next: Boundary::FIRST, damaged: 0 }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.next.index >= self.count
    }

    /// Verifies about `max_bytes`, and returns how many. Fails if the next batch stays damaged, or cannot be read.
    pub(crate) async fn step(&mut self, max_bytes: usize) -> io::Result<usize> {
        let mut end = self.ask(max_bytes).await?;
        if end == self.next {
            self.damaged += 1;
            let partition = self.log.partitions().name_of(self.spec.uid);
            tracing::warn!(
                %partition, segment = %self.spec.uid, node_id = %self.node_id, position = end.position,
                "found a damaged batch"
            );
        }

        let deadline = Instant::now() + REPAIR_TIMEOUT;
        while end == self.next {
            if !self.is_listed || Instant::now() >= deadline {
                let text = format!("the batch at byte {} is damaged, and has not been repaired", end.position);
                return Err(io::Error::other(text));
            }
            tokio::time::sleep(REPAIR_CHECK).await;
            end = self.ask(max_bytes).await?;
        }

        let bytes = end.position.saturating_sub(self.next.position);
        self.next = end;
        Ok(bytes as usize)
    }

    /// Returns the end of the intact batches from the next one on.
    async fn ask(&self, max_bytes: usize) -> io::Result<Boundary> {
        let Verification { log, node_id, spec, count, next: from, .. } = *self;
        let metadata = &log.context().metadata;
        let request = if node_id == log.context().config.node_id || metadata.level() >= Level::VERIFIED_COPIES {
            ReplicaRequest::Verify { uid: spec.uid, count, from, max_bytes, index: *metadata.applied().borrow() }
        } else {
            ReplicaRequest::ThrottledRead { spec: spec.into(), from: from.index, max_bytes: max_bytes / 4 }
        };
        loop {
            match call(log, node_id, request.clone(), &Bytes::new()).await? {
                (ReplicaResponse::Verified(end), _) => return Ok(end),
                (ReplicaResponse::Batches { end_index, .. }, batches) if end_index > from.index => {
                    return Ok(Boundary { index: end_index, position: from.position + batches.len() as u64 });
                }
                (ReplicaResponse::Throttled, _) => tokio::time::sleep(throttle::RETRY).await,
                (ReplicaResponse::Failed { reason }, _) => return Err(io::Error::other(reason)),
                _ => return Err(io::Error::other("the replica is incomplete")),
            }
        }
    }
}

/// Verifies the replicas that stay, at a limited rate for each node's disk.
pub(crate) struct Verifier {
    bytes_per_second: u64,
    throttles: Mutex<HashMap<NodeId, Arc<TokenBucket>>>,
}

impl Verifier {
    /// Creates a verifier that keeps up with copies of this rate.
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        Verifier { bytes_per_second: bytes_per_second.max(BYTES_PER_SECOND_MIN), throttles: Mutex::default() }
    }

    /// Succeeds once each of the `replicas` has been read to its end.
    pub(crate) async fn verify(
        &self,
        log: &Arc<Log>,
        partition: &Arc<Partition>,
        info: &SegmentInfo,
        replicas: &[Replica],
    ) -> io::Result<()> {
        let pin = OnceLock::new();
        let verify_one = async |node_id: NodeId| {
            // Each of a dead node's segments would otherwise wait for a timeout, and delay all other segments.
            if log.is_unresponsive(node_id) {
                return Err(io::Error::other("the node does not respond"));
            }
            let throttle = self.throttle(node_id);
            let mut verification = Verification::new(log, partition, info, node_id);
            while !verification.is_done() {
                let bytes = verification.step(STEP_BYTES).await?;
                // Frequent passes of compaction could replace a large output every time before its end is reached.
                if info.rewrite != 0 && !verification.is_done() {
                    pin.get_or_init(|| Pin::new(log, partition, info.number));
                }
                throttle.pace(bytes).await;
            }
            Ok(())
        };

        let uid = info.uid(partition.id);
        let node_ids: Vec<NodeId> = replicas.iter().map(|replica| replica.node_id).collect();
        let verify_one = &verify_one;
        let checks = node_ids.into_iter().map(|node_id| async move {
            verify_one(node_id).await.map_err(|error: io::Error| {
                io::Error::other(format!("node {node_id} has not shown an intact replica of segment {uid}: {error}"))
            })
        });
        try_join_all(checks).await.map(drop)
    }

    fn throttle(&self, node_id: NodeId) -> Arc<TokenBucket> {
        let new = || Arc::new(TokenBucket::background(self.bytes_per_second));
        Arc::clone(self.throttles.lock().entry(node_id).or_insert_with(new))
    }
}
