//! Finds all group coordinators of a cluster.
//!
//! Each broker lists only the groups that it coordinates, and `Metadata` omits the brokers that are down. Asking the
//! listed brokers therefore gives a list that may be incomplete, without any error. A complete one starts from the
//! partitions of the offsets topic, each of which must have a leader.

use std::collections::BTreeSet;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::FindCoordinatorRequest;
use walrus_common::collections::CollectOrdered;

use super::mirror_messages::DescribeMirrorRequest;
use super::{Cluster, KafkaError, To, by_leader, check, text};

/// The first version of `FindCoordinator` that takes a list of keys (KIP-699).
pub(super) const BATCHED_LOOKUP: i16 = 4;
const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// Number of group names whose coordinators are looked up. They cover an offsets topic with up to this many partitions.
/// Kafka's default is 50.
const PROBES: u32 = 1000;

/// Returns the brokers whose lists together have every group. Makes one attempt, for use inside [`Cluster::retry`].
///
/// # Errors
///
/// Fails if a coordinator is missing, or if the user's permissions do not allow finding that out.
pub(crate) fn group_coordinators(cluster: &mut Cluster) -> Result<BTreeSet<i32>, KafkaError> {
    if cluster.supports::<DescribeMirrorRequest>(0) {
        // This is Walrus, whose nodes refuse to list their groups while any coordinator is missing.
        return Ok(cluster.metadata(Some(&[]))?.brokers.iter().map(|node| node.node_id.0).collect_ordered());
    }
    match cluster.try_topic(OFFSETS_TOPIC) {
        Ok(topic) => Ok(by_leader(&topic, 0..topic.partitions.len() as i32)?.keys().copied().collect_ordered()),
        // Kafka creates the topic for the first group, but other brokers have none or hide it.
        Err(KafkaError::NoTopic(_)) => {
            Ok(cluster.metadata(Some(&[]))?.brokers.iter().map(|node| node.node_id.0).collect_ordered())
        }
        Err(error) if error.code() == Some(ResponseError::TopicAuthorizationFailed) => probe(cluster),
        Err(error) => Err(error),
    }
}

/// Finds the coordinators without access to the offsets topic, by asking for those of groups that need not exist.
fn probe(cluster: &mut Cluster) -> Result<BTreeSet<i32>, KafkaError> {
    let unknown = || {
        KafkaError::Security(format!(
            "cannot tell whether the list of groups is complete; give the user Describe on the topic {OFFSETS_TOPIC}"
        ))
    };
    if !cluster.supports::<FindCoordinatorRequest>(BATCHED_LOOKUP) {
        return Err(unknown());
    }
    let names = (0..PROBES).map(|index| text(&probe_name(index))).collect();
    let request = FindCoordinatorRequest::default().with_coordinator_keys(names);
    let mut nodes = BTreeSet::new();
    for found in cluster.call(To::Any, &request)?.coordinators {
        if found.error_code == ResponseError::GroupAuthorizationFailed.code() {
            return Err(unknown());
        }
        check(found.error_code, Some("some groups have no coordinator; start the brokers that are down"))?;
        nodes.insert(found.node_id.0);
    }
    Ok(nodes)
}

/// Returns names with consecutive values of Java's `String.hashCode`, a polynomial in 31. Kafka takes that modulo the
/// number of partitions, so `n` consecutive names reach each of `n` partitions.
fn probe_name(index: u32) -> String {
    let digits = [31 * 31, 31, 1].map(|weight| char::from(b'A' + (index / weight % 31) as u8));
    "walrus-probe-".chars().chain(digits).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_probes_reach_every_partition_of_the_offsets_topic() {
        let hash =
            |name: String| name.bytes().fold(0_i32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
        for partitions in [1, 50, 997, PROBES] {
            let reached: BTreeSet<_> = (0..PROBES).map(|it| hash(probe_name(it)).unsigned_abs() % partitions).collect();
            assert_eq!(reached.len() as u32, partitions);
        }
    }
}
