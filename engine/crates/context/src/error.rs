//! Protocol-independent request errors. Each protocol maps an [`ErrorKind`] to its own error codes.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use walrus_bucket::BucketError;
use walrus_common::types::Offset;
use walrus_raft::MetadataError;
use walrus_security::acl::ResourceType;
use walrus_store::StoreError;

/// The reason why a request failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum ErrorKind {
    /// The request is malformed or has invalid arguments.
    BadRequest,
    /// The request exceeds the broker's size limit.
    FrameTooLarge,
    /// The topic or partition does not exist.
    UnknownTopic,
    /// The topic already exists with different settings.
    TopicExists,
    /// The offset is below the log start offset or above the high watermark.
    OffsetOutOfRange {
        log_start_offset: Offset,
        /// Offset of the next record to be written.
        next: Offset,
    },
    /// An idempotent producer skipped a sequence number. The request had no effect.
    OutOfOrderSequence,
    /// The idempotent batch is already stored, at an offset that is no longer known. The request had no effect.
    DuplicateSequence,
    /// The producer was fenced by a newer epoch of the same producer id. The request had no effect.
    InvalidProducerEpoch,
    /// A topic setting is unknown or has an invalid value. The request had no effect.
    InvalidConfig,
    /// A record or batch exceeds the topic's size limit. It was not stored.
    MessageTooLarge,
    /// A record violates one of the topic's other rules. Its batch was not stored.
    InvalidRecord,
    /// A record's timestamp is outside the range that the topic allows. Its batch was not stored.
    InvalidTimestamp,
    /// The partition has fewer replicas than the topic requires. The request had no effect.
    NotEnoughReplicas,
    /// The records are stored, but on fewer replicas than the topic requires.
    NotEnoughReplicasAfterAppend,
    /// No leader or no quorum is available. The request had no effect.
    NotReady,
    /// No response arrived in time. The request may have taken effect.
    Timeout,
    /// The disk is full. The request had no effect.
    DiskFull,
    /// Stored data is corrupt, and no other replica is available.
    Corrupt,
    /// A memory or connection limit was reached. The request had no effect.
    Overloaded,
    /// An unexpected failure in the broker. The request may have taken effect.
    Internal,
    /// The producer's transaction does not allow the request, which had no effect. Nodes never send this to each other.
    #[serde(skip)]
    InvalidTransactionState,
    /// The share group member has acknowledged a record that it does not hold. The request had no effect. Nodes never
    /// send this to each other.
    #[serde(skip)]
    InvalidRecordState,
    /// No topic may be created with this name. Nodes never send this to each other.
    #[serde(skip)]
    InvalidTopic,
    /// The topic's cleanup policy does not allow the request, which had no effect. Nodes never send this to each other.
    #[serde(skip)]
    PolicyViolation,
    /// The client has not logged in, or its login has failed. Nodes never send this to each other.
    #[serde(skip)]
    Unauthenticated,
    /// No ACL allows the request on a resource of this type. Nodes never send this to each other.
    #[serde(skip)]
    Forbidden(ResourceType),
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ErrorKind::OffsetOutOfRange { .. } => f.write_str("OffsetOutOfRange"),
            ErrorKind::Forbidden(_) => f.write_str("Forbidden"),
            kind => write!(f, "{kind:?}"),
        }
    }
}

/// The error returned for a request. It is `Clone` because one failed write can fail many requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerError {
    /// The machine-readable reason.
    pub kind: ErrorKind,
    /// The human-readable message.
    pub text: Arc<str>,
}

impl BrokerError {
    pub fn new(kind: ErrorKind, text: impl Into<Arc<str>>) -> Self {
        BrokerError { kind, text: text.into() }
    }

    pub fn not_ready(text: impl Into<Arc<str>>) -> Self {
        BrokerError::new(ErrorKind::NotReady, text)
    }

    pub fn unknown_topic(name: &str) -> Self {
        // Truncate the name. A client can send one of any length, and a response may repeat this text for each
        // partition.
        BrokerError::new(ErrorKind::UnknownTopic, format!("there is no topic {name:.260}"))
    }

    /// Returns the error for a request that arrives while the broker shuts down.
    pub fn stopping() -> Self {
        BrokerError::not_ready("the broker is stopping")
    }

    /// Returns the error for a node that has had no lease for some time, so that its metadata may be stale.
    pub fn isolated() -> Self {
        BrokerError::not_ready("this node has lost contact with the majority of the cluster; use another node")
    }

    /// Returns the error for an idempotent batch that is already stored.
    pub fn duplicate_batch() -> Self {
        BrokerError::new(ErrorKind::DuplicateSequence, "the batch is already stored")
    }

    /// Returns the error for a request that needs the partition's leader while there is none.
    pub fn no_leader() -> Self {
        BrokerError::not_ready("the partition has no leader; the request had no effect, try again")
    }

    /// Returns the error for an append that found no leader before its deadline.
    pub fn no_leader_for_append() -> Self {
        let text = "the partition has no leader that can accept records; nothing was stored, try again";
        BrokerError::not_ready(text)
    }

    /// Returns the error for records that were sent to a leader that did not respond.
    pub fn append_outcome_unknown() -> Self {
        let text = "the partition's leader failed before it responded; the records may have been stored";
        BrokerError::new(ErrorKind::Timeout, text)
    }

    /// Returns the error for an offset outside the log. Clients parse the number at the start of the message.
    pub fn out_of_range(log_start_offset: Offset, next: Offset) -> Self {
        let text = format!("{log_start_offset} is the first offset kept, {next} the next to be written");
        BrokerError::new(ErrorKind::OffsetOutOfRange { log_start_offset, next }, text)
    }
}

impl fmt::Display for BrokerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.text)
    }
}

impl std::error::Error for BrokerError {}

impl From<StoreError> for BrokerError {
    fn from(error: StoreError) -> Self {
        let kind = match &error {
            full if full.is_lack_of_space() => ErrorKind::DiskFull,
            StoreError::PoolEmpty | StoreError::TooManyFiles => ErrorKind::Overloaded,
            StoreError::Closed | StoreError::Cut { .. } => ErrorKind::NotReady,
            StoreError::Undecided { .. } => ErrorKind::Timeout,
            StoreError::Corrupt { .. } => ErrorKind::Corrupt,
            _ => ErrorKind::Internal,
        };
        BrokerError::new(kind, error.to_string())
    }
}

impl From<MetadataError> for BrokerError {
    fn from(error: MetadataError) -> Self {
        let kind = match &error {
            MetadataError::Stopped | MetadataError::NoLeader | MetadataError::TooFewNodes { .. } => ErrorKind::NotReady,
            MetadataError::Unknown => ErrorKind::Timeout,
            MetadataError::HalfOpen | MetadataError::TooManyPartitions { .. } => ErrorKind::BadRequest,
            MetadataError::OwnerIsFull { .. } => ErrorKind::PolicyViolation,
            MetadataError::Full => ErrorKind::DiskFull,
            _ => ErrorKind::Internal,
        };
        BrokerError::new(kind, error.to_string())
    }
}

impl From<BucketError> for BrokerError {
    /// Chooses error kinds after which a consumer retries the same offset instead of skipping it. `NotReady` is
    /// avoided, because it would make a Kafka client look for another leader, which uses the same bucket.
    fn from(error: BucketError) -> Self {
        let kind = match error {
            BucketError::Corrupt { .. } | BucketError::NotFound(_) => ErrorKind::Corrupt,
            BucketError::Invalid(_) | BucketError::Unavailable(_) => ErrorKind::Timeout,
        };
        BrokerError::new(kind, format!("remote storage: {error}"))
    }
}
