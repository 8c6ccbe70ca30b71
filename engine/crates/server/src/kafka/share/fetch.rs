//! `ShareFetch` and `ShareAcknowledge`.
//!
//! A response never waits for `MinBytes`, because the locks of the records that it already has would be running out
//! during the wait.

use std::collections::{BTreeMap, btree_map};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use walrus_common::platform::net::has_peer_closed;
use walrus_context::access::quotas::QuotaKind;
use walrus_partitions::fetched_bytes::{Distance, Hop};

use super::invalid;
use super::session::{CLOSE_EPOCH, Item, Items, KeptSession, OPEN_EPOCH, named_items, resolve};
use crate::connection::{Channel, Close};
use crate::kafka::connection::Connection;
use crate::kafka::errors::{ApiError, Code, code_and_message};
use crate::kafka::leaders;
use crate::kafka::leaders::Hints;
use crate::kafka::messages::share::{
    AcquiredRecords, ShareAcknowledgePartitionResponse, ShareAcknowledgeRequest, ShareAcknowledgeResponse,
    ShareAcknowledgeTopicResponse, ShareFetchPartitionResponse, ShareFetchRequest, ShareFetchResponse,
    ShareFetchTopicResponse, ShareLeader,
};
use crate::kafka::old_routes::OldRoutes;
use crate::kafka::produce::PendingProduces;
use crate::kafka::request::{Header, Request};
use crate::kafka::wire::{Records, Uuid};
use crate::reply_memory::{ReplyMemory, SMALL_BYTES};

/// The acquire mode in which `MaxRecords` is a strict limit.
const RECORD_LIMIT: i8 = 1;
const NO_LEADER: ShareLeader = ShareLeader { leader_id: -1, leader_epoch: -1 };
/// Maximum time that a fetch waits for records once one of its partitions has moved to another leader. The client is
/// redirected only after it has acknowledged its records, and those acknowledgements queue behind this fetch.
const MOVED_WAIT_MAX: Duration = Duration::from_millis(50);

/// What a request may acquire.
#[derive(Clone, Copy)]
struct Limits {
    max_records: u64,
    max_bytes: usize,
    deadline: Instant,
}

/// The result of either request.
#[derive(Default)]
struct Served {
    items: Items,
    lock_ms: i32,
    /// Covers the records in `items`.
    memory: ReplyMemory,
    /// The error of the whole request.
    error: Option<ApiError>,
}

impl From<ApiError> for Served {
    fn from(error: ApiError) -> Self {
        Served { error: Some(error), ..Served::default() }
    }
}

impl Connection {
    pub(in crate::kafka) async fn share_fetch(&mut self, request: Request<'_>) -> Result<(), Close> {
        let sent: ShareFetchRequest<'_> = request.decode()?;
        let epoch = sent.share_session_epoch;

        let Channel { broker, session, meter, .. } = &self.channel;
        let wait_ms = broker.context.config.max_fetch_wait_ms.min(sent.max_wait_ms.max(0) as u64);
        // Limit the response to what the quota allows per second, so that the pause after it is short.
        let rate = meter.rate(QuotaKind::Consume).map_or(usize::MAX, |rate| rate.get() as usize);
        // While reply memory is scarce, keep the response small. Its memory stays reserved until the client has read
        // it, so a slow client could otherwise hold the rest of the budget.
        let spare = if self.channel.memory.replies.is_scarce() { SMALL_BYTES } else { usize::MAX };
        let limits = Limits {
            max_records: if epoch == CLOSE_EPOCH || sent.is_renew_ack { 0 } else { sent.max_records.max(0) as u64 },
            max_bytes: rate.min(spare).min(sent.max_bytes.max(0) as usize),
            deadline: Instant::now() + Duration::from_millis(wait_ms),
        };

        let has_acks =
            sent.topics.iter().flat_map(|it| &it.partitions).any(|it| !it.acknowledgement_batches.is_empty());
        let begun = if epoch == OPEN_EPOCH && has_acks {
            Err(invalid("the request that opens a share session cannot have acknowledgements"))
        } else {
            KeptSession::begin(&mut self.share_session, broker, session, (sent.group_id, sent.member_id, epoch))
        };
        let served = match begun {
            Ok(kept) => {
                // Completing a batch takes a second commit, during which other members cannot get the surplus records.
                kept.session.completes_batches =
                    sent.share_acquire_mode != RECORD_LIMIT && !broker.context.config.groups.has_extensions;
                let mut items = named_items(&sent.topics, sent.is_renew_ack);
                kept.update(&mut items, &sent.forgotten_topics_data);
                self.serve_share_request(items, limits, epoch).await?
            }
            Err(error) => error.into(),
        };
        self.send_records(request.header, served).await
    }

    pub(in crate::kafka) async fn share_acknowledge(&mut self, request: Request<'_>) -> Result<(), Close> {
        let sent: ShareAcknowledgeRequest<'_> = request.decode()?;
        let epoch = sent.share_session_epoch;
        let Channel { broker, session, .. } = &self.channel;
        let begun = if epoch == OPEN_EPOCH {
            Err((Code::InvalidShareSessionEpoch, "only ShareFetch can open a share session".to_owned()))
        } else {
            KeptSession::begin(&mut self.share_session, broker, session, (sent.group_id, sent.member_id, epoch))
        };

        let limits = Limits { max_records: 0, max_bytes: 0, deadline: Instant::now() };
        let served = match begun {
            Ok(_) => self.serve_share_request(named_items(&sent.topics, sent.is_renew_ack), limits, epoch).await?,
            Err(error) => error.into(),
        };

        let topics = by_topic(&served.items, |partition_index, item| {
            let (error_code, error_message) = code_and_message(item.ack_result.clone());
            ShareAcknowledgePartitionResponse { partition_index, error_code, error_message, current_leader: NO_LEADER }
        });
        let (error_code, error_message) = code_and_message(served.error.map_or(Ok(()), Err));
        let response = ShareAcknowledgeResponse {
            throttle_time_ms: self.channel.charge_time(),
            error_code,
            error_message,
            acquisition_lock_timeout_ms: served.lock_ms,
            responses: topics
                .map(|(topic_id, partitions)| ShareAcknowledgeTopicResponse { topic_id, partitions })
                .collect(),
            node_endpoints: Vec::new(),
        };
        self.respond(request.header, &response);
        Ok(())
    }

    /// Serves a request whose session has begun.
    async fn serve_share_request(&mut self, mut items: Items, limits: Limits, epoch: i32) -> Result<Served, Close> {
        let mut kept = self.share_session.take().expect("the session has begun");
        let channel = &mut self.channel;
        let broker = Arc::clone(&channel.broker);
        let session = channel.session.clone();
        channel.send_while(Box::pin(resolve(&broker, &session, &mut items))).await?;
        if let Err(error) = kept.reserve(&items, &channel.memory.fetch_state) {
            return Ok(error.into());
        }
        let memory = acquire(channel, &mut kept, &mut items, limits).await?;
        let lock_ms = kept.lock_ms;
        if epoch == CLOSE_EPOCH {
            channel.send_while(Box::pin(kept.session.close())).await?;
        } else {
            self.share_session = Some(kept);
        }
        Ok(Served { items, lock_ms, memory, error: None })
    }

    async fn send_records(&mut self, header: Header, served: Served) -> Result<(), Close> {
        let Served { mut items, lock_ms, memory, error } = served;
        items.retain(|_, item| item.is_named || item.has_news());

        let bytes = items.values().map(|item| item.found.bytes).sum();
        let throttle_time_ms = self.channel.charge(QuotaKind::Consume, bytes).max(self.channel.charge_time());
        let Channel { broker, session, port, .. } = &self.channel;
        broker.log.fetched_bytes().add(Hop::Client, Distance::Unknown, bytes);

        let mut hints = Hints::default();
        let topics = by_topic(&items, |index, item| {
            let mut response = partition_response(index, item);
            if let Ok(partition) = &item.partition {
                partition.consumed.add(item.found.count(), item.found.bytes);
                if item.fetch_code == Code::NotLeaderOrFollower
                    && let Some(it) = hints.find(&broker.context, session, &port.name, partition.id)
                {
                    response.current_leader = ShareLeader { leader_id: it.leader_id, leader_epoch: it.leader_epoch };
                }
            }
            response
        });

        let (error_code, error_message) = code_and_message(error.map_or(Ok(()), Err));
        let response = ShareFetchResponse {
            throttle_time_ms,
            error_code,
            error_message,
            acquisition_lock_timeout_ms: lock_ms,
            responses: topics.map(|(topic_id, partitions)| ShareFetchTopicResponse { topic_id, partitions }).collect(),
            node_endpoints: hints.into_endpoints(),
        };

        let mut fields = Vec::with_capacity(128);
        let gaps = header.put_response(&broker.counters, &mut fields, &response);
        let fields = Bytes::from(fields);
        let mut chunks = Vec::new();
        let mut start = 0;
        for ((position, _), item) in gaps.into_iter().zip(items.into_values().filter(|item| item.found.bytes > 0)) {
            chunks.push(fields.slice(start..position).into());
            chunks.extend(item.found.chunks.into_iter().map(Into::into));
            start = position;
        }
        chunks.push(fields.slice(start..).into());

        // Unlike those of `Fetch`, these records cannot be read again, so they keep their memory until they are sent.
        self.channel.output.push_records(chunks);
        self.channel.output.hold(memory.into_reservation());
        self.channel.drain_and_send().await
    }
}

/// Applies the acknowledgements in `items`, then acquires and waits until the response is due.
async fn acquire(
    channel: &mut Channel<PendingProduces>,
    kept: &mut KeptSession,
    items: &mut Items,
    limits: Limits,
) -> Result<ReplyMemory, Close> {
    let Limits { max_records, max_bytes, mut deadline } = limits;
    let broker = Arc::clone(&channel.broker);
    let acl_version = channel.session.version();
    let mut memory = ReplyMemory::default();
    let mut has_caught_up = false;

    while let Some(mut exchange) = channel.send_while(Box::pin(kept.exchange(items, max_records, max_bytes))).await? {
        // The exchange with the coordinator can take long, and the permission may have been revoked meanwhile. The
        // records are then given back, and the client gets the authorization error with its next request.
        channel.session.refresh();
        let has_gone = exchange.is_late && has_peer_closed(channel.stream.socket());
        let may_send = !has_gone && kept.is_allowed(&channel.session, &exchange);
        channel.longest_lock = channel.longest_lock.max(exchange.lock_duration);

        let bytes = exchange.bytes();
        if !may_send || memory.grow(&channel.memory.replies, bytes).is_err() {
            channel.send_while(Box::pin(kept.session.give_back(&mut exchange))).await?;
            kept.record(exchange, items);
            if may_send && channel.wait_for_memory(&mut memory, bytes).await?.is_ok() {
                continue;
            }
            break;
        }
        kept.record(exchange, items);

        if bytes > 0 || max_records == 0 || kept.is_empty() {
            break;
        }
        memory = ReplyMemory::default();

        if kept.has_moved_partitions() {
            deadline = deadline.min(Instant::now() + MOVED_WAIT_MAX);
            if !std::mem::replace(&mut has_caught_up, true) && is_any_redirected(items) {
                channel.send_while(Box::pin(leaders::catch_up(&broker.log, OldRoutes::Rejected))).await?;
                continue;
            }
        }
        if items.values().any(Item::has_news)
            || !channel.send_while(Box::pin(kept.session.wait(max_records, deadline))).await?
        {
            break;
        }

        // Before acquiring again, check that the client is still connected and its ACLs are unchanged. Records that are
        // acquired for a client that has gone would use up one of their delivery attempts.
        channel.session.refresh();
        if channel.session.version() != acl_version || has_peer_closed(channel.stream.socket()) {
            break;
        }
    }
    Ok(memory)
}

fn is_any_redirected(items: &Items) -> bool {
    items.values().any(|item| item.fetch_code == Code::NotLeaderOrFollower)
}

fn partition_response(partition_index: i32, item: &Item) -> ShareFetchPartitionResponse {
    let (acknowledge_error_code, acknowledge_error_message) = code_and_message(item.ack_result.clone());
    let acquired = item.found.acquired.iter().map(|it| AcquiredRecords {
        first_offset: it.offsets.start.0 as i64,
        last_offset: it.offsets.end.0 as i64 - 1,
        delivery_count: it.deliveries.cast_signed(),
    });
    ShareFetchPartitionResponse {
        partition_index,
        error_code: item.fetch_code,
        error_message: item
            .found
            .error
            .as_ref()
            .filter(|_| item.fetch_code != Code::None)
            .map(|it| it.text.to_string()),
        acknowledge_error_code,
        acknowledge_error_message,
        current_leader: NO_LEADER,
        records: Records { bytes: item.found.bytes },
        acquired_records: acquired.collect(),
    }
}

/// Converts each item with its partition index, and groups the results by topic id. It keeps their order.
fn by_topic<T>(items: &Items, mut convert: impl FnMut(i32, &Item) -> T) -> btree_map::IntoIter<Uuid, Vec<T>> {
    let mut topics = BTreeMap::<Uuid, Vec<T>>::new();
    for (&(topic_id, index), item) in items {
        topics.entry(topic_id).or_default().push(convert(index, item));
    }
    topics.into_iter()
}
