//! Metadata for the tests of this crate and of the crates above it. A test overrides the fields that it depends on.

use std::collections::BTreeMap;

use walrus_common::disk_space::DiskSpace;
use walrus_common::types::{AckPolicy, Durability, NodeId, Offset, Rotation, split_partition};

use super::{
    AppendRules, Command, NodeInfo, PartitionInfo, Phase, Placement, Replica, SegmentInfo, State, TopicConfig,
};

/// Returns the settings of a topic with one partition, segments of 10 records or 1,000 bytes, and no retention limit.
pub fn topic_config(replicas: u32) -> TopicConfig {
    TopicConfig {
        partitions: 1,
        rotation: Rotation::Always,
        ignores_retention: false,
        replicas,
        durability: Durability::PageCache,
        acks: AckPolicy::Quorum,
        owner: None,
        segment_entries: 10,
        segment_bytes: 1000,
        retention_bytes: None,
        retention_ms: None,
        segment_ms: None,
        flush: false,
        append: AppendRules::default(),
        overrides: BTreeMap::new(),
        inherited: BTreeMap::new(),
        mirror: None,
    }
}

/// Returns the command that creates a topic with [`topic_config`], before the Raft leader has placed it.
pub fn create_topic(name: &str, replicas: u32) -> Command {
    Command::CreateTopic {
        name: name.into(),
        config: topic_config(replicas),
        placement: Placement::default(),
        others: Vec::new(),
        at_ms: 0,
    }
}

/// Returns a new partition with id 1 and three replicas. Its only segment is open and has not been placed.
pub fn partition() -> PartitionInfo {
    let mut state = State::default();
    state.apply(&create_topic("t", 3));
    state.named("t").clone()
}

/// Returns a replica on the disk that the node has in [`cluster_in_racks`].
pub fn replica(node_id: u64) -> Replica {
    Replica { node_id: NodeId(node_id), disk_id: format!("disk {node_id}") }
}

/// Returns a cluster of nodes 1, 2, ... in these racks, where `""` means none. Node N has incarnation id 10 × N.
pub fn cluster_in_racks(racks: &[&str]) -> State {
    let mut state = State::default();
    for (node_id, rack) in (1..).zip(racks) {
        let info = NodeInfo {
            generation: 0,
            disk_id: replica(node_id).disk_id,
            rack: (!rack.is_empty()).then(|| (*rack).to_owned()),
            incarnation_id: 10 * node_id,
            peer_address: String::new(),
            client_address: String::new(),
            listeners: BTreeMap::new(),
            levels: walrus_common::level::Levels::default(),
        };
        state.apply(&Command::RegisterNode { node_id: NodeId(node_id), info });
    }
    state
}

/// Gives all nodes disks of 10 GiB. Those of the `full` nodes are under pressure, and the others are empty.
pub fn fill_disks(state: &mut State, full: &[u64]) {
    for node_id in state.nodes.keys() {
        let free_bytes = if full.contains(&node_id.0) { 1 << 30 } else { 10 << 30 };
        state.spaces.insert(*node_id, DiskSpace { total_bytes: 10 << 30, free_bytes });
    }
}

/// Puts sealed segments of one record and this many `bytes` before a new partition's open one, one on each of `sets`.
pub fn seal_on(state: &mut State, name: &str, sets: &[&[u64]], bytes: u64) {
    let open = state.named(name).last().clone();
    let at = |index: usize| SegmentInfo { number: index as u64 + 1, base_offset: Offset(index as u64), ..open.clone() };
    let sealed = sets.iter().enumerate().map(|(index, set)| SegmentInfo {
        phase: Phase::Sealed { count: 1, bytes, at_ms: 0 },
        replicas: set.iter().copied().map(replica).collect(),
        write_quorum: set.len() as u32 / 2 + 1,
        ..at(index)
    });
    state.named_mut(name).segments = sealed.chain([at(sets.len())]).collect::<Vec<_>>().into();
}

/// Returns the command that registers a node with this generation and disk.
pub(crate) fn register(node_id: u64, generation: u64, disk_id: &str) -> Command {
    let info = NodeInfo {
        rack: None,
        generation,
        disk_id: disk_id.into(),
        incarnation_id: 1,
        peer_address: "p".into(),
        client_address: "c".into(),
        listeners: BTreeMap::new(),
        levels: walrus_common::level::Levels::default(),
    };
    Command::RegisterNode { node_id: NodeId(node_id), info }
}

/// Returns the command that registers a node whose release supports `levels`.
pub fn release(node_id: u64, levels: &str) -> Command {
    let Command::RegisterNode { node_id, info } = register(node_id, 0, "d") else { unreachable!() };
    Command::RegisterNode { node_id, info: NodeInfo { levels: levels.parse().expect("is a range"), ..info } }
}

impl State {
    /// Returns the partition with a name such as `orders` or `orders/3`. For tests: panics if there is none.
    #[track_caller]
    pub fn named(&self, name: &str) -> &PartitionInfo {
        let (topic, index) = split_partition(name);
        self.partition(topic, index).expect("the partition exists")
    }

    /// Like [`State::named`], for changing it.
    #[track_caller]
    pub fn named_mut(&mut self, name: &str) -> &mut PartitionInfo {
        let id = self.named(name).id;
        self.partitions.get_mut(&id).expect("the partition exists")
    }
}
