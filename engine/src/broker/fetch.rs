//! Records by offset, from this node or another one.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::types::Offset;
use walrus_metadata::state::SegmentAt;
use walrus_store::Segment;

use super::forward::messages::BrokerRequest;
use super::{Broker, BrokerResponse, Elsewhere, Origin, RequestContext, TRY_AGAIN};
use crate::error::{BrokerError, ErrorKind};
use crate::log::partition::reader::{Limits, Read, ReadError};
use crate::log::partition::{Partition, Route, reader};
use crate::log::read::read_elsewhere;

impl Broker {
    /// Carries out an [`BrokerRequest::Fetch`].
    pub(super) async fn fetch(
        self: &Arc<Self>,
        ask: &BrokerRequest<'_>,
        topic: &Arc<Partition>,
        context: RequestContext,
    ) -> Result<BrokerResponse, BrokerError> {
        let BrokerRequest::Fetch { offset, max_records, max_bytes, wait_ms, form, .. } = *ask else {
            return Ok(BrokerResponse::Done);
        };
        let reply_bytes_max = context.reply_bytes_max;
        let max_bytes = if context.origin == Origin::Node { max_bytes.min(reply_bytes_max) } else { max_bytes };
        let limits = Limits { offset, max_records, max_bytes, reply_bytes_max, form };
        let wait = Duration::from_millis(wait_ms.unwrap_or(0).min(self.log.config.fetch_wait_ms_max));
        let deadline = Instant::now() + wait;
        let patience = deadline + Duration::from_millis(self.log.config.write_wait_ms);
        let timed_out = || Instant::now() >= patience || self.log.lease.is_isolated();
        loop {
            let looked_at = topic.route_and_last();
            let read = reader::read(&self.log.read_budget, topic, limits).await;
            let at_tail = match &read {
                Ok(read) => read.count == 0 && max_records > 0,
                Err(error) => matches!(error, ReadError::PastTail(_)),
            };
            if at_tail && !self.log.knows_tail(topic) {
                // Another node may have gone on meanwhile.
                if timed_out() {
                    return Err(BrokerError::no_leader());
                }
                self.wait_for_tail(topic, looked_at).await;
                continue;
            }
            match read {
                Ok(read) => {
                    if read.count > 0 || max_records == 0 || Instant::now() >= deadline {
                        return Ok(fetched(read, context));
                    }
                    self.wait_for_data(topic, read.next_offset, deadline).await?;
                }
                Err(ReadError::PastTail(rejection) | ReadError::Refused(rejection)) => return Err(rejection),
                Err(ReadError::TooLarge { bytes }) => return Ok(BrokerResponse::TooLarge { bytes }),
                Err(ReadError::Elsewhere { .. }) if context.origin == Origin::Node => {
                    return Ok(BrokerResponse::NotLeader);
                }
                Err(ReadError::Elsewhere { number, sealed: true, rejection }) => {
                    return match read_elsewhere(&self.log, topic, number, limits, rejection).await {
                        Ok(read) => Ok(BrokerResponse::Records(read)),
                        Err(ReadError::TooLarge { bytes }) => Ok(BrokerResponse::TooLarge { bytes }),
                        Err(error) => Err(error.into()),
                    };
                }
                Err(ReadError::Elsewhere { sealed: false, rejection, .. }) => {
                    let route = topic.chain().route();
                    if route == Route::Deleted {
                        return Err(BrokerError::unknown_topic(&topic.name));
                    }
                    let wait = deadline.saturating_duration_since(Instant::now());
                    let wait_ms = wait_ms.map(|_| wait.as_millis() as u64);
                    let ask =
                        BrokerRequest::Fetch { topic: &topic.name, offset, max_records, max_bytes, wait_ms, form };
                    if let Route::Node(node_id) = route
                        && let Elsewhere::Answered(answer) =
                            self.pass_on(&ask, topic, node_id, reply_bytes_max, wait).await?
                    {
                        return Ok(answer);
                    }
                    if timed_out() {
                        // What is damaged stays so.
                        let is_damaged = rejection.kind == ErrorKind::Corrupt;
                        return Err(if is_damaged { rejection } else { BrokerError::no_leader() });
                    }
                    let changed = topic.wait_for(|chain| (chain.route() != route).then_some(()));
                    let _ = tokio::time::timeout(TRY_AGAIN, changed).await;
                }
            }
        }
    }

    /// The first offset that is kept and the committed tail, if this node leads the topic. Only its leader knows the
    /// tail: a record may be acknowledged that no other node has heard of.
    pub fn offsets(&self, topic: &Partition) -> Option<(Offset, Offset)> {
        let offsets = {
            let chain = topic.chain();
            let last = chain.last();
            let committed = last.segment.as_ref().map_or(0, Segment::committed);
            (chain.route() == Route::Here).then_some((chain.first_offset, last.base_offset + committed))
        };
        offsets.filter(|_| self.log.knows_tail(topic))
    }

    /// Waits until this node may know more than when it looked at the chain: the chain has come in step
    /// with the metadata, or the lease runs again.
    async fn wait_for_tail(&self, topic: &Partition, looked_at: (Route, SegmentAt)) {
        let in_step = topic.changed_since(looked_at);
        let leased = async {
            if self.log.lease.is_valid() {
                std::future::pending::<()>().await;
            }
            self.log.metadata.ready().await;
        };
        let either = async {
            tokio::select! {
                () = in_step => {}
                () = leased => {}
            }
        };
        // Should both have been there before the wait began, nothing more would come.
        let _ = tokio::time::timeout(TRY_AGAIN, either).await;
    }

    async fn wait_for_data(
        &self,
        topic: &Arc<Partition>,
        offset: Offset,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        tokio::select! {
            () = reader::wait_past(topic, offset) => {}
            () = tokio::time::sleep_until(deadline) => {}
            () = self.log.lease.isolated() => {}
        }
        match topic.chain().route() {
            Route::Deleted => Err(BrokerError::unknown_topic(&topic.name)),
            _ => Ok(()),
        }
    }
}

/// Records that were read here. A client's connection finds memory for them itself, since nothing has moved; another
/// node has to be asked first.
fn fetched(read: Read, context: RequestContext) -> BrokerResponse {
    let bytes = read.bytes();
    if context.origin == Origin::Node && bytes > context.reply_bytes_max {
        BrokerResponse::TooLarge { bytes }
    } else {
        BrokerResponse::Records(read)
    }
}
