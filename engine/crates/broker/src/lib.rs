//! Protocol-independent request handling. Any node accepts any request, and forwards it if only the partition's leader
//! can handle it.
//!
//! [`Broker`] owns what a node's connections share: the log, the coordinators, the memory budgets and the counters. The
//! modules add what both protocols need on top of them: [`topics`] and their [`settings`], the delivery of records to
//! [`share_groups`], and the [`status`] of the cluster.
//!
//! ```text
//! server ──▶ Broker::handle ─┬─▶ locally: cursors, fetches, descriptions
//!                            └─▶ forward ──▶ server::peers on the leader ──▶ its Broker::handle
//! server ──▶ route_appends ──┬─▶ log::append
//!                            └─▶ forward ──▶ server::peers on the leader ──▶ its log::append
//! ```

mod budgets;
mod decommission;
mod deliveries;
mod fetch;
pub mod forward;
#[cfg(test)]
mod golden;
mod group_admin;
pub mod level;
mod losses;
pub mod mirrors;
mod mutation_limits;
pub mod owner;
mod partition_limit;
pub mod partition_state;
mod partitions;
mod positions;
pub mod reassign;
mod replica_states;
pub mod route_appends;
mod security;
pub mod settings;
pub mod share_groups;
pub mod status;
mod topic_names;
pub mod topics;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use walrus_common::platform::fd_limit;
use walrus_common::types::{NodeId, Offset, SeekTo, split_partition};
use walrus_context::Context;
use walrus_context::access::quotas::QuotaUsage;
use walrus_context::budget::turns::Turns;
use walrus_context::budget::{Budget, WeakTable};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_context::metrics::Counters;
use walrus_coordinators::groups::Coordinators;
use walrus_coordinators::transactions;
use walrus_partitions::compaction::Cleaner;
use walrus_partitions::cursors::get::CursorError;
use walrus_partitions::cursors::{GroupStatus, NodeCursors, get};
use walrus_partitions::partition::{Partition, Route};
use walrus_partitions::read::last_stable::last_stable_offset;
use walrus_partitions::read::{ReadRequest, Reader, Records};
use walrus_partitions::{Log, cursors};

pub use self::budgets::ConnectionMemory;
pub use self::deliveries::Deliveries;
pub use self::fetch::FetchReport;
use self::forward::generations::Senders;
use self::forward::messages::BrokerRequest;
use self::forward::{ForwardError, Forwards};
use self::partition_limit::PartitionLimit;
use self::partition_state::PartitionStatus;
pub(crate) use self::replica_states::Replicas;
pub use self::security::Security;

/// Delay before a retry when there is no metadata change to wait for.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// How long `STATE` waits for the last stable offset.
const STABLE_OFFSET_TIMEOUT: Duration = Duration::from_secs(1);

/// The state that a node's connections share.
pub struct Broker {
    pub context: Arc<Context>,
    /// The partitions and their records.
    pub log: Arc<Log>,
    /// The certificates and logins, or `None` in open mode.
    pub security: Option<Security>,
    /// The cursors of the text protocol's `GET` groups.
    pub cursors: Arc<NodeCursors>,
    /// The coordinators of Kafka consumer groups.
    pub groups: Arc<Coordinators>,
    /// The coordinators of Kafka transactions.
    pub transactions: Arc<transactions::Coordinators>,
    share_groups: share_groups::ShareGroups,
    /// Compacts the partitions that this node leads.
    pub cleaner: Arc<Cleaner>,
    /// Forwards requests to other nodes.
    pub forwards: Forwards,
    /// The nodes that forward writes to this one.
    pub senders: Senders,
    /// Limits the number of partitions that clients create.
    partition_limit: PartitionLimit,
    /// The last reports of all nodes on their replicas.
    replica_states: replica_states::Cache,
    /// The open client connections. The limit is `--max-connections`, or less if the file descriptor limit requires it.
    pub connections: Arc<Budget>,
    pub memory: ConnectionMemory,
    /// The semaphores that limit how much expensive work, such as reads and decompression, each user runs at a time.
    turns: WeakTable<Turns>,
    /// What each user has used of its quotas.
    pub quota_usage: QuotaUsage,
    pub counters: Counters,
    /// True once the partitions have caught up with the metadata after start-up.
    initialized: AtomicBool,
    /// A counter that spreads writing connections over a topic's partitions.
    write_turn: AtomicUsize,
    /// A counter that selects the partition that a `GET` tries first.
    read_turn: AtomicUsize,
    /// Held from reading a cursor's position until it has been moved back. Otherwise it could be moved forward again.
    seeking_back: tokio::sync::Mutex<()>,
}

/// The sender of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A client. The broker forwards requests that it cannot handle locally.
    Client,
    /// Another node, on behalf of its client. The broker responds with `NotLeader` instead of forwarding again.
    Node,
}

/// The sender of a request and its limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestOptions {
    pub origin: Origin,
    /// Maximum bytes of records in the response. The client's connection has reserved this much memory.
    pub reply_bytes_max: usize,
    /// The deadline for finding a partition leader. `None` means `--request-timeout-ms` from now.
    pub leader_deadline: Option<Instant>,
    /// The records go straight to a socket that can send them from their files. Otherwise they are copied into memory.
    pub zero_copy: bool,
}

/// The response to a [`BrokerRequest`].
#[derive(Debug)]
pub enum BrokerResponse {
    /// The request succeeded and returns no data.
    Done,
    /// The next record of a group.
    Record {
        /// The partition's index in its topic.
        partition: u32,
        offset: Offset,
        payload: Bytes,
    },
    /// The group has read everything.
    NoRecord,
    /// A description, as JSON.
    Json(Bytes),
    /// The records of a fetch.
    Records(Records),
    /// This node does not lead the partition. Returned only to other nodes.
    NotLeader,
    /// The response would exceed [`RequestOptions::reply_bytes_max`]. The request had no effect.
    TooLarge {
        /// The size that the response needs.
        bytes: usize,
    },
}

impl BrokerResponse {
    /// Returns `value` as JSON, with the keys of each object sorted.
    pub fn json(value: &impl Serialize) -> Self {
        // Serializing plain data cannot fail.
        BrokerResponse::Json(serde_json::to_value(value).unwrap_or_default().to_string().into())
    }
}

/// The result of forwarding a request to the leader.
enum ForwardOutcome {
    Answered(BrokerResponse),
    Retry,
}

impl Broker {
    /// Creates the broker. It starts no tasks.
    pub fn new(log: Log, security: Option<Security>) -> Self {
        let context = Arc::clone(log.context());
        let read_ahead = Arc::new(Budget::new(context.config.budgets.request_memory_bytes / 4));
        let connections_max = context.config.max_connections.min(fd_limit::for_clients(fd_limit::limit()));
        let log = Arc::new(log);
        Broker {
            cursors: Arc::new(NodeCursors::new(Arc::clone(&log), read_ahead)),
            groups: Arc::new(Coordinators::new(Arc::clone(&log))),
            transactions: Arc::new(transactions::Coordinators::new(Arc::clone(&log))),
            share_groups: share_groups::ShareGroups::new(&context),
            cleaner: Arc::new(Cleaner::new(Arc::clone(&log))),
            forwards: Forwards::new(&context),
            senders: Senders::default(),
            partition_limit: PartitionLimit::new(&context),
            replica_states: replica_states::Cache::default(),
            security,
            connections: Arc::new(Budget::new(connections_max)),
            memory: ConnectionMemory::new(&context.config),
            turns: WeakTable::default(),
            quota_usage: QuotaUsage::default(),
            counters: Counters::default(),
            initialized: AtomicBool::new(false),
            write_turn: AtomicUsize::new(0),
            read_turn: AtomicUsize::new(0),
            seeking_back: tokio::sync::Mutex::default(),
            log,
            context,
        }
    }

    /// Records that the partitions have caught up with the metadata after start-up, which readiness requires.
    pub fn mark_initialized(&self) {
        self.initialized.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_initialized(&self) -> bool {
        self.initialized.load(Ordering::Relaxed)
    }

    /// Returns the turns that all of this user's connections share.
    pub fn turns_of(&self, user: &str) -> Arc<Turns> {
        self.turns.get(user, || Turns::new(self.context.config.budgets.limit))
    }

    /// Handles a request, locally or on the partition's leader.
    pub async fn handle(
        self: &Arc<Self>,
        request: BrokerRequest<'_>,
        options: RequestOptions,
    ) -> Result<BrokerResponse, BrokerError> {
        self.handle_with_report(request, options, &mut FetchReport::default()).await
    }

    /// Like [`Broker::handle`], and fills in `report` if the request is a fetch.
    pub async fn handle_with_report(
        self: &Arc<Self>,
        request: BrokerRequest<'_>,
        options: RequestOptions,
        report: &mut FetchReport,
    ) -> Result<BrokerResponse, BrokerError> {
        let is_client = options.origin == Origin::Client;
        let is_topic_wide = is_client
            && matches!(
                request,
                BrokerRequest::Next { .. } | BrokerRequest::Seek { .. } | BrokerRequest::DeleteGroup { .. }
            );
        if is_topic_wide && let Some(partitions) = self.all_partitions(request.topic()).await? {
            return self.handle_on_all_partitions(request, partitions, options).await;
        }

        if let BrokerRequest::Seek { topic, group, to } = request
            && is_client
            && Box::pin(self.seek_consumers(topic, group, to, options)).await?
        {
            return Ok(BrokerResponse::Done);
        }

        match request {
            BrokerRequest::Next { topic, .. }
            | BrokerRequest::Seek { topic, .. }
            | BrokerRequest::DeleteGroup { topic, .. }
            | BrokerRequest::Redeliver { topic, .. }
            | BrokerRequest::Positions { topic, .. }
            | BrokerRequest::SetPosition { topic, .. } => self.handle_on_leader(&request, topic, options).await,
            BrokerRequest::Fetch { topic, offset, max_records, max_bytes, wait_ms, format } => {
                let partition = report.partition.insert(self.log.partition(topic).await?);
                let RequestOptions { reply_bytes_max, zero_copy, .. } = options;
                let reader = if is_client { Reader::Client } else { Reader::Forwarded };
                let max_bytes = if is_client { max_bytes } else { max_bytes.min(reply_bytes_max) };
                let batches = ReadRequest::batches(offset, max_records, max_bytes);
                let read = ReadRequest { reply_bytes_max, format, reader, zero_copy, ..batches };
                tokio::select! {
                    biased;
                    response = self.fetch_or_wait(partition, read, wait_ms, &mut report.waited) => response,
                    () = self.context.shutdown.stopping(), if wait_ms.is_some() => {
                        // A forwarding node retries at the next leader.
                        if is_client { Err(BrokerError::stopping()) } else { Ok(BrokerResponse::NotLeader) }
                    }
                }
            }
            BrokerRequest::State { topic } => Ok(BrokerResponse::json(&self.state_of(topic, options.origin).await?)),
            BrokerRequest::Groups { topic } => Ok(BrokerResponse::json(&self.cursors_of(topic, options.origin).await?)),
        }
    }

    /// Returns the leader deadline of a request that starts now.
    fn default_deadline(&self) -> Instant {
        Instant::now() + self.context.request_timeout()
    }

    /// Handles a request on the partition's leader, which may be this node. Waits until the deadline if there is none.
    async fn handle_on_leader(
        self: &Arc<Self>,
        request: &BrokerRequest<'_>,
        name: &str,
        options: RequestOptions,
    ) -> Result<BrokerResponse, BrokerError> {
        let deadline = options.leader_deadline.unwrap_or_else(|| self.default_deadline());
        // For `Next`, the leader may wait for its lease and then for the cursor to be stored, each up to the request
        // timeout. Allow for both. If this node gave up earlier, the leader would have to take the record back.
        let wait = match request {
            BrokerRequest::Next { .. } => 2 * self.context.request_timeout(),
            _ => Duration::ZERO,
        };

        loop {
            let partition = self.log.partition(name).await?;
            let (route, number) = partition.route_and_last();
            match (route, options.origin) {
                (Route::Here, _) => match self.handle_locally(request, &partition, options.reply_bytes_max).await {
                    Ok(response) => return Ok(response),
                    Err(CursorError::TooLarge { bytes }) => return Ok(BrokerResponse::TooLarge { bytes }),
                    Err(CursorError::Rejected(rejection)) => return Err(rejection),
                    Err(CursorError::NotHere) => {}
                },
                (Route::Deleted, _) => return Err(BrokerError::unknown_topic(name)),
                // If this node exited during the wait, the sender could not tell whether a cursor has moved.
                (Route::Wait, Origin::Node) if self.context.shutdown.is_stopping() => {
                    return Ok(BrokerResponse::NotLeader);
                }
                (Route::Wait, _) => {}
                (Route::Node(node_id), Origin::Client) => {
                    match self.forward_to_leader(request, &partition, node_id, options.reply_bytes_max, wait).await? {
                        ForwardOutcome::Answered(response) => return Ok(response),
                        ForwardOutcome::Retry => {}
                    }
                }
                (Route::Node(_), Origin::Node) => return Ok(BrokerResponse::NotLeader),
            }

            if Instant::now() >= deadline {
                return Err(BrokerError::no_leader());
            }
            // A renewed lease does not change the metadata, so poll as well.
            let _ = tokio::time::timeout(RETRY_INTERVAL, partition.changed_since((route, number))).await;
        }
    }

    /// Handles a request for a cursor or a consumer group that this node owns.
    async fn handle_locally(
        self: &Arc<Self>,
        request: &BrokerRequest<'_>,
        partition: &Arc<Partition>,
        reply_bytes_max: usize,
    ) -> Result<BrokerResponse, CursorError> {
        match *request {
            BrokerRequest::Seek { group, to, .. } => {
                let offset = match to {
                    SeekTo::First => None,
                    SeekTo::Offset(offset) => Some(Offset(offset)),
                    SeekTo::Last | SeekTo::Time(_) => Some(Box::pin(self.offset_of(partition, to)).await?),
                };
                get::seek(&self.cursors, partition, group, offset).await?;
            }
            BrokerRequest::Redeliver { partition_id, group, offsets, .. } => {
                if partition_id == partition.id {
                    self.redeliver_here(partition, group, offsets).await?;
                }
            }
            BrokerRequest::DeleteGroup { group, .. } => get::delete_group(&self.cursors, partition, group).await?,
            BrokerRequest::Next { group, .. } => {
                let record = get::next(&self.cursors, partition, group, reply_bytes_max).await?;
                let number = split_partition(&partition.name).1;
                let response = |(offset, payload)| BrokerResponse::Record { partition: number, offset, payload };
                return Ok(record.map_or(BrokerResponse::NoRecord, response));
            }
            BrokerRequest::Positions { group, .. } => return self.positions_here(partition, group).await,
            BrokerRequest::SetPosition { group, partition_id, offset, .. } => {
                self.set_position_here(partition, group, partition_id, offset).await?;
            }
            BrokerRequest::Fetch { .. } | BrokerRequest::State { .. } | BrokerRequest::Groups { .. } => {}
        }
        Ok(BrokerResponse::Done)
    }

    /// Forwards a request to `node_id`, the partition's leader. `wait` is how long the request itself may block there.
    async fn forward_to_leader(
        &self,
        request: &BrokerRequest<'_>,
        partition: &Partition,
        node_id: NodeId,
        reply_bytes_max: usize,
        wait: Duration,
    ) -> Result<ForwardOutcome, BrokerError> {
        let outcome = tokio::select! {
            outcome = self.forwards.send_request(node_id, request, reply_bytes_max, wait) => outcome,
            () = forward::deposed(partition, node_id) => Err(ForwardError::Unknown),
        };
        match outcome {
            Ok(Ok(BrokerResponse::NotLeader)) | Err(ForwardError::NotSent) => Ok(ForwardOutcome::Retry),
            Ok(response) => response.map(ForwardOutcome::Answered),
            // The request may have moved a cursor. Only idempotent requests are retried.
            Err(ForwardError::Unknown) => match request {
                BrokerRequest::Next { .. } | BrokerRequest::Seek { .. } | BrokerRequest::DeleteGroup { .. } => {
                    Err(BrokerError::new(ErrorKind::Timeout, "the partition's leader did not respond"))
                }
                _ => Ok(ForwardOutcome::Retry),
            },
        }
    }

    /// Handles `STATE`: describes a partition as its leader sees it, or else as this node does.
    pub async fn state_of(&self, topic: &str, origin: Origin) -> Result<PartitionStatus, BrokerError> {
        let partition = self.log.partition(topic).await?;
        if partition.is_led_here() && partition.is_transactional() {
            // A new leader may have to load indexes first. If they are unavailable, the description omits the offset.
            let loading = Box::pin(last_stable_offset(&self.log, &partition));
            let _ = tokio::time::timeout(STABLE_OFFSET_TIMEOUT, loading).await;
        }
        self.describe(BrokerRequest::State { topic }, origin, |partition| partition_state::partition(self, partition))
            .await
    }

    async fn cursors_of(&self, topic: &str, origin: Origin) -> Result<Vec<GroupStatus>, BrokerError> {
        self.describe(BrokerRequest::Groups { topic }, origin, |partition| cursors::describe(&self.log, partition))
            .await
    }

    /// Returns the leader's response to `request`, and falls back to this node's view.
    async fn describe<T: DeserializeOwned>(
        &self,
        request: BrokerRequest<'_>,
        origin: Origin,
        local_view: impl FnOnce(&Partition) -> Result<T, BrokerError>,
    ) -> Result<T, BrokerError> {
        let partition = self.log.partition(request.topic()).await?;
        let route = partition.route();
        if let Route::Node(node_id) = route
            && origin == Origin::Client
            && let Ok(ForwardOutcome::Answered(BrokerResponse::Json(json))) =
                self.forward_to_leader(&request, &partition, node_id, 0, Duration::ZERO).await
        {
            return serde_json::from_slice(&json)
                .map_err(|error| BrokerError::new(ErrorKind::Internal, error.to_string()));
        }
        local_view(&partition)
    }
}
