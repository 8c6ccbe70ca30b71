//! What the console asks other nodes, over the peer port. Any change to these messages needs a new feature level.
//!
//! Records and the state of replicas need no message here, because the broker already exchanges them.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use walrus_common::level::Level;
use walrus_common::types::{NodeId, PartitionId};
use walrus_peer::service::{self, Purpose, Service};
use walrus_security::Stream;

use crate::broker::status::history::Sample;
use crate::broker::{Broker, status};
use crate::coordinators::groups::{Description, MemberDescription};

/// Timeout for a response whose cost does not depend on the size of the cluster.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for a response about groups.
const GROUPS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of members in a response.
pub(super) const MEMBERS_MAX: usize = 1000;
/// Maximum number of assigned partitions in a response. The group's leader chooses them, so they may be made up.
const ASSIGNED_MAX: usize = 100_000;
/// Maximum length of a topic's name in an assignment.
const TOPIC_BYTES_MAX: usize = 255;
/// Number of bytes that are shown of a member's ids. A client may choose ids of 32 KiB.
const ID_BYTES_MAX: usize = 255;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) enum Request {
    Node,
    History,
    /// The Kafka groups that the node coordinates.
    Groups,
    Members {
        group: String,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Response {
    Node(NodeSummary),
    History(Vec<Sample>),
    /// `None` if a coordinator is loading its groups or has just moved.
    Groups(Vec<Option<Vec<GroupSummary>>>),
    Members(Vec<Member>),
}

/// What only the node itself knows.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NodeSummary {
    pub version: String,
    pub not_ready: Option<String>,
    /// Index of the last applied Raft entry.
    pub applied: u64,
    pub lease_left_ms: Option<u64>,
    pub uptime_ms: u64,
    pub connections: u64,
    pub records_in: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    pub free_bytes: u64,
    pub disk_write_blocked: bool,
    /// The longest time for which one transaction has held back a partition that the node leads.
    pub stalled_ms: u64,
    /// Number of transaction coordinators that have lost records.
    pub damaged_coordinators: u64,
    /// Why the node cannot use remote storage. `None` below [`Level::TIERED_STORAGE`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tiering_problem: Option<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct GroupSummary {
    pub name: String,
    /// Kafka's name for the state, such as `Stable`.
    pub state: String,
    /// The members' `group.protocol`.
    pub group_type: String,
    /// The assignment protocol.
    pub protocol: String,
    pub members: usize,
    /// The committed offsets, or the first ones that a share group has never delivered.
    pub offsets: Vec<(PartitionId, u64)>,
    /// A share group's unfinished records below those offsets, by topic.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unfinished: BTreeMap<String, u64>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Member {
    pub id: String,
    pub instance_id: Option<String>,
    pub client_id: String,
    pub address: Option<IpAddr>,
    /// Topics and their partitions. Empty unless the group consists of consumers.
    pub assignment: Vec<(String, Vec<u32>)>,
}

impl Service for Request {
    const PURPOSE: Purpose = Purpose::Console;
    type Response = Response;

    fn timeout(&self) -> Duration {
        if matches!(self, Request::Node | Request::History) { TIMEOUT } else { GROUPS_TIMEOUT }
    }
}

/// Sends requests to the nodes.
pub(super) struct Nodes {
    broker: Arc<Broker>,
}

impl Nodes {
    pub(super) fn new(broker: Arc<Broker>) -> Self {
        Nodes { broker }
    }

    /// Returns true if the cluster's feature level allows requests to other nodes.
    pub(super) fn can_ask_others(&self) -> bool {
        self.broker.context.metadata.level() >= Level::CONSOLE
    }

    /// Returns the responses of those `nodes` that may be asked and respond in time.
    pub(super) async fn ask(
        &self,
        nodes: impl IntoIterator<Item = NodeId>,
        request: Request,
    ) -> BTreeMap<NodeId, Response> {
        let me = self.broker.context.config.node_id;
        let unreachable = self.broker.context.metadata.unreachable_nodes();
        let mut requests = JoinSet::new();
        for node in
            nodes.into_iter().filter(|node| *node == me || (self.can_ask_others() && !unreachable.contains(node)))
        {
            let broker = Arc::clone(&self.broker);
            let request = request.clone();
            requests.spawn(async move {
                let response = if node == me {
                    let timeout = broker.context.scaled(request.timeout());
                    tokio::time::timeout(timeout, answer(&broker, request)).await.ok()?
                } else {
                    broker.context.services.call(node, &request).await.ok()?
                };
                Some((node, response))
            });
        }
        requests.join_all().await.into_iter().flatten().collect()
    }
}

/// Responds to the console of another node until it closes the connection.
pub async fn serve(broker: &Broker, stream: Stream) -> io::Result<()> {
    service::serve(stream, |request, _| async move { Some((answer(broker, request).await, Bytes::new())) }).await
}

async fn answer(broker: &Broker, request: Request) -> Response {
    match request {
        Request::Node => Response::Node(summary(broker)),
        Request::History => Response::History(broker.history.samples()),
        Request::Groups => Response::Groups(groups(broker).await),
        Request::Members { group } => {
            let described = async { broker.groups.of(&group).ok()?.describe(&group).await.ok() };
            Response::Members(described.await.map(members).unwrap_or_default())
        }
    }
}

fn summary(broker: &Broker) -> NodeSummary {
    let (counters, log) = (&broker.counters, &broker.log);
    let applied = *log.context().metadata.applied().borrow();
    NodeSummary {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        not_ready: status::not_ready(broker).map(str::to_owned),
        applied,
        lease_left_ms: status::lease_remaining_ms(broker),
        uptime_ms: counters.started.elapsed().as_millis() as u64,
        connections: broker.connections.used() as u64,
        records_in: counters.records_in.load(Ordering::Relaxed),
        bytes_in: counters.bytes_in.load(Ordering::Relaxed),
        bytes_out: counters.bytes_out.load(Ordering::Relaxed),
        free_bytes: log.store().free_bytes(),
        disk_write_blocked: log.store().health().write_error().is_some(),
        stalled_ms: crate::log::transactions::unstable(log).stalled_for.as_millis() as u64,
        damaged_coordinators: broker.transactions.damaged(),
        tiering_problem: status::tiering_metrics(broker)
            .problem
            .filter(|_| broker.context.metadata.level() >= Level::TIERED_STORAGE),
    }
}

/// Returns the groups of each coordinator on this node.
async fn groups(broker: &Broker) -> Vec<Option<Vec<GroupSummary>>> {
    let mut all: Vec<Option<Vec<GroupSummary>>> = Vec::new();
    for coordinator in broker.groups.here() {
        let listed = coordinator.list().await.ok();
        let mut offsets: BTreeMap<_, _> =
            coordinator.known_positions().into_iter().map(|known| (known.group, known.offsets)).collect();
        let summarize = |(name, group): (String, Description)| {
            // A negative offset means that the group has none.
            let committed = |(id, offset)| Some((id, u64::try_from(offset).ok()?));
            let offsets = offsets.remove(&name).into_iter().flatten().filter_map(committed).collect();
            let (state, members) = (group.state.to_owned(), group.members.len());
            let group_type = group.group_type.name().to_owned();
            GroupSummary {
                name,
                state,
                group_type,
                protocol: group.protocol,
                members,
                offsets,
                unfinished: BTreeMap::new(),
            }
        };
        all.push(listed.map(|groups| groups.into_iter().map(summarize).collect()));
    }
    let share_groups = broker.groups.share_groups();
    let share_groups: BTreeMap<_, _> = share_groups.iter().map(|it| (&it.group, &it.partitions)).collect();
    for summary in all.iter_mut().flatten().flatten() {
        for it in share_groups.get(&summary.name).copied().into_iter().flatten() {
            summary.offsets.push((it.id, it.next_offset.0));
            *summary.unfinished.entry(it.topic.clone()).or_default() += it.available + it.locked + it.dead;
        }
    }
    all
}

fn members(group: Description) -> Vec<Member> {
    let (is_consumer, mut budget) = (group.protocol_type == "consumer", ASSIGNED_MAX);
    let member = |MemberDescription { id, instance_id, client_id, address, partitions, .. }| {
        let assignment = is_consumer.then(|| assignment(&partitions, &mut budget)).flatten().unwrap_or_default();
        Member { id: clip(id), instance_id: instance_id.map(clip), client_id: clip(client_id), address, assignment }
    };
    group.members.into_iter().take(MEMBERS_MAX).map(member).collect()
}

pub(super) fn clip(id: String) -> String {
    if id.len() > ID_BYTES_MAX { format!("{}…", &id[..id.floor_char_boundary(ID_BYTES_MAX)]) } else { id }
}

/// Decodes Kafka's `ConsumerProtocolAssignment`. Returns `None` if it is malformed, or if it has more topics and
/// partitions than `budget`, which is reduced by their number.
fn assignment(mut bytes: &[u8], budget: &mut usize) -> Option<Vec<(String, Vec<u32>)>> {
    let _version = bytes.try_get_i16().ok()?;
    let topics = bytes.try_get_u32().ok()?;
    let topic = |_| {
        let length = usize::from(bytes.try_get_u16().ok()?);
        let name = bytes.split_off(..length).filter(|name| name.len() <= TOPIC_BYTES_MAX)?;
        let count = bytes.try_get_u32().ok()?;
        *budget = budget.checked_sub(1 + count as usize)?;
        let partitions: Option<Vec<u32>> = (0..count).map(|_| bytes.try_get_u32().ok()).collect();
        Some((String::from_utf8_lossy(name).into_owned(), partitions?))
    };
    (0..topics).map(topic).collect()
}

#[cfg(test)]
mod tests {
    use walrus_common::golden;

    use super::*;

    #[test]
    fn the_messages_keep_their_format() {
        golden::check::<Request>(include_str!("golden/level2/requests.json"));
        golden::check::<Response>(concat!(
            include_str!("golden/level2/responses.json"),
            include_str!("golden/level3/responses.json")
        ));
    }

    #[test]
    fn a_truncated_or_oversized_assignment_is_not_shown() {
        let bytes = b"\0\x03\0\0\0\x01\0\x01t\0\0\0\x02\0\0\0\x04\0\0\0\x07";
        assert_eq!(assignment(bytes, &mut 3), Some(vec![("t".to_owned(), vec![4, 7])]));
        assert_eq!(assignment(bytes, &mut 2), None);
        (0..bytes.len()).for_each(|length| assert_eq!(assignment(&bytes[..length], &mut 3), None));
    }
}
