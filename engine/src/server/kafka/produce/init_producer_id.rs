//! `InitProducerId`: assigns an id to an idempotent producer.

use walrus_common::platform::random::random_u64;

use crate::access::{Operation, Resource, ResourceType, Session};
use crate::server::connection::Close;
use crate::server::kafka::authorize::Guarded;
use crate::server::kafka::connection::{Connection, Request};
use crate::server::kafka::errors::Code;
use crate::server::kafka::messages::records::{InitProducerIdRequest, InitProducerIdResponse};

/// The error for transactional requests, which are not supported. With other codes the native client retries forever.
pub(in crate::server::kafka) const NO_TRANSACTIONS: Code = Code::TransactionalIdAuthorizationFailed;

impl Connection {
    /// Assigns a random 63-bit id, which needs no coordination. Among a million active producers, the probability of
    /// any collision is about 1 in 20 million. A producer that names its previous id gets a new one, as in Kafka.
    pub(in crate::server::kafka) fn init_producer_id(&mut self, request: Request<'_>) -> Result<(), Close> {
        let InitProducerIdRequest { transactional_id, .. } = request.decode()?;
        let response = match check(&self.channel.session, transactional_id) {
            Ok(()) => InitProducerIdResponse { producer_id: (random_u64()? >> 1) as i64, ..Default::default() },
            Err(error_code) => InitProducerIdResponse { error_code, producer_epoch: -1, ..Default::default() },
        };
        self.respond(request.header, &response);
        Ok(())
    }
}

fn check(session: &Session, transactional_id: Option<Guarded<'_>>) -> Result<(), Code> {
    if let Some(id) = transactional_id {
        id.transactional_id(session, Operation::Write).map_err(|(code, _)| code)?;
        return Err(NO_TRANSACTIONS);
    }
    if session.allows_any(Operation::Write, ResourceType::Topic) {
        return Ok(());
    }
    session.require(Operation::IdempotentWrite, Resource::Cluster).map_err(|rejection| rejection.kind.into())
}
