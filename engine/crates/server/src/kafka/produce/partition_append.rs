//! One partition's part of a `Produce` response, from the append until its commit.

use std::sync::Arc;
use std::task::{Context, Poll};

use walrus_broker::forward::batches::BatchOutcome;
use walrus_common::types::Offset;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_partitions::Log;
use walrus_partitions::append::Accepted;
use walrus_partitions::partition::Partition;

use crate::kafka::errors::Code;
use crate::kafka::messages::records::{BatchIndexAndErrorMessage, LeaderIdAndEpoch};

/// The state of one partition's batch.
pub(super) struct PartitionAppend {
    pub(super) index: i32,
    /// The append, until it has completed.
    pub(super) accepted: Option<(Arc<Partition>, Accepted)>,
    pub(super) code: Code,
    /// Which of the topic's rules the batch has violated. The code alone does not tell.
    pub(super) message: Option<Arc<str>>,
    pub(super) record_errors: Vec<BatchIndexAndErrorMessage<'static>>,
    /// Where the client should retry.
    pub(super) leader: Option<LeaderIdAndEpoch>,
    /// Offset of the first record, or −1 if the batch was rejected.
    pub(super) base_offset: i64,
    /// The timestamp that the records were given, or −1 if they keep the producer's.
    pub(super) append_time_ms: i64,
}

impl PartitionAppend {
    pub(super) fn rejected(index: i32, code: Code) -> Self {
        PartitionAppend {
            index,
            accepted: None,
            code,
            message: None,
            record_errors: Vec::new(),
            leader: None,
            base_offset: -1,
            append_time_ms: -1,
        }
    }

    /// Describes a batch that the log has rejected.
    pub(super) fn failed(partition: &str, index: i32, rejection: &BrokerError) -> Self {
        tracing::debug!(partition, %rejection, "rejected a record batch");
        let mut append = Self::rejected(index, rejection.kind.into());
        if matches!(rejection.kind, ErrorKind::InvalidRecord | ErrorKind::InvalidTimestamp | ErrorKind::PolicyViolation)
        {
            append.message = Some(Arc::clone(&rejection.text));
        }
        append
    }

    /// Describes a batch that an earlier request has stored at `offset`.
    pub(super) fn stored(index: i32, offset: Offset) -> Self {
        let mut append = Self::rejected(index, Code::None);
        append.base_offset = offset.0 as i64;
        append
    }

    pub(super) fn accepted(index: i32, partition: Arc<Partition>, accepted: Accepted) -> Self {
        let mut append = Self::stored(index, accepted.first_offset());
        append.append_time_ms = accepted.append_time_ms.map_or(-1, |time_ms| time_ms as i64);
        append.accepted = Some((partition, accepted));
        append
    }

    /// Describes a batch that was forwarded.
    pub(super) fn from_outcome(index: i32, outcome: BatchOutcome) -> Self {
        match outcome {
            BatchOutcome::Stored { base_offset, append_time_ms } => {
                let mut append = Self::stored(index, base_offset);
                append.append_time_ms = append_time_ms;
                append
            }
            BatchOutcome::NotLeader => Self::rejected(index, Code::NotLeaderOrFollower),
            BatchOutcome::Rejected { code, message } => {
                let mut append = Self::rejected(index, Code::from_repr(code).unwrap_or(Code::StorageError));
                append.message = message.map(Arc::from);
                append
            }
        }
    }

    /// Returns the outcome of a completed append, for the node that has forwarded its batch.
    pub(super) fn outcome(&self) -> BatchOutcome {
        assert!(self.accepted.is_none(), "the append has completed");
        if self.code == Code::None {
            BatchOutcome::Stored { base_offset: Offset(self.base_offset as u64), append_time_ms: self.append_time_ms }
        } else {
            BatchOutcome::Rejected { code: self.code as i16, message: self.message.as_deref().map(str::to_owned) }
        }
    }

    /// Sends an accepted batch to the followers now. A request's appends are awaited one by one, so each partition's
    /// round trip would otherwise begin only after the previous one had ended.
    pub(super) fn start_replicating(&self) {
        if let Some((_, accepted)) = &self.accepted
            && accepted.segment.has_other_replicas()
        {
            accepted.segment.start_writing();
        }
    }

    pub(super) fn poll_complete(&mut self, cx: &mut Context<'_>, log: &Arc<Log>) -> Poll<()> {
        let Some((partition, accepted)) = &self.accepted else { return Poll::Ready(()) };
        accepted.poll_outcome(cx, log, partition).map(|outcome| {
            if let Some(rejection) = outcome.rejection {
                self.code = rejection.kind.into();
                self.base_offset = -1;
            }
            self.accepted = None;
        })
    }
}

impl Drop for PartitionAppend {
    /// Writes the accepted records even though the client no longer waits for them.
    fn drop(&mut self) {
        if let Some((_, accepted)) = &self.accepted {
            accepted.segment.write_pending();
        }
    }
}
