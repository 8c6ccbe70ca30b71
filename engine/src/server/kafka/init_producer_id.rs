//! `InitProducerId`: assigns an id to an idempotent producer.

use bytes::BufMut;
use walrus_common::platform::random::random_u64;

use super::connection::{Connection, Request};
use super::errors::Code;
use super::wire::{begin_reply, end_reply};
use crate::server::connection::Close;

/// The error for transactional requests, which are not supported. With other codes the native client retries forever.
pub(super) const NO_TRANSACTIONS: Code = Code::TransactionalIdAuthorizationFailed;

impl Connection {
    /// Assigns a random 63-bit id, which needs no coordination. Among a million active producers, the probability of
    /// any collision is about 1 in 20 million.
    pub(super) fn init_producer_id(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { correlation_id, mut body, .. } = request;
        let encoding = body.encoding;
        let transactional_id = body.nullable_string()?;
        let code = if transactional_id.is_some() { NO_TRANSACTIONS } else { Code::None };
        let producer_id = if code == Code::None { (random_u64()? >> 1) as i64 } else { -1 };
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        encoding.put_end(out);
        out.put_i32(0);
        out.put_i16(code as i16);
        out.put_i64(producer_id);
        out.put_i16(if code == Code::None { 0 } else { -1 });
        encoding.put_end(out);
        end_reply(out, start, 0);
        Ok(())
    }
}
