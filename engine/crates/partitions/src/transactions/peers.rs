//! Serves the [requests about transactions](crate::rpc::transactions) of other nodes.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use walrus_peer::service;
use walrus_security::Stream;

use super::markers::{self, MARKERS_MAX};
use crate::Log;
use crate::read::last_stable::outcomes_here;
use crate::rpc::transactions::{CALL_TIMEOUT, Request, Response};

const _: () = assert!(markers::WRITE_TIMEOUT.as_millis() < CALL_TIMEOUT.as_millis());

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
