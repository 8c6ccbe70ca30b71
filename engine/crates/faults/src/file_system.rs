//! The file systems that a [`Machine`](crate::Machine) can have.

use std::path::Path;
use std::process::Command;

use crate::{Error, mounts};

/// Environment variable that selects the file system: `ext4`, `xfs` or `btrfs`.
const VARIABLE: &str = "WALRUS_TEST_FILE_SYSTEM";

/// The file system on a machine's disk. It is ext4 unless `WALRUS_TEST_FILE_SYSTEM` names another, so that the same
/// tests can run on each. XFS needs a disk of at least 300 MiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileSystem {
    Ext4,
    Xfs,
    Btrfs,
}

impl FileSystem {
    /// Returns the selected file system. Panics if the name is unknown.
    pub(crate) fn from_env() -> Self {
        match std::env::var(VARIABLE).unwrap_or_default().as_str() {
            "" | "ext4" => FileSystem::Ext4,
            "xfs" => FileSystem::Xfs,
            "btrfs" => FileSystem::Btrfs,
            other => panic!("{VARIABLE} is {other}; use ext4, xfs or btrfs"),
        }
    }

    /// Formats `image`. It discards no block, because that would change the block mapping of the image. Only ext4 has a
    /// fixed number of inodes, so only it applies the limit `files`.
    pub(crate) fn make(self, image: &Path, block_bytes: u64, files: Option<u64>) -> Result<(), Error> {
        let (program, options) = match self {
            FileSystem::Ext4 => {
                let inodes = files.map_or_default(|files| format!("-N {files}"));
                ("mke2fs", format!("-F -t ext4 -b {block_bytes} -E nodiscard,lazy_itable_init=1 {inodes}"))
            }
            FileSystem::Xfs => ("mkfs.xfs", format!("-f -K -b size={block_bytes}")),
            FileSystem::Btrfs => ("mkfs.btrfs", format!("-f -K -s {block_bytes}")),
        };
        mounts::run(Command::new(program).arg("-q").args(options.split_whitespace()).arg(image))
    }
}
