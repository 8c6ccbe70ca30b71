//! What a node does for a request, in whatever protocol it came: any node accepts any request, and passes on what the
//! leader of the topic must do.
//!
//! ```text
//! server ──▶ ask ───────┬─▶ here: cursors, records by offset, descriptions
//!                       └─▶ forward ──▶ the node that leads the topic ──▶ its ask
//! server ──▶ scattered (appends) ─┬─▶ log::append
//!                                 └─▶ forward ──▶ server::peers of that node ──▶ its log::append
//! ```

mod fetch;
pub mod forward;
mod group_admin;
mod partition_limit;
mod partitions;
mod replica_states;
pub mod route_appends;
pub mod status;
pub mod topics;
pub mod unreachable;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use walrus_common::platform::fd_limit;
use walrus_common::types::{Offset, split_partition};

use self::forward::generations::Senders;
use self::forward::messages::BrokerRequest;
use self::forward::{ForwardError, Forwards};
use self::partition_limit::PartitionLimit;
use self::unreachable::SilentNodes;
use crate::error::{BrokerError, ErrorKind};
use crate::groups;
use crate::groups::cursors::CursorError;
use crate::groups::kafka::Coordinators;
use crate::groups::{Groups, cursors};
use crate::log::Log;
use crate::log::partition::reader::Read;
use crate::log::partition::{Partition, Route};
use crate::memory::MemoryBudget;
use crate::metrics::Counters;

/// Pause before a request is tried again while no change of the metadata says when.
pub const TRY_AGAIN: Duration = Duration::from_millis(20);
/// How long a write waits for buffers before it looks again who leads: a disk that hangs gives none back.
pub const POOL_PATIENCE: Duration = Duration::from_millis(200);

/// What a node needs to serve requests.
pub struct Broker {
    /// Topics and their records.
    pub log: Arc<Log>,
    /// Groups of readers.
    pub groups: Arc<Groups>,
    /// Groups of Kafka's consumers.
    pub consumers: Arc<Coordinators>,
    /// Passes requests on to other nodes.
    pub forwards: Forwards,
    /// Nodes that pass writes on to this one.
    pub senders: Senders,
    /// Nodes that do not answer.
    pub silent: SilentNodes,
    /// Limits the number of partitions that clients create.
    partition_limit: PartitionLimit,
    /// The last reports of all nodes on their replicas.
    replica_states: replica_states::Cache,
    /// Clients that are served at once: what was configured, or fewer, if the process may not have so many
    /// descriptors.
    pub connections_max: usize,
    /// Memory for requests.
    pub buffers: Arc<MemoryBudget>,
    /// Memory for replies: as much again, so that clients that do not take theirs leave the others alone.
    pub replies: Arc<MemoryBudget>,
    /// What the node counts.
    pub counters: Counters,
    /// The topics are in step with the metadata for the first time.
    pub settled: AtomicBool,
    /// Counts up: the remainder picks the partition that a connection writes to.
    write_turn: AtomicUsize,
    /// Likewise the partition that is read first.
    read_turn: AtomicUsize,
}

/// Who asks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A client: the broker passes on what this node does not do itself.
    Client,
    /// Another node, for its client: the broker answers `NotLeader` instead.
    Node,
}

/// Who asks, and how large the reply may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestContext {
    /// Who.
    pub origin: Origin,
    /// Most bytes of records for which there is memory where the reply is wanted.
    pub reply_bytes_max: usize,
    /// Until when to wait for somebody to lead the topic; `None`: for as long as the settings say.
    pub patience: Option<Instant>,
}

/// The reply to an [`BrokerRequest`].
#[derive(Debug)]
pub enum BrokerResponse {
    /// It was done.
    Done,
    /// The next record of a group.
    Record {
        /// Number of its partition.
        partition: u32,
        /// Its offset.
        offset: Offset,
        /// Its bytes.
        payload: Bytes,
    },
    /// The group has read everything.
    NoRecord,
    /// A description, as JSON.
    Json(Bytes),
    /// Records by offset.
    Records(Read),
    /// For another node: this one does not lead the topic.
    NotLeader,
    /// The asker has no memory for so large a reply. Nothing was done.
    TooLarge {
        /// Bytes of the records.
        bytes: usize,
    },
}

/// What to do with a request that cannot be carried out here.
enum Elsewhere {
    Answered(BrokerResponse),
    TryAgain,
}

impl Broker {
    /// Puts the parts together. Nothing runs yet.
    pub fn new(log: Log) -> Self {
        let budget = |bytes| Arc::new(MemoryBudget::new(log.config.read_buffer_bytes, bytes));
        let connection_bytes = log.config.connection_bytes;
        let (buffers, replies, read_ahead) =
            (budget(connection_bytes), budget(connection_bytes), budget(connection_bytes / 4));
        let connections_max = log.config.max_connections.min(fd_limit::for_clients(fd_limit::limit()));
        let log = Arc::new(log);
        Broker {
            groups: Arc::new(Groups::new(Arc::clone(&log), read_ahead)),
            consumers: Arc::new(Coordinators::new(Arc::clone(&log))),
            forwards: Forwards::new(log.peers.clone(), log.metadata.clone()),
            senders: Senders::default(),
            silent: SilentNodes::default(),
            partition_limit: PartitionLimit::new(),
            replica_states: replica_states::Cache::default(),
            connections_max,
            buffers,
            replies,
            counters: Counters::default(),
            settled: AtomicBool::new(false),
            write_turn: AtomicUsize::new(0),
            read_turn: AtomicUsize::new(0),
            log,
        }
    }

    /// Carries out a request, here or on the node that leads the topic.
    pub async fn ask(
        self: &Arc<Self>,
        ask: BrokerRequest<'_>,
        context: RequestContext,
    ) -> Result<BrokerResponse, BrokerError> {
        let is_client = context.origin == Origin::Client;
        if is_client && let BrokerRequest::Groups { topic } = ask {
            return Box::pin(self.groups_of(topic, context)).await;
        }
        let is_whole = is_client
            && matches!(
                ask,
                BrokerRequest::Next { .. } | BrokerRequest::Seek { .. } | BrokerRequest::DeleteGroup { .. }
            );
        if is_whole && let Some(partitions) = self.all_partitions(ask.topic()).await? {
            return self.ask_all(ask, partitions, context).await;
        }
        if let BrokerRequest::Seek { topic, group, to } = ask
            && is_client
            && Box::pin(self.seek_consumers(topic, group, to, context)).await?
        {
            return Ok(BrokerResponse::Done);
        }
        match ask {
            BrokerRequest::Next { topic, .. }
            | BrokerRequest::Seek { topic, .. }
            | BrokerRequest::DeleteGroup { topic, .. }
            | BrokerRequest::Positions { topic, .. }
            | BrokerRequest::SetPosition { topic, .. } => self.ask_leader(&ask, topic, context).await,
            BrokerRequest::Fetch { topic, wait_ms, .. } => {
                let topic = self.log.partition(topic).await?;
                if wait_ms.is_none() {
                    return self.fetch(&ask, &topic, context).await;
                }
                tokio::select! {
                    biased;
                    answer = self.fetch(&ask, &topic, context) => answer,
                    () = self.log.shutdown.stopping() => {
                        // Another node that asks for its client finds the next leader.
                        if is_client { Err(BrokerError::stopping()) } else { Ok(BrokerResponse::NotLeader) }
                    }
                }
            }
            BrokerRequest::State { topic } | BrokerRequest::Groups { topic } => {
                self.describe(&ask, topic, context.origin).await
            }
        }
    }

    /// Until when a request that begins now waits for somebody to lead.
    fn patience(&self) -> Instant {
        Instant::now() + Duration::from_millis(self.log.config.write_wait_ms)
    }

    /// Has the node that leads the topic carry out a request; waits, within limits, while no node does.
    async fn ask_leader(
        self: &Arc<Self>,
        ask: &BrokerRequest<'_>,
        name: &str,
        context: RequestContext,
    ) -> Result<BrokerResponse, BrokerError> {
        let deadline = context.patience.unwrap_or_else(|| self.patience());
        // The other node may wait for its lease, and then for a cursor to be stored: the record of a reply that comes too
        // late is lost for its group.
        let wait = match ask {
            BrokerRequest::Next { .. } => 2 * Duration::from_millis(self.log.config.write_wait_ms),
            _ => Duration::ZERO,
        };
        loop {
            let topic = self.log.partition(name).await?;
            let (route, number) = topic.route_and_last();
            match (route, context.origin) {
                (Route::Here, _) => match self.carry_out_here(ask, &topic, context.reply_bytes_max).await {
                    Ok(answer) => return Ok(answer),
                    Err(CursorError::TooLarge { bytes }) => return Ok(BrokerResponse::TooLarge { bytes }),
                    Err(CursorError::Refused(rejection)) => return Err(rejection),
                    Err(CursorError::NotHere) => {}
                },
                (Route::Deleted, _) => return Err(BrokerError::unknown_topic(name)),
                (Route::Wait, _) => {}
                (Route::Node(node_id), Origin::Client) => {
                    match self.pass_on(ask, &topic, node_id, context.reply_bytes_max, wait).await? {
                        Elsewhere::Answered(answer) => return Ok(answer),
                        Elsewhere::TryAgain => {}
                    }
                }
                (Route::Node(_), Origin::Node) => return Ok(BrokerResponse::NotLeader),
            }
            if Instant::now() >= deadline {
                return Err(BrokerError::no_leader());
            }
            // A lease that runs again changes nothing in the metadata, so the wait is short.
            let _ = tokio::time::timeout(TRY_AGAIN, topic.changed_since((route, number))).await;
        }
    }

    /// Carries out a request on a cursor or a group that this node owns.
    async fn carry_out_here(
        self: &Arc<Self>,
        ask: &BrokerRequest<'_>,
        topic: &Arc<Partition>,
        reply_bytes_max: usize,
    ) -> Result<BrokerResponse, CursorError> {
        match *ask {
            BrokerRequest::Seek { group, to, .. } => cursors::seek(&self.groups, topic, group, to).await?,
            BrokerRequest::DeleteGroup { group, .. } => cursors::delete_group(&self.groups, topic, group).await?,
            BrokerRequest::Next { group, .. } => {
                let record = cursors::next(&self.groups, topic, group, reply_bytes_max).await?;
                let partition = split_partition(&topic.name).1;
                let answer = |(offset, payload)| BrokerResponse::Record { partition, offset, payload };
                return Ok(record.map_or(BrokerResponse::NoRecord, answer));
            }
            BrokerRequest::Positions { group, .. } => return self.positions_here(topic, group).await,
            BrokerRequest::SetPosition { group, partition_id, offset, .. } => {
                self.set_position_here(topic, group, partition_id, offset).await?;
            }
            BrokerRequest::Fetch { .. } | BrokerRequest::State { .. } | BrokerRequest::Groups { .. } => {}
        }
        Ok(BrokerResponse::Done)
    }

    /// Has the node that leads the topic carry out a request.
    async fn pass_on(
        &self,
        ask: &BrokerRequest<'_>,
        topic: &Partition,
        node_id: u64,
        reply_bytes_max: usize,
        wait: Duration,
    ) -> Result<Elsewhere, BrokerError> {
        let outcome = tokio::select! {
            outcome = self.forwards.ask(node_id, ask, reply_bytes_max, wait) => outcome,
            () = forward::deposed(topic, node_id) => Err(ForwardError::Unknown),
        };
        match outcome {
            Ok(Ok(BrokerResponse::NotLeader)) | Err(ForwardError::NotSent) => Ok(Elsewhere::TryAgain),
            Ok(answer) => answer.map(Elsewhere::Answered),
            // It may have moved a cursor; what changes nothing can be asked again.
            Err(ForwardError::Unknown) => match ask {
                BrokerRequest::Next { .. } | BrokerRequest::Seek { .. } | BrokerRequest::DeleteGroup { .. } => {
                    Err(BrokerError::new(ErrorKind::Timeout, "the node that leads the topic did not answer"))
                }
                _ => Ok(Elsewhere::TryAgain),
            },
        }
    }

    /// Describes a topic. Its leader knows most; without one, what this node knows must do.
    async fn describe(
        &self,
        ask: &BrokerRequest<'_>,
        name: &str,
        origin: Origin,
    ) -> Result<BrokerResponse, BrokerError> {
        let topic = self.log.partition(name).await?;
        let route = topic.chain().route();
        if let (Route::Node(node_id), Origin::Client) = (route, origin)
            && let Ok(Elsewhere::Answered(answer)) = self.pass_on(ask, &topic, node_id, 0, Duration::ZERO).await
        {
            return Ok(answer);
        }
        let described = match ask {
            BrokerRequest::Groups { .. } => groups::describe(&self.log, &topic),
            _ => status::topic_state(self, &topic),
        };
        described.map(|json| BrokerResponse::Json(json.into()))
    }
}
