//! Tells whether a file system has stayed mounted. One that was mounted again may have lost the writes that were not
//! fsynced, without a reboot, as when a network volume fails.
//!
//! Within one boot, two equal ids prove that the file system stayed mounted in between. Different ids prove nothing.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags};

const BTRFS_MAGIC: u32 = 0x9123_683e;
const TMPFS_MAGIC: u32 = 0x0102_1994;

/// Returns the id of the mount that holds `dir`, or `None` if the kernel offers none.
pub(in crate::platform) fn id(dir: &Path) -> Option<u64> {
    let of_file_system = match rustix::fs::statfs(dir).ok()?.f_type as u32 {
        // No file outlives the mount, so a node that finds this id in a file is on the same one.
        TMPFS_MAGIC => Some(0),
        BTRFS_MAGIC => btrfs_id(dir),
        _ => block_device_id(dir),
    };
    of_file_system.or_else(|| mount_point_id(dir))
}

/// Returns the inode number of the file system's directory in `/sys/fs`. The kernel recreates that directory on every
/// mount from a device (ext4, XFS, F2FS). Containers and bind mounts see the same number.
fn block_device_id(dir: &Path) -> Option<u64> {
    let device = fs::metadata(dir).ok()?.dev();
    let link = format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    let device = fs::read_link(link).ok()?;
    let mut kinds = fs::read_dir("/sys/fs").ok()?.flatten();
    kinds.find_map(|kind| fs::metadata(kind.path().join(device.file_name()?)).ok()).map(|mount| mount.ino())
}

/// Like [`block_device_id`] for Btrfs, which names that directory after its UUID because it can span several devices.
#[allow(clippy::cast_lossless, reason = "the type of an ioctl request differs between glibc and musl")]
fn btrfs_id(dir: &Path) -> Option<u64> {
    /// `struct btrfs_ioctl_fs_info_args`, whose bytes 16 to 32 are the UUID.
    type Info = [u8; 1024];
    const BTRFS_IOC_FS_INFO: rustix::ioctl::Opcode = rustix::ioctl::opcode::read::<Info>(0x94, 31);
    let dir = File::open(dir).ok()?;
    let mut info: Info = [0; 1024];
    // SAFETY: the descriptor is open, and `info` has the size that the request names and lives through the call.
    if unsafe { libc::ioctl(dir.as_raw_fd(), BTRFS_IOC_FS_INFO as libc::Ioctl, info.as_mut_ptr()) } != 0 {
        return None;
    }
    let mut path = String::from("/sys/fs/btrfs/");
    for (index, byte) in info[16..32].iter().enumerate() {
        let dash = if matches!(index, 4 | 6 | 8 | 10) { "-" } else { "" };
        write!(path, "{dash}{byte:02x}").ok()?;
    }
    fs::metadata(path).ok().map(|mount| mount.ino())
}

/// Returns the unique id of the mount point, which needs Linux 6.8. It is the last resort because every new container
/// has new mount points, even if their file systems stayed mounted.
fn mount_point_id(dir: &Path) -> Option<u64> {
    // Older kernels answer with `STATX_MNT_ID` instead, and reuse that id for the next mount.
    const STATX_MNT_ID_UNIQUE: u32 = 0x4000;
    let found =
        rustix::fs::statx(CWD, dir, AtFlags::empty(), StatxFlags::from_bits_retain(STATX_MNT_ID_UNIQUE)).ok()?;
    (found.stx_mask & STATX_MNT_ID_UNIQUE != 0).then_some(found.stx_mnt_id)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Runs a shell script in `dir`, and returns true if it succeeds.
    fn sh(dir: &Path, script: &str) -> bool {
        Command::new("sh").args(["-ec", script]).current_dir(dir).output().is_ok_and(|output| output.status.success())
    }

    #[test]
    #[ignore = "slow"]
    fn the_id_changes_with_each_mount_of_a_file_system_but_not_with_a_bind_mount() {
        for kind in ["ext4", "xfs", "btrfs"] {
            let home = tempfile::tempdir().expect("temp dir");
            let home = home.path();
            let create = format!("mkdir at bound; truncate -s 300M image; mkfs.{kind} -q image; mount image at");
            if !sh(home, &create) {
                println!("SKIPPED: {kind} needs root and mkfs.{kind}");
                continue;
            }
            let first = id(&home.join("at"));
            assert!(sh(home, "mount --bind at bound"));
            let bound = id(&home.join("bound"));
            assert!(sh(home, "umount bound at; mount image at"));
            let second = id(&home.join("at"));
            assert!(sh(home, "umount at"));
            assert!(first.is_some() && second.is_some() && first != second, "{kind}: {first:?}, then {second:?}");
            assert_eq!(first, bound, "{kind}");
        }
    }

    #[test]
    fn other_file_systems_are_told_apart_by_their_mount_points() {
        assert_eq!(id(Path::new("/dev/shm")), Some(0));
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").expect("Linux");
        let version: Vec<u32> = release.split(['.', '-']).map_while(|number| number.parse().ok()).collect();
        if version < vec![6, 8] {
            return println!("SKIPPED: needs Linux 6.8");
        }
        let [proc, below, sys] = ["/proc", "/proc/self", "/sys"].map(|dir| id(Path::new(dir)));
        assert!(proc.is_some() && proc == below && proc != sys, "{proc:?}, {below:?}, {sys:?}");
    }
}
