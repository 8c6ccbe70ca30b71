//! Reads records by offset, from a local replica if possible and otherwise from another node.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::records::RecordFormat;
use walrus_common::types::Offset;
use walrus_metadata::state::SegmentAt;

use super::forward::messages::BrokerRequest;
use super::{Broker, BrokerResponse, ForwardOutcome, Origin, RETRY_INTERVAL, RequestContext};
use crate::error::{BrokerError, ErrorKind};
use crate::log::partition::{Partition, Route};
use crate::log::read::committed::read_committed;
use crate::log::read::local;
use crate::log::read::local::{Limits, Read, ReadError};
use crate::log::read::remote::read_elsewhere;
use crate::log::transactions::wait_stable_past;

/// How long a fetch without a wait may skip offsets that have no visible record before it responds without one.
const SKIP_TIMEOUT: Duration = Duration::from_secs(1);

/// What the metrics need to know about a fetch. The connection records them, because it may repeat or discard a read.
#[derive(Default)]
pub struct FetchReport {
    /// The partition that was read, if it exists.
    pub partition: Option<Arc<Partition>>,
    /// The time spent waiting for new records.
    pub waited: Duration,
}

impl Broker {
    /// Handles a [`BrokerRequest::Fetch`], and adds the time spent waiting for new records to `waited`.
    pub(super) async fn fetch(
        self: &Arc<Self>,
        request: &BrokerRequest<'_>,
        partition: &Arc<Partition>,
        context: RequestContext,
        waited: &mut Duration,
    ) -> Result<BrokerResponse, BrokerError> {
        let BrokerRequest::Fetch { offset, max_records, max_bytes, wait_ms, format, .. } = *request else {
            return Ok(BrokerResponse::Done);
        };
        let reply_bytes_max = context.reply_bytes_max;
        let max_bytes = if context.origin == Origin::Node { max_bytes.min(reply_bytes_max) } else { max_bytes };
        let mut limits = Limits { offset, max_records, max_bytes, reply_bytes_max, format };
        let wait = Duration::from_millis(wait_ms.unwrap_or(0).min(self.context.config.max_fetch_wait_ms));
        let deadline = Instant::now() + wait;
        let leader_deadline = deadline + Duration::from_millis(self.context.config.request_timeout_ms);
        let timed_out = || Instant::now() >= leader_deadline || self.context.lease.is_isolated();
        loop {
            let observed = partition.route_and_last();
            let read = self.read_once(partition, limits, context).await;
            if let Ok(Read { next_offset, count: 0, .. }) = read
                && next_offset > limits.offset
            {
                if Instant::now() >= deadline + SKIP_TIMEOUT.saturating_sub(wait) {
                    return Ok(BrokerResponse::Records(Read { next_offset, ..Read::default() }));
                }
                limits.offset = next_offset;
                continue;
            }
            let at_tail = match &read {
                Ok(read) => read.count == 0 && max_records > 0,
                Err(error) => matches!(error, ReadError::PastTail(_)),
            };
            if at_tail && !self.log.knows_high_watermark(partition) {
                // Another node may have committed newer records.
                if timed_out() {
                    return Err(BrokerError::no_leader());
                }
                self.wait_for_tail(partition, observed).await;
                continue;
            }
            match read {
                Ok(read) => {
                    if read.count > 0 || max_records == 0 || Instant::now() >= deadline {
                        return Ok(fetched(read, context));
                    }
                    let since = Instant::now();
                    let woken = self.wait_for_data(partition, read.next_offset, format, deadline).await;
                    *waited += since.elapsed();
                    woken?;
                }
                Err(error @ (ReadError::PastTail(_) | ReadError::Rejected(_) | ReadError::Transactional)) => {
                    return Err(error.into());
                }
                Err(ReadError::TooLarge { bytes }) => return Ok(BrokerResponse::TooLarge { bytes }),
                Err(ReadError::Elsewhere { .. }) if context.origin == Origin::Node => {
                    return Ok(BrokerResponse::NotLeader);
                }
                Err(ReadError::Elsewhere { rejection, .. }) => {
                    let route = partition.route();
                    if route == Route::Deleted {
                        return Err(BrokerError::unknown_topic(&partition.name));
                    }
                    let wait = deadline.saturating_duration_since(Instant::now());
                    let (offset, wait_ms) = (limits.offset, wait_ms.map(|_| wait.as_millis() as u64));
                    let request = BrokerRequest::Fetch {
                        topic: &partition.name,
                        offset,
                        max_records,
                        max_bytes,
                        wait_ms,
                        format,
                    };
                    if let Route::Node(node_id) = route {
                        let since = Instant::now();
                        let outcome = self.forward_to_leader(&request, partition, node_id, reply_bytes_max, wait).await;
                        // The leader does not say how long it waited, so assume that it used all the time that it had.
                        *waited += since.elapsed().min(wait);
                        if let ForwardOutcome::Answered(response) = outcome? {
                            return Ok(response);
                        }
                    }
                    if timed_out() {
                        // Report corruption as such, because a retry would not help.
                        let is_corrupt = rejection.kind == ErrorKind::Corrupt;
                        return Err(if is_corrupt { rejection } else { BrokerError::no_leader() });
                    }
                    let changed = partition.wait_for_route(|now| now != route);
                    let _ = tokio::time::timeout(RETRY_INTERVAL, changed).await;
                }
            }
        }
    }

    /// Reads from the local replica, or a sealed segment from another node.
    async fn read_once(
        &self,
        partition: &Arc<Partition>,
        limits: Limits,
        context: RequestContext,
    ) -> Result<Read, ReadError> {
        let read = match local::read_for_consumer(&self.log.read_budget, partition, limits, context.zero_copy).await {
            // Another node reads a sealed segment itself, unless it has to wait here for an open transaction in it.
            Err(ReadError::Elsewhere { number, sealed: true, rejection })
                if context.origin == Origin::Client || partition.is_transactional() =>
            {
                read_elsewhere(&self.log, partition, number, limits, rejection).await
            }
            read => read,
        };
        match read {
            Err(ReadError::Transactional) => Box::pin(read_committed(&self.log, partition, limits)).await,
            read => read,
        }
    }

    /// Waits until this node may know the high watermark: the partition has changed since it was `observed`, or the
    /// lease has been renewed.
    async fn wait_for_tail(&self, partition: &Partition, observed: (Route, SegmentAt)) {
        let changed = partition.changed_since(observed);
        let leased = async {
            if self.context.lease.is_valid() {
                std::future::pending::<()>().await;
            }
            self.context.metadata.ready().await;
        };
        let either = async {
            tokio::select! {
                () = changed => {}
                () = leased => {}
            }
        };
        // The timeout covers a renewal that happened just before the wait began.
        let _ = tokio::time::timeout(RETRY_INTERVAL, either).await;
    }

    async fn wait_for_data(
        &self,
        partition: &Arc<Partition>,
        offset: Offset,
        format: RecordFormat,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        let readable = async {
            // At the high watermark, the next record may be outside any transaction.
            if format == RecordFormat::Plain
                && partition.is_transactional()
                && offset < partition.offsets().readable_end
            {
                Box::pin(wait_stable_past(&self.log, partition, offset)).await;
            } else {
                local::wait_past(partition, offset).await;
            }
        };
        tokio::select! {
            () = readable => {}
            () = tokio::time::sleep_until(deadline) => {}
            () = self.context.lease.isolated() => {}
        }
        match partition.route() {
            Route::Deleted => Err(BrokerError::unknown_topic(&partition.name)),
            _ => Ok(()),
        }
    }
}

/// Builds the response for records that were read locally.
///
/// A forwarding node reserves `reply_bytes_max` before it sends the request, so it gets `TooLarge` if the records
/// exceed that. A directly connected client always gets the records: its connection reserves memory after the read, and
/// can repeat the fetch if necessary.
fn fetched(read: Read, context: RequestContext) -> BrokerResponse {
    let bytes = read.bytes();
    if context.origin == Origin::Node && bytes > context.reply_bytes_max {
        BrokerResponse::TooLarge { bytes }
    } else {
        BrokerResponse::Records(read)
    }
}
