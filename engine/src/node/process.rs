//! Runs a node as the main task of a process: handles signals, restarts the node and reports its state.

use std::time::{Duration, Instant};

use tokio::signal::unix::{SignalKind, signal};
use walrus_common::platform::fd_limit;
use walrus_metadata::MetadataError;
use walrus_store::StoreError;

use super::{Node, NodeError, dev, systemd};
use crate::broker;
use crate::config::Config;

/// Minimum uptime for an automatic restart. A node that fails sooner would probably fail again.
const RESTART_MIN_UPTIME: Duration = Duration::from_secs(10);

/// How long a restart waits for tasks of the stopped node to release the data directory.
const DIRECTORY_LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a node until SIGTERM or SIGINT (Ctrl-C). If Raft fails after `RESTART_MIN_UPTIME` or later, restarts the node
/// within the same process.
pub async fn run(config: Config) -> Result<(), NodeError> {
    fd_limit::raise_limit();
    let handlers = signal(SignalKind::terminate()).and_then(|term| Ok((term, signal(SignalKind::interrupt())?)));
    let (mut term, mut interrupt) = handlers.map_err(|_| NodeError::Aborted)?;
    let mut ended = None;
    loop {
        let node = tokio::select! {
            node = start_with_retry(&config, ended) => node?,
            // No client has been served yet, so there is nothing to shut down.
            _ = term.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
        };
        if config.dev {
            dev::announce(&node);
        }
        let began = Instant::now();
        let failure = tokio::select! {
            _ = term.recv() => None,
            _ = interrupt.recv() => None,
            error = node.failed() => Some(error),
            never = systemd::report(&node.broker) => match never {},
        };
        let restarts =
            matches!(failure, Some(MetadataError::Raft(_))) && began.elapsed() >= RESTART_MIN_UPTIME && !config.dev;
        if !restarts {
            systemd::stopping();
        }
        // A graceful stop waits for clients and for the disk, which is pointless if the data is deleted next.
        if !config.dev {
            tracing::info!("stopping");
            node.stop().await;
            tracing::info!("stopped");
        }
        match failure {
            None => return Ok(()),
            Some(error) if restarts => {
                tracing::error!(%error, "restarting the node");
                ended = Some(Instant::now());
            }
            Some(error) => return Err(error.into()),
        }
    }
}

/// Starts a node. If the previous one `ended` recently, retries while its tasks still lock the data directory.
async fn start_with_retry(config: &Config, ended: Option<Instant>) -> Result<Node, NodeError> {
    loop {
        match Node::start(config.clone()).await {
            Err(NodeError::Store(StoreError::InUse { .. }))
                if ended.is_some_and(|at| at.elapsed() < DIRECTORY_LOCK_TIMEOUT) => {}
            started => return started,
        }
        tokio::time::sleep(broker::RETRY_INTERVAL).await;
    }
}
