//! A node's part in share groups: it serves the clients, and leaves all decisions to the group's coordinator. Each
//! request to the coordinator is a *step*, which carries a client's acknowledgements and asks for new locks.
//!
//! ```text
//! client ──▶ session ──▶ one step: acknowledgements and bounds ──▶ coordinator (through peers)
//!               │ ◀───── the offsets that are now locked ◀────────────┘  │
//!               ├──▶ read those offsets, and report what was not sent     └──▶ dead_letters
//!               └──▶ waiters, if there are none
//! ```
//! Any node accepts acknowledgements. Only acquiring needs the partition's leader.

mod bounds;
pub mod dead_letters;
mod letter;
pub mod peers;
mod read;
mod report;
mod response;
pub mod session;
mod stalls;
pub mod text_worker;
mod waiters;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::timeout;
use walrus_common::collections::CollectOrdered;
use walrus_common::platform::clock::now_ms;
use walrus_common::types::{Offset, PartitionId};
use walrus_context::Context;
use walrus_context::budget::WeakTable;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_coordinators::batcher::Batcher;
use walrus_coordinators::groups::share::{
    Configure, ShareDescription, ShareHeartbeat, Start, StoredSettings, Unstarted,
};
use walrus_coordinators::groups::{GroupError, HeartbeatReply};
use walrus_coordinators::internal_topic::GROUPS;
use walrus_partitions::ends::Ends;

use self::peers::{Request, Response, Steps};
pub use self::read::Found;
pub use self::response::{Exchange, Outcome};
pub use self::session::{ShareSession, Wanted};
pub use self::text_worker::TextWorker;
use self::waiters::Waiters;
use super::Broker;

/// Maximum heartbeat interval of a member that lacks partitions because their leaders have not answered.
const UNSTARTED_INTERVAL: Duration = Duration::from_millis(500);
/// How long a stopping node waits for its share sessions to give up their locks. The wait is short, because those locks
/// count against their partitions' limits and may keep other members from getting records.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);

/// What the share sessions of a node have in common.
pub(crate) struct ShareGroups {
    steps: Arc<Batcher<Steps>>,
    /// The waiting fetches, keyed by partition id and group.
    waiters: WeakTable<Waiters>,
    /// Lets a stopping node wait until no receiver is left. Each Kafka session that holds records has one, and so does
    /// each task that is returning or releasing locks.
    unsettled: watch::Sender<()>,
    /// The node is about to stop, so its Kafka sessions acquire no further records.
    is_settling: AtomicBool,
    /// Held during the read of a value that may take all the memory for replies, which is reserved only afterwards.
    large_read: Mutex<()>,
}

impl ShareGroups {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        ShareGroups {
            steps: Batcher::new(Steps(Arc::clone(context))),
            waiters: WeakTable::default(),
            unsettled: watch::Sender::default(),
            is_settling: AtomicBool::default(),
            large_read: Mutex::default(),
        }
    }
}

impl Broker {
    /// Waits briefly until the Kafka clients have acknowledged the records that they got from this node, or until the
    /// sessions that have ended have released theirs.
    pub async fn settle_share_sessions(&self) {
        self.share_groups.is_settling.store(true, Ordering::Relaxed);
        let _ = timeout(SETTLE_TIMEOUT, self.share_groups.unsettled.closed()).await;
    }

    /// Handles a heartbeat for a group that this node coordinates, and starts the partitions that are new to it.
    pub async fn share_heartbeat(&self, request: &ShareHeartbeat) -> Result<HeartbeatReply, GroupError> {
        let coordinator = self.groups.of(&request.group)?;
        if request.member.is_some() {
            // Catch up before recording a subscription. Otherwise a topic that was just created would count as newer
            // than the subscription, and would be read from its beginning whatever `share.auto.offset.reset` says.
            self.log.catch_up().await.map_err(|_| GroupError::NoCoordinator)?;
        }
        let (reply, unstarted) = coordinator.share_heartbeat(request).await?;
        if unstarted.is_empty() {
            return Ok(reply);
        }
        coordinator.start_partitions(&request.group, &self.start_offsets(unstarted).await).await?;
        let (mut reply, unstarted) = coordinator.share_heartbeat(request).await?;
        if !unstarted.is_empty() {
            reply.interval = reply.interval.min(UNSTARTED_INTERVAL);
        }
        Ok(reply)
    }

    /// Returns the offset at which the group starts in each unstarted partition. Omits the partitions whose leaders do
    /// not answer.
    async fn start_offsets(&self, unstarted: Unstarted) -> BTreeMap<PartitionId, Offset> {
        let Unstarted { from_beginning, others, start, reads_committed } = unstarted;
        let since_ms = match start {
            Start::ByDuration(age) => Some(u128::from(now_ms()).saturating_sub(age.as_millis()) as i64),
            Start::Earliest | Start::Latest => None,
        };
        let found = bounds::from_leaders(self, others, since_ms).await.into_iter();
        let found = found.map(|(id, it)| (id, if since_ms.is_some() { it.log_start } else { it.end(reads_committed) }));
        found.chain(from_beginning.into_iter().map(|id| (id, Offset(0)))).collect_ordered()
    }

    /// Describes a share group with its locks and its lag, on any node.
    ///
    /// Fails with [`GroupError::UnknownGroup`] if there is no such share group.
    pub async fn describe_share_group(self: &Arc<Self>, group: &str) -> Result<ShareDescription, GroupError> {
        if !self.may_have_share_groups().await? {
            return Err(GroupError::UnknownGroup);
        }
        let response = peers::ask_coordinator(self, group, &Request::Describe(group.to_owned())).await?;
        let Response::Described(mut described) = response else { return Err(GroupError::NotCoordinator) };
        let ends = Ends::of(&self.log, described.partitions.iter().map(|it| it.id).collect::<Vec<_>>()).await;
        self.context.metadata.view(|state| described.partitions.iter_mut().for_each(|it| it.set_lag(state, &ends)));
        Ok(described)
    }

    /// Reads or changes a share group's settings, on any node.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(crate) async fn configure_share_group(
        self: &Arc<Self>,
        request: Configure,
    ) -> Result<StoredSettings, GroupError> {
        if !request.values.is_empty() {
            self.create_offsets_topic().await?;
        } else if !self.may_have_share_groups().await? {
            return Ok(StoredSettings::default());
        }
        match peers::ask_coordinator(self, &request.group.clone(), &Request::Configure(request)).await? {
            Response::Settings(settings) => Ok(settings),
            _ => Err(GroupError::NotCoordinator),
        }
    }

    async fn may_have_share_groups(&self) -> Result<bool, GroupError> {
        match self.log.partition(GROUPS.name).await {
            Ok(_) => Ok(true),
            Err(rejection) if rejection.kind == ErrorKind::UnknownTopic => Ok(false),
            Err(_) => Err(GroupError::NoCoordinator),
        }
    }
}

/// Adds the cause and the remedy to the error of a request for a share group.
pub fn explain(error: &GroupError) -> BrokerError {
    let (kind, text) = match error {
        GroupError::UnknownGroup => (ErrorKind::BadRequest, "there is no share group with this name"),
        GroupError::NotShareGroup => {
            (ErrorKind::InvalidConfig, "this is a consumer group, not a share group; use another name, or delete it")
        }
        GroupError::NotEmpty => (ErrorKind::BadRequest, "the group has members; stop them first"),
        GroupError::Forbidden => (ErrorKind::BadRequest, "no ACL allows this on the group; ask an administrator"),
        GroupError::UnknownMember | GroupError::FencedMemberEpoch => {
            (ErrorKind::NotReady, "the member's session has ended; join the group again")
        }
        GroupError::InvalidSessionTimeout => {
            (ErrorKind::InvalidConfig, "share.heartbeat.interval.ms must be less than share.session.timeout.ms")
        }
        GroupError::TooManyMembers => (
            ErrorKind::PolicyViolation,
            "there are too many groups or members; remove unused ones, raise the user's quota, or give the node \
             more memory",
        ),
        GroupError::ShareGroupFull => {
            (ErrorKind::PolicyViolation, "the group is full; stop some of its members, or raise --group-share-max-size")
        }
        GroupError::ShareStateFull => (
            ErrorKind::PolicyViolation,
            "there is no memory for further share partitions; delete unused share groups, or give the node more memory",
        ),
        _ => (ErrorKind::Timeout, "the group's coordinator did not respond; the request may have taken effect"),
    };
    BrokerError::new(kind, text)
}
