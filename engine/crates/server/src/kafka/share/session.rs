//! Kafka's rules for a share session: its epochs, and the partitions that it keeps between fetches.
//!
//! A connection has one session. It ends with the connection, so the node needs no cache of sessions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use walrus_broker::Broker;
use walrus_broker::share_groups::{Exchange, Found, Outcome, ShareSession, Wanted};
use walrus_common::collections::CollectOrdered;
use walrus_common::records::RecordFormat;
use walrus_context::access::{Operation, Resource, Session, topic_of};
use walrus_context::budget::{Budget, Reservation};
use walrus_context::error::ErrorKind;
use walrus_coordinators::groups::share::Ack;
use walrus_partitions::partition::{Partition, Route};

use super::{acks, check_group, explain, invalid};
use crate::kafka::authorize::{Guarded, require};
use crate::kafka::errors::{ApiError, Code};
use crate::kafka::fetch::{code_of, code_of_read};
use crate::kafka::internal_name;
use crate::kafka::lookup::Lookup;
use crate::kafka::messages::groups::OwnedPartitions;
use crate::kafka::messages::share::ShareTopic;
use crate::kafka::topic_ids::find_topic;
use crate::kafka::wire::Uuid;

/// The session epochs that open and close a session.
pub(super) const OPEN_EPOCH: i32 = 0;
pub(super) const CLOSE_EPOCH: i32 = -1;
/// Maximum time for which a former leader delays redirecting a client that still holds records of the partition. The
/// delay lets the client acknowledge them. Once franz-go and librdkafka learn of the new leader, they discard their
/// pending acknowledgements, because in Kafka the locks would have been lost.
const REDIRECT_DELAY_MAX: Duration = Duration::from_secs(30);

/// A topic id and a partition index.
pub(super) type Key = (Uuid, i32);

/// One partition during a request.
pub(super) struct Item {
    /// The error applies to the fetch and to the acknowledgements.
    pub(super) partition: Result<Arc<Partition>, Code>,
    /// The request names the partition, so the response must.
    pub(super) is_named: bool,
    /// The acknowledgements that have not been sent yet.
    acks: Vec<Ack>,
    has_acks: bool,
    pub(super) ack_result: Result<(), ApiError>,
    pub(super) fetch_code: Code,
    pub(super) found: Found,
}

impl Item {
    fn unresolved() -> Self {
        Item {
            partition: Err(Code::UnknownTopicId),
            fetch_code: Code::None,
            is_named: false,
            acks: Vec::new(),
            has_acks: false,
            ack_result: Ok(()),
            found: Found::default(),
        }
    }

    /// Returns true if the response should not wait.
    pub(super) fn has_news(&self) -> bool {
        self.fetch_code != Code::None || self.ack_result.is_err() || self.found.bytes > 0
    }
}

pub(super) type Items = BTreeMap<Key, Item>;

/// Collects the partitions that a request names. They are looked up later.
pub(super) fn named_items(topics: &[ShareTopic], may_renew: bool) -> Items {
    let mut items = Items::new();
    for topic in topics {
        for sent in &topic.partitions {
            let item = items.entry((topic.topic_id, sent.partition_index)).or_insert_with(Item::unresolved);
            item.is_named = true;
            if sent.acknowledgement_batches.is_empty() {
                continue;
            }
            let is_repeated = std::mem::replace(&mut item.has_acks, true);
            let parsed = if is_repeated {
                Err("a partition is acknowledged twice")
            } else {
                acks::parse(&sent.acknowledgement_batches, may_renew)
            };
            item.ack_result = parsed.as_ref().map(drop).map_err(|text| invalid(text));
            item.acks = parsed.unwrap_or_default();
        }
    }
    items
}

/// A partition that the client fetches from.
#[derive(Default)]
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(in crate::kafka) struct Fetched {
    /// When the session first saw that another node leads it.
    moved: Option<Instant>,
}

#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(in crate::kafka) struct KeptSession {
    pub session: ShareSession,
    pub next_epoch: i32,
    pub fetched: BTreeMap<Key, Fetched>,
    /// The lock duration that the coordinator last reported.
    pub lock_ms: i32,
    pub memory: Option<Reservation>,
}

impl KeptSession {
    /// Checks a request's group, member and epoch. Returns its session, which it opens if the epoch says so.
    pub(super) fn begin<'a>(
        kept: &'a mut Option<Box<Self>>,
        broker: &Arc<Broker>,
        session: &Session,
        (group, member, epoch): (Option<Guarded<'_>>, Option<&str>, i32),
    ) -> Result<&'a mut Self, ApiError> {
        let group = check_group(session, group.unwrap_or_default(), Operation::Read)?;
        let member = member.filter(|it| !it.is_empty()).ok_or_else(|| invalid("the member id must not be empty"))?;
        let is_same = |kept: &Self| kept.session.group() == group && kept.session.member() == member;
        if epoch == OPEN_EPOCH {
            // If the same member opens a session again, as it does after an error, it keeps its locks.
            let earlier = kept.take().filter(|it| is_same(it)).map(|it| it.session);
            let session = earlier.unwrap_or_else(|| ShareSession::new(broker, group, member, RecordFormat::Kafka));
            *kept = Some(Box::new(KeptSession {
                session,
                next_epoch: epoch,
                fetched: BTreeMap::new(),
                lock_ms: 0,
                memory: None,
            }));
        }
        let Some(kept) = kept.as_deref_mut().filter(|it| is_same(it)) else {
            return Err((Code::ShareSessionNotFound, "this connection has no such share session; open one".to_owned()));
        };
        if epoch != kept.next_epoch && epoch != CLOSE_EPOCH {
            return Err((Code::InvalidShareSessionEpoch, format!("expected the session epoch {}", kept.next_epoch)));
        }
        kept.next_epoch = epoch.checked_add(1).unwrap_or(1);
        Ok(kept)
    }

    /// Adds the partitions that a fetch names to the session, and removes the forgotten ones. Then adds the session's
    /// other partitions to `items`.
    pub(super) fn update(&mut self, items: &mut Items, forgotten: &[OwnedPartitions]) {
        for key in items.keys() {
            self.fetched.entry(*key).or_default();
        }
        for topic in forgotten {
            for index in &topic.partitions {
                self.fetched.remove(&(topic.topic_id, *index));
            }
        }
        for key in self.fetched.keys() {
            items.entry(*key).or_insert_with(Item::unresolved);
        }
    }

    /// Charges the session's memory. After an error, the caller must drop the session.
    pub(super) fn reserve(&mut self, items: &Items, budget: &Arc<Budget>) -> Result<(), ApiError> {
        let ids = items.values().filter_map(|item| Some(item.partition.as_ref().ok()?.id));
        let bytes = self.session.bytes_with(ids) + self.fetched.len() * 2 * size_of::<(Key, Item)>();
        if self.memory.as_ref().is_none_or(|memory| memory.amount() < bytes) {
            self.memory = None;
            let text = "there is no memory for the partitions of this share session; use fewer consumers or partitions";
            self.memory =
                Some(budget.try_reserve(bytes).ok_or_else(|| (Code::ShareSessionLimitReached, text.to_owned()))?);
        }
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.fetched.is_empty()
    }

    /// Returns true if another node leads one of the session's partitions.
    pub(super) fn has_moved_partitions(&self) -> bool {
        self.fetched.values().any(|fetched| fetched.moved.is_some())
    }

    /// Sends the acknowledgements in `items`, and acquires up to `max_records`. Returns `None` if the coordinator has
    /// not answered.
    pub(super) async fn exchange(&mut self, items: &mut Items, max_records: u64, max_bytes: usize) -> Option<Exchange> {
        let wanted = items.iter_mut().filter_map(|(key, item)| {
            let partition = Arc::clone(item.partition.as_ref().ok()?);
            let acquires = max_records > 0 && self.fetched.contains_key(key);
            Some(Wanted { partition, acks: std::mem::take(&mut item.acks), acquires })
        });
        let wanted = wanted.collect();
        let exchanged = self.session.exchange(wanted, max_records, max_bytes).await;
        for item in items.values_mut() {
            // Report the failure for each acknowledged partition. An error of the whole request would make the client
            // drop its session, and with it all its acknowledgements.
            if std::mem::take(&mut item.has_acks)
                && item.ack_result.is_ok()
                && let Err(error) = &exchanged
            {
                item.ack_result = Err((Code::RequestTimedOut, explain(error).1));
            }
        }
        exchanged.ok().inspect(|exchange| self.lock_ms = exchange.lock_duration.as_millis() as i32)
    }

    /// Moves the outcomes of an exchange into `items`.
    pub(super) fn record(&mut self, exchange: Exchange, items: &mut Items) {
        let mut outcomes: BTreeMap<_, _> =
            exchange.outcomes.into_iter().map(|it| (it.partition.id, it)).collect_ordered();
        for (key, item) in items {
            let outcome = item.partition.as_ref().ok().and_then(|partition| outcomes.remove(&partition.id));
            let Some(Outcome { partition, ack_error, found, has_locks }) = outcome else { continue };
            if let Some(error) = ack_error {
                item.ack_result = Err((Code::InvalidRecordState, error.to_string()));
            }
            if let Some(fetched) = self.fetched.get_mut(key) {
                let error = found.error.as_ref().map(|it| it.kind);
                let code = match (fetched.code(partition.route(), has_locks, error), error) {
                    (Code::StorageError, Some(kind)) => code_of_read(&partition, kind),
                    (code, _) => code,
                };
                item.fetch_code = if found.bytes == 0 { code } else { Code::None };
            }
            item.found = found;
        }
    }

    /// Returns true if the client may still read the group and all records of an exchange.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(super) fn is_allowed(&self, session: &Session, exchange: &Exchange) -> bool {
        let mut with_records = exchange.outcomes.iter().filter(|outcome| outcome.found.bytes > 0);
        session.allows(Operation::Read, Resource::Group(self.session.group()))
            && with_records.all(|outcome| session.allows(Operation::Read, topic_of(&outcome.partition.name)))
    }
}

impl Fetched {
    /// Returns the error code for a partition that has no records in the response.
    fn code(&mut self, route: Route, has_locks: bool, error: Option<ErrorKind>) -> Code {
        self.moved = matches!(route, Route::Node(_)).then(|| self.moved.unwrap_or_else(Instant::now));
        match (self.moved, error) {
            (Some(since), _) if !has_locks || since.elapsed() >= REDIRECT_DELAY_MAX => Code::NotLeaderOrFollower,
            _ if route == Route::Deleted => Code::UnknownTopicId,
            // These errors mean that the segment rolled over or records were deleted during the read. The next fetch
            // gets past that, so the client does not need to know.
            (_, None | Some(ErrorKind::NotReady | ErrorKind::OffsetOutOfRange { .. })) => Code::None,
            (_, Some(kind)) => code_of(kind),
        }
    }
}

/// Looks up the partitions of `items`, and checks that the client may read them.
pub(super) async fn resolve(broker: &Broker, session: &Session, items: &mut Items) {
    let mut lookup = Lookup::default();
    let mut last: Option<(Uuid, Result<Arc<Partition>, Code>)> = None;
    for (&(topic_id, index), item) in items {
        // Reuse the lookup for consecutive partitions of one topic, so that they share one permission check and a
        // denial is audited only once.
        let first = match last.take().filter(|(id, _)| *id == topic_id) {
            Some((_, first)) => first,
            None => match find_topic(broker, &mut lookup, topic_id).await {
                Ok(first) => {
                    require(session, Operation::Read, topic_of(&first.name)).map(|()| first).map_err(|it| it.0)
                }
                Err(rejection) if rejection.kind == ErrorKind::UnknownTopic => Err(Code::UnknownTopicId),
                Err(rejection) => Err(code_of(rejection.kind)),
            },
        };
        item.partition = match &first {
            Ok(first) => find_partition(broker, &mut lookup, first, index).await,
            Err(code) => Err(*code),
        };
        item.fetch_code = item.partition.as_ref().err().copied().unwrap_or_default();
        if item.has_acks && item.partition.is_err() {
            item.ack_result = Err((item.fetch_code, "the partition does not exist, or may not be read".to_owned()));
        }
        last = Some((topic_id, first));
    }
}

async fn find_partition(
    broker: &Broker,
    lookup: &mut Lookup,
    first: &Partition,
    index: i32,
) -> Result<Arc<Partition>, Code> {
    let name = internal_name(&first.name, index).ok_or(Code::UnknownTopicOrPartition)?;
    let partition = lookup.partition(&broker.log, &name).await.map_err(|rejection| code_of(rejection.kind))?;
    // The topic may have been deleted and re-created during the lookup by name, so check that the partition belongs to
    // the same topic as `first`.
    let is_same_topic = partition.id >= first.id && !broker.context.metadata.view(|state| state.is_deleted(first.id));
    if is_same_topic { Ok(partition) } else { Err(Code::UnknownTopicId) }
}

#[cfg(test)]
mod tests {
    use walrus_common::types::NodeId;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_learns_of_a_move_once_it_holds_no_records_or_after_a_delay() {
        let moved = Route::Node(NodeId(2));
        let mut fetched = Fetched::default();
        assert_eq!([true, false].map(|it| fetched.code(moved, it, None)), [Code::None, Code::NotLeaderOrFollower]);
        tokio::time::advance(REDIRECT_DELAY_MAX).await;
        let codes = [moved, Route::Wait, moved, Route::Deleted].map(|route| fetched.code(route, true, None));
        assert_eq!(codes, [Code::NotLeaderOrFollower, Code::None, Code::None, Code::UnknownTopicId]);
        let codes = [ErrorKind::NotReady, ErrorKind::Corrupt].map(|it| fetched.code(Route::Here, false, Some(it)));
        assert_eq!(codes, [Code::None, Code::StorageError]);
    }
}
