//! What the log needs from the layers above it to run transactions, and the types that they exchange. See
//! [`super::transactions`].

use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use walrus_common::level::is_default;
use walrus_common::records::kafka::{Decision, Producer};
use walrus_common::types::PartitionId;
use walrus_context::budget::Budget;
use walrus_metadata::state::{PartitionIndex, SegmentAt};

use super::Log;
use super::partition::Partition;
use super::partition::index_cache::IndexCache;
use super::partition::transactions::{ENTRY_BYTES, TransactionNumber};

/// Number of index entries that the open segments of one leader may use beyond their shares.
const SPARE_ENTRIES: usize = 1 << 18;

/// The result of an asynchronous trait method.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Identifies a transaction by its producer id and its number.
pub type TransactionKey = (i64, TransactionNumber);

/// The end of a transaction, as its coordinator has decided it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Marker {
    /// The producer. Its epoch is higher than that of the batches after a forced abort, and in transaction version 2.
    pub producer: Producer,
    pub number: TransactionNumber,
    pub decision: Decision,
}

/// Asks a partition's leader to write a marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MarkerRequest {
    /// The only segment in which the marker may be appended. A leader remembers which transactions have ended only for
    /// its open segment, so in a later one, a delayed request could end the producer's next transaction.
    pub segment: SegmentAt,
    pub marker: Marker,
}

/// The sender of a transactional write.
#[derive(Debug, Clone, Copy)]
pub struct Writer<'a> {
    /// The id that the request was authorized for.
    pub transactional_id: &'a str,
    pub producer: Producer,
    /// The write adds its partitions to the transaction, as in transaction version 2 (KIP-890).
    pub adds: bool,
}

/// Asks a coordinator whether partitions are part of a producer's ongoing transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Verification {
    pub transactional_id: String,
    pub producer: Producer,
    pub partitions: Vec<PartitionId>,
    /// The coordinator first adds the partitions, and begins a transaction if none is ongoing.
    #[serde(default, skip_serializing_if = "is_default")]
    pub adds: bool,
}

/// The reason why a partition was not verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VerifyError {
    /// The transactional id has another epoch.
    Fenced,
    /// The transactional id does not exist, or has another producer id.
    UnknownProducer,
    /// No transaction is ongoing, or the partition was not added to it.
    NotInTransaction,
    /// The coordinator did not respond. A retry may succeed.
    Unavailable,
    /// The coordinator has no memory to add the partitions, or the id's owner has used up its share.
    Full,
}

/// Reaches the coordinator of a transactional id, on any node.
pub trait Verifier: Send + Sync {
    /// Returns the number of the ongoing transaction for each partition of the request, in order.
    fn verify(&self, request: Verification) -> BoxFuture<'_, Vec<Result<TransactionNumber, VerifyError>>>;
}

/// Takes the markers for the partitions that store the offsets of consumer groups.
pub trait OffsetMarkers: Send + Sync {
    /// Returns true if the partition stores offsets.
    fn owns(&self, partition: &Partition) -> bool;

    /// Applies a marker on the partition's leader. Returns true once it is committed, and false if it must be retried.
    fn write(&self, partition: Arc<Partition>, request: MarkerRequest) -> BoxFuture<'_, bool>;

    /// Returns the transactions whose offsets wait for a marker, or `None` unless this node leads the partition.
    fn pending(&self, partition: Arc<Partition>) -> BoxFuture<'_, Option<Vec<TransactionKey>>>;
}

/// The state that the transactions of all partitions share. The hooks are weak, because their owners hold the log.
pub(crate) struct Transactions {
    verifier: OnceLock<Weak<dyn Verifier>>,
    offset_markers: OnceLock<Weak<dyn OffsetMarkers>>,
    pub(crate) indexes: IndexCache,
    /// Index entries that a partition can borrow beyond its share. In a cluster with many partitions the shares are
    /// small, and a partition with many producers would otherwise roll over constantly.
    pub(crate) spare_entries: Arc<Budget>,
    /// The transactional partitions that this node leads. Lock order: the metadata first.
    pub(crate) led: Mutex<PartitionIndex>,
}

impl Transactions {
    pub(crate) fn new() -> Self {
        let indexes = IndexCache::default();
        let spare_entries = Arc::new(Budget::new(SPARE_ENTRIES * ENTRY_BYTES));
        Transactions {
            verifier: OnceLock::new(),
            offset_markers: OnceLock::new(),
            indexes,
            spare_entries,
            led: Mutex::default(),
        }
    }

    pub(crate) fn offset_markers(&self) -> Option<Arc<dyn OffsetMarkers>> {
        self.offset_markers.get()?.upgrade()
    }
}

impl Log {
    /// Connects the log to the coordinators. Call this once, before the node accepts connections.
    pub fn set_coordinators(&self, verifier: Weak<dyn Verifier>, offset_markers: Weak<dyn OffsetMarkers>) {
        assert!(self.transactions.verifier.set(verifier).is_ok(), "the coordinators are set once");
        assert!(self.transactions.offset_markers.set(offset_markers).is_ok(), "the coordinators are set once");
    }

    /// Asks the coordinator about all partitions in one call, and returns a result for each.
    pub async fn verify_transaction(
        &self,
        writer: Writer<'_>,
        partitions: Vec<PartitionId>,
    ) -> Vec<Result<TransactionNumber, VerifyError>> {
        let count = partitions.len();
        let transactional_id = writer.transactional_id.to_owned();
        let request = Verification { transactional_id, producer: writer.producer, partitions, adds: writer.adds };
        let mut results = match self.transactions.verifier.get().and_then(Weak::upgrade) {
            Some(verifier) => verifier.verify(request).await,
            None => Vec::new(),
        };
        #[cfg(feature = "sim")]
        walrus_common::sim::delay_sometimes(4, 200).await;
        results.resize(count, Err(VerifyError::Unavailable));
        results
    }

    /// See [`OffsetMarkers::pending`].
    pub async fn pending_offsets(&self, partition: Arc<Partition>) -> Option<Vec<TransactionKey>> {
        let offsets = self.transactions.offset_markers().filter(|offsets| offsets.owns(&partition))?;
        offsets.pending(partition).await
    }
}
