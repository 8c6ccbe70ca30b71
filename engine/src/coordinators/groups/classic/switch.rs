//! Switches a group between the classic protocol and KIP-848 during a rolling deployment.
//!
//! *Invariant:* all members of a group use the same protocol. A consumer with the other one gets a retriable error, and
//! the first to retry after the last member has left switches the group.

use std::time::Duration;

use tokio::time::Instant;

use super::Group;
use crate::coordinators::groups::{CONSUMER_PROTOCOL_TYPE, GroupError, GroupType};

/// A consumer counts as waiting for this long after its last attempt. Clients retry within a few seconds.
const WAITING_TIMEOUT: Duration = Duration::from_secs(15);

/// Consumers that are waiting to join.
#[derive(Clone, Copy)]
pub(super) struct Waiting {
    protocol: GroupType,
    until: Instant,
}

impl Group {
    /// Checks that a client with this protocol and protocol type may join the group now.
    pub(crate) fn admit_protocol(
        &mut self,
        name: &str,
        protocol: GroupType,
        protocol_type: &str,
        now: Instant,
    ) -> Result<(), GroupError> {
        if !self.has_members_other_than(protocol) {
            self.waiting.take_if(|waiting| waiting.protocol == protocol);
            return Ok(());
        }
        // Another kind of application has the same group id by mistake. Waiting would hide that forever.
        if protocol_type != CONSUMER_PROTOCOL_TYPE {
            return Err(GroupError::NoCommonProtocol);
        }
        if self.consumer.is_none() && self.protocol_type != CONSUMER_PROTOCOL_TYPE {
            return Err(GroupError::NotConsumerGroup);
        }
        if self.waiting(now).is_none() {
            let protocol = protocol.name();
            tracing::warn!(group = ?name, protocol, "consumers with another protocol wait for the members to stop");
        }
        self.waiting = Some(Waiting { protocol, until: now + WAITING_TIMEOUT });
        Err(GroupError::OtherProtocol)
    }

    /// Returns the protocol of the consumers that are waiting for the members to leave, if there are any.
    pub(crate) fn waiting(&self, now: Instant) -> Option<GroupType> {
        let waiting = self.waiting.filter(|waiting| now < waiting.until)?;
        self.has_members_other_than(waiting.protocol).then_some(waiting.protocol)
    }

    fn has_members_other_than(&self, protocol: GroupType) -> bool {
        !self.has_no_members() && self.consumer.is_some() != (protocol == GroupType::Consumer)
    }
}
