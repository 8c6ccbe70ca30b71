//! Reads the partitions and offsets of many topics at once.

use std::collections::{BTreeMap, HashMap};

use walrus_common::collections::CollectOrdered;

use super::pool::Pool;
use super::replicas;
use super::survey::Pair;
use super::topics::Stage;
use crate::failure::Failure;
use crate::kafka::{Cluster, EARLIEST, KafkaError, LATEST, READ_COMMITTED, READ_UNCOMMITTED};
use crate::records::reader::all_partitions;

/// The offsets of a partition. They are read in this order, so each is at most the next.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Bounds {
    pub(super) log_start: i64,
    pub(super) last_stable: i64,
    pub(super) end: i64,
}

/// A topic in one cluster. The default stands for one that does not exist.
#[derive(Debug, Clone, Default)]
pub(super) struct Layout {
    partitions: Vec<Bounds>,
    replicas: usize,
}

impl Layout {
    /// Reads the layouts of `names`, in the same order. Waits up to the request timeout for missing leaders.
    pub(super) fn read(cluster: &mut Cluster, names: &[&str]) -> Result<Vec<Layout>, KafkaError> {
        let topics = cluster.retry(|cluster| cluster.try_topics(names))?;
        let wanted = topics.iter().map(|(&name, topic)| (name, all_partitions(topic))).collect_ordered();
        let starts = cluster.list_offsets(&wanted, EARLIEST, READ_UNCOMMITTED)?;
        let stable = cluster.list_offsets(&wanted, LATEST, READ_COMMITTED)?;
        let ends = cluster.list_offsets(&wanted, LATEST, READ_UNCOMMITTED)?;
        let layout = |name: &&str| {
            let all = starts[name].iter().zip(&stable[name]).zip(&ends[name]);
            let partitions = all.map(|((&log_start, &last_stable), &end)| Bounds { log_start, last_stable, end });
            Layout { partitions: partitions.collect(), replicas: replicas::factor_of(&topics[name]) }
        };
        Ok(names.iter().map(layout).collect())
    }

    pub(super) fn partitions(&self) -> &[Bounds] {
        &self.partitions
    }

    /// Returns the offsets of a partition. One that does not exist is empty.
    pub(super) fn bounds(&self, partition: i32) -> Bounds {
        self.partitions.get(partition as usize).copied().unwrap_or_default()
    }

    pub(super) fn ends(&self) -> Vec<i64> {
        self.partitions.iter().map(|bounds| bounds.end).collect()
    }

    pub(super) fn replicas(&self) -> usize {
        self.replicas
    }
}

/// A topic in both clusters.
#[derive(Debug, Clone)]
pub(super) struct Layouts {
    source: Layout,
    copy: Layout,
}

impl Layouts {
    /// Reads the layouts of `pairs`, by name.
    pub(super) fn read(pool: &mut Pool<'_>, pairs: &[&Pair]) -> Result<BTreeMap<String, Layouts>, Failure> {
        let all = pool.map_shares(pairs, |source, destination, share| {
            let names: Vec<&str> = share.iter().map(|pair| pair.name()).collect();
            let copied: Vec<&str> =
                share.iter().filter(|it| it.stage() != Stage::Missing).map(|it| it.name()).collect();
            // The copies are read first. Otherwise a running mirror could make them seem ahead of the source.
            let copies = Layout::read(destination.cluster(), &copied)?;
            let mut copies: HashMap<&str, Layout> = copied.into_iter().zip(copies).collect();
            let sources = source.query(|cluster| Layout::read(cluster, &names))?;
            let both = |(name, source): (&str, Layout)| {
                (name.to_owned(), Layouts { source, copy: copies.remove(name).unwrap_or_default() })
            };
            Ok(names.into_iter().zip(sources).map(both).collect())
        })?;
        Ok(all.into_iter().collect_ordered())
    }

    pub(super) fn source(&self) -> &Layout {
        &self.source
    }

    pub(super) fn copy(&self) -> &Layout {
        &self.copy
    }

    /// Returns each of the source's partitions with its offsets there and in the copy.
    pub(super) fn partitions(&self) -> impl Iterator<Item = (i32, Bounds, Bounds)> {
        (0..).zip(&self.source.partitions).map(|(index, &source)| (index, source, self.copy.bounds(index)))
    }

    /// Returns true if the copy lacks partitions, offsets or deletions of the source.
    pub(super) fn is_behind(&self) -> bool {
        self.copy.partitions.len() < self.source.partitions.len()
            || self.partitions().any(|(_, source, copy)| copy.end < source.end || copy.log_start < source.log_start)
    }

    /// Leaves out what was written to the source since `earlier` and has not been copied yet.
    pub(super) fn forget_writes_since(&mut self, earlier: &Layouts) {
        for (index, bounds) in (0..).zip(&mut self.source.partitions) {
            bounds.end = bounds.end.min(earlier.source.bounds(index).end.max(self.copy.bounds(index).end));
            bounds.last_stable = bounds.last_stable.min(bounds.end);
        }
    }
}
