//! The supported APIs and versions, and `ApiVersions`.
//!
//! A version is listed only if Walrus has its semantics. Some clients ignore the minimum version, so none is dropped
//! merely for its age.

use std::ops::RangeInclusive;

use walrus_common::level::Level;

use super::admin::features;
use super::connection::{Connection, Header, Request};
use super::errors::Code;
use super::messages::cluster::{ApiVersion, ApiVersionsRequest, ApiVersionsResponse};
use super::wire::{Encoding, Malformed, broker_id};
use crate::log::Log;
use crate::metrics::Label;
use crate::server::connection::Close;

/// An API with its supported versions.
pub(super) struct Served {
    pub(super) api: Api,
    pub(super) versions: RangeInclusive<i16>,
    /// The first version that uses [`Encoding::Compact`].
    pub(super) first_flexible: i16,
}

macro_rules! apis {
    ($($(#[$doc:meta])* $api:ident = $key:literal, versions $versions:expr, flexible from $flexible:expr;)*) => {
        /// A Kafka API. The discriminant is its key.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[repr(i16)]
        pub(super) enum Api {
            $($(#[$doc])* $api = $key,)*
        }

        pub(super) const SERVED: &[Served] =
            &[$(Served { api: Api::$api, versions: $versions, first_flexible: $flexible },)*];
    };
}

apis! {
    /// Versions below 3 are rejected, but some clients disable compression unless they are listed. Version 12 tells
    /// clients that `Produce` adds a partition to a transaction.
    Produce = 0, versions 0..=11, flexible from 9;
    Fetch = 1, versions 4..=18, flexible from 12;
    ListOffsets = 2, versions 1..=11, flexible from 6;
    Metadata = 3, versions 0..=13, flexible from 9;
    OffsetCommit = 8, versions 1..=9, flexible from 8;
    OffsetFetch = 9, versions 1..=9, flexible from 6;
    FindCoordinator = 10, versions 0..=5, flexible from 3;
    JoinGroup = 11, versions 0..=9, flexible from 6;
    Heartbeat = 12, versions 0..=4, flexible from 4;
    LeaveGroup = 13, versions 0..=5, flexible from 4;
    SyncGroup = 14, versions 0..=5, flexible from 4;
    DescribeGroups = 15, versions 0..=6, flexible from 5;
    ListGroups = 16, versions 0..=5, flexible from 3;
    /// Version 0 is rejected, but librdkafka does not use SASL unless it is listed.
    SaslHandshake = 17, versions 0..=1, flexible from i16::MAX;
    /// `ApiVersions`.
    Versions = 18, versions 0..=5, flexible from 3;
    CreateTopics = 19, versions 0..=7, flexible from 5;
    DeleteTopics = 20, versions 0..=6, flexible from 4;
    DeleteRecords = 21, versions 0..=2, flexible from 2;
    InitProducerId = 22, versions 0..=5, flexible from 2;
    /// Later versions are for brokers.
    AddPartitionsToTxn = 24, versions 0..=3, flexible from 3;
    AddOffsetsToTxn = 25, versions 0..=3, flexible from 3;
    EndTxn = 26, versions 0..=3, flexible from 3;
    /// Only for aborts by an operator.
    WriteTxnMarkers = 27, versions 1..=1, flexible from 1;
    TxnOffsetCommit = 28, versions 0..=3, flexible from 3;
    DescribeAcls = 29, versions 0..=3, flexible from 2;
    CreateAcls = 30, versions 0..=3, flexible from 2;
    DeleteAcls = 31, versions 0..=3, flexible from 2;
    DescribeConfigs = 32, versions 0..=4, flexible from 4;
    AlterConfigs = 33, versions 0..=2, flexible from 2;
    DescribeLogDirs = 35, versions 0..=5, flexible from 2;
    SaslAuthenticate = 36, versions 0..=2, flexible from 2;
    CreatePartitions = 37, versions 0..=3, flexible from 2;
    DeleteGroups = 42, versions 0..=3, flexible from 2;
    ElectLeaders = 43, versions 0..=2, flexible from 2;
    IncrementalAlterConfigs = 44, versions 0..=1, flexible from 1;
    AlterPartitionReassignments = 45, versions 0..=1, flexible from 0;
    ListPartitionReassignments = 46, versions 0..=0, flexible from 0;
    OffsetDelete = 47, versions 0..=0, flexible from i16::MAX;
    DescribeClientQuotas = 48, versions 0..=1, flexible from 1;
    AlterClientQuotas = 49, versions 0..=1, flexible from 1;
    DescribeUserScramCredentials = 50, versions 0..=0, flexible from 0;
    AlterUserScramCredentials = 51, versions 0..=0, flexible from 0;
    DescribeQuorum = 55, versions 0..=2, flexible from 0;
    UpdateFeatures = 57, versions 0..=2, flexible from 0;
    DescribeCluster = 60, versions 0..=2, flexible from 0;
    DescribeProducers = 61, versions 0..=0, flexible from 0;
    DescribeTransactions = 65, versions 0..=0, flexible from 0;
    ListTransactions = 66, versions 0..=1, flexible from 0;
    /// Listed even below its feature level, because librdkafka otherwise waits for it without reporting an error.
    ConsumerGroupHeartbeat = 68, versions 0..=1, flexible from 0;
    ConsumerGroupDescribe = 69, versions 0..=1, flexible from 0;
}

impl Api {
    /// Returns the API and encoding for a key and version, or `None` if they are not supported.
    pub(super) fn find(key: i16, version: i16) -> Option<(Self, Encoding)> {
        let served = SERVED.iter().find(|served| served.api as i16 == key && served.versions.contains(&version))?;
        Some((served.api, if version >= served.first_flexible { Encoding::Compact } else { Encoding::Plain }))
    }

    /// Returns true if `ApiVersions` lists the API in a cluster at this level.
    fn is_listed_at(self, level: Level) -> bool {
        match self {
            Api::CreateAcls
            | Api::DeleteAcls
            | Api::DescribeClientQuotas
            | Api::AlterClientQuotas
            | Api::DescribeUserScramCredentials
            | Api::AlterUserScramCredentials => level >= Level::ACCESS,
            Api::AddPartitionsToTxn
            | Api::AddOffsetsToTxn
            | Api::EndTxn
            | Api::WriteTxnMarkers
            | Api::TxnOffsetCommit
            | Api::DescribeProducers
            | Api::DescribeTransactions
            | Api::ListTransactions => level >= Level::TRANSACTIONS,
            Api::ConsumerGroupDescribe => level >= Level::CONSUMER_GROUPS,
            _ => true,
        }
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

impl Connection {
    pub(super) fn api_versions(&mut self, request: Request<'_>) -> Result<(), Close> {
        let (header, response) = describe(&self.channel.broker.log, request)?;
        self.respond(header, &response);
        Ok(())
    }
}

/// Lists the APIs. A request that is too new gets a version 0 response with `UNSUPPORTED_VERSION` and the same list, so
/// that the client can retry with a supported version.
pub(super) fn describe(
    log: &Log,
    mut request: Request<'_>,
) -> Result<(Header, ApiVersionsResponse<'static>), Malformed> {
    let error_code = if Api::find(Api::Versions as i16, request.header.version).is_some() {
        check_address(log, &request.decode()?)
    } else {
        request.header.version = 0;
        Code::UnsupportedVersion
    };
    let describe = |served: &Served| ApiVersion {
        api_key: served.api as i16,
        min_version: *served.versions.start(),
        max_version: *served.versions.end(),
    };
    let level = log.context().metadata.level();
    let api_keys = SERVED.iter().filter(|served| served.api.is_listed_at(level)).map(describe).collect();
    Ok((request.header, ApiVersionsResponse { error_code, api_keys, ..features::describe(log) }))
}

/// Checks that the client has reached the node that it expects. Another one may have taken over the address.
fn check_address(log: &Log, request: &ApiVersionsRequest<'_>) -> Code {
    let is_other_cluster = request.cluster_id.is_some_and(|id| id != log.context().metadata.member().cluster_id);
    let is_other_node = request.node_id >= 0 && request.node_id != broker_id(log.context().config.node_id);
    if is_other_cluster || is_other_node { Code::RebootstrapRequired } else { Code::None }
}
