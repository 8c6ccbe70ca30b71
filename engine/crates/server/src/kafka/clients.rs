//! What each Kafka client is known to handle when a partition moves.
//!
//! Walrus moves leaders on an ordinary day, which Kafka does not, and so meets the least tested code of every client.
//! Some lose records or stop after `NOT_LEADER_OR_FOLLOWER`, and some stall after a referral. A client therefore gets
//! either only if it is in [`KNOWN`]. The version of a request is no evidence, because a client can speak the newest
//! protocol and still fail. See `docs/decisions/057-old-routes.md`.

use super::messages::cluster::ApiVersionsRequest;
use super::request::Request;

/// What a client handles. The default is that of an unknown client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Abilities {
    /// It finds the new leader after a rejection, without a loss or a long pause. Any other client is served at its
    /// [old route](super::old_routes).
    pub hints: bool,
    /// It follows a referral to the holder of a sealed segment. For any other client, the segment is relayed.
    pub referrals: bool,
}

/// A major and a minor version.
type Version = (u32, u32);

const HINTS: Abilities = Abilities { hints: true, referrals: false };
const HINTS_AND_REFERRALS: Abilities = Abilities { hints: true, referrals: true };

/// The name that a client reports, and its abilities from a version on. That is the version with which
/// `make check SUITE=moves` backs the row, even if earlier ones may do as well.
const KNOWN: [(&str, Version, Abilities); 3] =
    [("apache-kafka-java", (4, 4), HINTS), ("kgo", (1, 22), HINTS), (LIBRDKAFKA, (2, 16), HINTS_AND_REFERRALS)];

/// The client ids of `walrus-cli` and of the benchmark's light client. They report no name, because that takes a version
/// of `ApiVersions` which older brokers lack. Both look up the leader again after a rejection.
const OWN_CLIENT_IDS: [&str; 2] = ["walrus-cli", "walrus-light"];

const LIBRDKAFKA: &str = "librdkafka";

impl Abilities {
    /// Returns the abilities of the client that has sent this `ApiVersions` request.
    pub(crate) fn reported_in(request: &ApiVersionsRequest<'_>) -> Self {
        Self::of(request.client_software_name, request.client_software_version)
    }

    /// Returns the abilities of one of Walrus's own clients, if it has sent this request.
    pub(super) fn of_own_client(request: &Request<'_>) -> Option<Self> {
        OWN_CLIENT_IDS.contains(&request.client_id?).then_some(HINTS)
    }

    fn of(name: &str, version: &str) -> Self {
        // A wrapper of librdkafka reports its own name, and a version such as `2.16.2-rdkafka-2.16.0`.
        let (name, version) = version.rsplit_once("rdkafka-").map_or((name, version), |(_, inner)| (LIBRDKAFKA, inner));
        let Some(version) = parse_version(version) else { return Abilities::default() };

        let row = KNOWN.iter().find(|(known, since, _)| *known == name && version >= *since);
        row.map_or_else(Abilities::default, |(_, _, abilities)| *abilities)
    }
}

fn parse_version(text: &str) -> Option<Version> {
    let mut numbers = text.strip_prefix('v').unwrap_or(text).split(['.', '-']).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_known_by_its_name_from_the_tested_version_on() {
        let unknown = Abilities::default();
        for (name, version, expected) in [
            ("apache-kafka-java", "4.4.0", HINTS),
            ("apache-kafka-java", "4.10.1-SNAPSHOT", HINTS),
            ("apache-kafka-java", "5.0.0", HINTS),
            ("apache-kafka-java", "3.9.1", unknown),
            ("apache-kafka-java", "unknown", unknown),
            ("kgo", "v1.22.4", HINTS),
            ("librdkafka", "2.16.0", HINTS_AND_REFERRALS),
            ("librdkafka", "2.2.0", unknown),
            ("confluent-kafka-python", "2.16.2-rdkafka-2.16.0", HINTS_AND_REFERRALS),
            ("confluent-kafka-python", "2.16.2-rdkafka-2.0.2", unknown),
            ("karafka", "v2.5.0-rdkafka-ruby-v0.23.0-librdkafka-v2.16.0", HINTS_AND_REFERRALS),
            ("platformatic-kafka", "2.16.0", unknown),
            ("", "", unknown),
        ] {
            assert_eq!(Abilities::of(name, version), expected, "{name} {version}");
        }
    }
}
