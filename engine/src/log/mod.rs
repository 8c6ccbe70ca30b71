//! The log: topics as chains of segments, kept on several nodes.
//!
//! ```text
//! append ──▶ topic ──▶ store::Segment ──▶ disk
//!                          └─▶ replication ──▶ other nodes
//! read ────▶ topic ──▶ this node's copy, or calls ──▶ another node's
//!
//! lifecycle: opens, closes, recovers, repairs and removes segments, as the metadata say
//! ```

pub mod append;
pub mod in_sync;
pub mod lifecycle;
pub mod partition;
pub mod read;
pub mod replication;
pub mod rpc;

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use tokio::sync::{Semaphore, watch};
use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_metadata::Metadata;
use walrus_metadata::lease::Lease;
use walrus_metadata::state::{Phase, Replica, State};
use walrus_peer::Peers;
use walrus_peer::pool::IdleConnections;
use walrus_store::Store;

use self::lifecycle::readiness::Backlog;
use self::partition::Partition;
use self::partition::producer_budget::ProducerBudget;
use self::partition::reader::ReadBudget;
use self::partition::registry::PartitionRegistry;
use self::replication::leader::LedSegments;
use self::replication::liveness::Silence;
use self::replication::local_replicas::LocalReplicas;
use self::replication::queue::ReplicaQueue;
use self::replication::recoveries::Recoveries;
use crate::config::Config;
use crate::error::BrokerError;
use crate::shutdown::Shutdown;

/// Reads of sealed segments at other nodes that are under way at a time.
const FETCHES_MAX: usize = 64;

/// What the rooms of the log share.
pub struct Log {
    /// Settings.
    pub config: Config,
    /// Records on this node.
    pub store: Store,
    /// Topics, chains of segments, positions of groups.
    pub metadata: Metadata,
    /// May this node acknowledge now?
    pub lease: Lease,
    /// Connections to other nodes.
    pub peers: Peers,
    /// The topics that this node knows of.
    pub partitions: Arc<PartitionRegistry>,
    /// Bounds the memory of their producer tables.
    pub producer_budget: ProducerBudget,
    /// This node's copies of segments that are not sealed.
    pub copies: Arc<LocalReplicas>,
    /// Segments that this node leads and other nodes keep copies of.
    pub led: Arc<LedSegments>,
    /// Segments that this node recovers.
    pub recoveries: Recoveries,
    /// What waits to be sent to other nodes, by node.
    pub queues: Mutex<HashMap<u64, Arc<ReplicaQueue>>>,
    /// Connections that wait for the next [`calls::call`].
    pub idle: IdleConnections,
    /// Nodes that answer no calls.
    pub silence: Silence,
    /// Turns to fetch records of sealed segments from other nodes: thousands of readers may want some at once, and their
    /// memory is only counted once they have them.
    pub fetches: Semaphore,
    /// Memory for local reads and for decompression.
    pub read_budget: ReadBudget,
    /// Metadata index with which the topics are in step.
    pub applied_here: watch::Sender<u64>,
    /// Files that earlier runs left of removed segments are gone.
    pub cleaned: AtomicBool,
    /// Segments that this node has yet to catch up with.
    pub backlog: Backlog,
    /// How far the node has stopped.
    pub shutdown: Shutdown,
}

impl Log {
    /// Puts the parts together. Nothing runs yet.
    pub fn new(config: Config, store: Store, metadata: Metadata) -> Self {
        let applied_here = watch::Sender::new(0);
        metadata.followed_by(applied_here.subscribe());
        let partitions = Arc::<PartitionRegistry>::default();
        let me = Replica { node_id: config.node_id, disk_id: format!("{:032x}", store.disk_id()) };
        Log {
            producer_budget: ProducerBudget::new(config.producer_state_bytes),
            config,
            copies: Arc::new(LocalReplicas::new(store.clone(), Arc::clone(&partitions), me)),
            store,
            lease: metadata.lease(),
            peers: metadata.peers(),
            metadata,
            partitions,
            led: Arc::default(),
            recoveries: Recoveries::default(),
            queues: Mutex::default(),
            idle: IdleConnections::new(rpc::IDLE_MAX),
            silence: Silence::default(),
            fetches: Semaphore::new(FETCHES_MAX),
            read_budget: ReadBudget::default(),
            applied_here,
            cleaned: AtomicBool::new(false),
            backlog: Backlog::default(),
            shutdown: Shutdown::default(),
        }
    }

    /// Disk id of the data directory, in hexadecimal.
    pub fn disk_id(&self) -> String {
        self.copies.me.disk_id.clone()
    }

    /// Waits until the topics are in step with everything that is applied now.
    pub async fn in_step(&self) {
        let index = *self.metadata.applied().borrow();
        self.wait_applied(index).await;
    }

    /// Waits until the topics are in step with the metadata at an index.
    pub async fn wait_applied(&self, index: u64) {
        // An error cannot be: the sender lives as long as this.
        let _ = self.applied_here.subscribe().wait_for(|applied_here| *applied_here >= index).await;
    }

    /// Returns once this node's topics hold everything that was committed before the call.
    pub async fn catch_up(&self) -> Result<(), BrokerError> {
        self.metadata.catch_up().await?;
        self.in_step().await;
        Ok(())
    }

    /// Is there nothing past the tail that this node has just looked at? Only the leader may say so, and
    /// only if its lease runs *after* the look. A lease that runs again after a pause is younger than the
    /// metadata that it came with, so these show whether the segment is still this run's own.
    pub fn knows_tail(&self, partition: &Partition) -> bool {
        let (at, run) = (partition.last_at(), self.metadata.incarnation_id());
        let is_ours = |state: &State| {
            state.partition_by_id(at.uid.partition_id).is_some_and(|(_, info)| {
                let last = info.last();
                // While it is recovered, another node may open the next one at any moment.
                last.phase == Phase::Open
                    && (last.number, last.epoch, last.leader_incarnation) == (at.uid.number, at.epoch, run)
            })
        };
        self.lease.is_valid() && (injected_bugs::is_on(Bug::TailByLeaseAlone) || self.metadata.view(is_ours))
    }

    /// Returns true if the partition has no leader because its last segment is being recovered. Unlike a rollover, that
    /// can take arbitrarily long.
    pub fn is_recovering(&self, partition: &Partition) -> bool {
        self.metadata.view(|state| {
            state
                .partition_by_id(partition.id)
                .is_some_and(|(_, info)| matches!(info.last().phase, Phase::Sealing { .. }))
        })
    }

    /// The topic of this name, or the refusal that says that there is none. Before it says so, this
    /// node catches up with what was committed elsewhere.
    pub async fn partition(&self, name: &str) -> Result<Arc<Partition>, BrokerError> {
        if let Some(partition) = self.partitions.get(name) {
            return Ok(partition);
        }
        self.catch_up().await?;
        self.partitions.get(name).ok_or_else(|| BrokerError::unknown_topic(name))
    }
}
