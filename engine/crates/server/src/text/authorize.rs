//! The permissions that each text request needs. `docs/reference/acls.md` lists them.

use walrus_client::protocol::Request;
use walrus_context::access::Operation::{Alter, Delete, Describe, Read, Write};
use walrus_context::access::Resource::{Cluster, Group};
use walrus_context::access::{Session, topic_of};
use walrus_context::error::BrokerError;
use walrus_partitions::partition::cursors::SHARED_GROUP;

/// Checks a request against the ACLs. It looks at no topic or group, so a denial does not reveal whether they exist.
pub(super) fn authorize(session: &Session, request: Request<'_>) -> Result<(), BrokerError> {
    let on_topic = |operation, name| session.require(operation, topic_of(name));
    let on_group = |operation, name| session.require(operation, Group(name));
    // Do not add a wildcard arm: a new request must not compile until it names its check.
    match request {
        Request::Put { topic, .. } | Request::Append { topic, .. } => authorize_write(session, topic),
        Request::Fetch { topic, .. } | Request::FetchLast { topic } => on_topic(Read, topic),
        Request::Get { topic, group } => {
            on_topic(Read, topic).and_then(|()| on_group(Read, group.unwrap_or(SHARED_GROUP)))
        }
        Request::Seek { topic, group, .. } | Request::Take { topic, group, .. } | Request::Ack { topic, group, .. } => {
            on_topic(Read, topic).and_then(|()| on_group(Read, group))
        }
        Request::DeleteGroup { topic, group } => on_topic(Read, topic).and_then(|()| on_group(Delete, group)),
        Request::State { topic } | Request::Groups { topic } => on_topic(Describe, topic),
        Request::ShareGroup { group } => on_group(Describe, group),
        Request::Delete { topic } => on_topic(Delete, topic),
        Request::Metrics | Request::ClusterStatus => session.require(Describe, Cluster),
        Request::ClusterRepair { topic, .. } => {
            session.require(Alter, Cluster).and_then(|()| on_topic(Describe, topic))
        }
        Request::Leave { .. }
        | Request::ClusterUpgrade { .. }
        | Request::ClusterAcceptLoss
        | Request::ClusterAcceptTransactionLoss => session.require(Alter, Cluster),
        // `register_for` checks `REGISTER`, whose requirement depends on whether the topic exists. The listings omit
        // what the client may not describe.
        Request::Register { .. } | Request::Topics | Request::AllGroups | Request::Ping => Ok(()),
    }
}

/// Checks an `APPEND`, or all `PUT`s of one socket read for one topic or partition.
#[inline]
pub(super) fn authorize_write(session: &Session, name: &str) -> Result<(), BrokerError> {
    session.require(Write, topic_of(name))
}
