//! The replicated log. Each partition is a chain of segments, and each segment has its own replica set.
//!
//! ```text
//! append ──▶ partition ──▶ store::Segment ──▶ disk
//!                              └─▶ replication ──▶ followers
//! read ────▶ partition ──▶ the local replica, or rpc ──▶ a remote replica
//!
//! lifecycle: opens, seals, recovers, repairs and deletes segments according to the metadata
//! ```

pub mod append;
pub mod backlog;
pub mod balance;
pub mod compaction;
pub mod connections;
pub mod corruption;
#[cfg(test)]
mod golden;
pub mod in_sync;
pub mod lifecycle;
pub mod partition;
pub mod read;
pub mod read_committed;
pub mod replication;
pub mod rpc;
mod stable;
pub mod state_log;
pub mod time_search;
mod transaction_hooks;
pub mod transactions;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use walrus_common::histogram::Histogram;
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_common::types::NodeId;
use walrus_metadata::Metadata;
use walrus_metadata::lease::Lease;
use walrus_metadata::state::{Phase, Replica, State};
use walrus_peer::Peers;
use walrus_peer::rpc::RpcPool;
use walrus_store::Store;

use self::backlog::Backlog;
use self::balance::Balance;
use self::partition::Partition;
use self::partition::name_hash::NameHasher;
use self::partition::producer_budget::ProducerBudget;
use self::partition::reader::ReadBudget;
use self::partition::registry::PartitionRegistry;
use self::replication::leader::LedSegments;
use self::replication::liveness::Liveness;
use self::replication::local_replicas::LocalReplicas;
use self::replication::messages::Purpose;
use self::replication::queue::ReplicaQueue;
use self::replication::recoveries::Recoveries;
use self::transaction_hooks::Transactions;
use crate::config::Config;
use crate::error::BrokerError;
use crate::shutdown::Shutdown;

/// Maximum number of concurrent reads of sealed segments from other nodes.
const FETCHES_MAX: usize = 64;

/// The state that all modules of the log share.
pub struct Log {
    pub config: Config,
    /// Local segment storage.
    pub store: Store,
    /// The Raft-replicated metadata: partitions, their segments and cursors.
    pub metadata: Metadata,
    /// This node may acknowledge writes only while the lease is valid.
    pub lease: Lease,
    /// Connections to other nodes.
    pub peers: Peers,
    pub partitions: Arc<PartitionRegistry>,
    /// Bounds the memory of the partitions' producer tables.
    pub producer_budget: ProducerBudget,
    /// Hashes the names of users and transactional ids for the partitions' tables.
    pub names: NameHasher,
    /// The local replicas of unsealed segments.
    pub replicas: Arc<LocalReplicas>,
    /// The replicated segments that this node leads.
    pub led: Arc<LedSegments>,
    /// The segments that this node is recovering.
    pub recoveries: Recoveries,
    /// Outgoing replication queues by node id.
    pub queues: Mutex<HashMap<NodeId, Arc<ReplicaQueue>>>,
    /// The connections for [`rpc::call`].
    pub rpc_pool: RpcPool,
    /// Tracks the nodes that do not respond to requests.
    pub liveness: Liveness,
    /// Limits concurrent remote reads. Thousands of consumers may read at once, and their memory is charged only after
    /// the records arrive.
    pub fetches: Semaphore,
    /// Memory for local reads and for decompression.
    pub read_budget: ReadBudget,
    /// The metadata index up to which the reconciler has updated the partitions.
    pub applied_here: watch::Sender<u64>,
    /// Set once the startup cleanup has deleted obsolete segment files.
    pub cleaned: AtomicBool,
    /// Segments that this node has yet to catch up with.
    pub backlog: Backlog,
    pub balance: Balance,
    /// Durations of the rollovers that this node began.
    pub rollovers: Histogram,
    pub transactions: Transactions,
    pub connections: connections::ConnectionCounter,
    pub shutdown: Shutdown,
}

impl Log {
    /// Creates the log. No task runs yet.
    pub fn new(config: Config, store: Store, metadata: Metadata) -> Self {
        let applied_here = watch::Sender::new(0);
        metadata.track_reconciler(applied_here.subscribe());
        let partitions = Arc::<PartitionRegistry>::default();
        let me = Replica { node_id: config.node_id, disk_id: format!("{:032x}", store.disk_id()) };
        Log {
            producer_budget: ProducerBudget::new(config.producer_state_bytes),
            names: NameHasher::default(),
            config,
            replicas: Arc::new(LocalReplicas::new(store.clone(), Arc::clone(&partitions), me)),
            store,
            lease: metadata.lease(),
            peers: metadata.peers(),
            rpc_pool: RpcPool::new(metadata.peers(), Purpose::Call as u8, rpc::IDLE_MAX),
            transactions: Transactions::new(metadata.peers()),
            metadata,
            partitions,
            led: Arc::default(),
            recoveries: Recoveries::default(),
            queues: Mutex::default(),
            liveness: Liveness::default(),
            fetches: Semaphore::new(FETCHES_MAX),
            read_budget: ReadBudget::default(),
            applied_here,
            cleaned: AtomicBool::new(false),
            backlog: Backlog::default(),
            balance: Balance::default(),
            rollovers: Histogram::default(),
            connections: connections::ConnectionCounter::default(),
            shutdown: Shutdown::default(),
        }
    }

    /// Returns the data directory's disk id in hexadecimal.
    pub fn disk_id(&self) -> String {
        self.replicas.me.disk_id.clone()
    }

    /// Returns a timeout for other nodes, extended by the current [backoff](walrus_peer::backoff).
    pub fn scaled(&self, timeout: Duration) -> Duration {
        self.peers.backoff().scale(timeout)
    }

    /// Waits until the partitions reflect all metadata that this node has applied so far.
    pub async fn wait_reconciled(&self) {
        let index = *self.metadata.applied().borrow();
        self.wait_applied(index).await;
    }

    /// Waits until the partitions reflect the metadata up to `index`.
    pub async fn wait_applied(&self, index: u64) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.applied_here.subscribe().wait_for(|applied_here| *applied_here >= index).await;
    }

    /// Waits until the partitions reflect all metadata that the cluster committed before this call.
    pub async fn catch_up(&self) -> Result<(), BrokerError> {
        self.metadata.catch_up().await?;
        self.wait_reconciled().await;
        Ok(())
    }

    /// Returns true if this node is still the leader, so that no other node can have appended past its high watermark.
    ///
    /// Call this *after* reading the high watermark. A lease is renewed only after the metadata that came with it is
    /// applied, so even after a pause, a valid lease means that the metadata shows who owns the segment.
    pub fn knows_tail(&self, partition: &Partition) -> bool {
        let (at, incarnation_id) = (partition.last_at(), self.metadata.incarnation_id());
        let is_ours = |state: &State| {
            state.partition_by_id(at.uid.partition_id).is_some_and(|info| {
                let last = info.last();
                // During a recovery, another node may open the next segment at any moment.
                last.phase == Phase::Open
                    && (last.number, last.epoch, last.leader_incarnation) == (at.uid.number, at.epoch, incarnation_id)
            })
        };
        self.lease.is_valid() && (injected_bugs::is_on(Bug::HighWatermarkByLeaseOnly) || self.metadata.view(is_ours))
    }

    /// Returns true if the partition has no leader because its last segment is being recovered. Unlike a rollover, that
    /// can take arbitrarily long.
    pub fn is_recovering(&self, partition: &Partition) -> bool {
        self.metadata.view(|state| {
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
