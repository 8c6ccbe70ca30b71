//! The permissions that each Kafka request needs. `docs/reference/acls.md` lists them.
//!
//! Two things keep a request from going unchecked. Every API has a [`Requirement`], or the broker does not compile. And
//! requests declare the names of topics and groups as [`Guarded`], which yields the name only through a check.

use super::connection::{Connection, Request};
use super::errors::{ApiError, Code, api_error};
use super::versions::Api;
use super::wire::{Decode, Encode, Malformed, Reader};
use crate::access::{Operation, Resource, Session};
use crate::coordinators::groups::GroupError;
use crate::server::connection::Close;

/// What a client needs for an API.
pub(super) enum Requirement {
    /// Every client that has logged in may use it.
    Login,
    /// The handler checks each resource that the request names, and omits from lists what the client may not describe.
    PerResource,
    /// An operation on the cluster. If it is denied, the function responds in place of the handler.
    OnCluster(Operation, Reject),
}

/// Responds to a request with an error, in the fields that its API has for that.
pub(super) type Reject = fn(&mut Connection, Request<'_>, ApiError) -> Result<(), Close>;

pub(super) fn requirement(api: Api) -> Requirement {
    use Operation::{Alter, AlterConfigs, Describe, DescribeConfigs};
    use Requirement::{Login, OnCluster, PerResource};
    // Do not add a wildcard arm: a new API must not compile until it names its check.
    match api {
        Api::Versions | Api::SaslHandshake | Api::SaslAuthenticate | Api::DescribeCluster => Login,
        Api::Produce
        | Api::InitProducerId
        | Api::AddPartitionsToTxn
        | Api::AddOffsetsToTxn
        | Api::EndTxn
        | Api::DescribeTransactions
        | Api::ListTransactions
        | Api::Fetch
        | Api::ListOffsets
        | Api::Metadata
        | Api::CreateTopics
        | Api::DeleteTopics
        | Api::CreatePartitions
        | Api::DeleteRecords
        | Api::DescribeProducers
        | Api::DescribeConfigs
        | Api::AlterConfigs
        | Api::IncrementalAlterConfigs
        | Api::FindCoordinator
        | Api::JoinGroup
        | Api::SyncGroup
        | Api::Heartbeat
        | Api::ConsumerGroupHeartbeat
        | Api::ConsumerGroupDescribe
        | Api::LeaveGroup
        | Api::OffsetCommit
        | Api::TxnOffsetCommit
        | Api::OffsetFetch
        | Api::OffsetDelete
        | Api::ListGroups
        | Api::DescribeGroups
        | Api::DeleteGroups => PerResource,
        Api::DescribeAcls => OnCluster(Describe, Connection::reject_describe_acls),
        Api::CreateAcls => OnCluster(Alter, Connection::reject_create_acls),
        Api::DeleteAcls => OnCluster(Alter, Connection::reject_delete_acls),
        Api::DescribeClientQuotas => OnCluster(DescribeConfigs, Connection::reject_describe_quotas),
        Api::AlterClientQuotas => OnCluster(AlterConfigs, Connection::reject_alter_quotas),
        Api::DescribeUserScramCredentials => OnCluster(Describe, Connection::reject_describe_users),
        Api::AlterUserScramCredentials => OnCluster(Alter, Connection::reject_alter_users),
        Api::DescribeLogDirs => OnCluster(Describe, Connection::reject_describe_log_dirs),
        Api::DescribeQuorum => OnCluster(Describe, Connection::reject_describe_quorum),
        Api::ListPartitionReassignments => OnCluster(Describe, Connection::reject_list_reassignments),
        Api::AlterPartitionReassignments => OnCluster(Alter, Connection::reject_alter_reassignments),
        Api::ElectLeaders => OnCluster(Alter, Connection::reject_elect_leaders),
        Api::WriteTxnMarkers => OnCluster(Alter, Connection::reject_write_txn_markers),
        Api::UpdateFeatures => OnCluster(Alter, Connection::reject_update_features),
    }
}

impl Connection {
    /// Responds to a request whose response does not repeat any of its fields.
    pub(super) fn reject_with<'a, T: Decode<'a>>(
        &mut self,
        request: Request<'a>,
        response: &dyn Encode,
    ) -> Result<(), Close> {
        request.decode::<T>()?;
        self.respond(request.header, response);
        Ok(())
    }
}

/// Like [`Session::require`], with Kafka's error.
#[inline]
pub(super) fn require(session: &Session, operation: Operation, resource: Resource<'_>) -> Result<(), ApiError> {
    session.require(operation, resource).map_err(|rejection| api_error(&rejection))
}

/// The name of a topic, group or transactional id in a request, which the client may have no permission for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Guarded<'a>(&'a str);

impl<'a> Guarded<'a> {
    /// Returns the name of a topic if the operation is allowed on it.
    #[inline]
    pub(super) fn topic(self, session: &Session, operation: Operation) -> Result<&'a str, ApiError> {
        require(session, operation, Resource::Topic(self.0))?;
        // Inside the broker, `orders/3` is a partition of `orders`, to which other ACLs apply.
        if self.0.contains('/') {
            return Err((Code::UnknownTopicOrPartition, "a topic name cannot contain /".into()));
        }
        Ok(self.0)
    }

    /// Returns the name of a topic if the client may create it. The caller must validate it.
    pub(super) fn new_topic(self, session: &Session) -> Result<&'a str, ApiError> {
        session.require_create(self.0).map(|()| self.0).map_err(|rejection| api_error(&rejection))
    }

    /// Returns the name of a group if the operation is allowed on it.
    pub(super) fn group(self, session: &Session, operation: Operation) -> Result<&'a str, GroupError> {
        session.require(operation, Resource::Group(self.0)).map(|()| self.0).map_err(|_| GroupError::Forbidden)
    }

    /// Returns a transactional id if the operation is allowed on it.
    pub(super) fn transactional_id(self, session: &Session, operation: Operation) -> Result<&'a str, ApiError> {
        require(session, operation, Resource::TransactionalId(self.0)).map(|()| self.0)
    }

    /// Returns the name of a broker if the operation is allowed on the cluster.
    pub(super) fn node(self, session: &Session, operation: Operation) -> Result<&'a str, ApiError> {
        require(session, operation, Resource::Cluster).map(|()| self.0)
    }

    /// Returns the name without a check, so that the response can repeat it. Never look anything up by it.
    pub(super) fn echo(self) -> &'a str {
        self.0
    }
}

impl<'a> Decode<'a> for Guarded<'a> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        reader.read().map(Guarded)
    }
}

impl<'a> Decode<'a> for Option<Guarded<'a>> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        Ok(reader.read::<Option<&str>>()?.map(Guarded))
    }
}
