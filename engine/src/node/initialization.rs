//! The last step of a start: catches up with the metadata, opens the partitions and removes leftover files.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use walrus_broker::Broker;
use walrus_broker::settings::{declared, defaults};
use walrus_broker::status::node::not_ready;
use walrus_common::platform::exec;
use walrus_lifecycle::removal;
use walrus_metadata::state::State;
use walrus_raft::MetadataError;

use super::NodeError;

/// How long a cluster member waits to become ready before it starts to serve clients without a lease.
const READY_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a single node that waits for a partition checks whether its file has failed to open.
const UNREADABLE_CHECK: Duration = Duration::from_millis(50);
/// Delay between attempts to remove the leftovers of earlier incarnations.
const CLEANUP_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the initialization in a task, and waits until the node should begin to serve clients.
///
/// A single node becomes ready quickly, so this waits for that. A cluster member may depend on other nodes: after a
/// timeout it logs the reason and serves what it can. It keeps waiting while a declared topic is missing, because a
/// client could otherwise create that topic with other settings.
pub(super) async fn start(broker: &Arc<Broker>, local: SocketAddr) -> Result<(), NodeError> {
    let mut initialized = tokio::spawn(initialize_or_abort(Arc::clone(broker), local));

    let alone = broker.context.metadata.view(|state| match state.nodes.len() {
        // A node that has just joined has no metadata yet, not even about itself.
        0 => !broker.context.config.has_peers(),
        nodes => nodes == 1,
    });
    let timeout = if alone { Duration::MAX } else { READY_TIMEOUT };
    if let Ok(initialized) = tokio::time::timeout(timeout, &mut initialized).await {
        return initialized.unwrap_or(Err(NodeError::Aborted));
    }

    let reason = not_ready(broker).unwrap_or("partitions are being opened");
    tracing::warn!(reason, "not ready yet");
    if declared::all_exist(broker) {
        return Ok(());
    }
    tracing::warn!("clients are not served until the topics of --topic exist");
    initialized.await.unwrap_or(Err(NodeError::Aborted))
}

/// Runs [`initialize`] and logs the result, unless the node is stopped first.
async fn initialize_or_abort(broker: Arc<Broker>, local: SocketAddr) -> Result<(), NodeError> {
    let initialized = tokio::select! {
        // Raft may stop because of an unsupported level, which is then the more useful error.
        biased;
        initialized = initialize(&broker) => initialized,
        error = broker.context.metadata.unsupported_level() => return Err(error.into()),
        error = broker.context.metadata.raft_stopped() => return Err(error.into()),
        () = broker.context.shutdown.stopped() => return Err(NodeError::Aborted),
    };
    match &initialized {
        Ok(()) => {
            let backend = broker.log.store().backend();
            let partitions = broker.log.partitions().count();
            let feature_level = broker.context.metadata.level();
            let memory = broker.context.config.budgets.limit;
            tracing::info!(address = %local, backend, %memory, partitions, %feature_level, "ready");

            let seeds = broker.context.config.seeds.len();
            let nodes = broker.context.metadata.view(|state| state.nodes.len());
            if (1..=nodes / 2).contains(&seeds) {
                tracing::warn!(
                    seeds,
                    nodes,
                    "--seeds lists no majority, so the seeds could found a second cluster if they all lost their \
                     disks; extend the list"
                );
            }
        }
        Err(error) => tracing::error!(%error, "failed to initialize the node"),
    }
    initialized
}

/// Fails if this build lacks tiered storage, and the cluster uses it once this node has caught up. Older metadata does
/// not count, because tiering may have been turned off since.
///
/// A node that is already running only reports a problem. Otherwise one client's request could stop a majority.
pub(super) async fn require_tiering_if_used(broker: &Broker) -> Result<(), MetadataError> {
    if broker.context.config.has_tiering() {
        return Ok(());
    }
    broker.context.metadata.was_ready().await;
    let user = broker.context.metadata.view(State::user_of_tiering);
    user.map_or(Ok(()), |user| Err(MetadataError::NeedsTiering(user)))
}

/// Waits until the cluster has registered this incarnation and the partitions reflect the metadata, then removes the
/// leftovers of earlier incarnations. A single node also waits until its unsealed segments are recovered.
async fn initialize(broker: &Arc<Broker>) -> Result<(), NodeError> {
    let caught_up = broker.context.metadata.ready().await;
    require_tiering_if_used(broker).await?;
    broker.log.wait_reconciled().await;
    // Publish this node's topic defaults before retention starts. Otherwise a single node could delete records under
    // the defaults of its previous run. An error is ignored here, because `defaults::run` reports it.
    let _ = defaults::announce(broker, &defaults::from_flags(&broker.context.config)?).await;
    declared::create(broker).await?;
    broker.upgrade_store().await;

    let alone = broker.context.metadata.view(|state| state.nodes.len() <= 1);
    if alone {
        for partition in broker.log.partitions().all() {
            // One unreadable file must not keep the node from serving the other partitions.
            let is_unreadable = || broker.log.unreadable_replicas().iter().any(|uid| uid.partition_id == partition.id);
            while tokio::time::timeout(UNREADABLE_CHECK, partition.wait_writable()).await.is_err() && !is_unreadable() {
            }
        }
    }
    broker.mark_initialized();

    loop {
        let cleaner = Arc::clone(broker);
        let cleaned = exec::spawn_blocking(move || removal::remove_leftovers(&cleaner.log, caught_up)).await;
        match cleaned.map_err(|_| NodeError::Aborted)? {
            Ok(()) => break,
            // On a single node, fail the start so that the operator notices.
            Err(error) if alone => return Err(error.into()),
            // Keep trying, because replica repair waits for this cleanup.
            Err(error) => tracing::warn!(%error, "failed to remove the leftovers of earlier incarnations; retrying"),
        }
        tokio::time::sleep(CLEANUP_RETRY_INTERVAL).await;
    }
    Ok(())
}
