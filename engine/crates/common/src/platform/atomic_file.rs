//! Atomic file replacement that also works on a full disk.
//!
//! The usual write-and-rename needs free space and a free inode. A full disk has neither, and a broker that cannot
//! record its startup can never free any space. Each file therefore has a preallocated *spare* next to it:
//!
//! ```text
//! store.json         the current version             ┐ the names are exchanged once
//! store.spare        overwritten in place, fsynced   ┘ the new version is durable
//! ```
//! A crash leaves either the old or the new version. The spare is never truncated, so stale bytes may follow the new
//! contents, and the contents must mark their own end.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Minimum size of a text file's spare: one block.
const BLOCK_BYTES: u64 = 4096;
/// A large file gets one fsync per this many bytes. A single fsync would hold up every other write to a slow disk for
/// so long that the disk would count as stalled.
const STEP_BYTES: usize = 1 << 20;

/// Atomically and durably replaces the file at `path` with `content`. Then tries to reserve `capacity` bytes for the
/// next version.
pub fn replace(path: &Path, content: &[u8], capacity: u64) -> io::Result<()> {
    write(path, content, || {})?;
    install(path, capacity)
}

/// Writes and fsyncs the new version in the spare. This is the first half of [`replace`]; the old version stays
/// current. Calls `progress` between the steps of a large file.
pub fn write(path: &Path, content: &[u8], mut progress: impl FnMut()) -> io::Result<File> {
    let file = open(&path_of(path))?;
    for (step, position) in content.chunks(STEP_BYTES).zip((0..).step_by(STEP_BYTES)) {
        if position > 0 {
            file.sync_data()?;
            progress();
        }
        file.write_all_at(step, position)?;
    }
    file.sync_all()?;
    Ok(file)
}

/// Makes the spare current. This is the second half of [`replace`]. After an error, a crash may leave either version.
pub fn install(path: &Path, capacity: u64) -> io::Result<()> {
    exchange(&path_of(path), path)?;
    sync_parent(path)?;
    // On failure, the next version can still use the old version's space.
    if let Err(error) = reserve_spare(path, capacity) {
        tracing::debug!(path = %path.display(), %error, "failed to reserve space for the next version of the file");
    }
    Ok(())
}

/// Like [`replace`], for text that allows trailing newlines, such as JSON. The newlines overwrite any stale bytes.
pub fn replace_text(path: &Path, mut text: Vec<u8>) -> io::Result<()> {
    let length = (text.len() as u64).next_multiple_of(BLOCK_BYTES).max(spare_bytes(path));
    text.resize(length as usize, b'\n');
    replace(path, &text, length)
}

/// Returns the size of the spare in bytes, or 0 if there is none.
pub fn spare_bytes(path: &Path) -> u64 {
    fs::metadata(path_of(path)).map_or(0, |spare| spare.len())
}

/// Grows the spare to at least `capacity` bytes.
pub fn reserve_spare(path: &Path, capacity: u64) -> io::Result<()> {
    let file = open(&path_of(path))?;
    let length = file.metadata()?.len();
    if length < capacity { extend(&file, length, capacity - length) } else { Ok(()) }
}

/// Fsyncs a directory, so that its entries survive a power failure.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Fsyncs the directory that contains `path`.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), sync_dir)
}

fn path_of(path: &Path) -> PathBuf {
    path.with_extension("spare")
}

fn open(spare: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(spare)
}

/// Appends `bytes` allocated zeros to a file of size `length`.
fn extend(file: &File, length: u64, bytes: u64) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{FallocateFlags, fallocate};
        use rustix::io::Errno;
        match fallocate(file, FallocateFlags::empty(), length, bytes) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
            result => return Ok(result?),
        }
    }
    let zeros = vec![0; bytes.min(1 << 20) as usize];
    let starts = (length..length + bytes).step_by(zeros.len().max(1));
    starts
        .into_iter()
        .try_for_each(|at| file.write_all_at(&zeros[..zeros.len().min((length + bytes - at) as usize)], at))
}

/// Swaps the names of the two files, or renames the spare if `path` does not exist.
fn exchange(spare: &Path, path: &Path) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if path.try_exists()? {
        use rustix::fs::{CWD, RenameFlags, renameat_with};
        if renameat_with(CWD, spare, CWD, path, RenameFlags::EXCHANGE).is_ok() {
            return Ok(());
        }
    }
    // Not every file system can exchange names.
    fs::rename(spare, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_replaces_the_previous_one_without_creating_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("name.json");
        for version in ["1", "{\"two\": 2}", "3"] {
            replace_text(&path, version.into()).unwrap();
            let found: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
            assert_eq!(found, serde_json::from_str::<serde_json::Value>(version).unwrap());
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "the file and its spare");
        }
    }

    #[test]
    fn a_large_file_is_written_in_steps() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("name");
        let content = b"abc".repeat(STEP_BYTES - 1);
        let mut lengths = Vec::new();
        write(&path, &content, || lengths.push(spare_bytes(&path) as usize)).unwrap();
        assert_eq!(lengths, [STEP_BYTES, 2 * STEP_BYTES]);
        assert!(fs::read(path_of(&path)).unwrap() == content);
    }

    #[test]
    fn spare_space_is_reserved_once_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("name");
        reserve_spare(&path, 100_000).unwrap();
        replace(&path, b"first", 200_000).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), 100_000);
        replace(&path, b"second", 5).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), 200_000);
        assert!(fs::read(&path).unwrap().starts_with(b"second\0"));
        assert_eq!(fs::metadata(path_of(&path)).unwrap().len(), 100_000);
    }
}
