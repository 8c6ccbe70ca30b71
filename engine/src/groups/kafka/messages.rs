//! What members say to their group, what it tells them, and what it tells people.

use std::net::IpAddr;
use std::time::Duration;

use super::GroupError;
use crate::config::Config;

/// Maximum length of a protocol type or name. A group keeps them after its members have left.
const PROTOCOL_NAME_BYTES_MAX: usize = 255;

/// A member that joins.
#[derive(Debug, Clone)]
pub struct JoinRequest {
    /// Its id, or nothing if it has none yet.
    pub member_id: String,
    /// By which it is known across restarts.
    pub instance_id: Option<String>,
    /// What the client calls itself.
    pub client_id: String,
    /// From where it connects, if that is known.
    pub address: Option<IpAddr>,
    /// Silent for so long, it is gone.
    pub session: Duration,
    /// It may take so long to join again.
    pub rebalance: Duration,
    /// What the group is for; `consumer` for consumers.
    pub protocol_type: String,
    /// Ways to share the partitions that it knows, the best first, each with what it says of itself.
    pub protocols: Vec<(String, Vec<u8>)>,
    /// A new member first gets an id, so that none is counted twice if the answer is lost.
    pub needs_id: bool,
}

impl JoinRequest {
    /// Checks the parts of the request that do not depend on the group.
    pub(super) fn validate(&self, config: &Config) -> Result<(), GroupError> {
        let allowed_ms = config.group_min_session_timeout_ms..=config.group_max_session_timeout_ms;
        if !allowed_ms.contains(&(self.session.as_millis() as u64)) {
            return Err(GroupError::InvalidSessionTimeout);
        }
        let mut names = self.protocols.iter().map(|(name, _)| name).chain([&self.protocol_type]);
        if names.any(|name| name.len() > PROTOCOL_NAME_BYTES_MAX) { Err(GroupError::NoCommonProtocol) } else { Ok(()) }
    }
}

/// What a member is told once all have joined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joined {
    /// Rises each time the partitions are shared out.
    pub generation: i32,
    /// The way to share them.
    pub protocol: String,
    /// Id of the member that does it.
    pub leader: String,
    /// Id of the member that is told.
    pub member_id: String,
    /// For the leader: all members, each with its instance id and what it says of itself.
    pub members: Vec<(String, Option<String>, Vec<u8>)>,
}

/// A group for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Description {
    /// In Kafka's words.
    pub state: &'static str,
    /// What it is for.
    pub protocol_type: String,
    /// How the partitions are shared.
    pub protocol: String,
    /// Its members.
    pub members: Vec<MemberDescription>,
}

/// A member for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberDescription {
    /// Its id.
    pub id: String,
    /// By which it is known across restarts.
    pub instance_id: Option<String>,
    /// What the client calls itself.
    pub client_id: String,
    /// From where it joined, if that is known.
    pub address: Option<IpAddr>,
    /// What it says of itself.
    pub metadata: Vec<u8>,
    /// What it reads.
    pub partitions: Vec<u8>,
}
