//! Files that are replaced as a whole, also on a full disk.
//!
//! A new version needs space and a name before the old one can go. On a full disk there is neither, and
//! a broker that could not write down that it has started could not free anything. So such a file has a
//! *spare* beside it, with space that was taken in time:
//!
//! ```text
//! store.json         the version that counts        ┐ exchange their names once
//! store.spare        overwritten in place, flushed  ┘ the new version is on the device
//! ```
//! A crash leaves the old version or the new one, never a mixture. A spare never gets shorter, so what lies
//! behind the new content is old: the content has to say where it ends.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The least that a spare has: one block.
const BLOCK_BYTES: u64 = 4096;

/// Puts `content` in the place of the file at `path`, durably. Takes space, if there is some, for a next
/// version of `room` bytes.
pub fn replace(path: &Path, content: &[u8], room: u64) -> io::Result<()> {
    write(path, content)?;
    install(path, room)
}

/// The first half of [`replace`]: writes the new version beside the old one, which still counts.
pub fn write(path: &Path, content: &[u8]) -> io::Result<File> {
    let file = open(&path_of(path))?;
    file.write_all_at(content, 0)?;
    file.sync_all()?;
    Ok(file)
}

/// The second half. If it fails, it is not known which version a crash would leave.
pub fn install(path: &Path, room: u64) -> io::Result<()> {
    exchange(&path_of(path), path)?;
    sync_parent(path)?;
    // What was taken for the old version stays in any case.
    if let Err(error) = make_room(path, room) {
        tracing::debug!(path = %path.display(), %error, "no space can be taken for the next version");
    }
    Ok(())
}

/// As [`replace`], of a text that may end with blank lines (JSON).
pub fn replace_text(path: &Path, mut text: Vec<u8>) -> io::Result<()> {
    let length = (text.len() as u64).next_multiple_of(BLOCK_BYTES).max(room(path));
    text.resize(length as usize, b'\n');
    replace(path, &text, length)
}

/// Bytes that the spare has: a next version overwrites some of them.
pub fn room(path: &Path) -> u64 {
    fs::metadata(path_of(path)).map_or(0, |spare| spare.len())
}

/// Takes space for a next version of `room` bytes, unless it was taken before.
pub fn make_room(path: &Path, room: u64) -> io::Result<()> {
    let file = open(&path_of(path))?;
    let length = file.metadata()?.len();
    if length < room { extend(&file, length, room - length) } else { Ok(()) }
}

/// Flushes a directory, so that the names in it survive a crash of the machine.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Makes a new name in the directory of `path` durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), sync_dir)
}

fn path_of(path: &Path) -> PathBuf {
    path.with_extension("spare")
}

fn open(spare: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(spare)
}

/// Makes a file longer, by zeros for which there is space.
fn extend(file: &File, length: u64, bytes: u64) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    {
        use std::os::fd::AsRawFd;
        // SAFETY: a plain system call on an open descriptor.
        let done = unsafe { libc::fallocate(file.as_raw_fd(), 0, length as libc::off_t, bytes as libc::off_t) };
        let error = io::Error::last_os_error();
        if done == 0 || !matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::ENOSYS)) {
            return if done == 0 { Ok(()) } else { Err(error) };
        }
    }
    let zeros = vec![0; bytes.min(1 << 20) as usize];
    let starts = (length..length + bytes).step_by(zeros.len().max(1));
    starts
        .into_iter()
        .try_for_each(|at| file.write_all_at(&zeros[..zeros.len().min((length + bytes - at) as usize)], at))
}

/// Gives each of the two files the other's name; a file that is the first of its name just gets it.
fn exchange(spare: &Path, path: &Path) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if path.try_exists()? {
        use std::ffi::CString;
        use std::os::unix::ffi::OsStrExt;
        let [from, to] = [spare, path].map(|path| CString::new(path.as_os_str().as_bytes()));
        let (from, to) = (from?, to?);
        // SAFETY: both strings are terminated and live over the call.
        let done = unsafe {
            libc::renameat2(libc::AT_FDCWD, from.as_ptr(), libc::AT_FDCWD, to.as_ptr(), libc::RENAME_EXCHANGE)
        };
        if done == 0 {
            return Ok(());
        }
    }
    // Not every file system can exchange names.
    fs::rename(spare, path)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn each_version_takes_the_place_of_the_one_before_and_needs_no_new_file() {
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
    fn room_is_taken_once_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("name");
        make_room(&path, 100_000).unwrap();
        replace(&path, b"first", 200_000).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), 100_000);
        replace(&path, b"second", 5).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), 200_000);
        assert!(fs::read(&path).unwrap().starts_with(b"second\0"));
        assert_eq!(fs::metadata(path_of(&path)).unwrap().len(), 100_000);
    }
}
