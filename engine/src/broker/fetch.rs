//! Records by offset, from this node or another one.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::types::Offset;
use walrus_metadata::state::SegmentAt;
use walrus_store::Segment;

use super::forward::messages::Ask;
use super::{Answer, Asker, Broker, Elsewhere, Origin, TRY_AGAIN};
use crate::error::{ErrorKind, Refusal};
use crate::log::partition::reader::{Limits, Read, ReadError};
use crate::log::partition::{Route, Topic, reader};
use crate::log::read::read_elsewhere;

impl Broker {
    /// Carries out an [`Ask::Fetch`].
    pub(super) async fn fetch(
        self: &Arc<Self>,
        ask: &Ask<'_>,
        topic: &Arc<Topic>,
        asker: Asker,
    ) -> Result<Answer, Refusal> {
        let Ask::Fetch { offset, max_records, max_bytes, wait_ms, form, .. } = *ask else { return Ok(Answer::Done) };
        let reply_bytes_max = asker.reply_bytes_max;
        let max_bytes = if asker.origin == Origin::Node { max_bytes.min(reply_bytes_max) } else { max_bytes };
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
                    return Err(Refusal::no_leader());
                }
                self.wait_for_tail(topic, looked_at).await;
                continue;
            }
            match read {
                Ok(read) => {
                    if read.count > 0 || max_records == 0 || Instant::now() >= deadline {
                        return Ok(fetched(read, asker));
                    }
                    self.wait_for_data(topic, read.next_offset, deadline).await?;
                }
                Err(ReadError::PastTail(refusal) | ReadError::Refused(refusal)) => return Err(refusal),
                Err(ReadError::TooLarge { bytes }) => return Ok(Answer::TooLarge { bytes }),
                Err(ReadError::Elsewhere { .. }) if asker.origin == Origin::Node => return Ok(Answer::NotLeader),
                Err(ReadError::Elsewhere { number, sealed: true, refusal }) => {
                    return match read_elsewhere(&self.log, topic, number, limits, refusal).await {
                        Ok(read) => Ok(Answer::Records(read)),
                        Err(ReadError::TooLarge { bytes }) => Ok(Answer::TooLarge { bytes }),
                        Err(error) => Err(error.into()),
                    };
                }
                Err(ReadError::Elsewhere { sealed: false, refusal, .. }) => {
                    let route = topic.chain().route();
                    if route == Route::Deleted {
                        return Err(Refusal::unknown_topic(&topic.name));
                    }
                    let wait = deadline.saturating_duration_since(Instant::now());
                    let wait_ms = wait_ms.map(|_| wait.as_millis() as u64);
                    let ask = Ask::Fetch { topic: &topic.name, offset, max_records, max_bytes, wait_ms, form };
                    if let Route::Node(node_id) = route
                        && let Elsewhere::Answered(answer) =
                            self.pass_on(&ask, topic, node_id, reply_bytes_max, wait).await?
                    {
                        return Ok(answer);
                    }
                    if timed_out() {
                        // What is damaged stays so.
                        let is_damaged = refusal.kind == ErrorKind::Corrupt;
                        return Err(if is_damaged { refusal } else { Refusal::no_leader() });
                    }
                    let changed = topic.wait_for(|chain| (chain.route() != route).then_some(()));
                    let _ = tokio::time::timeout(TRY_AGAIN, changed).await;
                }
            }
        }
    }

    /// The first offset that is kept and the committed tail, if this node leads the topic. Only its leader knows the
    /// tail: a record may be acknowledged that no other node has heard of.
    pub fn offsets(&self, topic: &Topic) -> Option<(Offset, Offset)> {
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
    async fn wait_for_tail(&self, topic: &Topic, looked_at: (Route, SegmentAt)) {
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

    async fn wait_for_data(&self, topic: &Arc<Topic>, offset: Offset, deadline: Instant) -> Result<(), Refusal> {
        tokio::select! {
            () = reader::wait_past(topic, offset) => {}
            () = tokio::time::sleep_until(deadline) => {}
            () = self.log.lease.isolated() => {}
        }
        match topic.chain().route() {
            Route::Deleted => Err(Refusal::unknown_topic(&topic.name)),
            _ => Ok(()),
        }
    }
}

/// Records that were read here. A client's connection finds memory for them itself, since nothing has moved; another
/// node has to be asked first.
fn fetched(read: Read, asker: Asker) -> Answer {
    let bytes = read.bytes();
    if asker.origin == Origin::Node && bytes > asker.reply_bytes_max {
        Answer::TooLarge { bytes }
    } else {
        Answer::Records(read)
    }
}
