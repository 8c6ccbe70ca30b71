//! Keeps the records of an `acks=0` producer when their partition moves to another node.
//!
//! Such a producer gets no response, so it learns of a new leader only when its connection ends, and it never resends
//! a request that it has written. Kafka closes the connection, which drops every request that is still on its way. The
//! cluster moves leaders by itself, so that would lose records without any fault. Instead, this node
//!
//! 1. forwards the batch to the leader, and waits for the outcome before it reads the next one;
//! 2. shuts down only its sending side, which makes the client reconnect and refresh its metadata;
//! 3. stores or forwards the remaining `acks=0` requests until the client closes its side.
//!
//! A client that never reads from the connection misses the signal, and its batches keep being forwarded.

use std::sync::Arc;

use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, timeout};
use walrus_broker::RETRY_INTERVAL;
use walrus_broker::forward::ForwardError;
use walrus_broker::forward::messages::{Remainder, put_batch_group};
use walrus_common::records::kafka;
use walrus_context::error::BrokerError;
use walrus_partitions::partition::Route;

use super::PartitionAppend;
use crate::connection::Close;
use crate::kafka::connection::Connection;
use crate::kafka::errors::Code;
use crate::kafka::internal_name;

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
    /// Stores a valid `acks=0` batch that was rejected because this node does not lead its partition.
    pub(super) async fn append_at_leader(
        &mut self,
        topic: &str,
        index: i32,
        batch: &[u8],
        version: i16,
    ) -> Result<PartitionAppend, Close> {
        let broker = Arc::clone(&self.channel.broker);
        let limit = broker.context.request_timeout();

        // Do not forward the batch of an idempotent producer. The guards that keep its batches in order work only on a
        // direct connection to the leader.
        let may_forward = kafka::Header::read(batch).is_some_and(|header| header.sequence.is_none());
        let name = internal_name(topic, index).filter(|_| may_forward);

        while let Some(partition) = name.as_ref().and_then(|name| broker.log.partitions().get(name)) {
            let (route, at) = partition.route_and_last();
            if let Route::Node(node_id) = route {
                let mut group = Vec::new();
                put_batch_group(&mut group, &partition.name, at, batch);
                let written = self.channel.send_while(Box::pin(broker.forwards.write(node_id, &group))).await?;

                let remainder = match written.map(|mut outcomes| outcomes.pop()) {
                    Ok(Some(outcome)) => outcome.rest,
                    Err(ForwardError::NotSent) => Remainder::NotLeader,
                    // The batch may have been stored, so it must not be sent again.
                    Ok(None) | Err(ForwardError::Unknown) => Remainder::Rejected(BrokerError::append_outcome_unknown()),
                };
                match remainder {
                    Remainder::Nothing => return Ok(self.forwarded(index)),
                    Remainder::Rejected(rejection) => return Ok(self.reject(&partition.name, index, &rejection)),
                    Remainder::NotLeader => {}
                }
            } else if route == Route::Here {
                let appended = self.append(topic, index, batch, version, false, None).await?;
                if appended.code != Code::NotLeaderOrFollower {
                    return Ok(appended);
                }
            }

            if self.leader_deadline.is_over(Instant::now(), limit) {
                break;
            }
            // Retry on a timeout too, because the leader may become ready without any change on this node.
            let changed = timeout(RETRY_INTERVAL, partition.changed_since((route, at)));
            let _ = self.channel.send_while(Box::pin(changed)).await?;
        }

        Ok(PartitionAppend::rejected(index, Code::NotLeaderOrFollower))
    }

    fn forwarded(&mut self, index: i32) -> PartitionAppend {
        if self.redirect == Redirect::NotNeeded {
            self.redirect = Redirect::Needed;
        }
        PartitionAppend::rejected(index, Code::None)
    }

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
