//! Shows and raises the cluster's feature level. See [`walrus_common::level`].

use serde_json::{Value, json};
use walrus_common::level::Level;
use walrus_metadata::state::{Command, Outcome, State};

use super::Broker;
use crate::coordinators::internal_topic::TRANSACTIONS;
use crate::error::{BrokerError, ErrorKind};

impl Broker {
    /// Returns the cluster's level, the levels that each node supported when it last started, and which are leaving.
    pub async fn level_status(&self) -> Result<Value, BrokerError> {
        self.context.metadata.catch_up().await?;
        Ok(self.context.metadata.view(|state| {
            let nodes = state.nodes.iter().map(|(node_id, node)| {
                json!({
                    "node_id": node_id,
                    "min_level": node.levels.min,
                    "max_level": node.levels.max,
                    "leaving": state.leaving.contains(node_id),
                })
            });
            json!({ "level": state.level, "nodes": nodes.collect::<Value>() })
        }))
    }

    /// Raises the cluster's level, and returns the previous and the new one.
    ///
    /// The default is the highest level that *any* node supports. An incomplete rolling upgrade is then reported as an
    /// error, whichever node is asked.
    pub async fn raise_level(&self, level: Option<Level>) -> Result<Value, BrokerError> {
        let metadata = &self.context.metadata;
        metadata.catch_up().await?;
        let (previous, highest) =
            metadata.view(|state| (state.level, state.nodes.values().map(|node| node.levels.max).max()));
        let level = level.or(highest).unwrap_or(previous);
        self.check_reserved_topic(level)?;
        // Logged before the proposal, which may take effect even if this node never learns its outcome.
        tracing::info!(%previous, %level, "setting the cluster's feature level at a client's request");
        self.level_result(level, metadata.propose(Command::SetLevel { level }).await?)?;
        Ok(json!({ "previous_level": previous, "level": level }))
    }

    /// Checks that the cluster's level can be raised to `level`, without changing it.
    pub async fn check_level(&self, level: Level) -> Result<(), BrokerError> {
        self.context.metadata.catch_up().await?;
        self.check_reserved_topic(level)?;
        self.level_result(level, self.context.metadata.view(|state| state.check_level(level)))
    }

    /// Fails if `level` enables transactions while a client's topic has the name of their log.
    fn check_reserved_topic(&self, level: Level) -> Result<(), BrokerError> {
        let name = TRANSACTIONS.name;
        let exists = |state: &State| state.level < Level::TRANSACTIONS && state.topics.contains_key(name);
        if level >= Level::TRANSACTIONS && self.context.metadata.view(exists) {
            let text = format!(
                "feature level {level} needs the name {name} for transactions; copy that topic's records \
                 if you need them, and delete it"
            );
            return Err(BrokerError::new(ErrorKind::BadRequest, text));
        }
        Ok(())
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

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use walrus_common::level::Levels;

    use super::*;
    use crate::broker::topics;
    use crate::node::test_nodes::Running;

    #[test]
    fn a_topic_with_the_name_of_the_transaction_log_blocks_the_upgrade_until_it_is_deleted() {
        let dir = tempfile::tempdir().expect("temp dir");
        let old = Running::start_release(Levels { min: Level(1), max: Level(1) }, dir.path());
        old.runtime.block_on(topics::create_transaction_log(old.broker())).expect("creates it, like an old client");
        drop(old);

        let new = Running::start(1, dir.path(), &[]);
        let broker = new.broker();
        new.runtime.block_on(async {
            let refusal = broker.raise_level(None).await.expect_err("the name is taken");
            assert!(refusal.to_string().contains(TRANSACTIONS.name), "{refusal}");
            assert_eq!(broker.check_level(Levels::SUPPORTED.max).await, Err(refusal));
            topics::delete(broker, TRANSACTIONS.name).await.expect("the topic is not internal yet");
            broker.raise_level(None).await.expect("the name is free");

            topics::create_transaction_log(broker).await.expect("creates the real log");
            topics::delete(broker, TRANSACTIONS.name).await.expect_err("the topic is internal now");
            broker.raise_level(None).await.expect("the upgrade can be repeated");
        });
    }
}
