//! Verifies the transactional batches of a `Produce` with their coordinator.
//!
//! The connection reads no further request during a verification, so its batches stay in order. It still sends the
//! responses to earlier requests. Only a transaction's first batch in each segment needs a verification.
//!
//! In transaction version 2 (KIP-890), the verification also adds the partitions to the transaction. All partitions of
//! one request share one call to the coordinator, and one commit there.

use std::collections::BTreeMap;
use std::sync::Arc;

use walrus_common::records::kafka::Header;
use walrus_common::types::PartitionId;
use walrus_partitions::partition::name_hash::NameHash;
use walrus_partitions::partition::{AppendState, Partition};
use walrus_partitions::transactions::{Producer, Verified, VerifyError, Writer};
use walrus_partitions::{Log, transactions};

use crate::kafka::apis::Api;
use crate::kafka::errors::Code;

/// From this version on, clients know the error `TRANSACTION_ABORTABLE`.
const ABORTABLE_VERSION: i16 = 11;

/// The transaction that a request names, and what its coordinator has said so far.
pub(super) struct Transaction<'a> {
    id: &'a str,
    id_hash: NameHash,
    /// The version of the request.
    version: i16,
    results: BTreeMap<(PartitionId, Producer), Result<Verified, Code>>,
}

impl<'a> Transaction<'a> {
    pub(super) fn new(log: &Log, id: &'a str, version: i16) -> Self {
        Transaction { id, id_hash: log.hash_name(id), version, results: BTreeMap::new() }
    }

    pub(super) fn id(&self) -> &'a str {
        self.id
    }

    pub(super) fn is_version_2(&self) -> bool {
        Api::Produce.is_transaction_version_2(self.version)
    }

    /// Returns the transactional id in the form that partitions compare.
    pub(super) fn id_hash(&self) -> NameHash {
        self.id_hash
    }

    /// Returns the latest result of verifying a partition. An error does not always fail the batch: a duplicate of a
    /// stored batch is still acknowledged.
    pub(super) fn result(&self, partition: &Partition, producer: Producer) -> Option<Result<Verified, Code>> {
        self.results.get(&(partition.id, producer)).copied()
    }

    /// Returns the error for the client if the coordinator has denied during this request that the partition is part of
    /// the transaction.
    pub(super) fn denial(&self, log: &Log, partition: &Partition, producer: Producer) -> Option<Code> {
        let code = self.result(partition, producer)?.err()?;
        // This node may no longer be the leader. A newer leader may already have stored the batch, and only that leader
        // could recognize the duplicate, so send the client there instead of failing the batch.
        Some(if log.knows_high_watermark(partition) { code } else { Code::NotLeaderOrFollower })
    }

    /// Verifies the batches of a request with one call, each given with the name of its partition. It skips
    /// partitions that are not open for appends, and batches of another producer than the first. Those are verified one
    /// by one when they are appended, as is a batch whose segment rolls over in the meantime.
    pub(super) async fn verify_all(&mut self, log: &Arc<Log>, batches: Vec<(String, &[u8])>) {
        let mut first_producer = None;
        let mut partitions = Vec::new();
        for (name, batch) in batches {
            if let Some(header) = Header::read(batch).filter(Header::is_transactional)
                && *first_producer.get_or_insert(header.producer()) == header.producer()
                && let Some(partition) = log.partitions().get(&name)
                && matches!(partition.append_state(), AppendState::Open)
            {
                partitions.push(partition);
            }
        }

        if let Some(producer) = first_producer {
            self.verify(log, producer, partitions).await;
        }
    }

    /// Prepares the partitions, and verifies those in which the producer has no verified transaction.
    pub(super) async fn verify(&mut self, log: &Arc<Log>, producer: Producer, partitions: Vec<Arc<Partition>>) {
        let version = self.version;
        let writer = Writer { transactional_id: self.id, producer, adds: self.is_version_2() };
        match transactions::verify_writes(log, writer, &partitions).await {
            Ok(results) => self.results.extend(
                results.into_iter().map(|(id, result)| ((id, producer), result.map_err(|error| code(error, version)))),
            ),
            Err(rejection) => {
                tracing::debug!(%rejection, "failed to prepare partitions for a transaction");
                let failed = |partition: &Arc<Partition>| ((partition.id, producer), Err(rejection.kind.into()));
                self.results.extend(partitions.iter().map(failed));
            }
        }
    }
}

fn code(error: VerifyError, version: i16) -> Code {
    match error {
        VerifyError::Fenced => Code::InvalidProducerEpoch,
        VerifyError::UnknownProducer => Code::InvalidProducerIdMapping,
        VerifyError::NotInTransaction if version >= ABORTABLE_VERSION => Code::TransactionAbortable,
        VerifyError::NotInTransaction => Code::InvalidTxnState,
        VerifyError::Full => Code::PolicyViolation,
        // As in Kafka: producers retry this code, whereas some treat a coordinator's error as fatal here.
        VerifyError::Unavailable => Code::NotEnoughReplicas,
    }
}
