//! Describes the file system that holds a directory.

use std::ffi::CString;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The file system that holds a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// `ext4`, `xfs`, `tmpfs` …
    pub kind: String,
    /// The mounted device or source.
    pub source: String,
    /// Options of mount and superblock.
    pub options: String,
}

impl Mount {
    /// Finds the mount in `/proc/self/mountinfo` whose mount point is the longest prefix of `dir`.
    pub fn of(dir: &Path) -> Option<Mount> {
        let dir = fs::canonicalize(dir).ok()?;
        let text = fs::read_to_string("/proc/self/mountinfo").ok()?;
        let mounts = text.lines().filter_map(|line| {
            let (left, right) = line.split_once(" - ")?;
            let left: Vec<&str> = left.split(' ').collect();
            let right: Vec<&str> = right.split(' ').collect();
            let options = format!("{},{}", left.get(5)?, right.get(2)?);
            let mount = Mount { kind: (*right.first()?).into(), source: (*right.get(1)?).into(), options };
            Some((left.get(4)?.to_owned(), mount))
        });
        let below = mounts.filter(|(point, _)| dir.starts_with(point));
        below.max_by_key(|(point, _)| point.len()).map(|(_, mount)| mount)
    }
}

/// Returns the bytes available to unprivileged users on the file system of `dir`.
pub fn free_bytes(dir: &Path) -> Option<u64> {
    let path = CString::new(dir.as_os_str().as_bytes()).ok()?;
    // SAFETY: an all-zero `statvfs` is a valid value of that plain C struct.
    let mut stat: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: the path ends with a zero byte, and the struct lives through the call.
    let failed = unsafe { libc::statvfs(path.as_ptr(), &raw mut stat) } != 0;
    (!failed).then(|| stat.f_bavail * stat.f_frsize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_root_has_a_filesystem_with_space() {
        let mount = Mount::of(Path::new("/proc"));
        assert_eq!(mount.map(|mount| mount.kind), Some("proc".to_owned()));
        assert!(free_bytes(Path::new("/")).is_some());
    }
}
