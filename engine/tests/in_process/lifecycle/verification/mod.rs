//! Tests that damage which no client reads is repaired: before a copy is deleted, and by the scrubber.

mod release;
mod scrub;

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use tempfile::{TempDir, tempdir};
use walrus_broker::reassign::{Assignment, reassign};
use walrus_common::platform::Platform;
use walrus_common::types::{Durability, NodeId, TopicSettings};
use walrus_config::Config;
use walrus_metadata::state::PartitionInfo;
use walrus_testkit::process::segment_files;

use crate::nodes::{RECORDS, Running, eventually};

/// Number of sealed segments.
const SEALED: u64 = 6;
const END: u64 = SEALED * RECORDS;

/// A cluster with the topic `t`, in which each record is a batch, and whose open segment is empty.
struct Cluster {
    nodes: Vec<Running>,
    dirs: Vec<TempDir>,
}

fn record(offset: u64) -> Vec<u8> {
    format!("the record at offset {offset:04}").into_bytes()
}

impl Cluster {
    /// Starts `nodes` nodes, and stores the topic on the nodes `holders`.
    fn start(config: impl Fn(&Path) -> Config, nodes: usize, holders: &[u64]) -> Self {
        let dirs: Vec<TempDir> = (0..nodes).map(|_| tempdir().expect("a directory")).collect();
        let paths: Vec<&Path> = dirs.iter().map(TempDir::path).collect();
        let nodes = Running::start_cluster_as(config, &vec![Platform::default(); nodes], &paths);
        let cluster = Cluster { nodes, dirs };

        let mut client = cluster.node(1).client();
        let replicas = Some(holders.len() as u32);
        let settings = TopicSettings { replicas, durability: Some(Durability::PageCache), ..TopicSettings::default() };
        client.register("t", settings).expect("is registered");
        (0..END).for_each(|offset| client.put("t", &record(offset)).expect("is stored"));
        eventually("the segments are sealed", || cluster.info().last().base_offset.0 == END);
        cluster.reassign(holders);
        cluster.wait_for_holders(holders);
        cluster
    }

    fn node(&self, node_id: u64) -> &Running {
        &self.nodes[node_id as usize - 1]
    }

    fn dir(&self, node_id: u64) -> &Path {
        self.dirs[node_id as usize - 1].path()
    }

    fn info(&self) -> PartitionInfo {
        self.node(1).context().metadata.view(|state| state.named("t").clone())
    }

    fn reassign(&self, nodes: &[u64]) {
        let node = self.node(1);
        let assignments = [Assignment { index: 0, replicas: nodes.iter().copied().map(NodeId).collect() }];
        let request = || node.runtime.block_on(reassign(node.broker(), "t", &assignments, true));
        eventually("the reassignment is accepted", || request().is_ok());
    }

    /// Returns the nodes of each sealed segment, in ascending order.
    fn holders(&self) -> Vec<Vec<u64>> {
        let info = self.info();
        let sealed = info.segments.iter().filter(|segment| segment.is_sealed());
        let mut holders: Vec<Vec<u64>> = sealed.map(|segment| segment.nodes().map(|id| id.0).collect()).collect();
        holders.iter_mut().for_each(|nodes| nodes.sort_unstable());
        holders
    }

    /// Waits until the sealed segments are on exactly these nodes, and their files are finished.
    fn wait_for_holders(&self, nodes: &[u64]) {
        eventually("the segments are on the nodes", || self.holders().iter().all(|holders| holders == nodes));
        let info = self.info();
        for (node_id, segment) in nodes.iter().flat_map(|id| info.segments.iter().map(move |segment| (*id, segment))) {
            let is_finished = || {
                let local = self.node(node_id).log().partitions().get("t")?.segment(segment.uid(info.id))?;
                (!local.is_being_finished() && local.is_complete().ok()?).then_some(())
            };
            eventually("the file is finished", || !segment.is_sealed() || is_finished().is_some());
        }
    }

    /// Returns the file and the position at which a node has a record intact.
    fn find(&self, node_id: u64, offset: u64) -> Option<(PathBuf, u64)> {
        let record = record(offset);
        segment_files(self.dir(node_id)).into_iter().find_map(|path| {
            let position = fs::read(&path).ok()?.windows(record.len()).position(|bytes| bytes == record)?;
            Some((path, position as u64))
        })
    }

    fn damage(&self, node_id: u64, offset: u64) {
        let (path, position) = self.find(node_id, offset).expect("the node has the record");
        let file = File::options().write(true).open(path).expect("opens");
        file.write_all_at(&[record(offset)[0] ^ 1], position).expect("is written");
    }

    /// Returns the offsets that a node's files lack. A read through the node would start their repair.
    fn lacking(&self, node_id: u64) -> Vec<u64> {
        (0..END).filter(|offset| self.find(node_id, *offset).is_none()).collect()
    }
}
