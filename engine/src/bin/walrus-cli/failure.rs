//! Why a command failed, and the exit code that reports it.

use std::io;
use std::process::ExitCode;

use walrus_client::ClientError;
use walrus_client::protocol::ErrorCode;

use crate::admin::cluster::Health;
use crate::kafka::KafkaError;
use crate::verbs::BulkError;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The broker rejected the request or was unreachable.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A request over the Kafka protocol failed.
    #[error(transparent)]
    Kafka(#[from] KafkaError),
    /// An upload from stdin failed.
    #[error(transparent)]
    Bulk(#[from] BulkError),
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
    /// The user did not confirm a destructive command.
    #[error("cancelled; nothing was changed")]
    Cancelled,
    /// `get` found no record.
    #[error("no record")]
    NoRecord,
    /// A file could not be read.
    #[error("{path}: {error}")]
    File { path: String, error: io::Error },
    /// The offset `last` could not be resolved, because the partition has no leader.
    #[error("the end of `{topic}` is unknown, because no leader responded within 5 s; try again, or give an offset")]
    NoLeader { topic: String },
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

    pub(crate) fn exit_code(&self) -> ExitCode {
        match self {
            Failure::Usage(_)
            | Failure::Client(ClientError::BadRequest(_))
            | Failure::Bulk(BulkError::Client { source: ClientError::BadRequest(_), .. }) => ExitCode::from(2),
            Failure::NoRecord => ExitCode::from(3),
            Failure::Unhealthy(Health::Degraded) => ExitCode::from(4),
            Failure::Unhealthy(Health::Unavailable) => ExitCode::from(5),
            Failure::BackupOvertaken => ExitCode::from(6),
            _ => ExitCode::FAILURE,
        }
    }
}
