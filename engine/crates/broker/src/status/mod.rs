//! Collects the state of the cluster for the text protocol, the console and the metrics, which all share this code.
//!
//! | Question | Answer |
//! |---|---|
//! | Is the cluster healthy? | [`cluster`], judged by [`walrus_client::protocol::status::problems`] |
//! | What does this node report, and is it ready? | [`node`] |
//! | What is a partition's row? | [`partitions`] |
//! | How far behind is a group? | [`groups`], in records; [`lag_ages`], as a time |
//! | What do all partitions add up to? | [`snapshot`] |
//!
//! Only [`snapshot`] and [`partitions`] visit every partition. The cost of a metrics scrape grows with the number of
//! partitions that groups read, not with the total.

pub mod cluster;
mod degraded;
pub mod groups;
pub mod history;
pub(crate) mod lag_ages;
pub mod node;
pub mod partitions;
pub mod peers;
pub mod snapshot;
mod tiering;
pub mod topic_metrics;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use walrus_common::collections::CollectOrdered;
use walrus_common::types::{NodeId, PartitionId};
use walrus_metadata::state::{PartitionInfo, State};
use walrus_partitions::transactions::unstable;

use self::degraded::DegradedPartitions;
use self::history::History;
use self::lag_ages::Timestamps;
use self::tiering::TieredPartitions;
use crate::Broker;

/// Maximum number of partitions that are visited while the metadata lock is held.
pub const LOCKED_PARTITIONS_MAX: usize = 256;
/// Time between two checks for stalled transactions.
const TRANSACTIONS_INTERVAL: Duration = Duration::from_secs(30);

/// A node's view of the cluster, with the indexes and caches that keep it cheap.
pub struct Status {
    broker: Arc<Broker>,
    degraded: DegradedPartitions,
    tiered: TieredPartitions,
    history: History,
    timestamps: Timestamps,
}

impl Status {
    pub fn new(broker: Arc<Broker>) -> Self {
        Status {
            broker,
            degraded: DegradedPartitions::default(),
            tiered: TieredPartitions::default(),
            history: History::default(),
            timestamps: Timestamps::default(),
        }
    }

    pub fn broker(&self) -> &Arc<Broker> {
        &self.broker
    }

    /// Observes what changes over time, until the broker stops.
    pub async fn run(self: Arc<Self>) {
        // `unstable` times a stalled transaction from the first call that sees it. Without these periodic calls, an
        // operator's first request would start that timer and show no stall.
        let watching = async {
            loop {
                tokio::time::sleep(TRANSACTIONS_INTERVAL).await;
                unstable(&self.broker.log);
            }
        };
        tokio::select! {
            biased;
            () = self.broker.context.shutdown.stopping() => {}
            () = self.history.take_samples(&self.broker.counters) => {}
            () = watching => {}
        }
    }

    /// Returns the ids of all nodes. This node is included even while it is joining.
    pub fn members(&self) -> BTreeSet<NodeId> {
        let context = &self.broker.context;
        context.metadata.view(|state| state.nodes.keys().copied().chain([context.config.node_id]).collect_ordered())
    }

    /// Calls `visit` for every partition, and releases the metadata lock in between.
    fn visit_partitions(&self, mut visit: impl FnMut(&State, &PartitionInfo)) {
        let mut next = Some(PartitionId(0));
        while let Some(first) = next {
            next = self.broker.context.metadata.view(|state| {
                let mut rest = state.partitions.starting_at(first);
                rest.by_ref().take(LOCKED_PARTITIONS_MAX).for_each(|info| visit(state, info));
                rest.next().map(|info| info.id)
            });
        }
    }

    /// Updates the indexes behind the ISR, readiness and the metrics. Each then compares itself with a full scan.
    #[cfg(feature = "sim")]
    pub fn check_indexes(&self) {
        let states = walrus_partitions::in_sync::local_states(&self.broker.log);
        self.broker.context.metadata.view(|state| {
            walrus_partitions::in_sync::own_leaders(&self.broker.log, state);
            states.lagging_partitions(state, self.broker.context.config.node_id);
            self.degraded.impaired(state, &states);
        });
        self.tiering_metrics();
    }
}
