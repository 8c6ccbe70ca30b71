//! Validates the batch of one partition and appends it, waiting for whatever blocks it.

use std::sync::Arc;

use tokio::time::{Instant, sleep, timeout};
use walrus_broker::RETRY_INTERVAL;
use walrus_common::records::kafka::{BadBatch, RecordBatch};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_coordinators::internal_topic::is_internal;
use walrus_partitions::Log;
use walrus_partitions::append::{BatchOptions, Blocked, NotReady};
use walrus_partitions::partition::{Partition, Route};

use super::attempt::{Attempt, Verdict};
use super::transactional::Transaction;
use super::{PartitionAppend, Terms};
use crate::connection::Close;
use crate::kafka::apis::Api;
use crate::kafka::connection::Connection;
use crate::kafka::errors::Code;
use crate::kafka::leader_wait::ProducedPartitions;
use crate::kafka::old_routes::OldRoutes;
use crate::kafka::{internal_name, leaders};

/// The oldest supported version. Older ones carry message formats that Walrus does not store.
const VERSION_MIN: i16 = 3;
/// From this version on, batches may be compressed with zstd.
const ZSTD_VERSION: i16 = 7;

/// The outcome of a wait: `None` if the append is to be tried again, or the error that the client gets.
type Waited = Result<Option<Code>, Close>;

/// Which node decides a batch.
pub(super) enum Placed {
    Here(PartitionAppend),
    /// The batch is valid, and must be [forwarded](super::forward) to the leader of this partition.
    Elsewhere(Arc<Partition>),
}

/// Admits a batch above `--max-frame-bytes` if its topic has a limit of its own that allows it.
#[cold]
fn check_large_batch(log: &Log, partition: &str, bytes: usize) -> Result<(), (Code, Option<Arc<str>>)> {
    // The topic may be so new that this node does not know it yet. Report it as unknown, because clients retry after
    // that error, but not after `MESSAGE_TOO_LARGE`.
    let partition = log.partitions().get(partition).ok_or((Code::UnknownTopicOrPartition, None))?;
    let config = &log.context().config;
    let (limit, name) = match partition.append_rules().max_batch_bytes.map(|limit| limit as usize) {
        None => (config.max_frame_bytes, "this node's --max-frame-bytes"),
        // The topic's setting was validated by another node, which may have more memory.
        Some(limit) if limit > config.batch_bytes_max() => (config.batch_bytes_max(), "this node's memory"),
        Some(limit) => (limit, "the topic's max.message.bytes"),
    };
    if bytes <= limit {
        return Ok(());
    }
    let text = format!("the batch has {bytes} bytes, but {name} allows {limit}");
    Err((Code::MessageTooLarge, Some(text.into())))
}

impl Connection {
    /// Validates one batch and appends it.
    pub(super) async fn append(
        &mut self,
        name: &str,
        index: i32,
        batch: &[u8],
        terms: &Terms<'_>,
        transaction: Option<&mut Transaction<'_>>,
    ) -> Result<Placed, Close> {
        let rejected = |code| Ok(Placed::Here(PartitionAppend::rejected(index, code)));
        let version = terms.version;

        if version < VERSION_MIN {
            return rejected(Code::UnsupportedVersion);
        }
        if is_internal(name) {
            return rejected(Code::InvalidTopic);
        }
        let Some(name) = internal_name(name, index) else { return rejected(Code::UnknownTopicOrPartition) };
        let bytes = if batch.is_empty() { terms.skipped_bytes } else { batch.len() };
        if bytes > self.channel.broker.context.config.max_frame_bytes
            && let Err((code, message)) = check_large_batch(&self.channel.broker.log, &name, bytes)
        {
            let mut append = PartitionAppend::rejected(index, code);
            append.message = message;
            return Ok(Placed::Here(append));
        }

        let mut batch = match RecordBatch::parse_produced(batch) {
            Ok(batch) if batch.is_zstd() && version < ZSTD_VERSION => {
                return rejected(Code::UnsupportedCompressionType);
            }
            Ok(batch) => batch,
            Err(bad) => {
                tracing::debug!(partition = %name, %bad, "rejected a record batch");
                return rejected(bad.into());
            }
        };
        if batch.is_compressed()
            && let Err(bad) = self.validate_compressed(&mut batch).await
        {
            tracing::debug!(partition = %name, %bad, "rejected a compressed record batch");
            return rejected(bad.into());
        }

        let transaction = transaction.filter(|_| batch.is_transactional());
        if batch.is_transactional() && transaction.is_none() {
            return rejected(Code::TransactionalIdAuthorizationFailed);
        }

        let mut options = BatchOptions { acks_all: terms.acks == -1, ..BatchOptions::INTERNAL };
        if let Some(sequence) = batch.sequence {
            options.is_behind = self.pending_retries.has_earlier(&name, sequence);
            options.user = self.channel.session.principal().map(|user| self.channel.broker.log.hash_name(user.name()));
            options.is_version_2 = transaction.is_some() && Api::Produce.is_transaction_version_2(version);
            options.may_overtake =
                terms.old_routes != OldRoutes::Rejected && !self.missed_predecessor.is_recent(terms.started);
        }

        let attempt = Attempt { index, batch, options, started: terms.started, sender: None };
        let placed = self.append_batch(&name, attempt, terms, transaction).await?;
        if let (Some(sequence), Placed::Here(append)) = (batch.sequence, &placed) {
            self.pending_retries.record_outcome(&name, sequence, append.code);
        }
        Ok(placed)
    }

    /// Validates a compressed batch. Charges the decompression to the client's quota at once, because the request may
    /// end before it reaches the usual charge.
    async fn validate_compressed(&mut self, batch: &mut RecordBatch<'_>) -> Result<(), BadBatch> {
        let validated = self.validator.validate(self.channel.broker.log.decoders(), batch).await;
        self.channel.charge_decompression(self.validator.cost(batch.total_bytes()));
        validated
    }

    /// Appends a valid batch, waiting for a leader if there is none. `transaction` is given for a transactional batch.
    async fn append_batch(
        &mut self,
        name: &str,
        mut attempt: Attempt<'_>,
        terms: &Terms<'_>,
        mut transaction: Option<&mut Transaction<'_>>,
    ) -> Result<Placed, Close> {
        let index = attempt.index;
        let rejected = |code| Ok(Placed::Here(PartitionAppend::rejected(index, code)));
        let is_idempotent = attempt.batch.sequence.is_some();
        let broker = Arc::clone(&self.channel.broker);
        let log = &broker.log;

        loop {
            if is_idempotent && self.channel.pending_responses.failed_at.is_some() {
                return rejected(Code::NotLeaderOrFollower);
            }

            let partition = match log.partitions().get(name) {
                Some(partition) => partition,
                None if self.is_past_leader_deadline() => return rejected(Code::NotLeaderOrFollower),
                None => match self.channel.send_while(Box::pin(log.partition(name))).await? {
                    Ok(partition) => partition,
                    Err(rejection) => return Ok(self.reject(name, index, &rejection)),
                },
            };

            let blocked = match attempt.make(&broker, &mut self.validator, &partition, transaction.as_deref()).await {
                Verdict::Decided(append) => return Ok(Placed::Here(append)),
                Verdict::Unverified(_) if self.is_past_leader_deadline() => return rejected(Code::NotLeaderOrFollower),
                Verdict::Unverified(producer) => {
                    let transaction = transaction.as_deref_mut().expect("only a transaction is verified");
                    self.channel.send_while(Box::pin(transaction.verify(log, producer, vec![partition]))).await?;
                    self.check_not_abandoned(transaction, producer, name)?;
                    continue;
                }
                Verdict::AwaitsPredecessor => {
                    self.channel.send_while(Box::pin(sleep(RETRY_INTERVAL))).await?;
                    continue;
                }
                Verdict::MissesPredecessor => {
                    self.missed_predecessor.record(Instant::now());
                    continue;
                }
                Verdict::Blocked(blocked) => blocked,
            };

            match blocked {
                Blocked::Elsewhere(_) if self.forwards(&partition, terms, is_idempotent) => {
                    return Ok(Placed::Elsewhere(partition));
                }
                Blocked::Elsewhere(_) if !self.has_caught_up => {
                    self.channel.send_while(Box::pin(leaders::catch_up(log, terms.old_routes))).await?;
                    self.channel.pending_responses.restart_failure_window();
                    self.has_caught_up = true;
                }
                // The client retries at the leader that the response names, or refreshes its metadata.
                Blocked::Elsewhere(_) => return rejected(Code::NotLeaderOrFollower),
                Blocked::NotReady(reason) if reason.awaits_leader() && self.is_past_leader_deadline() => {
                    return rejected(Code::NotLeaderOrFollower);
                }
                Blocked::NotReady(NotReady::RollingOver) => {
                    if let Some(code) = self.wait_for_rollover(&partition).await? {
                        return rejected(code);
                    }
                }
                Blocked::Rejected(rejection) if attempt.options.is_behind && rejection.kind == ErrorKind::NotReady => {
                    return rejected(Code::NotLeaderOrFollower);
                }
                Blocked::Deleted => {}
                blocked => {
                    if let Err(rejection) = self.channel.unblock(&partition, blocked).await? {
                        return Ok(self.reject(name, index, &rejection));
                    }
                }
            }
        }
    }

    async fn wait_for_rollover(&mut self, partition: &Partition) -> Waited {
        let broker = &self.channel.broker;
        if self.wait_delays_others() && broker.log.is_recovering(partition) {
            return Ok(Some(Code::NotLeaderOrFollower));
        }
        // Wait only briefly and let the caller retry, so that the check above runs again. A rollover that cannot finish
        // turns into a recovery.
        let _ = self.channel.send_while(Box::pin(timeout(RETRY_INTERVAL, partition.wait_writable()))).await?;
        // If another node leads the next segment, this node has only just learned that, so its metadata is current.
        // Catching up again would only delay the response that redirects the client.
        self.has_caught_up |= matches!(partition.route(), Route::Node(_));
        Ok(None)
    }

    /// Returns true if a request must not wait out a failure (see [`crate::kafka::leader_wait`]). It would delay this
    /// connection's other partitions, or clients that need the memory of the read buffer that it holds.
    pub(super) fn wait_delays_others(&self) -> bool {
        matches!(self.produced_to, ProducedPartitions::Several) || self.channel.memory.buffers.is_scarce()
    }

    fn is_past_leader_deadline(&mut self) -> bool {
        let limit = self.channel.broker.context.request_timeout();
        self.leader_deadline.is_over(Instant::now(), limit)
    }

    fn reject(&mut self, partition: &str, index: i32, rejection: &BrokerError) -> Placed {
        if rejection.kind == ErrorKind::NotReady {
            self.leader_deadline.expire(Instant::now());
        }
        Placed::Here(PartitionAppend::failed(partition, index, rejection))
    }
}
