//! Puts a node under pressure, so that its partitions move during an incident.

use std::fs::{self, File};
use std::path::PathBuf;

use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use walrus_testkit::cluster::Cluster;

/// A disk with a tenth of its space free has a pressure of 100%, and still accepts writes.
const FREE_SHARE: u64 = 10;

/// A file that occupies most of one node's disk until it is dropped.
pub struct Ballast {
    path: PathBuf,
}

impl Ballast {
    pub fn place(cluster: &Cluster, node: u64) -> Self {
        let path = cluster.node(node).data_dir().join("ballast");
        let file = File::create(&path).expect("the disk has room");
        let disk = fstatvfs(&file).expect("the disk is mounted");
        let blocks = disk.f_bavail - disk.f_blocks / FREE_SHARE;
        fallocate(&file, FallocateFlags::empty(), 0, blocks * disk.f_frsize).expect("the disk has room");
        Ballast { path }
    }
}

impl Drop for Ballast {
    fn drop(&mut self) {
        // A power cut or the loss of the disk may have removed the file.
        let _ = fs::remove_file(&self.path);
    }
}
