//! Keeps servers between runs if they need a long warm-up, as a JVM does. All other servers are restarted for each run.
//!
//! Such a server is started once for all runs with the same settings, and ends with the last of them. In between it is
//! suspended with SIGSTOP, so that it takes no CPU time or I/O from other systems.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use tempfile::TempDir;
use walrus_drivers::{Server, Setup, System};
use walrus_faults::ThrottledLink;
use walrus_ssh::SshHost;

use crate::error::RunError;
use crate::results::case::Kind;
use crate::run::Task;
use crate::run::warm_up::{WarmUp, await_deletion, remove_topics};

/// A server's settings, and whether it is a control.
type Key = (String, bool);

/// A running server with its data directory.
pub struct Running {
    /// Always present. Runs take an `Option`, because embedded systems have no server.
    pub server: Option<Box<dyn Server>>,
    /// Seconds of warm-up before the current run.
    pub warmed_s: f64,
    /// Setups with the same key can share the server. `None` if it serves only one run.
    key: Option<Key>,
    /// The keys of the loads that the server has rehearsed.
    rehearsed: HashSet<String>,
    /// Removed on drop, including after an error.
    data_dir: TempDir,
    /// The other machines that have such a directory.
    hosts: Vec<Arc<SshHost>>,
}

impl Running {
    fn signal(&mut self, signal: libc::c_int) -> Result<(), RunError> {
        Ok(self.server.as_mut().map_or(Ok(()), |server| server.signal(signal))?)
    }
}

impl Drop for Running {
    /// Kills the server: its data is about to be removed, and a suspended process would not react to SIGTERM.
    fn drop(&mut self) {
        // Both fail only on a lost host, which cleans up by itself.
        let _ = self.signal(libc::SIGKILL);
        self.server = None;
        self.hosts.iter().for_each(|host| drop(host.remove_data_dir(self.data_dir.path())));
    }
}

/// The suspended servers.
pub struct WarmServers {
    dir: PathBuf,
    suspended: Vec<Running>,
    /// The links of all nodes so far, by id. Every run reuses them, because suspended servers live behind them.
    pub links: Vec<Rc<ThrottledLink>>,
    pub warm_up: WarmUp,
    runs: u32,
}

impl WarmServers {
    /// Creates an empty set whose servers store their data under `dir`.
    pub fn new(dir: &Path, warm_up: WarmUp) -> WarmServers {
        WarmServers { dir: dir.to_owned(), suspended: Vec::new(), links: Vec::new(), warm_up, runs: 0 }
    }

    /// Returns topic names that no earlier run has used.
    pub fn fresh_topics(&mut self, topics: u32) -> Vec<String> {
        self.runs += 1;
        (0..topics).map(|topic| format!("bench-{}-{topic}", self.runs)).collect()
    }

    /// Resumes or starts the server for this task, warms it up for the task's load, and sets `data_dir` and `endpoint`
    /// in `setup`.
    pub fn take(&mut self, system: &dyn System, setup: &mut Setup, task: &Task) -> Result<Running, RunError> {
        // A control needs a server of its own: two JVMs compile the same code differently, and a shared one would hide
        // that error.
        let key = (!task.case.has_own_cluster()).then(|| (system.server_key(setup), task.row.is_control));
        let mut running = match self.suspended.iter().position(|running| running.key == key) {
            Some(index) => self.suspended.remove(index),
            None => self.start(system, setup, key)?,
        };
        running.signal(libc::SIGCONT)?;
        let server = running.server.as_deref().ok_or_else(|| RunError::System("the system has no server".into()))?;
        setup.data_dir = running.data_dir.path().to_owned();
        setup.endpoint = Some(server.endpoint().to_owned());

        if !task.case.kind.needs_warm_up() {
            return Ok(running);
        }

        let started = Instant::now();
        let is_transactional = task.case.kind == Kind::Transactions;
        if running.rehearsed.insert(if is_transactional { "transactions" } else { "small requests" }.to_owned()) {
            self.warm_up.rehearse(system, server, &self.warm_up.small_requests(system, setup, &task.load))?;
        }

        let own = self.warm_up.own_load(system, setup, task)?;
        running.warmed_s = 0.0;
        if running.rehearsed.insert(own.key()) {
            self.warm_up.rehearse(system, server, &[own])?;
            await_deletion(setup)?;
            running.warmed_s = started.elapsed().as_secs_f64();
        }
        Ok(running)
    }

    fn start(&self, system: &dyn System, setup: &Setup, key: Option<Key>) -> Result<Running, RunError> {
        let data_dir = tempfile::Builder::new().prefix("server-").tempdir_in(&self.dir)?;
        let mut setup = Setup { data_dir: data_dir.path().to_owned(), ..setup.clone() };
        if key.is_some() {
            setup.variant.push(walrus_drivers::SUSPENDABLE.to_owned());
        }
        let hosts = setup.ssh_hosts();
        let mut running = Running { server: None, warmed_s: 0.0, key, rehearsed: HashSet::new(), data_dir, hosts };
        running.server = system.start(&setup)?;
        Ok(running)
    }

    /// Removes the run's topics and suspends the server. Ends it instead if the run has killed a process, which
    /// undoes the warm-up, or if it cannot remove topics.
    pub fn release(
        &mut self,
        mut running: Running,
        system: &dyn System,
        setup: &Setup,
        task: &Task,
    ) -> Result<(), RunError> {
        if running.key.is_some() && !task.kill && remove_topics(system, setup).is_ok() {
            await_deletion(setup)?;
            running.signal(libc::SIGSTOP)?;
            self.suspended.push(running);
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use walrus_drivers::Durability;

    use crate::plan::settings;

    #[test]
    fn all_single_node_page_cache_rows_share_one_kafka_broker() {
        let brokers = [("kafka", "tuned"), ("kafka", "light"), ("kafka-java", "tuned")].map(|(system, word)| {
            [false, true].map(|is_latency| {
                let mut table =
                    settings::for_row(None, system, &[word.into()], Durability::PageCache, is_latency).unwrap();
                table.retain(|key, _| {
                    !["producer.", "consumer.", "client", "instances"].iter().any(|word| key.starts_with(word))
                });
                table
            })
        });
        assert!(brokers.as_flattened().iter().all(|table| table.contains_key("heap_mb") && *table == brokers[0][0]));
    }
}
