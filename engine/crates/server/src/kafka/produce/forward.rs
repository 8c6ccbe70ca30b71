//! Forwards the batches of a request that has reached a former leader. [`super::receive`] is the other end.
//!
//! *Invariant:* a batch is sent again only if it is certain that no node has appended it. An unknown outcome is answered
//! as a timeout, because only the client knows whether a second copy does harm.
//!
//! *Invariant:* a connection's batches of one partition are stored in order, or not at all. They are forwarded one at a
//! time, after the connection's earlier appends have completed, and the connection reads no request meanwhile. A batch
//! with an unknown outcome can still arrive later, and [`walrus_broker::forward`] fences it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, timeout};
use walrus_broker::forward::ForwardError;
use walrus_broker::forward::batches::{BatchOutcome, ForwardedBatch, ForwardedProduce};
use walrus_broker::{Broker, RETRY_INTERVAL};
use walrus_common::collections::SmallMap;
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::platform::net::has_peer_closed;
use walrus_common::records::kafka::{Header, ProducerSequence};
use walrus_common::types::NodeId;
use walrus_metadata::state::SegmentAt;
use walrus_partitions::partition::{Partition, Route};

use super::append::Placed;
use super::transactional::Transaction;
use super::{PartitionAppend, Terms};
use crate::connection::Close;
use crate::kafka::connection::Connection;
use crate::kafka::errors::Code;

/// The longest that a request's own timeout can make this node wait for a leader that keeps its lease.
const TIMEOUT_MAX: Duration = Duration::from_mins(1);

/// A valid batch whose partition another node leads.
pub(super) struct Misdirected<'a> {
    /// Its place among the partitions of the response.
    position: usize,
    topic: &'a str,
    index: i32,
    bytes: &'a [u8],
    sequence: Option<ProducerSequence>,
    partition: Arc<Partition>,
    /// The route and the open segment at the last attempt.
    tried: (Route, SegmentAt),
}

impl<'a> Misdirected<'a> {
    pub(super) fn new(position: usize, topic: &'a str, index: i32, bytes: &'a [u8], partition: Arc<Partition>) -> Self {
        let sequence = Header::read(bytes).and_then(|header| header.sequence);
        Misdirected { position, topic, index, bytes, sequence, tried: partition.route_and_last(), partition }
    }
}

/// The batches that one round sends to one leader.
#[derive(Default)]
struct Message<'a> {
    batches: Vec<Misdirected<'a>>,
    size: Size,
}

/// The bytes of a message's batches.
#[derive(Default)]
struct Size(usize);

impl Size {
    /// Adds a batch and returns true, unless the message would exceed the window. The first batch may exceed it.
    fn try_add(&mut self, bytes: usize, window_bytes: usize) -> bool {
        let fits = self.0 == 0 || self.0 + bytes <= window_bytes;
        if fits {
            self.0 += bytes;
        }
        fits
    }
}

impl Connection {
    /// Returns true if this node forwards the batch, should another node lead its partition.
    pub(super) fn forwards(&self, partition: &Partition, terms: &Terms<'_>, is_idempotent: bool) -> bool {
        // With `acks=0`, a rejection would lose the batch, whatever the client.
        terms.acks == 0 && !is_idempotent || terms.old_routes.covers(&self.channel.broker.log, partition)
    }

    /// Gets an outcome for each of the batches, which have distinct partitions, and puts it into `results`.
    pub(super) async fn forward(
        &mut self,
        mut pending: Vec<Misdirected<'_>>,
        terms: &Terms<'_>,
        mut transaction: Option<&mut Transaction<'_>>,
        results: &mut [PartitionAppend],
    ) -> Result<(), Close> {
        let broker = Arc::clone(&self.channel.broker);
        results.iter().for_each(PartitionAppend::start_replicating);

        while !pending.is_empty() {
            // An earlier batch that this node has accepted may yet fail. The leader would not know of it, and could store
            // its successor.
            self.channel.drain().await?;

            let mut messages = SmallMap::<NodeId, Message<'_>>::new();
            let mut blocked = Vec::new();
            for mut batch in std::mem::take(&mut pending) {
                batch.tried = batch.partition.route_and_last();
                match batch.tried.0 {
                    Route::Node(leader) if self.must_reject(&batch, leader, terms) => {
                        results[batch.position] = self.conclude(&batch, BatchOutcome::NotLeader);
                    }
                    Route::Node(_) if !broker.context.lease.is_valid() => blocked.push(batch),
                    Route::Node(leader) => {
                        let message = messages.entry(leader).or_default();
                        if message.size.try_add(batch.bytes.len(), broker.forwards.window_bytes()) {
                            message.batches.push(batch);
                        } else {
                            pending.push(batch);
                        }
                    }
                    Route::Here | Route::Wait | Route::Deleted => {
                        let Misdirected { topic, index, bytes, .. } = batch;
                        match self.append(topic, index, bytes, terms, transaction.as_deref_mut()).await? {
                            Placed::Here(append) => results[batch.position] = append,
                            Placed::Elsewhere(partition) => pending.push(Misdirected { partition, ..batch }),
                        }
                    }
                }
            }

            for (batch, outcome) in self.send_all(messages, terms).await? {
                if outcome == BatchOutcome::NotLeader {
                    blocked.push(batch);
                    continue;
                }
                broker.counters.forwarded_produce_bytes.fetch_add(batch.bytes.len() as u64, Ordering::Relaxed);
                if !terms.old_routes.covers(&broker.log, &batch.partition) {
                    self.redirect.record_forward();
                }
                results[batch.position] = self.conclude(&batch, outcome);
            }

            let Some(first) = blocked.first() else { continue };
            if self.leader_deadline.is_over(Instant::now(), broker.context.request_timeout()) {
                for batch in blocked {
                    results[batch.position] = self.conclude(&batch, BatchOutcome::NotLeader);
                }
            } else {
                // Retry on a timeout too, because the leader may become ready without any change on this node.
                let changed = timeout(RETRY_INTERVAL, first.partition.changed_since(first.tried));
                let _ = self.channel.send_while(Box::pin(changed)).await?;
                pending.append(&mut blocked);
            }
        }

        self.channel.pending_responses.restart_failure_window();
        Ok(())
    }

    /// Returns true if the batch must neither be sent to `leader`, nor wait for another.
    fn must_reject(&self, batch: &Misdirected<'_>, leader: NodeId, terms: &Terms<'_>) -> bool {
        if batch.sequence.is_some() && self.channel.pending_responses.failed_at.is_some() {
            return true;
        }

        // A client that has given up may have written the same records to the leader since, and newer ones after them.
        let has_given_up = has_peer_closed(self.channel.stream.socket());
        let is_leader_down = || self.channel.broker.context.metadata.unreachable_nodes().contains(&leader);
        // With `acks=0`, the client does not retry.
        terms.acks != 0 && (has_given_up || self.wait_delays_others() && is_leader_down())
    }

    /// Sends the messages concurrently, and returns each batch with its outcome.
    async fn send_all<'a>(
        &mut self,
        messages: SmallMap<NodeId, Message<'a>>,
        terms: &Terms<'_>,
    ) -> Result<Vec<(Misdirected<'a>, BatchOutcome)>, Close> {
        let broker = Arc::clone(&self.channel.broker);
        let sends = messages.into_iter().map(|(leader, Message { batches, .. })| {
            let produce = self.describe(&batches, terms);
            let broker = &broker;
            async move {
                let bytes: Vec<&[u8]> = batches.iter().map(|batch| batch.bytes).collect();
                let outcomes = send(broker, leader, &produce, &bytes, terms.timeout.min(TIMEOUT_MAX)).await;
                batches.into_iter().zip(outcomes)
            }
        });
        let sends = join_all(sends);
        Ok(self.channel.send_while(Box::pin(sends)).await?.into_iter().flatten().collect())
    }

    fn describe(&self, batches: &[Misdirected<'_>], terms: &Terms<'_>) -> ForwardedProduce {
        let describe = |batch: &Misdirected<'_>| ForwardedBatch {
            partition: batch.partition.name.to_string(),
            at: batch.tried.1,
            is_behind: self.is_behind(batch),
            bytes: batch.bytes.len(),
        };
        ForwardedProduce {
            version: terms.version,
            acks_all: terms.acks == -1,
            transactional_id: terms.transactional_id.map(str::to_owned),
            user: self.channel.session.principal().map(|user| user.name().to_owned()),
            batches: batches.iter().map(describe).collect(),
        }
    }

    fn is_behind(&self, batch: &Misdirected<'_>) -> bool {
        batch.sequence.is_some_and(|sequence| self.pending_retries.has_earlier(&batch.partition.name, sequence))
    }

    /// Turns a batch's last outcome into its part of the response.
    fn conclude(&mut self, batch: &Misdirected<'_>, outcome: BatchOutcome) -> PartitionAppend {
        let append = PartitionAppend::from_outcome(batch.index, outcome);
        if let Some(sequence) = batch.sequence {
            self.pending_retries.record_outcome(&batch.partition.name, sequence, append.code);
        }
        append
    }
}

/// Returns one outcome for each batch.
async fn send(
    broker: &Broker,
    leader: NodeId,
    produce: &ForwardedProduce,
    batches: &[&[u8]],
    timeout: Duration,
) -> Vec<BatchOutcome> {
    let failure = match broker.forwards.produce(&broker.log, leader, produce, batches, timeout).await {
        Ok(outcomes) => return outcomes,
        Err(ForwardError::NotSent) => BatchOutcome::NotLeader,
        Err(ForwardError::Unknown) if injected_bugs::is_on(Bug::UnknownOutcomeResent) => BatchOutcome::NotLeader,
        Err(ForwardError::Unknown) => BatchOutcome::Rejected { code: Code::RequestTimedOut as i16, message: None },
    };
    vec![failure; batches.len()]
}

#[cfg(test)]
mod tests {
    use super::Size;

    #[test]
    fn only_the_first_batch_of_a_message_may_exceed_the_window() {
        let added = |batches: [usize; 4]| {
            let mut size = Size::default();
            batches.map(|bytes| size.try_add(bytes, 100))
        };
        assert_eq!(added([60, 50, 40, 1]), [true, false, true, false]);
        assert_eq!(added([150, 1, 1, 1]), [true, false, false, false]);
    }
}
