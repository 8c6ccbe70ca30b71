//! Servers that outlive one run: those that need minutes of load before they are fast (a JVM).
//!
//! They are started once for all runs with the same settings, warmed once, and at rest before each run
//! and while other systems run. All others are started for each run.

use std::path::{Path, PathBuf};

use tempfile::TempDir;
use walrus_drivers::{Server, Setup, System};

use crate::run::warm_up::{Figure, WarmUp, Warmed, remove_topics};
use crate::run::worker_process::RunError;
use crate::worker::protocol::Load;

/// Idle servers cost memory; more than this many are not kept.
const KEPT_MAX: usize = 2;

/// A running server with its data directory.
pub struct Running {
    /// Which setups can share it.
    pub key: String,
    /// The server itself.
    pub server: Box<dyn Server>,
    /// Its data, which go with it, also after an error.
    pub data_dir: TempDir,
    /// What it has had before its first run.
    pub warmed: Warmed,
}

/// The servers that are kept, the one used last at the end.
pub struct Fleet {
    dir: PathBuf,
    kept: Vec<Running>,
    /// What all servers get that need it.
    pub warm_up: WarmUp,
    runs: u32,
}

impl Fleet {
    /// Keeps data below `dir`.
    pub fn new(dir: &Path, warm_up: WarmUp) -> Fleet {
        Fleet { dir: dir.to_owned(), kept: Vec::new(), warm_up, runs: 0 }
    }

    /// Names that no run before had.
    pub fn fresh_topics(&mut self, topics: u32) -> Vec<String> {
        self.runs += 1;
        (0..topics).map(|topic| format!("bench-{}-{topic}", self.runs)).collect()
    }

    /// The kept server for this setup, or a new one that is warmed so. Sets `data_dir` and `endpoint`.
    /// `None`: the endpoint of the setup names a server that is not ours.
    pub fn take(
        &mut self,
        system: &dyn System,
        setup: &mut Setup,
        load: &Load,
        warm_up: WarmUp,
    ) -> Result<Option<Running>, RunError> {
        let key = system.server_key(setup);
        if let Some(index) = self.kept.iter().position(|running| running.key == key) {
            let running = self.kept.remove(index);
            setup.data_dir = running.data_dir.path().to_owned();
            setup.endpoint = Some(running.server.endpoint().to_owned());
            return Ok(Some(running));
        }
        let data_dir = tempfile::Builder::new().prefix("server-").tempdir_in(&self.dir)?;
        let unused = std::mem::replace(&mut setup.data_dir, data_dir.path().to_owned());
        let Some(server) = system.start(setup)? else {
            setup.data_dir = unused;
            return Ok(None);
        };
        setup.endpoint = Some(server.endpoint().to_owned());
        let warmed = warm_up.run(system, &WarmUp::at_full_load(setup), server.as_ref(), load, Figure::Records)?;
        self.warm_up.rest(server.as_ref());
        Ok(Some(Running { key, server, data_dir, warmed }))
    }

    /// Takes a server back after a run: its topics are removed. A server that was killed in the
    /// run, or that cannot remove topics, is stopped.
    pub fn give_back(
        &mut self,
        running: Running,
        setup: &Setup,
        system: &dyn System,
        is_cold: bool,
    ) -> Result<(), RunError> {
        if is_cold || remove_topics(system, setup).is_err() {
            return retire(running);
        }
        self.warm_up.rest(running.server.as_ref());
        self.kept.push(running);
        if self.kept.len() > KEPT_MAX {
            return retire(self.kept.remove(0));
        }
        Ok(())
    }

    /// Stops what is kept, and removes its data.
    pub fn end(self) -> Result<(), RunError> {
        self.kept.into_iter().try_for_each(retire)
    }
}

/// Stops a server and removes its data.
pub fn retire(mut running: Running) -> Result<(), RunError> {
    running.server.stop()?;
    drop(running.server);
    Ok(running.data_dir.close()?)
}
