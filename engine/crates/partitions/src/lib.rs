//! The data path: the replicated log, in which each partition is a chain of segments with their own replica sets.
//!
//! ```text
//! append ──▶ partition ──▶ store::Segment ──▶ disk
//!                              └─▶ replication ──▶ followers
//! read ────▶ partition ──▶ the local replica, or rpc ──▶ a remote replica, or bucket_cache ──▶ the bucket
//!
//! a full, old or failed segment ──▶ rollover ──▶ SealAndOpen, a metadata command
//! a sealed segment ───────────────▶ compaction ──▶ a new file, under a claim
//! ```
//!
//! [`Log`] owns this node's partitions, their producer tables and the local replicas. Everything that handles each
//! record or batch is in this crate, which is always fully optimised. It does not decide which segments exist:
//! `walrus-lifecycle` opens, recovers and deletes them as the metadata says.
//!
//! An `async fn` is compiled again in every crate that awaits it, at that crate's optimisation level. Functions that
//! reach other nodes or the bucket therefore return a boxed future, which is compiled once, here. The allocation is
//! small beside the request. The local paths of an append and a read are not boxed.

pub mod append;
mod balance;
pub mod bucket_cache;
pub mod claim;
pub mod compaction;
pub mod cursors;
pub mod deferred_fsync;
pub mod disk_full;
pub mod ends;
pub mod failures;
pub mod fetched_bytes;
mod follower_standing;
pub mod fsync;
#[cfg(test)]
mod golden;
pub mod in_sync;
mod incomplete_segments;
pub mod partition;
pub mod producer_replay;
mod producer_search;
pub mod read;
pub mod replication;
pub mod rollover;
pub mod rpc;
pub mod schedule;
pub mod scrub_counts;
pub mod throttle;
pub mod transaction_hooks;
pub mod transactions;
pub mod watchdog;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use walrus_bucket::Bucket;
use walrus_common::histogram::Histogram;
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::types::{NodeId, SegmentUid};
use walrus_context::Context;
use walrus_context::error::BrokerError;
use walrus_context::memory::decompression::Decoders;
use walrus_metadata::state::{Phase, Replica, State};
use walrus_peer::load::LoadMeter;
use walrus_security::Stream;
use walrus_store::Store;

use self::balance::Balance;
use self::bucket_cache::RemoteStorage;
use self::failures::Failures;
use self::fetched_bytes::FetchedBytes;
use self::follower_standing::FollowerStanding;
use self::incomplete_segments::IncompleteSegments;
use self::partition::name_hash::{NameHash, NameHasher};
use self::partition::producer_budget::{self, ProducerBudget};
use self::partition::registry::PartitionRegistry;
use self::partition::{Offsets, Partition, Route};
use self::read::budget::ReadBudget;
use self::replication::follower;
use self::replication::leader::LedSegments;
use self::replication::liveness::Liveness;
use self::replication::local_replicas::LocalReplicas;
use self::replication::progress::{DiskProgress, LinkTest};
use self::scrub_counts::ScrubCounts;
use self::throttle::Throttle;
use self::transaction_hooks::Transactions;

/// How often a request in flight checks whether its node has become unreachable.
const UNREACHABLE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// This node's part of the replicated log. Only the modules of the log see its fields.
pub struct Log {
    context: Arc<Context>,
    /// Local segment storage.
    store: Store,
    partitions: Arc<PartitionRegistry>,
    /// Bounds the memory of the partitions' producer tables.
    producer_budget: ProducerBudget,
    /// Hashes the names of users and transactional ids for the partitions' tables.
    names: NameHasher,
    /// The local replicas of unsealed segments.
    replicas: Arc<LocalReplicas>,
    /// The replicated segments that this node leads.
    led: Arc<LedSegments>,
    /// Tracks the nodes that do not respond to requests.
    liveness: Liveness,
    disk_progress: DiskProgress,
    link_test: LinkTest,
    reads: ReadBudget,
    /// `None` without `--remote-storage`.
    remote_storage: Option<RemoteStorage>,
    fetched_bytes: FetchedBytes,
    follower_standing: FollowerStanding,
    /// The metadata index up to which the reconciler has updated the partitions.
    applied_here: watch::Sender<u64>,
    /// Set once the startup cleanup has deleted obsolete segment files.
    cleaned: AtomicBool,
    /// Segments that this node has yet to catch up with.
    incomplete_segments: IncompleteSegments,
    balance: Balance,
    scrub_counts: ScrubCounts,
    send_throttle: Throttle,
    fetch_throttle: Throttle,
    rollovers: Histogram,
    failures: Failures,
    commit_barrier: deferred_fsync::Barrier,
    transactions: Transactions,
}

impl Log {
    /// Creates the log. No task runs yet.
    pub fn new(context: Arc<Context>, store: Store, bucket: Option<&Bucket>) -> Self {
        let Context { config, metadata, .. } = &*context;
        let applied_here = watch::Sender::new(0);
        metadata.track_reconciler(applied_here.subscribe());
        let partitions = Arc::<PartitionRegistry>::default();
        let me = Replica { node_id: config.node_id, disk_id: format!("{:032x}", store.disk_id()) };
        Log {
            producer_budget: ProducerBudget::new(config.budgets.producer_state_bytes),
            names: NameHasher::default(),
            replicas: Arc::new(LocalReplicas::new(store.clone(), Arc::clone(&partitions), me)),
            store,
            transactions: Transactions::new(),
            partitions,
            led: Arc::default(),
            liveness: Liveness::default(),
            disk_progress: DiskProgress::default(),
            link_test: LinkTest::default(),
            reads: ReadBudget::new(config),
            remote_storage: bucket.map(|bucket| RemoteStorage::new(bucket.folder(&metadata.member().cluster_id))),
            fetched_bytes: FetchedBytes::default(),
            follower_standing: FollowerStanding::default(),
            applied_here,
            cleaned: AtomicBool::new(false),
            incomplete_segments: IncompleteSegments::default(),
            balance: Balance::default(),
            scrub_counts: ScrubCounts::default(),
            send_throttle: Throttle::default(),
            fetch_throttle: Throttle::default(),
            rollovers: Histogram::default(),
            failures: Failures::default(),
            commit_barrier: deferred_fsync::Barrier::default(),
            context,
        }
    }

    /// Returns the context of the node that this log belongs to.
    pub fn context(&self) -> &Arc<Context> {
        &self.context
    }

    /// Returns the local segment storage, for its health and its disk usage.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the bucket of tiered storage, if this node has one.
    pub fn remote_storage(&self) -> Option<&RemoteStorage> {
        self.remote_storage.as_ref()
    }

    /// Returns the partitions that this node knows.
    pub fn partitions(&self) -> &Arc<PartitionRegistry> {
        &self.partitions
    }

    /// Returns the local replicas of unsealed segments.
    pub fn replicas(&self) -> &Arc<LocalReplicas> {
        &self.replicas
    }

    /// Returns the replicated segments that this node leads.
    pub fn led(&self) -> &Arc<LedSegments> {
        &self.led
    }

    /// Returns the record of which nodes have recently failed to respond.
    pub fn liveness(&self) -> &Liveness {
        &self.liveness
    }

    /// Returns the sealed segments whose local replicas lack records.
    pub fn incomplete_segments(&self) -> &IncompleteSegments {
        &self.incomplete_segments
    }

    /// Returns the balancer's progress and counters.
    pub fn balance(&self) -> &Balance {
        &self.balance
    }

    pub fn scrub_counts(&self) -> &ScrubCounts {
        &self.scrub_counts
    }

    /// Announces that the partitions now reflect the metadata up to `index`. Only the reconciler calls this.
    pub fn mark_reconciled(&self, index: u64) {
        self.applied_here.send_replace(index);
    }

    /// Records that the start-up cleanup has deleted the obsolete segment files.
    pub fn mark_cleaned(&self) {
        self.cleaned.store(true, Ordering::Release);
    }

    /// Returns true after [`Log::mark_cleaned`].
    pub fn is_cleaned(&self) -> bool {
        self.cleaned.load(Ordering::Acquire)
    }

    /// Returns the budget for decompression, which reads share with the validation of writes.
    pub fn decoders(&self) -> &Decoders {
        &self.reads.decoders
    }

    /// Returns the size of a partition's replicas on this node, or `None` if it has none.
    pub fn stored_bytes(&self, partition: &Partition) -> Option<u64> {
        // The store does not know the size of a sealed file that it has not opened since the node started.
        let sealed = |uid| {
            self.context.metadata.view(|state| match state.segment(uid).map(|info| &info.phase) {
                Some(Phase::Sealed { bytes, .. }) => *bytes,
                _ => 0,
            })
        };
        let sizes = partition.local_replicas().into_iter().map(|it| it.size_bytes().max(sealed(it.spec().uid)));
        sizes.reduce(|sum, bytes| sum + bytes)
    }

    /// Hashes the name of a user or a transactional id, as the partitions' tables store it.
    pub fn hash_name(&self, name: &str) -> NameHash {
        self.names.hash(name)
    }

    /// Subscribes to the metadata index that the partitions reflect.
    pub fn reconciled(&self) -> watch::Receiver<u64> {
        self.applied_here.subscribe()
    }

    /// Returns the segments whose local replicas have failed to open, and are still needed.
    pub fn unreadable_replicas(&self) -> Vec<SegmentUid> {
        let mut unreadable = self.replicas.unreadable();
        if !unreadable.is_empty() {
            // A failure is cleared only when the replica is opened or removed. No task opens a replica again once it
            // has left this node, or is sealed and complete. Filter those out, or they would be reported forever.
            self.context.metadata.view(|state| {
                let lagging = self.incomplete_segments.lagging_partitions(state, &self.replicas.me);
                unreadable.retain(|uid| {
                    let own = state.segment(*uid).filter(|segment| self.replicas.is_named(&segment.replicas));
                    own.is_some_and(|segment| !segment.is_sealed() || lagging.contains(&uid.partition_id))
                });
            });
        }
        unreadable
    }

    /// Returns the requests that have failed on this node.
    pub fn failures(&self) -> &Failures {
        &self.failures
    }

    /// Returns the memory of all partitions' producer tables.
    pub fn producer_state_bytes(&self) -> usize {
        producer_budget::used_bytes(&self.partitions)
    }

    /// Returns how many producers were forgotten to stay within their budget.
    pub fn producers_evicted(&self) -> u64 {
        self.producer_budget.evicted()
    }

    /// Returns the durations of the rollovers that this node began.
    pub fn rollover_durations(&self) -> &Histogram {
        &self.rollovers
    }

    pub fn balance_progress(&self) -> balance::Progress {
        self.balance.progress()
    }

    /// Returns true if a request to this node would probably time out, so that other replicas should be tried first.
    pub fn is_unresponsive(&self, node_id: NodeId) -> bool {
        self.liveness.failed_recently(node_id) || self.context.metadata.unreachable_nodes().contains(&node_id)
    }

    /// Awaits `request` to another node, but returns `None` once the cluster counts that node as unreachable.
    ///
    /// Unlike a short timeout, this waits for a node that is slow but keeps its lease.
    pub async fn unless_unreachable<T>(&self, node_id: NodeId, request: impl Future<Output = T>) -> Option<T> {
        let unreachable = async {
            while !self.context.metadata.unreachable_nodes().contains(&node_id) {
                tokio::time::sleep(UNREACHABLE_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = unreachable => None,
            response = request => Some(response),
        }
    }

    /// Returns this node and its data directory, as replica sets name them.
    pub fn local_replica(&self) -> &Replica {
        &self.replicas.me
    }

    /// Returns true if this node has yet to catch up with a segment of the partition.
    #[cfg(feature = "sim")]
    pub fn lags(&self, state: &State, id: walrus_common::types::PartitionId) -> bool {
        self.incomplete_segments.lagging_partitions(state, &self.replicas.me).contains(&id)
    }

    /// Stores what a leader replicates over `stream`, until it closes. `number` orders the connections of one leader.
    pub async fn follow(&self, leader: NodeId, stream: Stream, number: u64) -> io::Result<()> {
        // Wait until this process has caught up with the metadata once. The node drops the fence entry of a segment
        // when it deletes its replica, and from then on only the metadata shows that the segment has ended. The
        // metadata loaded at start-up may be older than that, and would let a deposed leader open the segment here
        // again.
        self.context.metadata.was_ready().await;
        let meter = LoadMeter::new(self.context.peers.clone(), leader);
        follower::serve(&self.replicas, &self.context.metadata, stream, number, meter).await
    }

    /// Waits until the partitions reflect all metadata that this node has applied so far.
    pub async fn wait_reconciled(&self) {
        let index = *self.context.metadata.applied().borrow();
        self.wait_applied(index).await;
    }

    /// Waits until the partitions reflect the metadata up to `index`.
    pub async fn wait_applied(&self, index: u64) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.applied_here.subscribe().wait_for(|applied_here| *applied_here >= index).await;
    }

    /// Waits until the partitions reflect all metadata that the cluster committed before this call.
    pub async fn catch_up(&self) -> Result<(), BrokerError> {
        self.context.metadata.catch_up().await?;
        self.wait_reconciled().await;
        Ok(())
    }

    /// Returns true if this node is still the leader, so that no other node can have appended past its high watermark.
    ///
    /// Call this *after* reading the high watermark. In the other order, the node could pause after the check, lose the
    /// partition, and then report a high watermark that its successor has already passed.
    ///
    /// The check is reliable even after a pause: a lease is renewed only after the metadata that came with it is
    /// applied, so with a valid lease the local metadata shows who leads the segment.
    pub fn knows_high_watermark(&self, partition: &Partition) -> bool {
        let at = partition.last_at();
        let incarnation_id = self.context.metadata.incarnation_id();
        let is_ours = |state: &State| {
            state.partition_by_id(at.uid.partition_id).is_some_and(|info| {
                let last = info.last();
                // A segment in recovery does not count, even if the metadata still names this node as its leader:
                // another node may open the next segment at any moment.
                last.phase == Phase::Open
                    && (last.number, last.epoch, last.leader_incarnation) == (at.uid.number, at.epoch, incarnation_id)
            })
        };
        self.context.lease.is_valid()
            && (injected_bugs::is_on(Bug::HighWatermarkByLeaseOnly) || self.context.metadata.view(is_ours))
    }

    /// Returns the partition's offsets, or `None` if this node is not the leader. Only the leader knows the high
    /// watermark: followers learn of an acknowledged record later.
    pub fn leader_offsets(&self, partition: &Partition) -> Option<Offsets> {
        let chain = partition.chain();
        let offsets = (chain.route() == Route::Here).then(|| chain.offsets());
        drop(chain);
        offsets.filter(|_| self.knows_high_watermark(partition))
    }

    /// Returns true if the partition has no leader because its last segment is being recovered. Unlike a rollover, that
    /// can take arbitrarily long.
    pub fn is_recovering(&self, partition: &Partition) -> bool {
        self.context.metadata.view(|state| {
            state.partition_by_id(partition.id).is_some_and(|info| matches!(info.last().phase, Phase::Sealing { .. }))
        })
    }

    /// Returns the partition with this name. Catches up with the cluster's metadata before reporting it as unknown.
    pub async fn partition(&self, name: &str) -> Result<Arc<Partition>, BrokerError> {
        if let Some(partition) = self.partitions.get(name) {
            return Ok(partition);
        }
        self.catch_up().await?;
        self.partitions.get(name).ok_or_else(|| BrokerError::unknown_topic(name))
    }
}
