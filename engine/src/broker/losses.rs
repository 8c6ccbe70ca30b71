//! Lets an operator accept the gaps that losses have left, so that they are no longer a problem.

use walrus_common::level::Level;
use walrus_metadata::MetadataError;
use walrus_metadata::state::Command;

use super::Broker;
use crate::error::BrokerError;

/// Maximum number of partitions in one Raft entry.
const COMMAND_PARTITIONS_MAX: usize = 10_000;

impl Broker {
    /// Handles `CLUSTER accept-loss`. Returns the names of the partitions. A loss that happens meanwhile stays open.
    pub async fn accept_losses(&self) -> Result<Vec<String>, BrokerError> {
        let metadata = &self.context.metadata;
        metadata.catch_up().await?;
        if metadata.level() < Level::ACCEPTED_LOSSES {
            return Err(
                MetadataError::LevelTooLow { feature: "accepted losses", needed: Level::ACCEPTED_LOSSES }.into()
            );
        }
        let (partitions, names): (Vec<_>, Vec<_>) = metadata.view(|state| {
            let open = state.partitions.values().filter(|info| info.has_open_loss());
            open.map(|info| ((info.id, info.losses), info.name())).unzip()
        });
        for chunk in partitions.chunks(COMMAND_PARTITIONS_MAX) {
            metadata.propose(Command::AcceptLosses { partitions: chunk.to_vec() }).await?;
        }
        Ok(names)
    }
}
