//! One attempt to append a valid batch. It is the same for a batch from a client and for one that was forwarded; they
//! differ only in how they wait between attempts.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use walrus_broker::Broker;
use walrus_broker::forward::generations::Sender;
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::records::kafka::{Compression, RecordBatch};
use walrus_partitions::Log;
use walrus_partitions::append::rules::record_problem;
use walrus_partitions::append::{BatchOptions, Blocked, NotReady, Payload};
use walrus_partitions::partition::Partition;
use walrus_partitions::transactions::{Producer, TransactionBlocked};

use super::PartitionAppend;
use super::decompress::Validator;
use super::transactional::Transaction;
use crate::kafka::errors::Code;

/// How long a request's batches wait for their predecessors, which a former leader may still be forwarding.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(1);

/// A batch and all that stays the same from one attempt to the next.
pub(super) struct Attempt<'a> {
    pub(super) index: i32,
    pub(super) batch: RecordBatch<'a>,
    pub(super) options: BatchOptions,
    /// When this node began to handle the request.
    pub(super) started: Instant,
    /// For a forwarded batch: the node that has sent it, and the generation of its write.
    pub(super) sender: Option<(&'a Sender, u64)>,
}

/// What an attempt has found.
pub(super) enum Verdict {
    /// The batch was accepted, is a duplicate, or was rejected for good.
    Decided(PartitionAppend),
    /// The coordinator must confirm this producer's transaction first.
    Unverified(Producer),
    /// Try again after a short pause.
    AwaitsPredecessor,
    /// The wait has expired. In the next attempt, the sequence numbers alone decide.
    MissesPredecessor,
    Blocked(Blocked),
}

impl Attempt<'_> {
    /// Appends the batch unless something blocks it. `transaction` is given for a transactional batch.
    pub(super) async fn make(
        &mut self,
        broker: &Broker,
        validator: &mut Validator,
        partition: &Arc<Partition>,
        transaction: Option<&Transaction<'_>>,
    ) -> Verdict {
        let log = &broker.log;
        let index = self.index;
        let rejected = |code| Verdict::Decided(PartitionAppend::rejected(index, code));
        if exceeds_segment(partition, self.batch.total_bytes()) {
            return rejected(Code::RecordListTooLarge);
        }

        // Each attempt converts the batch again. No budget covers the result, so it must not be kept during a wait.
        let converted = match conversion(log, partition, &self.batch) {
            None => None,
            Some((to, bytes_max)) => {
                match Box::pin(validator.recompress(log.decoders(), &self.batch, to, bytes_max)).await {
                    Ok(converted) => Some(converted),
                    Err(bad) => return rejected(bad.into()),
                }
            }
        };
        let batch = converted.as_ref().map_or(self.batch, |converted| converted.result(self.batch));

        // While the guard is held, no write of a newer generation from this sender can be appended.
        let _generation = match self.sender.map(|(sender, generation)| sender.enter(generation)) {
            Some(None) => return Verdict::Blocked(Blocked::NotReady(NotReady::OtherSegment)),
            guard => guard,
        };
        let appended = if let Some((transaction, sequence)) = transaction.zip(batch.sequence) {
            let producer = Producer { id: sequence.producer_id, epoch: sequence.epoch };
            let verified = transaction.result(partition, producer).and_then(Result::ok);
            match log.append_transactional(partition, batch, transaction.id_hash(), verified, self.options) {
                Ok(accepted) => Ok(accepted),
                Err(TransactionBlocked::Append(blocked)) => Err(blocked),
                Err(TransactionBlocked::Unprepared | TransactionBlocked::Unverified) => {
                    return transaction
                        .denial(log, partition, producer)
                        .map_or(Verdict::Unverified(producer), rejected);
                }
            }
        } else {
            log.append(partition, Payload::Batch { batch, options: self.options })
        };

        match appended {
            Ok(accepted) => {
                broker.counters.add_records(accepted.count);
                Verdict::Decided(PartitionAppend::accepted(index, Arc::clone(partition), accepted))
            }
            Err(Blocked::Duplicate(offset)) => Verdict::Decided(PartitionAppend::stored(index, offset)),
            Err(Blocked::Overtaking { lacks_first_batch }) => self.hold_back(broker, lacks_first_batch),
            Err(blocked) => Verdict::Blocked(blocked),
        }
    }

    /// Handles a batch whose predecessor is missing. See [`super::order`].
    #[cold]
    fn hold_back(&mut self, broker: &Broker, lacks_first_batch: bool) -> Verdict {
        // If the producer's first batch is overtaken, its retries are rejected forever, so wait for it as long as a
        // former leader tries. It may also never come, because the topic was created again. KafkaJS would not recover
        // from a rejection then.
        let context = &broker.context;
        let limit = if lacks_first_batch { context.request_timeout() } else { context.scaled(PREDECESSOR_TIMEOUT) };
        if self.started.elapsed() >= limit || injected_bugs::is_on(Bug::ForwardedBatchOvertaken) {
            self.options.may_overtake = false;
            return Verdict::MissesPredecessor;
        }
        Verdict::AwaitsPredecessor
    }
}

/// Returns the topic's codec and its limit on the result, if the batch must be converted. A batch that exceeds a limit
/// as it was sent stays as it is, so that the append rejects it, as in Kafka.
fn conversion(log: &Log, partition: &Partition, batch: &RecordBatch<'_>) -> Option<(Compression, usize)> {
    let rules = partition.append_rules();
    let config = &log.context().config;
    let to = rules.compression.filter(|to| to.changes(batch))?;
    let bytes_max =
        rules.max_batch_bytes.map_or(config.max_frame_bytes, |bytes| bytes as usize).min(config.batch_bytes_max());
    let is_valid = record_problem(&rules, &batch.contents, batch.is_compressed()).is_none();
    (is_valid && batch.total_bytes() <= bytes_max).then_some((to, bytes_max))
}

/// Returns true if a batch is within `max.message.bytes` but larger than `segment.bytes`, which Kafka rejects. Segments
/// that are smaller than Kafka allows are exempt.
fn exceeds_segment(partition: &Partition, bytes: usize) -> bool {
    const SEGMENT_BYTES_MIN: u64 = 1 << 20;
    let bytes = bytes as u64;
    bytes > SEGMENT_BYTES_MIN && {
        let config = partition.config();
        config.append.max_batch_bytes.is_none_or(|limit| bytes <= u64::from(limit))
            && config.chosen_segment_bytes().is_some_and(|limit| (SEGMENT_BYTES_MIN..bytes).contains(&limit))
    }
}
