//! Errors of the Kafka client, and retries of the temporary ones.

use std::io;
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;

use crate::failure::{ADD_ACL, CHECK_LOGIN, DROP_TLS};

/// Why a Kafka request failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KafkaError {
    /// No connection could be opened.
    #[error("failed to connect to {addr}: {error}{}", connect_hint(error))]
    Connect { addr: String, error: io::Error },
    /// The connection broke or timed out. The broker may have executed the request.
    #[error("no response from {addr}: {error}; check the cluster with `walrus-cli cluster status`")]
    Connection { addr: String, error: io::Error },
    /// The cluster's metadata does not list the node.
    #[error("node {0} is unreachable; check the cluster with `walrus-cli cluster status`")]
    NoNode(i32),
    /// The partition has no leader at the moment.
    #[error("partition {partition} of `{topic}` has no leader; check the cluster with `walrus-cli cluster status`")]
    NoLeader { topic: String, partition: i32 },
    #[error("topic `{0}` does not exist; `topic list` lists the topics, and `topic create` creates one")]
    NoTopic(String),
    #[error("topic `{topic}` has no partition {partition}; its partitions are 0 to {}", count.saturating_sub(1))]
    NoPartition { topic: String, partition: i32, count: usize },
    /// The broker answered with an error code.
    #[error("{}", describe(*code, message.as_deref()))]
    Broker { code: ResponseError, message: Option<String> },
    /// The client's TLS or login options do not suit the listener.
    #[error("{0}")]
    Security(String),
    /// A message could not be encoded or decoded, or the broker lacks the API.
    #[error("{0}")]
    Protocol(String),
}

impl KafkaError {
    /// Returns the broker's error code, if the broker sent one.
    pub(crate) fn code(&self) -> Option<ResponseError> {
        match self {
            KafkaError::Broker { code, .. } => Some(*code),
            _ => None,
        }
    }

    /// Returns true if the same request may succeed later, possibly on another node.
    pub(crate) fn is_retriable(&self) -> bool {
        match self {
            Self::Connect { .. } | Self::Connection { .. } | Self::NoNode(_) | Self::NoLeader { .. } => true,
            Self::Broker { code, .. } => code.is_retriable() && *code != ResponseError::CorruptMessage,
            Self::NoTopic(_) | Self::NoPartition { .. } | Self::Security(_) | Self::Protocol(_) => false,
        }
    }
}

fn connect_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        // The broker closed the connection during the TLS handshake.
        io::ErrorKind::UnexpectedEof => DROP_TLS,
        _ => "; check that the broker is running and that --addr is correct",
    }
}

/// Appends the code's name as Kafka spells it, such as `NOT_COORDINATOR`, so that users can search for it.
fn describe(code: ResponseError, message: Option<&str>) -> String {
    let mut name = String::new();
    for char in format!("{code:?}").chars() {
        if char.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(char.to_ascii_uppercase());
    }
    let hint = match code {
        ResponseError::SaslAuthenticationFailed => CHECK_LOGIN,
        ResponseError::CorruptMessage => {
            "; if `walrus-cli cluster status` reports lost records, `cluster accept-loss` lets readers pass them"
        }
        _ if name.ends_with("AUTHORIZATION_FAILED") => ADD_ACL,
        _ => "",
    };
    format!("{} ({name}){hint}", message.unwrap_or("the broker rejected the request"))
}

/// Turns a response's error code and message into a result: `check(topic.error_code, topic.error_message.as_deref())`.
pub(crate) fn check(error_code: i16, message: Option<&str>) -> Result<(), KafkaError> {
    match ResponseError::try_from_code(error_code) {
        None => Ok(()),
        Some(code) => {
            Err(KafkaError::Broker { code, message: message.filter(|text| !text.is_empty()).map(Into::into) })
        }
    }
}

/// Paces the retries of one operation. The timeout starts at the first failure, so that a request that waited for a
/// stalled node is still retried on another one.
#[derive(Debug)]
pub(crate) struct Backoff {
    timeout: Duration,
    failing_since: Option<Instant>,
}

impl Backoff {
    pub(crate) fn new(timeout: Duration) -> Self {
        Backoff { timeout, failing_since: None }
    }

    /// Sleeps before the next attempt. Returns `error` instead if it is permanent or the timeout has passed.
    pub(crate) fn wait(&mut self, error: KafkaError) -> Result<(), KafkaError> {
        if error.is_retriable() && self.pause() { Ok(()) } else { Err(error) }
    }

    /// Sleeps before the next attempt. Returns false instead if the timeout has passed.
    pub(crate) fn pause(&mut self) -> bool {
        let elapsed = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        if elapsed >= self.timeout {
            return false;
        }
        std::thread::sleep(retry_delay(elapsed));
        true
    }
}

/// Returns the pause before the next attempt of an operation that has been failing for `elapsed`.
pub(crate) fn retry_delay(elapsed: Duration) -> Duration {
    (elapsed / 2).clamp(Duration::from_millis(10), Duration::from_millis(250))
}
