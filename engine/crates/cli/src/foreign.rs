//! Recognises that `--addr` names Kafka, or another broker that lacks the text protocol.
//!
//! Kafka reads the little-endian length of a text request as big-endian. For most requests the result exceeds its
//! limit, and it closes the connection, which [`explain`] accounts for afterwards. `PING` and `TOPICS` are so short
//! that Kafka waits for the rest instead, so their callers use [`check_before_short_request`].

use std::time::Duration;

use walrus_client::{ClientConfig, ClientError};

use crate::failure::Failure;
use crate::kafka::Cluster;
use crate::verbs::BulkError;

/// Kept short, because a stalled Walrus node delays the command by this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Fails if the broker is known not to be Walrus.
pub(crate) fn check_before_short_request(config: &ClientConfig) -> Result<(), Failure> {
    // In these cases the client starts with a longer request of its own.
    if config.login.is_some() || config.addr.contains(',') {
        return Ok(());
    }
    probe(config).map_or(Ok(()), Err)
}

/// Replaces the error of an unanswered text request if the broker is not Walrus.
pub(crate) fn explain(config: &ClientConfig, failure: Failure) -> Failure {
    let (Failure::Client(error) | Failure::Bulk(BulkError::Client { source: error, .. })) = &failure else {
        return failure;
    };
    match error {
        ClientError::Closed { .. } | ClientError::TimedOut { .. } | ClientError::Io { .. } => {
            probe(config).unwrap_or(failure)
        }
        _ => failure,
    }
}

fn probe(config: &ClientConfig) -> Option<Failure> {
    let timeout = PROBE_TIMEOUT.min(config.connect_timeout);
    let config = ClientConfig { connect_timeout: timeout, request_timeout: timeout, ..config.clone() };
    let cluster_id = Cluster::connect(&config).ok()?.metadata(Some(&[])).ok()?.cluster_id?;
    // Walrus's ids are hexadecimal, and Kafka's are in Base64.
    let is_walrus = cluster_id.bytes().all(|byte| byte.is_ascii_hexdigit());
    (!is_walrus).then(|| {
        Failure::Refused(format!(
            "{} is a Kafka broker, but not Walrus, which this command needs; check --addr. `produce`, `consume` and \
             `topic create` work with any Kafka broker",
            config.addr
        ))
    })
}
