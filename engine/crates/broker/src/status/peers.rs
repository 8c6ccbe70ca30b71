//! What a node asks the others about their state. Any change to these messages needs a new feature level.
//!
//! Records and the state of replicas need no message here, because the broker already exchanges them.

use futures_util::future::BoxFuture;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use walrus_client::protocol::status::NodeReport;
use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::types::NodeId;
use walrus_coordinators::groups::{Description, MemberDescription};
use walrus_peer::service::{self, Purpose, Service};
use walrus_security::Stream;

use super::Status;
use super::groups::GroupSummary;
use super::history::Sample;
use super::lag_ages::{Position, Timestamp};

/// Timeout for a response whose cost does not depend on the size of the cluster.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for a response about groups.
const GROUPS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of members in a response.
pub const MEMBERS_MAX: usize = 1000;
/// Maximum number of assigned partitions in a response. The assignment comes from a client, the group's leader, so it
/// may list any number of partitions that do not exist.
const ASSIGNED_MAX: usize = 100_000;
/// Maximum length of a topic's name in an assignment.
const TOPIC_BYTES_MAX: usize = 255;
/// Number of bytes that are shown of a member's ids. A client may choose ids of 32 KiB.
const ID_BYTES_MAX: usize = 255;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Request {
    Node,
    History,
    /// The Kafka groups that the node coordinates.
    Groups,
    Members {
        group: String,
    },
    /// The timestamp of the first record at or after each position.
    Timestamps(Vec<Position>),
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Response {
    Node(Box<NodeReport>),
    History(Vec<Sample>),
    /// The groups of each coordinator on the node. An entry is `None` if that coordinator is loading its groups or has
    /// just moved.
    Groups(Vec<Option<Vec<GroupSummary>>>),
    Members(Vec<Member>),
    /// The timestamps that were found. Positions at which no record was found in time are omitted.
    Timestamps(Vec<Timestamp>),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    pub id: String,
    pub instance_id: Option<String>,
    pub client_id: String,
    pub address: Option<IpAddr>,
    /// Topics and their partitions. Empty unless the group consists of consumers.
    pub assignment: Vec<(String, Vec<u32>)>,
}

impl Service for Request {
    const PURPOSE: Purpose = Purpose::Status;
    type Response = Response;

    fn timeout(&self) -> Duration {
        if matches!(self, Request::Node | Request::History) { TIMEOUT } else { GROUPS_TIMEOUT }
    }
}

impl Status {
    /// Returns the responses of those `nodes` that may be asked and respond in time.
    pub async fn ask(&self, nodes: impl IntoIterator<Item = NodeId>, request: Request) -> SmallMap<NodeId, Response> {
        let context = &self.broker.context;
        let request = &request;
        let me = context.config.node_id;
        let unreachable = context.metadata.unreachable_nodes();
        let asked =
            nodes.into_iter().filter(|node| *node == me || (*node != NodeId::NONE && !unreachable.contains(node)));

        let requests: Vec<_> = asked
            .map(|node| async move {
                let response = if node == me {
                    tokio::time::timeout(context.scaled(request.timeout()), self.answer(request.clone())).await.ok()?
                } else {
                    context.services.call(node, request).await.ok()?
                };
                Some((node, response))
            })
            .collect();
        join_all(requests).await.into_iter().flatten().collect_ordered()
    }

    /// Responds to another node until it closes the connection.
    pub fn serve(&self, stream: Stream) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            service::serve(stream, |request, _| async move {
                let response = self.answer(request).await;
                Some((response, Bytes::new()))
            })
            .await
        })
    }

    async fn answer(&self, request: Request) -> Response {
        match request {
            Request::Node => Response::Node(Box::new(self.node_report())),
            Request::History => Response::History(self.history.samples()),
            Request::Groups => Response::Groups(self.own_groups().await),
            Request::Members { group } => {
                let described = async { self.broker.groups.of(&group).ok()?.describe(&group).await.ok() };
                Response::Members(described.await.map_or_default(members))
            }
            Request::Timestamps(positions) => Response::Timestamps(self.read_timestamps(positions).await),
        }
    }
}

fn members(group: Description) -> Vec<Member> {
    let is_consumer = group.protocol_type == "consumer";
    let mut budget = ASSIGNED_MAX;
    let member = |MemberDescription { id, instance_id, client_id, address, partitions, .. }| {
        let assignment = is_consumer.then(|| assignment(&partitions, &mut budget)).flatten().unwrap_or_default();
        Member { id: clip(id), instance_id: instance_id.map(clip), client_id: clip(client_id), address, assignment }
    };
    group.members.into_iter().take(MEMBERS_MAX).map(member).collect()
}

pub fn clip(id: String) -> String {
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
    fn only_an_id_above_the_limit_is_clipped() {
        let is_clipped = |bytes| clip("x".repeat(bytes)).ends_with('…');
        assert_eq!([1, ID_BYTES_MAX, ID_BYTES_MAX + 1].map(is_clipped), [false, false, true]);
    }

    #[test]
    fn the_messages_keep_their_format() {
        golden::check::<Request>(golden::fixture!("golden/requests.json"));
        // Clients read the same reports, and must accept unknown fields in them.
        golden::check_local::<Response>(golden::fixture!("golden/responses.json"));
    }

    #[test]
    fn a_truncated_or_oversized_assignment_is_not_shown() {
        let bytes = b"\0\x03\0\0\0\x01\0\x01t\0\0\0\x02\0\0\0\x04\0\0\0\x07";
        assert_eq!(assignment(bytes, &mut 3), Some(vec![("t".to_owned(), vec![4, 7])]));
        assert_eq!(assignment(bytes, &mut 2), None);
        (0..bytes.len()).for_each(|length| assert_eq!(assignment(&bytes[..length], &mut 3), None));
    }
}
