//! `InitProducerId`: assigns an id to an idempotent or transactional producer.

use walrus_common::platform::random::random_u64;

use crate::access::{Operation, Resource, ResourceType, Session};
use crate::log::transactions::Producer;
use crate::server::connection::Close;
use crate::server::kafka::connection::{Connection, Request};
use crate::server::kafka::errors::Code;
use crate::server::kafka::messages::records::{InitProducerIdRequest, InitProducerIdResponse};
use crate::server::kafka::transactions::code;

/// The first version that has `PRODUCER_FENCED`.
const FENCED_VERSION: i16 = 4;

impl Connection {
    /// Assigns a random 63-bit id, which needs no coordination. Among a million active producers, the probability of
    /// any collision is about 1 in 20 million. An idempotent producer that names its previous id gets a new one, as in
    /// Kafka. A transactional id keeps its producer id.
    pub(in crate::server::kafka) async fn init_producer_id(&mut self, request: Request<'_>) -> Result<(), Close> {
        let sent: InitProducerIdRequest<'_> = request.decode()?;
        let new_id = (random_u64()? >> 1) as i64;
        let assigned = if let Some(id) = sent.transactional_id {
            let coordinator = self.transaction_coordinator(id, Operation::Write);
            let claimed =
                (sent.producer_id >= 0).then_some(Producer { id: sent.producer_id, epoch: sent.producer_epoch });
            let assigned = async {
                let (coordinator, id) = coordinator?;
                Ok(coordinator.init(id, claimed, sent.transaction_timeout_ms, new_id).await?)
            };
            self.channel.send_while(Box::pin(assigned)).await?
        } else {
            check_idempotent(&self.channel.session).map(|()| Producer { id: new_id, epoch: 0 })
        };
        let error_code = code(&assigned, request.header.version >= FENCED_VERSION);
        let Producer { id: producer_id, epoch: producer_epoch } = assigned.unwrap_or(Producer { id: -1, epoch: -1 });
        let response = InitProducerIdResponse { error_code, producer_id, producer_epoch, ..Default::default() };
        self.respond(request.header, &response);
        Ok(())
    }
}

fn check_idempotent(session: &Session) -> Result<(), Code> {
    if session.allows_any(Operation::Write, ResourceType::Topic) {
        return Ok(());
    }
    session.require(Operation::IdempotentWrite, Resource::Cluster).map_err(|rejection| rejection.kind.into())
}
