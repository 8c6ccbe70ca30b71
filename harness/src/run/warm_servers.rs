//! Keeps servers running between runs if they need a long warm-up, as a JVM does.
//!
//! Such a server is started and warmed once for all runs with the same settings, and idles while other systems run. All
//! other servers are restarted for each run.

use std::path::{Path, PathBuf};

use tempfile::TempDir;
use walrus_drivers::{Server, Setup, System};

use crate::error::RunError;
use crate::run::warm_up::{Metric, WarmUp, Warmed, remove_topics};
use crate::worker::protocol::Load;

/// Maximum number of idle servers, which cost memory.
const IDLE_MAX: usize = 2;

/// A running server with its data directory.
pub struct Running {
    /// Setups with the same key can share the server.
    pub key: String,
    pub server: Box<dyn Server>,
    /// Removed on drop, including after an error.
    pub data_dir: TempDir,
    /// The warm-up before the server's first run.
    pub warmed: Warmed,
}

/// The idle warm servers, least recently used first.
pub struct WarmServers {
    dir: PathBuf,
    idle: Vec<Running>,
    /// The warm-up parameters for the servers that need one.
    pub warm_up: WarmUp,
    runs: u32,
}

impl WarmServers {
    /// Creates an empty set whose servers store their data under `dir`.
    pub fn new(dir: &Path, warm_up: WarmUp) -> WarmServers {
        WarmServers { dir: dir.to_owned(), idle: Vec::new(), warm_up, runs: 0 }
    }

    /// Returns topic names that no earlier run has used.
    pub fn fresh_topics(&mut self, topics: u32) -> Vec<String> {
        self.runs += 1;
        (0..topics).map(|topic| format!("bench-{}-{topic}", self.runs)).collect()
    }

    /// Takes the idle server for this setup, or starts and warms a new one, and sets `data_dir` and `endpoint` in
    /// `setup`. Returns `None` if the setup refers to an external server.
    pub fn take(
        &mut self,
        system: &dyn System,
        setup: &mut Setup,
        load: &Load,
        warm_up: WarmUp,
    ) -> Result<Option<Running>, RunError> {
        let key = system.server_key(setup);
        if let Some(index) = self.idle.iter().position(|running| running.key == key) {
            let running = self.idle.remove(index);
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
        let warmed = warm_up.run(system, &WarmUp::at_full_load(setup), server.as_ref(), load, Metric::Records)?;
        self.warm_up.wait_idle(server.as_ref());
        Ok(Some(Running { key, server, data_dir, warmed }))
    }

    /// Removes the run's topics and keeps the server for later. Stops it instead if it was killed during the run or
    /// cannot remove topics.
    pub fn release(
        &mut self,
        running: Running,
        setup: &Setup,
        system: &dyn System,
        is_cold: bool,
    ) -> Result<(), RunError> {
        if is_cold || remove_topics(system, setup).is_err() {
            return stop_server(running);
        }
        self.warm_up.wait_idle(running.server.as_ref());
        self.idle.push(running);
        if self.idle.len() > IDLE_MAX {
            return stop_server(self.idle.remove(0));
        }
        Ok(())
    }

    /// Stops all idle servers and removes their data.
    pub fn end(self) -> Result<(), RunError> {
        self.idle.into_iter().try_for_each(stop_server)
    }
}

/// Stops a server and removes its data.
pub fn stop_server(mut running: Running) -> Result<(), RunError> {
    running.server.stop()?;
    drop(running.server);
    Ok(running.data_dir.close()?)
}
