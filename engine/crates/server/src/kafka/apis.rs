//! The Kafka APIs that Walrus serves, with their keys and versions. A new API needs its [messages](super::messages), a
//! row here, and a handler with a row in the table of `walrus-handlers`.
//!
//! A version is listed only if Walrus has its semantics. Some clients ignore the minimum version, so none is dropped
//! merely for its age.

use std::ops::RangeInclusive;

use walrus_context::metrics::Label;

use super::wire::Encoding;

/// An API with its supported versions.
pub struct Served {
    pub api: Api,
    pub versions: RangeInclusive<i16>,
    /// The first version that uses [`Encoding::Compact`].
    pub first_flexible: i16,
}

macro_rules! apis {
    ($(
        $(#[$doc:meta])* $api:ident = $key:literal, versions $versions:expr, flexible from $flexible:expr;
    )*) => {
        /// A Kafka API. The discriminant is its key.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[repr(i16)]
        pub enum Api {
            $($(#[$doc])* $api = $key,)*
        }

        pub const SERVED: &[Served] = &[$(
            Served { api: Api::$api, versions: $versions, first_flexible: $flexible },
        )*];
    };
}

apis! {
    /// Versions below 3 are rejected, but some clients disable compression unless they are listed.
    Produce = 0, versions 0..=12, flexible from 9;
    Fetch = 1, versions 4..=18, flexible from 12;
    ListOffsets = 2, versions 1..=11, flexible from 6;
    Metadata = 3, versions 0..=13, flexible from 9;
    OffsetCommit = 8, versions 1..=9, flexible from 8;
    OffsetFetch = 9, versions 1..=9, flexible from 6;
    FindCoordinator = 10, versions 0..=6, flexible from 3;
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
    /// franz-go ignores the leader epochs in `Metadata` unless the broker lists this API.
    OffsetForLeaderEpoch = 23, versions 2..=4, flexible from 4;
    /// Later versions are only sent between Kafka brokers.
    AddPartitionsToTxn = 24, versions 0..=3, flexible from 3;
    AddOffsetsToTxn = 25, versions 0..=4, flexible from 3;
    EndTxn = 26, versions 0..=5, flexible from 3;
    /// Supported only so that an operator can abort a transaction.
    WriteTxnMarkers = 27, versions 1..=1, flexible from 1;
    TxnOffsetCommit = 28, versions 0..=5, flexible from 3;
    DescribeAcls = 29, versions 0..=3, flexible from 2;
    CreateAcls = 30, versions 0..=3, flexible from 2;
    DeleteAcls = 31, versions 0..=3, flexible from 2;
    DescribeConfigs = 32, versions 0..=4, flexible from 4;
    AlterConfigs = 33, versions 0..=2, flexible from 2;
    AlterReplicaLogDirs = 34, versions 1..=2, flexible from 2;
    DescribeLogDirs = 35, versions 0..=5, flexible from 2;
    SaslAuthenticate = 36, versions 0..=2, flexible from 2;
    CreatePartitions = 37, versions 0..=3, flexible from 2;
    CreateDelegationToken = 38, versions 1..=3, flexible from 2;
    RenewDelegationToken = 39, versions 1..=2, flexible from 2;
    ExpireDelegationToken = 40, versions 1..=2, flexible from 2;
    DescribeDelegationToken = 41, versions 1..=3, flexible from 2;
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
    ConsumerGroupHeartbeat = 68, versions 0..=1, flexible from 0;
    ConsumerGroupDescribe = 69, versions 0..=1, flexible from 0;
    DescribeTopicPartitions = 75, versions 0..=0, flexible from 0;
    ShareGroupHeartbeat = 76, versions 1..=1, flexible from 0;
    ShareGroupDescribe = 77, versions 1..=1, flexible from 0;
    ShareFetch = 78, versions 1..=2, flexible from 0;
    ShareAcknowledge = 79, versions 1..=2, flexible from 0;
    DescribeShareGroupOffsets = 90, versions 0..=1, flexible from 0;
    AlterShareGroupOffsets = 91, versions 0..=0, flexible from 0;
    DeleteShareGroupOffsets = 92, versions 0..=0, flexible from 0;
    /// The first of Walrus's own APIs. Keys must be below 256, because protocol detection relies on that.
    ListShareGroups = 247, versions 0..=0, flexible from i16::MAX;
    ExportAccess = 248, versions 0..=0, flexible from i16::MAX;
    ImportAccess = 249, versions 0..=0, flexible from i16::MAX;
    CreateMirror = 250, versions 0..=0, flexible from i16::MAX;
    DescribeMirror = 251, versions 0..=1, flexible from i16::MAX;
    AppendToMirror = 252, versions 0..=0, flexible from i16::MAX;
    PromoteMirror = 253, versions 0..=1, flexible from i16::MAX;
    FsyncRecords = 254, versions 0..=0, flexible from i16::MAX;
}

impl Api {
    /// Returns true if Kafka does not have this API.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(super) fn is_extension(self) -> bool {
        self as i16 >= Api::ListShareGroups as i16
    }

    /// Returns true if this version belongs to transaction version 2 (KIP-890).
    pub fn is_transaction_version_2(self, version: i16) -> bool {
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
