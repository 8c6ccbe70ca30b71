//! A small file system that can run out of space or inodes.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use crate::{Error, FileSystem, mounts};

/// Size of each write when filling the disk.
const PIECE_BYTES: usize = 4096;

/// A file system that stays mounted until it is dropped.
#[derive(Debug)]
pub struct SmallDisk {
    at: PathBuf,
}

impl SmallDisk {
    /// Mounts a tmpfs with a limit of `bytes` bytes and `files` inodes at the existing directory `at`.
    pub fn mount(at: &Path, bytes: u64, files: u64) -> Result<Self, Error> {
        mounts::isolate_mounts()?;
        let options = format!("size={bytes},nr_inodes={files}");
        mounts::mount(&["-t", "tmpfs", "-o", &options], Path::new("walrus-faults"), at)?;
        Ok(SmallDisk { at: at.to_owned() })
    }

    /// Like [`SmallDisk::mount`], for a real file system of `bytes` on a loop device.
    pub fn format(at: &Path, kind: FileSystem, bytes: u64) -> Result<Self, Error> {
        mounts::isolate_mounts()?;
        let image = at.with_extension("image");
        File::create(&image).and_then(|file| file.set_len(bytes)).map_err(Error::io("create the image"))?;
        kind.make(&image, PIECE_BYTES as u64, None)?;
        mounts::mount(&["-o", "loop"], &image, at)?;
        // The loop device keeps the image until it is unmounted.
        fs::remove_file(&image).map_err(Error::io("remove the image"))?;
        Ok(SmallDisk { at: at.to_owned() })
    }

    /// Occupies `bytes` bytes, or all free space if there is less.
    pub fn fill(&self, bytes: usize) -> Result<(), Error> {
        let mut file =
            File::options().create(true).append(true).open(self.filler()).map_err(Error::io("open the filler file"))?;
        // A failed write means that the disk is full, which is the goal.
        let _ = (0..bytes / PIECE_BYTES).try_for_each(|_| file.write_all(&[1; PIECE_BYTES]));
        Ok(())
    }

    /// Uses up all inodes. Existing files can still grow.
    pub fn fill_files(&self) -> Result<(), Error> {
        fs::create_dir_all(self.empty_files()).map_err(Error::io("create the filler directory"))?;
        // Create files until that fails.
        let _ =
            (0_u64..).try_for_each(|number| File::create_new(self.empty_files().join(number.to_string())).map(drop));
        Ok(())
    }

    /// Frees the space and inodes taken by [`fill`](Self::fill) and [`fill_files`](Self::fill_files).
    pub fn make_space(&self) -> Result<(), Error> {
        if self.filler().exists() {
            // Unlinking alone frees nothing while a child that another thread forked still holds the descriptor.
            File::create(self.filler()).map_err(Error::io("truncate the filler file"))?;
            fs::remove_file(self.filler()).map_err(Error::io("remove the filler file"))?;
        }
        if self.empty_files().exists() {
            fs::remove_dir_all(self.empty_files()).map_err(Error::io("remove the filler directory"))?;
        }
        Ok(())
    }

    fn filler(&self) -> PathBuf {
        self.at.join("filler")
    }

    fn empty_files(&self) -> PathBuf {
        self.at.join("empty-files")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        mounts::detach(&self.at);
    }
}
