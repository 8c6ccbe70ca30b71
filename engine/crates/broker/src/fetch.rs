//! Adds to [`Log::read`](walrus_partitions::Log::read) what a text `FETCH` needs: it waits for records, and forwards
//! what only the leader can answer.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::records::RecordFormat;
use walrus_common::types::Offset;
use walrus_context::error::BrokerError;
use walrus_metadata::state::SegmentAt;
use walrus_partitions::partition::{Partition, Route};
use walrus_partitions::read::{Isolation, ReadError, ReadRequest, Reader, Records, wait_readable};

use super::forward::messages::BrokerRequest;
use super::{Broker, BrokerResponse, ForwardOutcome, RETRY_INTERVAL};

/// How long a fetch may keep skipping offsets that have no visible record before it responds without one. A fetch with
/// a longer wait may skip until that wait ends.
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
    /// Reads records for a client without waiting for new ones, from the leader if necessary.
    pub async fn fetch(&self, partition: &Arc<Partition>, request: ReadRequest) -> Result<Records, BrokerError> {
        let request = ReadRequest { reader: Reader::Client, ..request };
        match self.fetch_or_wait(partition, request, None, &mut Duration::default()).await? {
            BrokerResponse::Records(records) => Ok(records),
            BrokerResponse::TooLarge { bytes } => Err(ReadError::TooLarge { bytes }.into()),
            _ => Err(BrokerError::no_leader()),
        }
    }

    /// Reads records, waiting up to `wait_ms` for the first. Adds the time spent waiting to `waited`.
    pub(crate) async fn fetch_or_wait(
        &self,
        partition: &Arc<Partition>,
        mut request: ReadRequest,
        wait_ms: Option<u64>,
        waited: &mut Duration,
    ) -> Result<BrokerResponse, BrokerError> {
        let ReadRequest { max_records, max_bytes, reply_bytes_max, format, .. } = request;
        let is_forwarded = request.reader == Reader::Forwarded;
        let wait = Duration::from_millis(wait_ms.unwrap_or(0).min(self.context.config.max_fetch_wait_ms));
        let deadline = Instant::now() + wait;
        let leader_deadline = deadline + self.context.request_timeout();

        loop {
            let observed = partition.route_and_last();
            match self.log.read(partition, request).await.map(|read| read.records) {
                Ok(Records { next_offset, count: 0, .. }) if next_offset > request.offset => {
                    if Instant::now() >= deadline + SKIP_TIMEOUT.saturating_sub(wait) {
                        return Ok(BrokerResponse::Records(Records::none(next_offset)));
                    }
                    request.offset = next_offset;
                }
                Ok(records) if records.count == 0 && max_records > 0 && Instant::now() < deadline => {
                    let since = Instant::now();
                    self.wait_for_records(partition, request.offset, format, deadline).await;
                    *waited += since.elapsed();
                    if partition.route() == Route::Deleted {
                        return Err(BrokerError::unknown_topic(&partition.name));
                    }
                }
                // Only a forwarded fetch is limited here, because the forwarding node has reserved just
                // `reply_bytes_max` for the response. A client's connection reserves memory after the read, and can
                // repeat the fetch if necessary.
                Ok(records) if is_forwarded && records.bytes() > reply_bytes_max => {
                    return Ok(BrokerResponse::TooLarge { bytes: records.bytes() });
                }
                Ok(records) => return Ok(BrokerResponse::Records(records)),
                Err(ReadError::TooLarge { bytes }) => return Ok(BrokerResponse::TooLarge { bytes }),
                Err(ReadError::Rejected(rejection)) => return Err(rejection),
                // Respond with `NotLeader` only if the partition is not routed here. A leader that merely lacks its
                // lease waits in the next arm, because `NotLeader` would make the sender reconnect for every retry.
                Err(ReadError::NotHere(_)) if is_forwarded && partition.route() != Route::Here => {
                    return Ok(BrokerResponse::NotLeader);
                }
                Err(error @ ReadError::NotHere(_)) => {
                    match partition.route() {
                        Route::Deleted => return Err(BrokerError::unknown_topic(&partition.name)),
                        Route::Node(node_id) => {
                            let since = Instant::now();
                            let wait = deadline.saturating_duration_since(since);
                            let wait_ms = wait_ms.map(|_| wait.as_millis() as u64);
                            let topic = &*partition.name;
                            let offset = request.offset;
                            let fetch = BrokerRequest::Fetch { topic, offset, max_records, max_bytes, wait_ms, format };
                            let outcome =
                                self.forward_to_leader(&fetch, partition, node_id, reply_bytes_max, wait).await;
                            // The leader does not say how long it waited, so assume that it used all its time.
                            *waited += since.elapsed().min(wait);
                            if let ForwardOutcome::Answered(response) = outcome? {
                                return Ok(response);
                            }
                        }
                        Route::Here | Route::Wait => {}
                    }

                    if Instant::now() >= leader_deadline || self.context.lease.is_isolated() {
                        return Err(error.into());
                    }
                    self.wait_for_leader(partition, observed).await;
                }
            }
        }
    }

    /// Waits until a retry may succeed: the partition has changed since it was `observed`, or the
    /// lease has been renewed.
    async fn wait_for_leader(&self, partition: &Partition, observed: (Route, SegmentAt)) {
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

    async fn wait_for_records(
        &self,
        partition: &Arc<Partition>,
        offset: Offset,
        format: RecordFormat,
        deadline: Instant,
    ) {
        // A plain read that found nothing below the high watermark is held back by an open transaction, so wait for
        // that to end. At the high watermark, wait for any new record, because it may be outside a transaction.
        let is_held_back = format == RecordFormat::Plain && offset < partition.offsets().readable_end;
        let isolation = if is_held_back { Isolation::ReadCommitted } else { Isolation::ReadUncommitted };
        tokio::select! {
            () = wait_readable(&self.log, partition, offset, isolation) => {}
            () = tokio::time::sleep_until(deadline) => {}
            () = self.context.lease.isolated() => {}
        }
    }
}
