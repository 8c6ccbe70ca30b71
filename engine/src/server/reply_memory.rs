//! Memory for one reply, until it is sent.

use crate::broker::Broker;
use crate::error::{BrokerError, ErrorKind};
use crate::memory::Reservation;

/// A reply that is no larger needs no memory of its own.
pub(crate) const SMALL_BYTES: usize = 64 << 10;

/// What every connection may have, and a part of the budget of all of them.
#[derive(Default)]
pub(super) struct ReplyMemory {
    reserved: Option<Reservation>,
}

impl ReplyMemory {
    /// Largest reply for which there is memory.
    pub(super) fn reply_bytes_max(&self) -> usize {
        self.reserved.as_ref().map_or(SMALL_BYTES, |reserved| reserved.bytes().max(SMALL_BYTES))
    }

    /// Makes room for so many bytes.
    pub(super) fn grow(&mut self, broker: &Broker, bytes: usize) -> Result<(), BrokerError> {
        if bytes > self.reply_bytes_max() {
            self.reserved = None;
            self.reserved = broker.replies.try_reserve(bytes);
            if self.reserved.is_none() {
                return Err(BrokerError::new(ErrorKind::Overloaded, "too many replies are waiting to be taken"));
            }
        }
        Ok(())
    }

    /// What is to be held until the reply is sent.
    pub(super) fn into_reservation(self) -> Option<Reservation> {
        self.reserved
    }
}
