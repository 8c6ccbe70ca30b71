//! The requests about transactions that a partition's leader serves for other nodes. Only transactions cause them, so
//! none is sent below `Level::TRANSACTIONS`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use walrus_common::types::{Offset, PartitionId};
use walrus_peer::service::{self, Purpose, Service};
use walrus_security::Stream;

use super::markers::{self, MARKERS_MAX};
use super::{MarkerRequest, Outcomes};
use crate::log::Log;
use crate::log::read::last_stable::outcomes_here;

/// Timeout for a response.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const _: () = assert!(markers::WRITE_TIMEOUT.as_millis() < CALL_TIMEOUT.as_millis());

/// A request to a partition's leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::log) enum Request {
    /// Writes markers, and waits until they are committed.
    Markers(Vec<MarkerRequest>),
    /// Asks for the outcomes of the records in `from..to`.
    Outcomes {
        partition_id: PartitionId,
        from: Offset,
        to: Offset,
        /// The sender's applied metadata index. The receiver catches up to it first.
        index: u64,
        /// The request fails unless the receiver's chain has had as many swaps.
        swaps: u64,
    },
}

/// The response to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::log) enum Response {
    /// Whether each marker is committed.
    Markers(Vec<bool>),
    Outcomes(Outcomes),
    /// The request failed, and may be retried.
    Unavailable,
}

impl Service for Request {
    const PURPOSE: Purpose = Purpose::Markers;
    type Response = Response;

    fn timeout(&self) -> Duration {
        CALL_TIMEOUT
    }
}

/// Serves the requests of one connection.
pub async fn serve(log: &Arc<Log>, stream: Stream) -> io::Result<()> {
    let respond = |request, _| async move {
        #[cfg(feature = "sim")]
        walrus_common::sim::delay_sometimes(16, 2000).await;
        let response = tokio::time::timeout(log.context.scaled(CALL_TIMEOUT), answer(log, request)).await;
        Some((response.ok().flatten().unwrap_or(Response::Unavailable), Bytes::new()))
    };
    service::serve(stream, respond).await
}

async fn answer(log: &Arc<Log>, request: Request) -> Option<Response> {
    match request {
        Request::Markers(requests) if requests.len() > MARKERS_MAX => None,
        Request::Markers(requests) => {
            #[cfg(feature = "sim")]
            super::sim::repeat_markers(log, &requests);
            Some(Response::Markers(markers::write_here(log, requests).await))
        }
        Request::Outcomes { partition_id, from, to, index, swaps } => {
            log.wait_applied(index).await;
            let partition = log.partitions.by_id(partition_id)?;
            let outcomes = outcomes_here(log, &partition, from..to).await.ok()?;
            (!partition.has_swapped_since(swaps)).then_some(Response::Outcomes(outcomes))
        }
    }
}
