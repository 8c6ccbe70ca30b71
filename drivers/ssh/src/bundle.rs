//! The archive that every host gets: the programs, their libraries and loader, and further directories.
//!
//! A program starts through the bundled loader, so it needs none of the host's libraries, not even its libc.

use std::collections::HashMap;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use crate::Error;

/// An archive, and where its parts are.
#[derive(Debug)]
pub struct Bundle {
    pub(crate) archive: Arc<[u8]>,
    pub(crate) layout: Layout,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Layout {
    /// The local path of the program that has the subcommands `keep` and `host`.
    pub(crate) harness: String,
    /// The path in the archive of each program and directory, by its local path.
    paths: HashMap<PathBuf, String>,
    /// The loader of each program that is linked dynamically.
    loaders: HashMap<PathBuf, String>,
}

impl Bundle {
    /// Packs the harness and `others`, which are programs or directories. It creates the directory `staging` for that.
    pub fn pack(harness: &Path, others: &[PathBuf], staging: &Path) -> Result<Bundle, Error> {
        let pack = || {
            let mut layout = Layout { harness: harness.display().to_string(), ..Layout::default() };
            std::fs::create_dir_all(staging.join("lib"))?;
            for path in others.iter().map(PathBuf::as_path).chain([harness]) {
                layout.add(path, staging)?;
            }

            let tar = Command::new("tar")
                .args(["-chf", "-", "-C"])
                .arg(staging)
                .arg("lib")
                .args(layout.paths.values())
                .output()?;
            if !tar.status.success() {
                return Err(io::Error::other(String::from_utf8_lossy(&tar.stderr).into_owned()));
            }
            Ok(Bundle { archive: tar.stdout.into(), layout })
        };
        pack().map_err(|error| Error(format!("failed to pack the programs for the hosts with ldd and tar: {error}")))
    }
}

impl Layout {
    /// Links `path` into `staging`, and the libraries that it needs into `lib`.
    fn add(&mut self, path: &Path, staging: &Path) -> io::Result<()> {
        // The number tells two builds of the broker apart.
        let name = format!("{}-{}", self.paths.len(), path.file_name().unwrap_or_default().display());
        symlink(path.canonicalize()?, staging.join(&name))?;
        self.paths.insert(path.to_owned(), name);
        if path.is_dir() {
            return Ok(());
        }

        // A library is listed as `libc.so.6 => /lib/libc.so.6 (0x7f…)`, and the loader by its path.
        for line in String::from_utf8_lossy(&Command::new("ldd").arg(path).output()?.stdout).lines() {
            let Some((names, _)) = line.trim().rsplit_once(" (0x") else { continue };
            let (name, source) = names.split_once(" => ").unwrap_or((names, names));
            if !source.starts_with('/') {
                continue;
            }
            let copy = format!("lib/{}", name.rsplit('/').next().unwrap_or(name));
            if !staging.join(&copy).exists() {
                symlink(source, staging.join(&copy))?;
            }
            if name.starts_with('/') {
                self.loaders.insert(path.to_owned(), copy);
            }
        }
        Ok(())
    }

    /// Returns the path of the copy of `local` in a bundle that was unpacked in `root`.
    pub(crate) fn path(&self, local: &Path, root: &str) -> Option<String> {
        self.paths.get(local).map(|name| format!("{root}/{name}"))
    }

    /// Replaces the first of the `words` by those that start its copy, if it is in the bundle.
    pub(crate) fn translate(&self, words: &[String], root: &str) -> Vec<String> {
        let local = Path::new(&words[0]);
        let loader = self.loaders.get(local).into_iter();
        let loader = loader.flat_map(|name| [format!("{root}/{name}"), "--library-path".into(), format!("{root}/lib")]);
        let program = self.path(local, root).unwrap_or_else(|| words[0].clone());
        loader.chain([program]).chain(words[1..].iter().cloned()).collect()
    }
}
