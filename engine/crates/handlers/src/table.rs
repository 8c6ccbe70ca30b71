//! Assigns each Kafka API its handler, and the [`Requirement`] that a client must meet before the handler runs.

use std::future::ready;

use futures_util::FutureExt;
use walrus_context::access::Operation::{Alter, AlterConfigs, Describe, DescribeConfigs};
use walrus_server::kafka::api_versions;
use walrus_server::kafka::apis::Api;
use walrus_server::kafka::handler::{Handlers, Outcome, RequestContext, Running};
use walrus_server::kafka::request::Request;
#[cfg(test)]
use walrus_server::kafka::wire::declared;
use walrus_server::kafka::wire::{Decode, Encode, Malformed};

use super::access::{acls, backup, delegation_tokens, quotas, users};
use super::admin::{cluster, configs, features, partitions, producers, reassignments, topic_partitions, topics};
use super::groups::{admin, classic, consumer, offsets};
use super::requirement::ClusterPermission::{OnCluster, OnSecureCluster};
use super::requirement::NoClusterPermission::{Login, PerResource};
use super::requirement::Requirement;
use super::share::{membership as share_membership, offsets as share_offsets};
use super::{find_coordinator, fsync, list_offsets, metadata, mirrors, offset_for_leader_epoch, transactions};
use crate::init_producer_id;

/// The handlers of all APIs that the connection does not serve itself.
pub struct Table;

/// Builds exhaustive matches, so that an API without a row does not compile.
macro_rules! table {
    (the connection serves $own:pat, $($api:ident needs $requirement:expr => $handler:path;)*) => {
        impl Handlers for Table {
            fn start<'a>(
                &self,
                context: &'a RequestContext<'a>,
                request: Request<'a>,
            ) -> Result<Running<'a>, Malformed> {
                match request.header.api {
                    $(Api::$api => start($requirement, $handler, context, request),)*
                    api @ $own => unreachable!("the connection serves {api:?} itself"),
                }
            }

            fn count_elements(&self, request: Request<'_>) -> Result<usize, Malformed> {
                match request.header.api {
                    $(Api::$api => count_elements($handler, request),)*
                    api @ $own => unreachable!("the connection serves {api:?} itself"),
                }
            }
        }

        /// Returns the declarations of the request and the response of an API that has a handler.
        #[cfg(test)]
        pub(super) fn declarations(api: Api) -> Option<[declared::Type; 2]> {
            match api {
                $(Api::$api => Some(declared::messages_of($handler)),)*
                $own => None,
            }
        }
    };
}

table! {
    the connection serves
        Api::Produce | Api::Fetch | Api::SaslHandshake | Api::SaslAuthenticate | Api::ShareFetch | Api::ShareAcknowledge,

    ListOffsets needs PerResource => list_offsets::list_offsets;
    Metadata needs PerResource => metadata::metadata;
    OffsetCommit needs PerResource => offsets::offset_commit;
    OffsetFetch needs PerResource => offsets::offset_fetch;
    FindCoordinator needs PerResource => find_coordinator::find_coordinator;
    JoinGroup needs PerResource => classic::join_group;
    Heartbeat needs PerResource => classic::heartbeat;
    LeaveGroup needs PerResource => classic::leave_group;
    SyncGroup needs PerResource => classic::sync_group;
    DescribeGroups needs PerResource => admin::describe_groups;
    ListGroups needs PerResource => admin::list_groups;
    Versions needs Login => api_versions::api_versions;
    CreateTopics needs PerResource => topics::create_topics;
    DeleteTopics needs PerResource => topics::delete_topics;
    DeleteRecords needs PerResource => partitions::delete_records;
    InitProducerId needs PerResource => init_producer_id::init_producer_id;
    OffsetForLeaderEpoch needs PerResource => offset_for_leader_epoch::offset_for_leader_epoch;
    AddPartitionsToTxn needs PerResource => transactions::add_partitions_to_txn;
    AddOffsetsToTxn needs PerResource => transactions::add_offsets_to_txn;
    EndTxn needs PerResource => transactions::end_txn;
    WriteTxnMarkers needs OnCluster(Alter) => producers::write_txn_markers;
    TxnOffsetCommit needs PerResource => offsets::txn_offset_commit;
    DescribeAcls needs OnSecureCluster(Describe) => acls::describe_acls;
    CreateAcls needs OnSecureCluster(Alter) => acls::create_acls;
    DeleteAcls needs OnSecureCluster(Alter) => acls::delete_acls;
    DescribeConfigs needs PerResource => configs::describe_configs;
    AlterConfigs needs PerResource => configs::alter_configs;
    AlterReplicaLogDirs needs OnCluster(Alter) => partitions::alter_replica_log_dirs;
    DescribeLogDirs needs OnCluster(Describe) => partitions::describe_log_dirs;
    CreatePartitions needs PerResource => partitions::create_partitions;
    CreateDelegationToken needs Login => delegation_tokens::create;
    RenewDelegationToken needs Login => delegation_tokens::renew;
    ExpireDelegationToken needs Login => delegation_tokens::expire;
    DescribeDelegationToken needs Login => delegation_tokens::describe;
    DeleteGroups needs PerResource => admin::delete_groups;
    ElectLeaders needs OnCluster(Alter) => reassignments::elect_leaders;
    IncrementalAlterConfigs needs PerResource => configs::incremental_alter_configs;
    AlterPartitionReassignments needs OnCluster(Alter) => reassignments::alter_reassignments;
    ListPartitionReassignments needs OnCluster(Describe) => reassignments::list_reassignments;
    OffsetDelete needs PerResource => offsets::offset_delete;
    DescribeClientQuotas needs OnCluster(DescribeConfigs) => quotas::describe_quotas;
    AlterClientQuotas needs OnSecureCluster(AlterConfigs) => quotas::alter_quotas;
    DescribeUserScramCredentials needs OnCluster(Describe) => users::describe_users;
    AlterUserScramCredentials needs OnSecureCluster(Alter) => users::alter_users;
    DescribeQuorum needs OnCluster(Describe) => cluster::describe_quorum;
    UpdateFeatures needs OnCluster(Alter) => features::update_features;
    DescribeCluster needs Login => cluster::describe_cluster;
    DescribeProducers needs PerResource => producers::describe_producers;
    DescribeTransactions needs PerResource => transactions::describe_transactions;
    ListTransactions needs PerResource => transactions::list_transactions;
    ConsumerGroupHeartbeat needs PerResource => consumer::consumer_group_heartbeat;
    ConsumerGroupDescribe needs PerResource => consumer::consumer_group_describe;
    DescribeTopicPartitions needs PerResource => topic_partitions::describe_topic_partitions;
    ShareGroupHeartbeat needs PerResource => share_membership::heartbeat;
    ShareGroupDescribe needs PerResource => share_membership::describe;
    DescribeShareGroupOffsets needs PerResource => share_offsets::describe;
    AlterShareGroupOffsets needs PerResource => share_offsets::alter;
    DeleteShareGroupOffsets needs PerResource => share_offsets::delete;
    ListShareGroups needs PerResource => admin::list_share_groups;
    ExportAccess needs OnSecureCluster(Alter) => backup::export;
    ImportAccess needs OnSecureCluster(Alter) => backup::import;
    CreateMirror needs PerResource => mirrors::create;
    DescribeMirror needs PerResource => mirrors::describe;
    AppendToMirror needs PerResource => mirrors::append;
    PromoteMirror needs PerResource => mirrors::promote;
    FsyncRecords needs PerResource => fsync::records;
}

/// Checks the requirement, decodes the request, and calls the handler unless the client was denied.
fn start<'a, R: Decode<'a>, T: Encode + Send + 'a, F>(
    requirement: impl Requirement<R, T>,
    handler: impl FnOnce(&'a RequestContext<'a>, R) -> F,
    context: &'a RequestContext<'a>,
    request: Request<'a>,
) -> Result<Running<'a>, Malformed>
where
    F: Future<Output: Outcome<Response = T>> + Send + 'a,
{
    let boxed = |response| Box::new(response) as Box<dyn Encode + Send + 'a>;
    let denial = requirement.denial(context);
    let request = request.decode()?;
    if let Some(reject) = denial {
        return Ok(Box::pin(ready(Ok(boxed(reject(request))))));
    }
    Ok(Box::pin(handler(context, request).map(move |outcome| outcome.into_result().map(boxed))))
}

/// Returns the number of array elements in a request of the type that the handler takes.
fn count_elements<'a, R: Decode<'a>, F>(
    _handler: impl FnOnce(&'a RequestContext<'a>, R) -> F,
    request: Request<'a>,
) -> Result<usize, Malformed> {
    request.count_elements::<R>()
}
