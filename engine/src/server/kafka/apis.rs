//! The table of the Kafka APIs. A new API needs its messages, a [handler](super::handler) and one row here.
//!
//! A row has the API's key, its versions, the [`Requirement`](super::authorize::Requirement) that a client must meet,
//! and the handler. A version is listed only if Walrus implements its semantics. Old versions stay supported, because
//! some clients use them regardless of the minimum that the broker announces.
//!
//! Six rows have no handler. Those APIs need the state of the connection, so the connection serves them itself.

use std::ops::RangeInclusive;

use super::access::{acls, delegation_tokens, quotas, users};
use super::admin::{cluster, configs, features, partitions, producers, reassignments, topic_partitions, topics};
use super::authorize::ClusterPermission::{OnCluster, OnSecureCluster};
use super::authorize::NoClusterPermission::{Login, PerResource};
use super::groups::{admin, classic, consumer, offsets};
use super::handler::{self, RequestContext, Running};
use super::messages::records::FetchRequest;
use super::messages::share::{ShareAcknowledgeRequest, ShareFetchRequest};
use super::produce::init_producer_id;
use super::request::Request;
#[cfg(test)]
use super::wire::declared;
use super::wire::{Encoding, Malformed};
use super::{
    api_versions, find_coordinator, list_offsets, metadata, mirrors, offset_for_leader_epoch, share, transactions,
};
use crate::access::Operation::{Alter, AlterConfigs, Describe, DescribeConfigs};
use crate::metrics::Label;

/// An API with its supported versions.
pub(super) struct Served {
    pub(super) api: Api,
    pub(super) versions: RangeInclusive<i16>,
    /// The first version that uses [`Encoding::Compact`].
    pub(super) first_flexible: i16,
}

macro_rules! apis {
    ($(
        $(#[$doc:meta])* $api:ident = $key:literal, versions $versions:expr, flexible from $flexible:expr
        $(, needs $requirement:expr => $handler:path)?;
    )*) => {
        /// A Kafka API. The discriminant is its key.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[repr(i16)]
        pub(super) enum Api {
            $($(#[$doc])* $api = $key,)*
        }

        pub(super) const SERVED: &[Served] = &[$(
            Served { api: Api::$api, versions: $versions, first_flexible: $flexible },
        )*];

        /// Starts the handler of a request's API.
        pub(super) fn start<'a>(
            context: &'a RequestContext<'a>,
            request: Request<'a>,
        ) -> Result<Running<'a>, Malformed> {
            match request.header.api {
                $($(Api::$api => handler::start($requirement, $handler, context, request),)?)*
                api => unreachable!("{api:?} has no handler, so the connection must serve it"),
            }
        }

        /// Returns the number of array elements in a request other than `Produce`.
        pub(super) fn count_elements(request: Request<'_>) -> Result<usize, Malformed> {
            match request.header.api {
                $($(Api::$api => handler::count_elements($handler, request),)?)*
                Api::Fetch => request.count_elements::<FetchRequest<'_>>(),
                Api::ShareFetch => request.count_elements::<ShareFetchRequest<'_>>(),
                Api::ShareAcknowledge => request.count_elements::<ShareAcknowledgeRequest<'_>>(),
                _ => Ok(0),
            }
        }

        /// Returns the declarations of the request and the response of an API that has a handler.
        #[cfg(test)]
        pub(super) fn declarations(api: Api) -> Option<[declared::Type; 2]> {
            match api {
                $($(Api::$api => Some(declared::messages_of($handler)),)?)*
                _ => None,
            }
        }
    };
}

apis! {
    /// Versions below 3 are rejected, but some clients disable compression unless they are listed.
    Produce = 0, versions 0..=12, flexible from 9;
    Fetch = 1, versions 4..=18, flexible from 12;
    ListOffsets = 2, versions 1..=11, flexible from 6, needs PerResource => list_offsets::list_offsets;
    Metadata = 3, versions 0..=13, flexible from 9, needs PerResource => metadata::metadata;
    OffsetCommit = 8, versions 1..=9, flexible from 8, needs PerResource => offsets::offset_commit;
    OffsetFetch = 9, versions 1..=9, flexible from 6, needs PerResource => offsets::offset_fetch;
    FindCoordinator = 10, versions 0..=6, flexible from 3, needs PerResource => find_coordinator::find_coordinator;
    JoinGroup = 11, versions 0..=9, flexible from 6, needs PerResource => classic::join_group;
    Heartbeat = 12, versions 0..=4, flexible from 4, needs PerResource => classic::heartbeat;
    LeaveGroup = 13, versions 0..=5, flexible from 4, needs PerResource => classic::leave_group;
    SyncGroup = 14, versions 0..=5, flexible from 4, needs PerResource => classic::sync_group;
    DescribeGroups = 15, versions 0..=6, flexible from 5, needs PerResource => admin::describe_groups;
    ListGroups = 16, versions 0..=5, flexible from 3, needs PerResource => admin::list_groups;
    /// Version 0 is rejected, but librdkafka does not use SASL unless it is listed.
    SaslHandshake = 17, versions 0..=1, flexible from i16::MAX;
    /// `ApiVersions`.
    Versions = 18, versions 0..=5, flexible from 3, needs Login => api_versions::api_versions;
    CreateTopics = 19, versions 0..=7, flexible from 5, needs PerResource => topics::create_topics;
    DeleteTopics = 20, versions 0..=6, flexible from 4, needs PerResource => topics::delete_topics;
    DeleteRecords = 21, versions 0..=2, flexible from 2, needs PerResource => partitions::delete_records;
    InitProducerId = 22, versions 0..=5, flexible from 2, needs PerResource => init_producer_id::init_producer_id;
    /// franz-go ignores the leader epochs in `Metadata` unless the broker lists this API.
    OffsetForLeaderEpoch = 23, versions 2..=4, flexible from 4,
        needs PerResource => offset_for_leader_epoch::offset_for_leader_epoch;
    /// Later versions are only sent between Kafka brokers.
    AddPartitionsToTxn = 24, versions 0..=3, flexible from 3, needs PerResource => transactions::add_partitions_to_txn;
    AddOffsetsToTxn = 25, versions 0..=4, flexible from 3, needs PerResource => transactions::add_offsets_to_txn;
    EndTxn = 26, versions 0..=5, flexible from 3, needs PerResource => transactions::end_txn;
    /// Supported only so that an operator can abort a transaction.
    WriteTxnMarkers = 27, versions 1..=1, flexible from 1, needs OnCluster(Alter) => producers::write_txn_markers;
    TxnOffsetCommit = 28, versions 0..=5, flexible from 3, needs PerResource => offsets::txn_offset_commit;
    DescribeAcls = 29, versions 0..=3, flexible from 2, needs OnSecureCluster(Describe) => acls::describe_acls;
    CreateAcls = 30, versions 0..=3, flexible from 2, needs OnSecureCluster(Alter) => acls::create_acls;
    DeleteAcls = 31, versions 0..=3, flexible from 2, needs OnSecureCluster(Alter) => acls::delete_acls;
    DescribeConfigs = 32, versions 0..=4, flexible from 4, needs PerResource => configs::describe_configs;
    AlterConfigs = 33, versions 0..=2, flexible from 2, needs PerResource => configs::alter_configs;
    AlterReplicaLogDirs = 34, versions 1..=2, flexible from 2,
        needs OnCluster(Alter) => partitions::alter_replica_log_dirs;
    DescribeLogDirs = 35, versions 0..=5, flexible from 2, needs OnCluster(Describe) => partitions::describe_log_dirs;
    SaslAuthenticate = 36, versions 0..=2, flexible from 2;
    CreatePartitions = 37, versions 0..=3, flexible from 2, needs PerResource => partitions::create_partitions;
    CreateDelegationToken = 38, versions 1..=3, flexible from 2, needs Login => delegation_tokens::create;
    RenewDelegationToken = 39, versions 1..=2, flexible from 2, needs Login => delegation_tokens::renew;
    ExpireDelegationToken = 40, versions 1..=2, flexible from 2, needs Login => delegation_tokens::expire;
    DescribeDelegationToken = 41, versions 1..=3, flexible from 2, needs Login => delegation_tokens::describe;
    DeleteGroups = 42, versions 0..=3, flexible from 2, needs PerResource => admin::delete_groups;
    ElectLeaders = 43, versions 0..=2, flexible from 2, needs OnCluster(Alter) => reassignments::elect_leaders;
    IncrementalAlterConfigs = 44, versions 0..=1, flexible from 1,
        needs PerResource => configs::incremental_alter_configs;
    AlterPartitionReassignments = 45, versions 0..=1, flexible from 0,
        needs OnCluster(Alter) => reassignments::alter_reassignments;
    ListPartitionReassignments = 46, versions 0..=0, flexible from 0,
        needs OnCluster(Describe) => reassignments::list_reassignments;
    OffsetDelete = 47, versions 0..=0, flexible from i16::MAX, needs PerResource => offsets::offset_delete;
    DescribeClientQuotas = 48, versions 0..=1, flexible from 1,
        needs OnCluster(DescribeConfigs) => quotas::describe_quotas;
    AlterClientQuotas = 49, versions 0..=1, flexible from 1,
        needs OnSecureCluster(AlterConfigs) => quotas::alter_quotas;
    DescribeUserScramCredentials = 50, versions 0..=0, flexible from 0,
        needs OnCluster(Describe) => users::describe_users;
    AlterUserScramCredentials = 51, versions 0..=0, flexible from 0, needs OnSecureCluster(Alter) => users::alter_users;
    DescribeQuorum = 55, versions 0..=2, flexible from 0, needs OnCluster(Describe) => cluster::describe_quorum;
    UpdateFeatures = 57, versions 0..=2, flexible from 0, needs OnCluster(Alter) => features::update_features;
    DescribeCluster = 60, versions 0..=2, flexible from 0, needs Login => cluster::describe_cluster;
    DescribeProducers = 61, versions 0..=0, flexible from 0, needs PerResource => producers::describe_producers;
    DescribeTransactions = 65, versions 0..=0, flexible from 0,
        needs PerResource => transactions::describe_transactions;
    ListTransactions = 66, versions 0..=1, flexible from 0, needs PerResource => transactions::list_transactions;
    ConsumerGroupHeartbeat = 68, versions 0..=1, flexible from 0,
        needs PerResource => consumer::consumer_group_heartbeat;
    ConsumerGroupDescribe = 69, versions 0..=1, flexible from 0, needs PerResource => consumer::consumer_group_describe;
    DescribeTopicPartitions = 75, versions 0..=0, flexible from 0,
        needs PerResource => topic_partitions::describe_topic_partitions;
    ShareGroupHeartbeat = 76, versions 1..=1, flexible from 0, needs PerResource => share::membership::heartbeat;
    ShareGroupDescribe = 77, versions 1..=1, flexible from 0, needs PerResource => share::membership::describe;
    ShareFetch = 78, versions 1..=2, flexible from 0;
    ShareAcknowledge = 79, versions 1..=2, flexible from 0;
    DescribeShareGroupOffsets = 90, versions 0..=1, flexible from 0, needs PerResource => share::offsets::describe;
    AlterShareGroupOffsets = 91, versions 0..=0, flexible from 0, needs PerResource => share::offsets::alter;
    DeleteShareGroupOffsets = 92, versions 0..=0, flexible from 0, needs PerResource => share::offsets::delete;
    /// The first of Walrus's own APIs. Keys must be below 256, because protocol detection relies on that.
    CreateMirror = 250, versions 0..=0, flexible from i16::MAX, needs PerResource => mirrors::create;
    DescribeMirror = 251, versions 0..=1, flexible from i16::MAX, needs PerResource => mirrors::describe;
    AppendToMirror = 252, versions 0..=0, flexible from i16::MAX, needs PerResource => mirrors::append;
    PromoteMirror = 253, versions 0..=1, flexible from i16::MAX, needs PerResource => mirrors::promote;
}

impl Api {
    /// Returns true if Kafka does not have this API.
    pub(super) fn is_extension(self) -> bool {
        self as i16 >= Api::CreateMirror as i16
    }

    /// Returns true if this version belongs to transaction version 2 (KIP-890).
    pub(super) fn is_transaction_version_2(self, version: i16) -> bool {
        matches!((self, version), (Api::Produce, 12..) | (Api::EndTxn | Api::TxnOffsetCommit, 5..))
    }

    /// Returns the API and encoding for a key and version, or `None` if they are not supported.
    pub(super) fn find(key: i16, version: i16) -> Option<(Self, Encoding)> {
        let served = SERVED.iter().find(|served| served.api as i16 == key && served.versions.contains(&version))?;
        Some((served.api, if version >= served.first_flexible { Encoding::Compact } else { Encoding::Plain }))
    }
}

impl Label for Api {
    fn index(self) -> u8 {
        self as u8
    }

    fn text(self) -> String {
        if self == Api::Versions { "ApiVersions".to_owned() } else { format!("{self:?}") }
    }
}
