//! Why a request fails, in no protocol's words: each protocol has codes of its own for an [`ErrorKind`].

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use walrus_common::types::Offset;
use walrus_metadata::MetadataError;
use walrus_store::StoreError;

/// Why a request fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorKind {
    /// The request is malformed, or asks for something that cannot be.
    BadRequest,
    /// The request is longer than the broker accepts.
    FrameTooLarge,
    /// There is no such topic.
    UnknownTopic,
    /// The topic exists with other settings.
    TopicExists,
    /// The offset is below what is retained, or past the tail.
    OffsetOutOfRange {
        /// First offset that is kept.
        first: Offset,
        /// Offset of the next record to be written.
        next: Offset,
    },
    /// The producer numbers its batches, and one is missing before this one. Nothing was done.
    #[serde(rename = "OutOfSequence")]
    OutOfOrderSequence,
    /// The producer's batch is already stored, at an offset that is no longer known. Nothing was done.
    DuplicateSequence,
    /// A newer instance of the producer has written. Nothing was done.
    #[serde(rename = "OldProducer")]
    InvalidProducerEpoch,
    /// No leader or no quorum is available. Nothing was done.
    NotReady,
    /// No answer arrived in time. The request may have been carried out.
    Timeout,
    /// The disk has no space left. Nothing was done.
    DiskFull,
    /// Stored bytes are damaged, and no other copy is available.
    Corrupt,
    /// A limit on memory or connections is reached. Nothing was done.
    Overloaded,
    /// A fault of the broker. The request may have been carried out.
    Internal,
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ErrorKind::OffsetOutOfRange { .. } => f.write_str("OffsetOutOfRange"),
            kind => write!(f, "{kind:?}"),
        }
    }
}

/// A refused request. `Clone`, because one failed write answers many requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerError {
    /// What a program acts on.
    pub kind: ErrorKind,
    /// What a person reads.
    pub text: Arc<str>,
}

impl BrokerError {
    /// A refusal with this text.
    pub fn new(kind: ErrorKind, text: impl Into<Arc<str>>) -> Self {
        BrokerError { kind, text: text.into() }
    }

    /// No topic of this name.
    pub fn unknown_topic(name: &str) -> Self {
        BrokerError::new(ErrorKind::UnknownTopic, format!("there is no topic {name}"))
    }

    /// The broker is going down; nothing was done.
    pub fn stopping() -> Self {
        BrokerError::new(ErrorKind::NotReady, "the broker is stopping")
    }

    /// This node has had no lease for some time, so its metadata may be stale. Nothing was done.
    pub fn isolated() -> Self {
        BrokerError::new(
            ErrorKind::NotReady,
            "this node has lost contact with the majority of the cluster; use another node",
        )
    }

    /// The request needs the topic's leader, and there is none.
    pub fn no_leader() -> Self {
        BrokerError::new(ErrorKind::NotReady, "the topic has no leader now; nothing was done")
    }

    /// No node became the leader in time to store the records.
    pub fn no_leader_for_append() -> Self {
        let text = "the topic has no leader that can take records now; nothing was stored";
        BrokerError::new(ErrorKind::NotReady, text)
    }

    /// The records were sent to a leader that did not answer.
    pub fn append_outcome_unknown() -> Self {
        let text = "the topic's leader was lost before it answered; the records may have been stored";
        BrokerError::new(ErrorKind::Timeout, text)
    }

    /// There is no record at the offset. The text begins with the first offset that has one: clients parse it.
    pub fn out_of_range(first: Offset, next: Offset) -> Self {
        let text = format!("{first} is the first offset kept, {next} the next to be written");
        BrokerError::new(ErrorKind::OffsetOutOfRange { first, next }, text)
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
            StoreError::DiskFull => ErrorKind::DiskFull,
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
            MetadataError::Full => ErrorKind::DiskFull,
            _ => ErrorKind::Internal,
        };
        BrokerError::new(kind, error.to_string())
    }
}
