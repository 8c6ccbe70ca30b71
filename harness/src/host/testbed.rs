//! The machines of `--hosts`, once they have their programs.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use walrus_drivers::Host;
use walrus_ssh::check::Survey;
use walrus_ssh::{Bundle, Entry, HostsFile, SshHost, in_parallel};

use super::machine::MachineUse;
use super::query::Query;
use crate::error::RunError;
use crate::results::case::Case;

/// The connections to all hosts. Dropping it removes the run's directories there.
#[derive(Debug)]
pub struct Testbed {
    file: HostsFile,
    /// Every host but this machine, brokers first.
    hosts: Vec<Arc<SshHost>>,
    bench_dir: PathBuf,
}

impl Testbed {
    /// Copies the bundle to all hosts at once.
    pub fn connect(
        file: HostsFile,
        survey: &Survey,
        bundle: &Bundle,
        bench_dir: &Path,
    ) -> Result<Testbed, walrus_ssh::Error> {
        let hosts = in_parallel(&survey.hosts, |(entry, facts)| SshHost::connect(entry, facts, bundle, bench_dir));
        Ok(Testbed { file, hosts: hosts.into_iter().collect::<Result<_, _>>()?, bench_dir: bench_dir.to_owned() })
    }

    pub fn file(&self) -> &HostsFile {
        &self.file
    }

    /// Returns every host but this machine, brokers first.
    pub fn hosts(&self) -> &[Arc<SshHost>] {
        &self.hosts
    }

    pub fn brokers(&self) -> &[Arc<SshHost>] {
        &self.hosts[..self.file.brokers().len()]
    }

    /// Returns the clients' hosts, except for this machine.
    pub fn further_clients(&self) -> &[Arc<SshHost>] {
        &self.hosts[self.file.brokers().len()..]
    }

    /// Describes the hosts of a case's nodes to a driver.
    pub fn hosts_of(&self, case: &Case) -> Vec<Host> {
        let describe = |ssh: &Arc<SshHost>| Host {
            address: ssh.entry().address().expect("a broker has an address"),
            rack: ssh.entry().zone().map(Into::into),
            ssh: Some(Arc::clone(ssh)),
            ..Host::default()
        };
        self.brokers().iter().take(case.all_nodes() as usize).map(describe).collect()
    }

    /// Removes what stands for the local `data_dir` on every host.
    pub fn clean(&self, data_dir: &Path) -> Result<(), RunError> {
        Ok(in_parallel(&self.hosts, |host| host.remove_data_dir(data_dir)).into_iter().collect::<Result<(), _>>()?)
    }

    /// Reads the counters of every machine, in the order of [`HostsFile::entries`].
    pub fn read_machines(&self) -> Result<Vec<MachineUse>, RunError> {
        let read = |entry: &&Entry| {
            let host = self.hosts.iter().find(|host| host.entry().name() == entry.name()).map(Arc::as_ref);
            Query::Machine(host.map_or(self.bench_dir.as_path(), SshHost::root).into()).ask(host)
        };
        in_parallel(&self.file.entries().collect::<Vec<_>>(), read).into_iter().collect()
    }
}
