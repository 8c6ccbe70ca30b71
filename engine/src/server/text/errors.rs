//! The protocol's codes for what can happen. Their names are stable: clients act on them.

use walrus_client::protocol::{ErrorCode, reply};

use crate::error::{BrokerError, ErrorKind};

/// Writes the `ERR` reply for a refusal.
pub(super) fn put_error(out: &mut Vec<u8>, rejection: &BrokerError) {
    reply::put_err(out, code(rejection.kind), &rejection.text);
}

fn code(kind: ErrorKind) -> ErrorCode {
    match kind {
        // Batches are numbered by Kafka's clients only.
        ErrorKind::BadRequest
        | ErrorKind::OutOfOrderSequence
        | ErrorKind::DuplicateSequence
        | ErrorKind::InvalidProducerEpoch => ErrorCode::BadRequest,
        ErrorKind::FrameTooLarge => ErrorCode::FrameTooLarge,
        ErrorKind::UnknownTopic => ErrorCode::UnknownTopic,
        ErrorKind::TopicExists => ErrorCode::TopicExists,
        ErrorKind::OffsetOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
        ErrorKind::NotReady => ErrorCode::NotReady,
        ErrorKind::Timeout => ErrorCode::Timeout,
        ErrorKind::DiskFull => ErrorCode::DiskFull,
        ErrorKind::Corrupt => ErrorCode::Corrupt,
        ErrorKind::Overloaded => ErrorCode::Overloaded,
        ErrorKind::Internal => ErrorCode::Internal,
    }
}
