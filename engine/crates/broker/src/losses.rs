//! Lets an operator deal with damaged objects, and accept the gaps that losses have left.

use walrus_client::protocol::status::VerifiedObject;
use walrus_common::types::Offset;
use walrus_context::error::BrokerError;
use walrus_lifecycle::tiering::offload::repair::verify_object;
use walrus_metadata::state::Command;

use super::Broker;

/// Maximum number of partitions in one Raft entry.
const COMMAND_PARTITIONS_MAX: usize = 10_000;

impl Broker {
    /// Handles `CLUSTER repair`. See [`verify_object`].
    pub async fn repair_object(
        &self,
        name: &str,
        offset: u64,
        accepts_loss: bool,
    ) -> Result<Option<VerifiedObject>, BrokerError> {
        let partition = self.log.partition(name).await?;
        verify_object(&self.log, &partition, Offset(offset), accepts_loss).await
    }

    /// Handles `CLUSTER accept-loss`. Returns the names of the affected partitions. A loss that occurs during the
    /// request is not accepted, because the command includes the number of losses that each partition had when it was
    /// read.
    pub async fn accept_losses(&self) -> Result<Vec<String>, BrokerError> {
        let metadata = &self.context.metadata;
        metadata.catch_up().await?;
        let (partitions, names): (Vec<_>, Vec<_>) = metadata.view(|state| {
            let open = state.partitions.values().filter(|info| info.has_open_loss());
            open.map(|info| ((info.id, info.losses), info.name())).unzip()
        });
        for chunk in partitions.chunks(COMMAND_PARTITIONS_MAX) {
            metadata.propose(Command::AcceptLosses { partitions: chunk.to_vec() }).await?;
        }
        self.log.wait_reconciled().await;
        Ok(names)
    }
}
