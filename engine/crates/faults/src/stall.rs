//! Stalls a disk by freezing its file system.
//!
//! A frozen file system stays frozen after the process that froze it has died, and processes blocked on it cannot be
//! killed. A separate watcher process therefore does the thawing.

use std::marker::PhantomData;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::{Error, mounts};

/// The watcher's script: waits for the end of its input, then thaws. Only the freezing process holds the other end of
/// that pipe, so the input ends at the latest when that process exits.
const WATCHER: &str = r#"trap "" HUP INT TERM; while read -r _; do :; done; exec fsfreeze --unfreeze "$0""#;

/// A guard that blocks all writes to a file system until it is dropped or the process dies.
#[derive(Debug)]
pub struct DiskStall<'a> {
    watcher: Child,
    /// Keeps the machine borrowed, so that its disk stays mounted.
    disk: PhantomData<&'a ()>,
}

impl DiskStall<'_> {
    /// Freezes the file system mounted at `mounted_at`, which must not be one that the operating system needs.
    pub fn start(mounted_at: &Path) -> Result<Self, Error> {
        let watcher = Command::new("sh")
            .args(["-c", WATCHER])
            .arg(mounted_at)
            .current_dir("/")
            // A separate process group keeps signals such as Ctrl-C from reaching the watcher.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(Error::io("start the watcher process"))?;
        let mut stall = DiskStall { watcher, disk: PhantomData };
        if let Err(error) = mounts::run(Command::new("fsfreeze").arg("--freeze").arg(mounted_at)) {
            // Another process may have frozen the file system, so our watcher must not thaw it.
            let _ = stall.watcher.kill();
            return Err(error);
        }
        Ok(stall)
    }
}

impl Drop for DiskStall<'_> {
    fn drop(&mut self) {
        drop(self.watcher.stdin.take());
        // Fails only if the child was already reaped, and we own its only handle.
        let _ = self.watcher.wait();
    }
}
