//! Raises the cluster's feature level. See [`walrus_common::level`].

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use walrus_common::level::Level;
use walrus_common::platform::exec;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{Command, Outcome};

use super::Broker;

/// How often a node checks whether the level allows the newest format of its store.
const FORMAT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Upgrades the store's format once the cluster's level rules out a return to an earlier release.
pub async fn upgrade_store_when_allowed(broker: Arc<Broker>) {
    while !broker.upgrade_store().await {
        tokio::select! {
            () = broker.context.shutdown.stopping() => return,
            () = tokio::time::sleep(FORMAT_CHECK_INTERVAL) => {}
        }
    }
    broker.context.shutdown.stopping().await;
}

impl Broker {
    /// Upgrades the store's format if the level allows it. Returns true if the store has the newest format.
    pub async fn upgrade_store(&self) -> bool {
        if self.context.metadata.level() < Level::SYNCED_REUSE {
            return false;
        }
        let store = self.log.store().clone();
        let Ok(upgraded) = exec::spawn_blocking(move || store.upgrade_format()).await else { return false };
        upgraded.inspect_err(|error| tracing::warn!(%error, "failed to upgrade the store's format; will retry")).is_ok()
    }

    /// Raises the cluster's level, and returns the previous and the new one.
    ///
    /// The default is the highest level that *any* node supports. If a rolling upgrade is incomplete, the request
    /// therefore fails and names the nodes that lack support, even if it is sent to one of those nodes.
    pub async fn raise_level(&self, level: Option<Level>) -> Result<Value, BrokerError> {
        let metadata = &self.context.metadata;
        metadata.catch_up().await?;
        let (previous, highest) =
            metadata.view(|state| (state.level, state.nodes.values().map(|node| node.levels.max).max()));
        let level = level.or(highest).unwrap_or(previous);
        // Logged before the proposal, which may take effect even if this node never learns its outcome.
        tracing::info!(%previous, %level, "setting the cluster's feature level at a client's request");
        self.level_result(level, metadata.propose(Command::SetLevel { level }).await?)?;
        Ok(json!({ "previous_level": previous, "level": level }))
    }

    /// Checks that the cluster's level can be raised to `level`, without changing it.
    pub async fn check_level(&self, level: Level) -> Result<(), BrokerError> {
        self.context.metadata.catch_up().await?;
        self.level_result(level, self.context.metadata.view(|state| state.check_level(level)))
    }

    fn level_result(&self, level: Level, outcome: Outcome) -> Result<(), BrokerError> {
        let text = match outcome {
            Outcome::Applied(_) => return Ok(()),
            Outcome::BlockedBy(nodes) => {
                let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
                format!(
                    "feature level {level} is not supported by node {}; restart each with a release that supports it, \
                     or decommission it",
                    nodes.join(", ")
                )
            }
            _ => {
                format!(
                    "the cluster is at feature level {}, and a level cannot be lowered",
                    self.context.metadata.level()
                )
            }
        };
        Err(BrokerError::new(ErrorKind::BadRequest, text))
    }
}
