//! Maps errors to Kafka error codes. The code decides whether a client retries, refreshes its metadata or gives up.

use walrus_common::records::kafka::BadBatch;
use walrus_context::access::ResourceType;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_context::metrics::Label;
use walrus_coordinators::groups::GroupError;
use walrus_coordinators::transactions::TransactionError;
use walrus_partitions::transactions::VerifyError;

use super::wire::{Encode, Writer};

/// A Kafka error code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, strum::FromRepr)]
#[repr(i16)]
pub enum Code {
    #[default]
    None = 0,
    OffsetOutOfRange = 1,
    CorruptMessage = 2,
    UnknownTopicOrPartition = 3,
    LeaderNotAvailable = 5,
    NotLeaderOrFollower = 6,
    RequestTimedOut = 7,
    MessageTooLarge = 10,
    OffsetMetadataTooLarge = 12,
    CoordinatorLoadInProgress = 14,
    CoordinatorNotAvailable = 15,
    NotCoordinator = 16,
    InvalidTopic = 17,
    RecordListTooLarge = 18,
    NotEnoughReplicas = 19,
    NotEnoughReplicasAfterAppend = 20,
    InvalidRequiredAcks = 21,
    IllegalGeneration = 22,
    InconsistentGroupProtocol = 23,
    InvalidGroupId = 24,
    UnknownMemberId = 25,
    InvalidSessionTimeout = 26,
    RebalanceInProgress = 27,
    InvalidCommitOffsetSize = 28,
    TopicAuthorizationFailed = 29,
    GroupAuthorizationFailed = 30,
    ClusterAuthorizationFailed = 31,
    InvalidTimestamp = 32,
    UnsupportedSaslMechanism = 33,
    IllegalSaslState = 34,
    UnsupportedVersion = 35,
    TopicAlreadyExists = 36,
    InvalidPartitions = 37,
    InvalidReplicationFactor = 38,
    InvalidReplicaAssignment = 39,
    InvalidConfig = 40,
    NotController = 41,
    InvalidRequest = 42,
    PolicyViolation = 44,
    OutOfOrderSequenceNumber = 45,
    DuplicateSequenceNumber = 46,
    InvalidProducerEpoch = 47,
    InvalidTxnState = 48,
    InvalidProducerIdMapping = 49,
    InvalidTransactionTimeout = 50,
    ConcurrentTransactions = 51,
    TransactionalIdAuthorizationFailed = 53,
    SecurityDisabled = 54,
    OperationNotAttempted = 55,
    StorageError = 56,
    LogDirNotFound = 57,
    SaslAuthenticationFailed = 58,
    UnknownProducerId = 59,
    DelegationTokenAuthDisabled = 61,
    NonEmptyGroup = 68,
    GroupIdNotFound = 69,
    FetchSessionIdNotFound = 70,
    InvalidFetchSessionEpoch = 71,
    UnsupportedCompressionType = 76,
    MemberIdRequired = 79,
    PreferredLeaderNotAvailable = 80,
    GroupMaxSizeReached = 81,
    FencedInstanceId = 82,
    EligibleLeadersNotAvailable = 83,
    ElectionNotNeeded = 84,
    NoReassignmentInProgress = 85,
    GroupSubscribedToTopic = 86,
    InvalidRecord = 87,
    UnstableOffsetCommit = 88,
    ThrottlingQuotaExceeded = 89,
    ProducerFenced = 90,
    ResourceNotFound = 91,
    DuplicateResource = 92,
    UnacceptableCredential = 93,
    InvalidUpdateVersion = 95,
    UnknownTopicId = 100,
    TransactionalIdNotFound = 105,
    FetchSessionTopicIdError = 106,
    FencedMemberEpoch = 110,
    UnreleasedInstanceId = 111,
    UnsupportedAssignor = 112,
    StaleMemberEpoch = 113,
    MismatchedEndpointType = 114,
    TransactionAbortable = 120,
    InvalidRecordState = 121,
    ShareSessionNotFound = 122,
    InvalidShareSessionEpoch = 123,
    InvalidRegularExpression = 128,
    RebootstrapRequired = 129,
    ShareSessionLimitReached = 133,
}

impl Encode for Code {
    fn encode(&self, writer: &mut Writer<'_>) {
        if *self != Code::None {
            writer.errors.push(*self);
        }
        (*self as i16).encode(writer);
    }
}

impl Label for Code {
    fn index(self) -> u8 {
        self as u8
    }

    /// Returns the name in Kafka's protocol guide.
    fn text(self) -> String {
        let name = match self {
            Code::InvalidTopic => "InvalidTopicException".to_owned(),
            Code::StorageError => "KafkaStorageError".to_owned(),
            _ => format!("{self:?}"),
        };
        let mut text = String::new();
        for letter in name.chars() {
            if letter.is_ascii_uppercase() && !text.is_empty() {
                text.push('_');
            }
            text.push(letter.to_ascii_uppercase());
        }
        text
    }
}

/// An error code with its human-readable message.
pub type ApiError = (Code, String);

/// Returns the `error_code` and `error_message` fields for a result.
pub fn code_and_message(result: Result<(), ApiError>) -> (Code, Option<String>) {
    result.map_or_else(|(code, text)| (code, Some(text)), |()| (Code::None, None))
}

/// Converts the error of a request that changes topics or configs. See [`admin_code`].
pub fn api_error(rejection: &BrokerError) -> ApiError {
    (admin_code(rejection.kind), rejection.text.to_string())
}

/// Returns the code for a failed admin request. `NotReady` becomes `NOT_CONTROLLER`, which makes admin clients find the
/// controller and retry. They treat `NOT_LEADER_OR_FOLLOWER` as fatal.
pub fn admin_code(kind: ErrorKind) -> Code {
    if kind == ErrorKind::NotReady { Code::NotController } else { kind.into() }
}

impl From<ErrorKind> for Code {
    fn from(kind: ErrorKind) -> Self {
        match kind {
            ErrorKind::BadRequest => Code::InvalidRequest,
            ErrorKind::FrameTooLarge | ErrorKind::MessageTooLarge => Code::MessageTooLarge,
            ErrorKind::InvalidTopic => Code::InvalidTopic,
            ErrorKind::InvalidConfig => Code::InvalidConfig,
            ErrorKind::InvalidRecord => Code::InvalidRecord,
            ErrorKind::InvalidTimestamp => Code::InvalidTimestamp,
            ErrorKind::NotEnoughReplicas => Code::NotEnoughReplicas,
            ErrorKind::NotEnoughReplicasAfterAppend => Code::NotEnoughReplicasAfterAppend,
            ErrorKind::UnknownTopic => Code::UnknownTopicOrPartition,
            ErrorKind::TopicExists => Code::TopicAlreadyExists,
            ErrorKind::OffsetOutOfRange { .. } => Code::OffsetOutOfRange,
            ErrorKind::NotReady => Code::NotLeaderOrFollower,
            ErrorKind::OutOfOrderSequence => Code::OutOfOrderSequenceNumber,
            ErrorKind::DuplicateSequence => Code::DuplicateSequenceNumber,
            ErrorKind::InvalidProducerEpoch => Code::InvalidProducerEpoch,
            ErrorKind::InvalidTransactionState => Code::InvalidTxnState,
            ErrorKind::InvalidRecordState => Code::InvalidRecordState,
            ErrorKind::PolicyViolation => Code::PolicyViolation,
            ErrorKind::Timeout | ErrorKind::Overloaded => Code::RequestTimedOut,
            // These are usually disk errors. Clients retry this code, whereas an unknown error is fatal to a producer.
            ErrorKind::DiskFull | ErrorKind::Corrupt | ErrorKind::Internal => Code::StorageError,
            ErrorKind::Unauthenticated => Code::SaslAuthenticationFailed,
            ErrorKind::Forbidden(ResourceType::Topic) => Code::TopicAuthorizationFailed,
            ErrorKind::Forbidden(ResourceType::Group) => Code::GroupAuthorizationFailed,
            ErrorKind::Forbidden(ResourceType::Cluster) => Code::ClusterAuthorizationFailed,
            ErrorKind::Forbidden(ResourceType::TransactionalId) => Code::TransactionalIdAuthorizationFailed,
        }
    }
}

impl From<&GroupError> for Code {
    fn from(error: &GroupError) -> Self {
        match error {
            GroupError::NotCoordinator | GroupError::OldConnection => Code::NotCoordinator,
            GroupError::NoCoordinator | GroupError::Transaction(VerifyError::Unavailable) => {
                Code::CoordinatorNotAvailable
            }
            GroupError::EmptyName => Code::InvalidGroupId,
            // A group without offsets is removed when its last member leaves, so a member can find that its group is
            // gone. `UNKNOWN_MEMBER_ID` makes it rejoin, whereas `GROUP_ID_NOT_FOUND` is fatal to a consumer.
            GroupError::UnknownMember | GroupError::UnknownGroupOfMember => Code::UnknownMemberId,
            GroupError::IllegalGeneration => Code::IllegalGeneration,
            GroupError::Rebalancing => Code::RebalanceInProgress,
            GroupError::MemberIdRequired(_) => Code::MemberIdRequired,
            GroupError::Fenced => Code::FencedInstanceId,
            GroupError::NoCommonProtocol => Code::InconsistentGroupProtocol,
            GroupError::NotEmpty => Code::NonEmptyGroup,
            GroupError::UnknownGroup | GroupError::NotConsumerGroup | GroupError::NotShareGroup => {
                Code::GroupIdNotFound
            }
            // The consumer has to wait until the members that use the other protocol have left. This code makes clients
            // retry without a limit, and without looking for another coordinator.
            GroupError::OtherProtocol => Code::CoordinatorLoadInProgress,
            GroupError::FencedMemberEpoch => Code::FencedMemberEpoch,
            GroupError::StaleMemberEpoch => Code::StaleMemberEpoch,
            GroupError::CommitWithoutEpoch => Code::UnsupportedVersion,
            GroupError::UnreleasedInstanceId => Code::UnreleasedInstanceId,
            GroupError::InvalidPattern(_) => Code::InvalidRegularExpression,
            GroupError::TooManyMembers | GroupError::ShareStateFull | GroupError::ShareGroupFull => {
                Code::GroupMaxSizeReached
            }
            GroupError::TooManyOffsets => Code::InvalidCommitOffsetSize,
            GroupError::InvalidSessionTimeout => Code::InvalidSessionTimeout,
            GroupError::Forbidden => Code::GroupAuthorizationFailed,
            GroupError::Transaction(VerifyError::Fenced) => Code::InvalidProducerEpoch,
            GroupError::Transaction(VerifyError::UnknownProducer) => Code::InvalidProducerIdMapping,
            GroupError::Transaction(VerifyError::NotInTransaction) => Code::InvalidTxnState,
            GroupError::Transaction(VerifyError::Full) => Code::PolicyViolation,
        }
    }
}

impl From<BadBatch> for Code {
    fn from(bad: BadBatch) -> Self {
        match bad {
            BadBatch::Corrupt => Code::CorruptMessage,
            BadBatch::UnknownCodec => Code::UnsupportedCompressionType,
            BadBatch::TooLarge => Code::MessageTooLarge,
            BadBatch::OldFormat
            | BadBatch::NotOne
            | BadBatch::MissingSequence
            | BadBatch::WrongRecords
            | BadBatch::BaseOffset
            | BadBatch::Control
            | BadBatch::MissingProducer => Code::InvalidRecord,
        }
    }
}

impl From<TransactionError> for Code {
    fn from(error: TransactionError) -> Self {
        match error {
            TransactionError::NotCoordinator | TransactionError::OldConnection => Code::NotCoordinator,
            TransactionError::NoCoordinator => Code::CoordinatorNotAvailable,
            TransactionError::UnknownProducer => Code::InvalidProducerIdMapping,
            TransactionError::Fenced => Code::ProducerFenced,
            TransactionError::InvalidState => Code::InvalidTxnState,
            TransactionError::InvalidTimeout => Code::InvalidTransactionTimeout,
            TransactionError::Concurrent | TransactionError::Recovering => Code::ConcurrentTransactions,
            TransactionError::Full => Code::PolicyViolation,
        }
    }
}
