//! Sends an `acks=0` producer to the new leader of its partition, without losing its records.
//!
//! Such a producer gets no response, so it learns of a new leader only when its connection ends, and it never resends
//! a request that it has written. Kafka closes the connection, which drops every request that is still on its way. The
//! cluster moves leaders by itself, so that would lose records without any fault. Instead, this node
//!
//! 1. [forwards](super::forward) the batch to the leader;
//! 2. shuts down only its sending side, which makes the client reconnect and refresh its metadata;
//! 3. stores or forwards the remaining `acks=0` requests until the client closes its side.
//!
//! A client that is served at its [old route](crate::kafka::old_routes) gets no signal, because it may not reconnect.

use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use crate::connection::Close;
use crate::kafka::connection::Connection;

/// Whether the client has to be sent to another leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(in crate::kafka) enum Redirect {
    /// No batch has been forwarded.
    #[default]
    NotNeeded,
    /// The first batch was forwarded while the current read from the socket was handled. The requests that piled up in
    /// the meantime arrive with the next read, so the size of this one says nothing about the backlog.
    Needed,
    /// A batch has been forwarded. The previous read from the socket had `backlog_bytes` of requests.
    Due { backlog_bytes: usize },
    /// The sending side is shut down. A request that needs a response is dropped, and the client retries it.
    Signalled,
}

impl Redirect {
    /// Records that a batch has been forwarded for a client that must be sent elsewhere.
    pub(super) fn record_forward(&mut self) {
        if *self == Redirect::NotNeeded {
            *self = Redirect::Needed;
        }
    }

    /// Records that a read of `bytes` has been handled. Returns true if the client must be signalled now.
    ///
    /// Requests pile up on the connection while a partition moves. If the client reconnected before they were handled,
    /// batches on its new connection could overtake them. The signal is therefore delayed for as long as each read is
    /// smaller than the one before, which shows that the backlog is still shrinking.
    fn record_read(&mut self, bytes: usize) -> bool {
        *self = match *self {
            Redirect::NotNeeded | Redirect::Signalled => return false,
            Redirect::Needed => Redirect::Due { backlog_bytes: usize::MAX },
            Redirect::Due { backlog_bytes } if bytes < backlog_bytes => Redirect::Due { backlog_bytes: bytes },
            Redirect::Due { .. } => Redirect::Signalled,
        };
        *self == Redirect::Signalled
    }
}

impl Connection {
    /// Shuts down the sending side if the client has to find another leader. Call it after each read of `bytes` has
    /// been handled.
    pub(in crate::kafka) async fn signal_redirect(&mut self, bytes: usize) -> Result<(), Close> {
        if !self.redirect.record_read(bytes) {
            return Ok(());
        }
        self.channel.drain_and_send().await?;
        // With TLS this writes to the socket, and waits if the client has stopped reading.
        let limit = self.channel.broker.context.request_timeout();
        Ok(timeout(limit, self.channel.stream.shutdown()).await.map_err(|_| Close::Deadline)??)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_is_signalled_once_when_the_backlog_stops_shrinking() {
        let mut redirect = Redirect::Needed;
        let signals = [1, 90, 20, 20, 30].map(|bytes| redirect.record_read(bytes));
        assert_eq!(signals, [false, false, false, true, false]);
    }
}
