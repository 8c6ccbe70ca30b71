//! The supported APIs and versions, and the `ApiVersions` response.
//!
//! Walrus advertises the oldest versions with which current clients can use all supported features, because old
//! versions differ least from one another. Some clients ignore the minimum version, so none is dropped merely for its
//! age.

use bytes::BufMut;

use super::errors::Code;
use super::wire::{Encoding, begin_reply, end_reply, put_count};

/// A Kafka API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Api {
    Produce,
    Fetch,
    ListOffsets,
    Metadata,
    CreateTopics,
    DeleteTopics,
    InitProducerId,
    FindCoordinator,
    JoinGroup,
    SyncGroup,
    Heartbeat,
    LeaveGroup,
    OffsetCommit,
    OffsetFetch,
    OffsetDelete,
    ListGroups,
    DescribeGroups,
    DeleteGroups,
    DeleteRecords,
    DescribeAcls,
    DescribeConfigs,
    AlterConfigs,
    DescribeLogDirs,
    CreatePartitions,
    IncrementalAlterConfigs,
    /// Always rejected. It is announced because librdkafka otherwise waits for it without reporting an error.
    ConsumerGroupHeartbeat,
    /// `ApiVersions`.
    Versions,
}

/// The advertised APIs, as (API, key, minimum version, maximum version). `Produce` is advertised from version 0
/// although versions below 3 are rejected, because some clients otherwise disable compression.
const SERVED: [(Api, i16, i16, i16); 27] = [
    (Api::Produce, 0, 0, 8),
    (Api::Fetch, 1, 4, 11),
    (Api::ListOffsets, 2, 1, 5),
    (Api::Metadata, 3, 0, 8),
    (Api::OffsetCommit, 8, 2, 7),
    (Api::OffsetFetch, 9, 1, 5),
    (Api::FindCoordinator, 10, 0, 2),
    (Api::JoinGroup, 11, 0, 5),
    (Api::Heartbeat, 12, 0, 3),
    (Api::LeaveGroup, 13, 0, 3),
    (Api::SyncGroup, 14, 0, 3),
    (Api::DescribeGroups, 15, 0, 4),
    (Api::ListGroups, 16, 0, 2),
    (Api::Versions, 18, 0, 3),
    (Api::CreateTopics, 19, 2, 4),
    (Api::DeleteTopics, 20, 1, 3),
    (Api::DeleteRecords, 21, 0, 1),
    (Api::InitProducerId, 22, 0, 1),
    (Api::DescribeAcls, 29, 0, 1),
    (Api::DescribeConfigs, 32, 0, 2),
    (Api::AlterConfigs, 33, 0, 1),
    (Api::DescribeLogDirs, 35, 0, 1),
    (Api::CreatePartitions, 37, 0, 1),
    (Api::DeleteGroups, 42, 0, 1),
    (Api::IncrementalAlterConfigs, 44, 0, 0),
    (Api::OffsetDelete, 47, 0, 0),
    (Api::ConsumerGroupHeartbeat, 68, 0, 1),
];

/// Higher maximum versions that admin tools need, all in the compact encoding. They add group states to `ListGroups`
/// and the resulting configs to `CreateTopics`.
const NEWER: [(Api, i16); 2] = [(Api::ListGroups, 4), (Api::CreateTopics, 7)];

/// Higher maximum versions that are served but not advertised. Some clients, such as Sarama before 1.46, choose
/// versions from their configured Kafka release instead of `ApiVersions`.
const UNADVERTISED: [(Api, i16); 3] = [(Api::Metadata, 10), (Api::OffsetFetch, 7), (Api::InitProducerId, 4)];

/// Lower minimum versions that are served but not advertised. Sarama used this `OffsetCommit` until 1.41, and kafka-go
/// used this `CreateTopics` and `DeleteTopics` until 0.4.48.
const OLDER: [(Api, i16); 3] = [(Api::OffsetCommit, 1), (Api::CreateTopics, 0), (Api::DeleteTopics, 0)];

/// The first version of `ApiVersions` that uses the compact encoding.
const COMPACT: i16 = 3;

impl Api {
    /// Returns the API and encoding for a key and version, or `None` if they are not supported. Every version of
    /// `ApiVersions` is accepted; see [`put_versions`].
    pub(super) fn find(key: i16, version: i16) -> Option<(Self, Encoding)> {
        let (api, _, oldest, newest) = SERVED.iter().copied().find(|(_, served, ..)| *served == key)?;
        let oldest = OLDER.iter().find(|(older, _)| *older == api).map_or(oldest, |(_, first)| *first);
        if api == Api::Versions || (oldest..=newest).contains(&version) {
            let is_compact = api == Api::ConsumerGroupHeartbeat;
            return Some((api, if is_compact { Encoding::Compact } else { Encoding::Plain }));
        }
        let is_served = |(newer, last): &(Api, i16)| *newer == api && (newest..=*last).contains(&version);
        NEWER.iter().chain(&UNADVERTISED).any(is_served).then_some((api, Encoding::Compact))
    }
}

/// Writes the `ApiVersions` response. A request that is too new gets a version 0 response with `UNSUPPORTED_VERSION`
/// and the same list, so that the client can retry with a supported version.
pub(super) fn put_versions(out: &mut Vec<u8>, correlation_id: i32, version: i16) {
    let start = begin_reply(out, correlation_id);
    let is_known = SERVED.iter().any(|(api, _, _, newest)| *api == Api::Versions && version <= *newest);
    let (code, version) = if is_known { (Code::None, version) } else { (Code::UnsupportedVersion, 0) };
    out.put_i16(code as i16);
    if version >= COMPACT {
        out.put_u8(SERVED.len() as u8 + 1);
    } else {
        put_count(out, SERVED.len());
    }
    for (api, key, oldest, newest) in SERVED {
        let newest = NEWER.iter().find(|(newer, _)| *newer == api).map_or(newest, |(_, last)| *last);
        out.put_i16(key);
        out.put_i16(oldest);
        out.put_i16(newest);
        if version >= COMPACT {
            // No tagged fields.
            out.put_u8(0);
        }
    }
    if version >= 1 {
        // `throttle_time_ms`
        out.put_i32(0);
    }
    if version >= COMPACT {
        out.put_u8(0);
    }
    end_reply(out, start, 0);
}
