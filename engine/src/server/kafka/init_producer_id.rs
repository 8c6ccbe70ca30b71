//! `InitProducerId`: assigns an id to an idempotent producer.

use walrus_common::platform::random::random_u64;

use super::connection::{Connection, Request};
use super::errors::Code;
use super::messages::records::{InitProducerIdRequest, InitProducerIdResponse};
use crate::server::connection::Close;

/// The error for transactional requests, which are not supported. With other codes the native client retries forever.
pub(super) const NO_TRANSACTIONS: Code = Code::TransactionalIdAuthorizationFailed;

impl Connection {
    /// Assigns a random 63-bit id, which needs no coordination. Among a million active producers, the probability of
    /// any collision is about 1 in 20 million. A producer that names its previous id gets a new one, as in Kafka.
    pub(super) fn init_producer_id(&mut self, request: Request<'_>) -> Result<(), Close> {
        let InitProducerIdRequest { transactional_id, .. } = request.decode()?;
        let response = match transactional_id {
            Some(_) => InitProducerIdResponse { error_code: NO_TRANSACTIONS, producer_epoch: -1, ..Default::default() },
            None => InitProducerIdResponse { producer_id: (random_u64()? >> 1) as i64, ..Default::default() },
        };
        self.respond(request.header, &response);
        Ok(())
    }
}
