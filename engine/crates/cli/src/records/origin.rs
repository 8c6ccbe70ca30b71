//! Where `consume` finds the records of a topic.

use std::cell::{RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;

use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use walrus_client::ClientConfig;
use walrus_common::collections::CollectOrdered;

use super::offsets::{self, Offsets};
use super::reader::{Ranges, Reader, all_partitions, stored_ranges};
use super::remote::RemoteTopic;
use crate::failure::Failure;
use crate::kafka::{Cluster, name_of};

/// A topic in a cluster or in a bucket.
pub(super) enum Origin {
    /// The topics of one command share the connections.
    Cluster(Rc<RefCell<Cluster>>, MetadataResponseTopic),
    Bucket(Arc<RemoteTopic>),
}

impl Origin {
    pub(super) fn all_in(cluster: Cluster, topics: Vec<MetadataResponseTopic>) -> Vec<Self> {
        let cluster = Rc::new(RefCell::new(cluster));
        topics.into_iter().map(|topic| Origin::Cluster(Rc::clone(&cluster), topic)).collect()
    }

    pub(super) fn name(&self) -> &str {
        match self {
            Origin::Cluster(_, topic) => name_of(topic),
            Origin::Bucket(topic) => &topic.name,
        }
    }

    pub(super) fn partitions(&self) -> Vec<i32> {
        match self {
            Origin::Cluster(_, topic) => all_partitions(topic),
            Origin::Bucket(topic) => topic.partitions(),
        }
    }

    /// Returns the offsets that can be read now.
    pub(super) fn ranges(&self, partitions: &[i32]) -> Result<Ranges, Failure> {
        match self {
            Origin::Cluster(cluster, topic) => {
                Ok(stored_ranges(&mut cluster.borrow_mut(), name_of(topic), partitions)?)
            }
            Origin::Bucket(topic) => Ok(partitions.iter().map(|&index| (index, topic.range(index))).collect_ordered()),
        }
    }

    /// Returns the offset of each partition's first record at or after `time_ms`, or its end if there is none.
    pub(super) fn offsets_at(&self, partitions: &[i32], time_ms: i64) -> Result<Vec<i64>, Failure> {
        match self {
            Origin::Cluster(cluster, topic) => Ok(cluster.borrow_mut().offsets(name_of(topic), partitions, time_ms)?),
            Origin::Bucket(topic) => partitions.iter().map(|&index| topic.offset_at(index, time_ms)).collect(),
        }
    }

    /// See [`Reader::start`].
    pub(super) fn read(&self, config: &ClientConfig, ranges: Ranges, new_partitions: bool) -> Reader {
        match self {
            Origin::Cluster(_, topic) => Reader::start(config, topic, ranges, new_partitions),
            Origin::Bucket(topic) => Reader::start_remote(Arc::clone(topic), ranges),
        }
    }

    /// Returns the offsets of a group. Fails if it has members.
    pub(super) fn committed(&self, group: &str) -> Result<Offsets, Failure> {
        let (mut cluster, topic) = self.for_groups();
        offsets::require_idle(&mut cluster, group)?;
        Ok(offsets::fetch(&mut cluster, group)?.remove(topic).unwrap_or_default())
    }

    pub(super) fn commit(&self, group: &str, offsets: &Offsets) -> Result<(), Failure> {
        let (mut cluster, topic) = self.for_groups();
        offsets::commit(&mut cluster, group, topic, offsets)
    }

    fn for_groups(&self) -> (RefMut<'_, Cluster>, &str) {
        let Origin::Cluster(cluster, topic) = self else { unreachable!("--group conflicts with --remote") };
        (cluster.borrow_mut(), name_of(topic))
    }
}
