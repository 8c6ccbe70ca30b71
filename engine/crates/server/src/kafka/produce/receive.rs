//! Stores the batches that a former leader has [forwarded](super::forward).
//!
//! A batch takes one hop. Whatever a client's connection would wait out as a change of leader is
//! [`BatchOutcome::NotLeader`] here, and the sender waits instead.

use std::future::poll_fn;
use std::sync::Arc;

use tokio::time::{Instant, sleep};
use walrus_broker::forward::batches::{BatchOutcome, ForwardedProduce};
use walrus_broker::forward::generations::Sender;
use walrus_broker::{Broker, RETRY_INTERVAL};
use walrus_common::records::kafka::RecordBatch;
use walrus_partitions::append::{BatchOptions, Blocked};

use super::PartitionAppend;
use super::attempt::{Attempt, Verdict};
use super::decompress::Validator;
use super::transactional::Transaction;
use crate::kafka::apis::Api;

/// Appends the batches, waits until they are committed, and returns their outcomes. Returns `None` if one is invalid.
pub(crate) async fn store_forwarded(
    broker: &Broker,
    sender: (&Sender, u64),
    produce: &ForwardedProduce,
    batches: &[&[u8]],
) -> Option<Vec<BatchOutcome>> {
    let log = &broker.log;
    let started = Instant::now();
    let named = || produce.batches.iter().zip(batches.iter().copied());

    let mut transaction = produce.transactional_id.as_deref().map(|id| Transaction::new(log, id, produce.version));
    if let Some(transaction) = &mut transaction {
        transaction.verify_all(log, named().map(|(sent, bytes)| (sent.partition.clone(), bytes)).collect()).await;
    }

    let mut validator = Validator::default();
    let mut appends = Vec::with_capacity(batches.len());
    for (sent, bytes) in named() {
        // The sender has validated the batch. Doing it again collects the facts that the topic's rules are checked
        // against.
        let mut batch = RecordBatch::parse_produced(bytes).ok()?;
        if batch.is_compressed() {
            validator.validate(log.decoders(), &mut batch).await.ok()?;
        }
        let transaction = if batch.is_transactional() { Some(transaction.as_mut()?) } else { None };

        let options = BatchOptions {
            is_behind: sent.is_behind,
            acks_all: produce.acks_all,
            is_version_2: transaction.is_some() && Api::Produce.is_transaction_version_2(produce.version),
            user: produce.user.as_deref().map(|user| log.hash_name(user)),
            may_overtake: true,
            at: Some(sent.at),
        };
        let attempt = Attempt { index: 0, batch, options, started, sender: Some(sender) };
        let append = append(broker, &mut validator, &sent.partition, attempt, transaction).await;
        append.iter().for_each(PartitionAppend::start_replicating);
        appends.push(append);
    }

    let mut outcomes = Vec::with_capacity(appends.len());
    for mut append in appends {
        if let Some(append) = &mut append {
            poll_fn(|cx| append.poll_complete(cx, log)).await;
        }
        outcomes.push(append.as_ref().map_or(BatchOutcome::NotLeader, PartitionAppend::outcome));
    }
    Some(outcomes)
}

/// Returns `None` if the batch was not appended because its target is not open here.
async fn append(
    broker: &Broker,
    validator: &mut Validator,
    name: &str,
    mut attempt: Attempt<'_>,
    mut transaction: Option<&mut Transaction<'_>>,
) -> Option<PartitionAppend> {
    let log = &broker.log;
    let failed = |rejection| Some(PartitionAppend::failed(name, 0, &rejection));
    loop {
        // If the partition is unknown, either this node has not applied its creation, or the sender its deletion.
        let partition = log.partitions().get(name)?;
        if attempt.options.at != Some(partition.last_at()) {
            return None;
        }

        match attempt.make(broker, validator, &partition, transaction.as_deref()).await {
            Verdict::Decided(append) => return Some(append),
            Verdict::Unverified(_) if attempt.started.elapsed() >= broker.context.request_timeout() => return None,
            Verdict::Unverified(producer) => {
                let transaction = transaction.as_deref_mut().expect("only a transaction is verified");
                transaction.verify(log, producer, vec![Arc::clone(&partition)]).await;
            }
            Verdict::AwaitsPredecessor => sleep(RETRY_INTERVAL).await,
            Verdict::MissesPredecessor => {}
            Verdict::Blocked(Blocked::BackPressure(lacking)) => log.wait_for_capacity(lacking).await,
            Verdict::Blocked(Blocked::NotReady(reason)) if !reason.awaits_leader() => {
                if let Err(rejection) = log.wait_until_ready(&partition, reason).await {
                    return failed(rejection);
                }
            }
            Verdict::Blocked(Blocked::Rejected(rejection)) => return failed(rejection),
            Verdict::Blocked(_) => return None,
        }
    }
}
