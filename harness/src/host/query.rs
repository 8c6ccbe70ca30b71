//! Everything that the harness reads from a machine or does to it, as queries that any host can answer.
//!
//! This machine answers in the harness's own process, and another one through `harness host`. Both use the same code.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use walrus_drivers::{Process, Setup};
use walrus_ssh::{SshHost, in_parallel};

use super::machine::MachineUse;
use super::memory::{self, FreedMemory};
use super::proc::{self, ProcessUse};
use super::testbed::Testbed;
use super::{jit, mount, page_cache};
use crate::error::RunError;

/// A question or a task for one machine. [`Query::answer`] shows the type of each answer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Query {
    Counters {
        pid: u32,
        resets_peak: bool,
    },
    /// The CPU time of each thread of a process.
    Threads(u32),
    /// The counters of the whole machine, and of the device of a directory.
    Machine(PathBuf),
    Quiesce,
    WarmMemory {
        dir: PathBuf,
        bytes: u64,
    },
    WarmPageCache {
        dir: PathBuf,
        bytes: u64,
        is_slow: bool,
    },
    Evict(PathBuf),
    DirBytes(PathBuf),
    FreeBytes(PathBuf),
    /// Whether a broker's directory still has files of the benchmark's topics.
    HasTopics(PathBuf),
}

impl Query {
    fn answer(&self) -> Result<Value, RunError> {
        Ok(match self {
            Query::Counters { pid, resets_peak } => json!(Counters::of(*pid, *resets_peak)),
            Query::Threads(pid) => json!(proc::thread_cpu(*pid)),
            Query::Machine(dir) => json!(MachineUse::read(dir)),
            Query::Quiesce => json!(super::quiesce()?),
            Query::WarmMemory { dir, bytes } => json!(memory::warm_and_measure(dir, *bytes)?),
            Query::WarmPageCache { dir, bytes, is_slow } => json!(memory::warm_page_cache(dir, *bytes, *is_slow)?),
            Query::Evict(dir) => json!(page_cache::evict(dir)?),
            Query::DirBytes(dir) => json!(walrus_drivers::dir_bytes(dir)),
            Query::FreeBytes(dir) => json!(mount::free_bytes(dir)),
            Query::HasTopics(dir) => json!(has_topics(dir)),
        })
    }

    /// Asks `host`, or else this machine.
    pub fn ask<T: DeserializeOwned>(&self, host: Option<&SshHost>) -> Result<T, RunError> {
        let answer = match host {
            None => self.answer()?,
            Some(host) => {
                let line = host.ask(json!(self).to_string())?;
                let answer: Result<Value, String> = serde_json::from_str(&line).map_err(io::Error::from)?;
                answer.map_err(|error| io::Error::other(format!("{}: {error}", host.entry())))?
            }
        };
        Ok(serde_json::from_value(answer).map_err(io::Error::from)?)
    }
}

/// Answers each line of stdin with a line on stdout. This is `harness host`.
pub fn serve() -> io::Result<()> {
    for line in io::stdin().lines() {
        let answer = serde_json::from_str::<Query>(&line?)?.answer().map_err(|error| error.to_string());
        writeln!(io::stdout(), "{}", json!(answer))?;
    }
    Ok(())
}

/// Asks the machine of each process about it.
pub fn ask_processes<T: DeserializeOwned + Send>(
    processes: &[Process],
    query: impl Fn(u32) -> Query + Sync,
) -> Result<Vec<T>, RunError> {
    in_parallel(processes, |process| query(process.pid).ask(process.host.as_deref())).into_iter().collect()
}

/// Asks each machine that stores a setup's records about its data directory.
pub fn ask_storage<T: DeserializeOwned + Send>(
    setup: &Setup,
    query: impl Fn(PathBuf) -> Query + Sync,
) -> Result<Vec<T>, RunError> {
    // A spare node has no directory yet.
    let hosts: Vec<_> = setup.ssh_hosts().into_iter().take(setup.nodes as usize).collect();
    if hosts.is_empty() {
        return Ok(vec![query(setup.data_dir.clone()).ask(None)?]);
    }
    in_parallel(&hosts, |host| query(host.data_dir(&setup.data_dir)).ask(Some(host))).into_iter().collect()
}

/// Waits until the devices that store a setup's records are idle.
pub fn quiesce(setup: &Setup) -> Result<(), RunError> {
    ask_storage::<()>(setup, |_| Query::Quiesce).map(drop)
}

/// Waits until the devices of all other hosts of `testbed` are idle, or else those of this machine.
pub fn quiesce_all(testbed: Option<&Testbed>) -> Result<(), RunError> {
    let Some(testbed) = testbed else { return Query::Quiesce.ask(None) };
    in_parallel(testbed.hosts(), |host| Query::Quiesce.ask::<()>(Some(host))).into_iter().collect()
}

/// Touches the memory of the brokers' hosts, or else of this machine. Returns the speed of a slow one, if there is one.
pub fn warm_memory(testbed: Option<&Testbed>, dir: &Path, bytes: u64) -> Result<Option<FreedMemory>, RunError> {
    let Some(testbed) = testbed else { return Query::WarmMemory { dir: dir.into(), bytes }.ask(None) };
    let warm = |host: &Arc<SshHost>| Query::WarmMemory { dir: host.root().into(), bytes }.ask(Some(host));
    let each: Vec<Option<FreedMemory>> = in_parallel(testbed.brokers(), warm).into_iter().collect::<Result<_, _>>()?;
    Ok(each.into_iter().flatten().max_by_key(|memory| memory.is_slow))
}

/// The counters of a process.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Counters {
    pub usage: ProcessUse,
    /// `None` without an `io_uring`.
    pub ring_operations: Option<u64>,
    /// `None` unless it is a JVM.
    pub compiler_cpu: Option<Duration>,
}

impl Counters {
    /// Reads the counters of each process.
    pub fn read(processes: &[Process]) -> Result<Vec<Counters>, RunError> {
        ask_processes(processes, |pid| Query::Counters { pid, resets_peak: false })
    }

    /// Like [`Counters::read`], but first resets the peak memory.
    pub fn reset(processes: &[Process]) -> Result<Vec<Counters>, RunError> {
        ask_processes(processes, |pid| Query::Counters { pid, resets_peak: true })
    }

    fn of(pid: u32, resets_peak: bool) -> Counters {
        if resets_peak {
            proc::reset_rss_peak(pid);
        }
        let usage = ProcessUse::read(pid);
        Counters { usage, ring_operations: proc::io_uring_operations(pid), compiler_cpu: jit::compiler_cpu(pid) }
    }
}

fn has_topics(dir: &Path) -> bool {
    std::fs::read_dir(dir).into_iter().flatten().flatten().any(|entry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        name.starts_with("warm-") || name.starts_with("bench-") || has_topics(&entry.path())
    })
}
