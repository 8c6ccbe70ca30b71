//! Drops the transactional writes that arrive on a connection which their producer has given up.
//!
//! In transaction version 1, a write does not say to which transaction it belongs. If it is delayed until its producer
//! has aborted and begun the next transaction, it would join that one. A client gives up a request by closing its
//! connection, and goes on with a new one. A write is therefore dropped if this node has seen either.
//!
//! Dropping a write is always safe, because it was not acknowledged. A live client sends it again.

use walrus_common::platform::net::has_peer_closed;
use walrus_common::records::kafka::Producer;
use walrus_context::error::{BrokerError, ErrorKind};

use super::transactional::Transaction;
use crate::connection::Close;
use crate::kafka::connection::Connection;

impl Connection {
    /// Fails if the client has closed this connection.
    pub(in crate::kafka) fn check_not_closed(&self) -> Result<(), Close> {
        if has_peer_closed(self.channel.stream.socket()) { Err(Close::Io) } else { Ok(()) }
    }

    /// Fails in transaction version 1 if the client has closed this connection, or if `producer` writes to the
    /// partition on a newer one. Call this after each verification, because the client may give up while that waits.
    pub(super) fn check_not_abandoned(
        &mut self,
        transaction: &Transaction<'_>,
        producer: Producer,
        partition: &str,
    ) -> Result<(), Close> {
        if transaction.is_version_2() {
            return Ok(());
        }
        self.check_not_closed()?;

        let connections = &self.channel.broker.context.connections;
        if connections.claim(&mut self.writer, self.number, transaction.id(), producer, partition) {
            return Ok(());
        }
        let text = "a transactional write arrived on a connection that its producer has replaced; it may be delayed";
        Err(Close::Rejected(BrokerError::new(ErrorKind::BadRequest, text)))
    }
}
