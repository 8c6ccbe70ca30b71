//! Describes a group, in its own terms and in those of the classic protocol.

use bytes::BufMut;
use walrus_metadata::state::State;

use super::ConsumerGroup;
use crate::groups::CONSUMER_PROTOCOL_TYPE;
use crate::groups::messages::{Description, GroupType, MemberDescription};
use crate::groups::records::{GroupEpochs, PartitionRef, StoredMember, put_string};

/// A group as `ConsumerGroupDescribe` reports it.
#[derive(Debug, Clone)]
pub struct ConsumerDescription {
    /// Kafka's name for the group state, such as `Stable`.
    pub state: &'static str,
    pub epochs: GroupEpochs,
    /// The members, with their ids.
    pub members: Vec<(String, StoredMember)>,
}

impl ConsumerGroup {
    /// Returns Kafka's name for the group state.
    pub(crate) fn state(&self) -> &'static str {
        if self.members.is_empty() {
            "Empty"
        } else if self.is_assigning() {
            "Assigning"
        } else if self.members.values().all(|member| self.is_reconciled(&member.stored)) {
            "Stable"
        } else {
            "Reconciling"
        }
    }

    pub(super) fn describe(&self) -> ConsumerDescription {
        let members = self.members.iter().map(|(id, member)| (id.clone(), member.stored.clone())).collect();
        ConsumerDescription { state: self.state(), epochs: self.epochs, members }
    }

    /// Describes the group as if its members were classic consumers, so that tools need to know only one format.
    pub(crate) fn describe_as_classic(&self, metadata: &State) -> Description {
        let members = self.members.iter().map(|(id, member)| MemberDescription {
            id: id.clone(),
            instance_id: member.stored.instance_id.clone(),
            client_id: member.stored.client_id.clone(),
            address: member.stored.address,
            metadata: encode_subscription(&member.stored),
            partitions: encode_assignment(&member.stored, metadata),
        });
        Description {
            group_type: GroupType::Consumer,
            state: self.state(),
            protocol_type: CONSUMER_PROTOCOL_TYPE.to_owned(),
            protocol: self.epochs.assignor.name().to_owned(),
            members: members.collect(),
            waiting: None,
        }
    }
}

/// Encodes version 0 of Kafka's `ConsumerProtocolSubscription`.
fn encode_subscription(member: &StoredMember) -> Vec<u8> {
    encode_list(member.subscription.topics().collect(), |out, topic| put_string(out, Some(topic)))
}

/// Encodes version 0 of Kafka's `ConsumerProtocolAssignment`. Omits deleted topics.
fn encode_assignment(member: &StoredMember, metadata: &State) -> Vec<u8> {
    let assigned: Vec<PartitionRef> = member.assigned.keys().copied().collect();
    let by_topic = assigned.chunk_by(|a, b| a.0 == b.0);
    let named = by_topic.filter_map(|all| Some((&metadata.partition_by_id(all[0].0)?.topic, all)));
    encode_list(named.collect(), |out, (topic, partitions)| {
        put_string(out, Some(topic));
        out.put_u32(partitions.len() as u32);
        partitions.iter().for_each(|(_, index)| out.put_u32(*index));
    })
}

/// Encodes a version, a list, and null for the user data.
fn encode_list<T>(elements: Vec<T>, put: impl Fn(&mut Vec<u8>, T)) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_i16(0);
    out.put_u32(elements.len() as u32);
    for element in elements {
        put(&mut out, element);
    }
    out.put_i32(-1);
    out
}
