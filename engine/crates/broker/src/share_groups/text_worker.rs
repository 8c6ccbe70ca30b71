//! Makes a connection of the text protocol a member of a share group. The node sends the heartbeats for it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use tokio::time::Instant;
use walrus_common::collections::CollectOrdered;
use walrus_common::records::{RecordFormat, RecordIter};
use walrus_common::types::{Offset, PartitionId, partition_name, split_partition};
use walrus_context::budget::Reservation;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_coordinators::groups::share::{Ack, ShareHeartbeat, ShareMember, TEXT_CLIENT_ID};
use walrus_coordinators::groups::{GroupError, JOIN_EPOCH, LEAVE_EPOCH, new_member_id};
use walrus_coordinators::internal_topic::is_internal;
use walrus_partitions::partition::Partition;

use super::peers::{Request, Response, ask_coordinator};
use super::{Exchange, ShareSession, Wanted, explain};
use crate::Broker;

/// A record that `TAKE` has locked.
pub struct Taken<'a> {
    /// The partition's index in its topic.
    pub partition: u32,
    pub offset: Offset,
    pub deliveries: u16,
    pub value: &'a [u8],
}

impl Exchange {
    /// Iterates over the records that [`TextWorker::take`] has returned.
    pub fn taken(&self) -> impl Iterator<Item = Taken<'_>> {
        self.outcomes.iter().flat_map(|outcome| {
            let partition = split_partition(&outcome.partition.name).1;
            let acquired = outcome.found.acquired.iter();
            let offsets =
                acquired.flat_map(|it| (it.offsets.start.0..it.offsets.end.0).map(|at| (Offset(at), it.deliveries)));
            let values = outcome.found.chunks.iter().flat_map(|list| RecordIter::of(list));
            offsets.zip(values).map(move |((offset, deliveries), value)| Taken { partition, offset, deliveries, value })
        })
    }
}

/// One connection's membership in one group. Dropping it leaves the group and releases its records.
pub struct TextWorker {
    broker: Arc<Broker>,
    session: ShareSession,
    /// The member's details, as last sent to the coordinator.
    member: ShareMember,
    /// For each subscribed topic, its newest partition at the time of the last heartbeat. A newer partition triggers
    /// another heartbeat, so that the coordinator starts it.
    announced: BTreeMap<String, PartitionId>,
    next_heartbeat: Instant,
    /// The memory that is reserved for the session.
    memory: Reservation,
}

impl TextWorker {
    /// Creates a worker that counts against the user `owner`. It joins with its first [`TextWorker::take`].
    pub fn new(broker: &Arc<Broker>, group: &str, owner: Option<&str>, address: Option<IpAddr>) -> Self {
        let memory = broker.memory.fetch_state.share(owner).force_reserve(0);
        let owner = owner.map(str::to_owned);
        TextWorker {
            broker: Arc::clone(broker),
            session: ShareSession::new(broker, group, &new_member_id(TEXT_CLIENT_ID), RecordFormat::Plain),
            member: ShareMember {
                client_id: TEXT_CLIENT_ID.to_owned(),
                address,
                owner,
                is_text: true,
                ..Default::default()
            },
            announced: BTreeMap::new(),
            next_heartbeat: Instant::now(),
            memory,
        }
    }

    /// Returns the session, to wait after a `take` without records or to give its records back.
    pub fn session(&self) -> &ShareSession {
        &self.session
    }

    /// Returns false if the worker has never been a member, and so cannot hold a lock.
    pub fn has_joined(&self) -> bool {
        !self.announced.is_empty()
    }

    /// Locks and reads records of a topic, or of one partition if `name` has an index. It does not wait for new ones.
    pub async fn take(&mut self, name: &str, max_records: u64, max_bytes: usize) -> Result<Exchange, BrokerError> {
        // Each acknowledgement appends a record to `__consumer_offsets`, so a worker that consumed that topic would
        // generate its own input forever.
        if is_internal(name) {
            let text = format!("{name} is an internal topic and cannot be a queue; read it without a share group");
            return Err(BrokerError::new(ErrorKind::BadRequest, text));
        }
        let partitions = match self.broker.all_partitions(name).await? {
            Some(count) => {
                (0..count).filter_map(|it| self.broker.log.partitions().get(&partition_name(name, it))).collect()
            }
            None => vec![self.broker.log.partition(name).await?],
        };
        self.reserve(&partitions)?;
        let mut exchange = self.take_from(&partitions, max_records, max_bytes).await.map_err(|it| explain(&it))?;
        if !exchange.is_member {
            self.next_heartbeat = Instant::now();
            exchange = self.take_from(&partitions, max_records, max_bytes).await.map_err(|it| explain(&it))?;
        }
        match exchange.outcomes.iter().find_map(|outcome| outcome.found.error.as_ref()) {
            Some(error) if exchange.bytes() == 0 => Err(error.clone()),
            _ => Ok(exchange),
        }
    }

    /// Applies all acknowledgements for one partition, or none. They must be ascending, and must not overlap.
    pub async fn acknowledge(&mut self, name: &str, acks: Vec<Ack>) -> Result<(), BrokerError> {
        let partition = self.broker.log.partition(name).await?;
        // Do not reject a worker merely because it has not joined. It holds no locks, but its client may be repeating
        // an accept after a reconnect, which succeeds if the record is finished.
        if !self.has_joined() && !self.broker.may_have_share_groups().await.map_err(|error| explain(&error))? {
            return Err(BrokerError::new(ErrorKind::InvalidRecordState, "there is no such share group; TAKE first"));
        }
        self.reserve(std::slice::from_ref(&partition))?;
        let wanted = vec![Wanted { partition, acks, acquires: false }];
        let exchange = self.session.exchange(wanted, 0, 0).await.map_err(|error| explain(&error))?;
        let error = exchange.outcomes.iter().find_map(|outcome| outcome.ack_error);
        error.map_or(Ok(()), |error| Err(BrokerError::new(ErrorKind::InvalidRecordState, error.to_string())))
    }

    /// Reserves the memory that the session needs once it has also used these partitions.
    fn reserve(&mut self, partitions: &[Arc<Partition>]) -> Result<(), BrokerError> {
        let bytes = self.session.bytes_with(partitions.iter().map(|partition| partition.id));
        if bytes > self.memory.amount() {
            let text =
                "there is no memory for the partitions of this worker; use fewer workers, or fewer partitions for each";
            let reserved = self.memory.budget().try_reserve(bytes);
            self.memory = reserved.ok_or_else(|| BrokerError::new(ErrorKind::Overloaded, text))?;
        }
        Ok(())
    }

    async fn take_from(
        &mut self,
        partitions: &[Arc<Partition>],
        max_records: u64,
        max_bytes: usize,
    ) -> Result<Exchange, GroupError> {
        if let Some(newest) = partitions.last() {
            Box::pin(self.heartbeat_if_due(newest)).await?;
        }
        let wanted = partitions.iter().map(|it| Wanted { partition: Arc::clone(it), acks: Vec::new(), acquires: true });
        self.session.exchange(wanted.collect(), max_records, max_bytes).await
    }

    async fn heartbeat_if_due(&mut self, newest: &Partition) -> Result<(), GroupError> {
        let topic = split_partition(&newest.name).0;
        if Instant::now() < self.next_heartbeat && self.announced.get(topic) >= Some(&newest.id) {
            return Ok(());
        }
        self.broker.create_offsets_topic().await?;
        self.announced.retain(|topic, _| self.broker.log.partitions().get(topic).is_some());
        self.member.topics = self.announced.keys().cloned().chain([topic.to_owned()]).collect_ordered();
        let request = self.heartbeat(JOIN_EPOCH, Some(self.member.clone()));
        if let Response::Heartbeat(interval) = ask_coordinator(&self.broker, self.session.group(), &request).await? {
            self.next_heartbeat = Instant::now() + interval;
            self.announced.insert(topic.to_owned(), newest.id);
        }
        Ok(())
    }

    fn heartbeat(&self, epoch: i32, member: Option<ShareMember>) -> Request {
        let group = self.session.group().to_owned();
        Request::Heartbeat(ShareHeartbeat { group, member_id: self.session.member().to_owned(), epoch, member })
    }
}

impl Drop for TextWorker {
    fn drop(&mut self) {
        if let Ok(runtime) = tokio::runtime::Handle::try_current()
            && !self.member.topics.is_empty()
        {
            let broker = Arc::clone(&self.broker);
            let group = self.session.group().to_owned();
            let request = self.heartbeat(LEAVE_EPOCH, None);
            // The result is ignored. If the request fails, the member is evicted when its session times out.
            runtime.spawn(async move { ask_coordinator(&broker, &group, &request).await });
        }
    }
}
