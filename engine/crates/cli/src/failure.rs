//! Why a command failed, and the exit code that reports it.

use std::io;
use std::process::ExitCode;

use walrus_client::ClientError;
use walrus_client::protocol::ErrorCode;
use walrus_client::protocol::status::Health;
use walrus_security::SecurityError;

use crate::kafka::KafkaError;
use crate::verbs::BulkError;

/// The remedies for the errors of secure mode, which both protocols share.
pub(crate) const ADD_TLS: &str = "; add --tls-ca with the cluster's ca.pem";
pub(crate) const DROP_TLS: &str = ", or remove --tls-ca";
pub(crate) const CHECK_TLS: &str = " (see --tls-ca, --tls-cert and --tls-key)";
pub(crate) const CHECK_LOGIN: &str = "; check --user and --password-file, or --token-file";
pub(crate) const ADD_ACL: &str = "; an administrator can grant the permission with `walrus-cli acl add`";

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The broker rejected the request or was unreachable.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A request over the Kafka protocol failed.
    #[error(transparent)]
    Kafka(#[from] KafkaError),
    /// A request to the source of a mirror failed.
    #[error("{}", crate::records::explain_source_error(.0))]
    Source(KafkaError),
    /// An upload from stdin failed.
    #[error(transparent)]
    Bulk(#[from] BulkError),
    /// A certificate, a key or a password is unusable.
    #[error(transparent)]
    Security(#[from] SecurityError),
    /// The arguments are invalid.
    #[error("{0}")]
    Usage(String),
    /// The arguments are valid, but the state of the cluster does not allow the command.
    #[error("{0}")]
    Refused(String),
    /// `cluster status` found a problem, and has printed it.
    #[error("the cluster is {}", .0.name())]
    Unhealthy(Health),
    /// `topic backup` has finished without some records, and has printed which topics lack them.
    #[error(
        "records were deleted before they were copied; the backup holds the rest and can be restored. To avoid this, \
         raise the topic's retention during a backup"
    )]
    BackupOvertaken,
    /// A command has finished, and has printed what the bucket lacks or cannot tell.
    #[error("finished, but records are or may be missing; the warnings above say which")]
    Incomplete,
    /// `mirror verify` has found a difference, and has printed it.
    #[error("the clusters differ")]
    Different,
    /// `mirror verify` has found no difference, but has not compared everything. It has printed why.
    #[error("cannot tell whether the clusters are equal")]
    Inconclusive,
    /// The user did not confirm a destructive command.
    #[error("cancelled; nothing was changed")]
    Cancelled,
    /// `get` or a search found no record.
    #[error("no record")]
    NoRecord,
    /// A file could not be read.
    #[error("{path}: {error}")]
    File { path: String, error: io::Error },
    /// The offset `last` could not be resolved, because the partition has no leader.
    #[error("the end of `{topic}` is unknown, because no leader responded within 5 s; try again, or give an offset")]
    NoLeader { topic: String },
    /// A share group's lag is unknown, because a partition has no leader.
    #[error("cannot tell whether `{topic}` has waiting records, because a partition has no leader")]
    NoLag { topic: String },
    /// Output could not be written.
    #[error("failed to write the output: {0}")]
    Output(#[from] io::Error),
    /// A command in a script failed. Its error has already been printed.
    #[error("line {line} failed; the lines after it were not run")]
    Script {
        /// Line number, starting at 1.
        line: usize,
    },
}

impl Failure {
    pub(crate) fn code(&self) -> Option<ErrorCode> {
        match self {
            Failure::Client(error) => error.code(),
            Failure::Bulk(error) => error.code(),
            _ => None,
        }
    }

    /// Returns the remedy, in terms of this program, for an error of the text protocol's client.
    pub(crate) fn hint(&self) -> &'static str {
        match (self.code(), self) {
            (Some(ErrorCode::UnknownTopic), _) => "; `topic list` lists the topics, and `topic create` creates one",
            (Some(ErrorCode::Unauthenticated), _) => CHECK_LOGIN,
            (Some(ErrorCode::Forbidden), _) => ADD_ACL,
            (_, Failure::Client(error) | Failure::Bulk(BulkError::Client { source: error, .. })) => match error {
                ClientError::TlsRequired { .. } | ClientError::PasswordNeedsTls { .. } => ADD_TLS,
                ClientError::Tls { .. } => CHECK_TLS,
                // The broker closed the connection during the handshake.
                ClientError::Connect { source, .. } if source.kind() == io::ErrorKind::UnexpectedEof => DROP_TLS,
                _ => "",
            },
            _ => "",
        }
    }

    pub(crate) fn exit_code(&self) -> ExitCode {
        match self {
            Failure::Usage(_)
            | Failure::Client(ClientError::BadRequest(_))
            | Failure::Bulk(BulkError::Client { source: ClientError::BadRequest(_), .. }) => ExitCode::from(2),
            Failure::NoRecord => ExitCode::from(3),
            Failure::Unhealthy(Health::Degraded) => ExitCode::from(4),
            Failure::Unhealthy(Health::Unavailable) => ExitCode::from(5),
            Failure::BackupOvertaken | Failure::Incomplete => ExitCode::from(6),
            Failure::Different => ExitCode::from(7),
            Failure::Inconclusive => ExitCode::from(8),
            _ => ExitCode::FAILURE,
        }
    }
}
