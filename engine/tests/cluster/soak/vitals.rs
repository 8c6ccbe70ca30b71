//! What a process holds.

use std::collections::BTreeMap;
use std::{fmt, fs};

use crate::support::cluster::Cluster;

/// A node may hold so much more at the end than after the first topics: room for what differs between
/// topics, none for what is never given back.
const MAX_MORE_MIB: u64 = 64;
/// A node keeps up to 64 idle connections to each of the three others.
const MAX_MORE_DESCRIPTORS: u64 = 3 * 64;

/// Memory and descriptors of a node.
#[derive(Debug, Clone, Copy)]
pub struct Vitals {
    /// Resident memory.
    pub mib: u64,
    pub descriptors: u64,
}

impl Vitals {
    /// By node id, of all that run.
    pub fn of_all(cluster: &Cluster) -> BTreeMap<u64, Vitals> {
        cluster.running().into_iter().map(|id| (id, Vitals::of(cluster.node(id).pid()))).collect()
    }

    fn of(pid: u32) -> Self {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the process runs");
        let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("it has memory");
        let kib: u64 = resident.trim().trim_end_matches(" kB").parse().expect("a number");
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).expect("the process runs").count() as u64;
        Vitals { mib: kib >> 10, descriptors }
    }

    /// Has it grown beyond the bounds?
    pub fn too_much_more_than(&self, before: &Vitals) -> bool {
        self.mib > before.mib + MAX_MORE_MIB || self.descriptors > before.descriptors + MAX_MORE_DESCRIPTORS
    }
}

impl fmt::Display for Vitals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} MiB, {} descriptors", self.mib, self.descriptors)
    }
}
