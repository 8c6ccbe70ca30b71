//! The hosts file.
//!
//! ```toml
//! brokers = [{ ssh = "b1", address = "10.0.0.1", dir = "/mnt/data", zone = "a" }]
//! clients = [{ zone = "a" }, { ssh = "c2", zone = "b" }]
//! ```

use std::fmt;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Deserialize;

use crate::{Error, quote};

const DEFAULT_DIR: &str = "/var/tmp";
/// These take precedence over the user's configuration. A connection ends after 15 s without an answer, like the lease.
const SSH_OPTIONS: [&str; 9] = [
    "BatchMode=yes",
    "ClearAllForwardings=yes",
    "ConnectTimeout=10",
    "ControlPersist=no",
    "ForwardAgent=no",
    "RemoteCommand=none",
    "RequestTTY=no",
    "ServerAliveCountMax=4",
    "ServerAliveInterval=3",
];

/// A valid hosts file.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostsFile {
    brokers: Vec<Entry>,
    #[serde(default)]
    clients: Vec<Entry>,
    /// A file for `ssh -F`, relative to the hosts file.
    ssh_config: Option<PathBuf>,
}

/// One host of the file.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    ssh: Option<String>,
    address: Option<Ipv4Addr>,
    dir: Option<String>,
    zone: Option<String>,
    #[serde(skip)]
    name: String,
    #[serde(skip)]
    ssh_config: Option<PathBuf>,
}

impl HostsFile {
    /// Reads and validates a file.
    pub fn read(path: &Path) -> Result<HostsFile, Error> {
        let text = std::fs::read_to_string(path).map_err(|error| error.to_string());
        let file = text.and_then(|text| HostsFile::parse(&text, path.parent().unwrap_or(path)));
        file.map_err(|why| Error(format!("{}: {why}", path.display())))
    }

    fn parse(text: &str, parent: &Path) -> Result<HostsFile, String> {
        let mut file: HostsFile = toml::from_str(text).map_err(|error| error.to_string())?;
        if file.brokers.is_empty() {
            return Err("`brokers` is empty; add one such as { ssh = \"b1\", address = \"10.0.0.1\" }".into());
        }
        if file.clients.is_empty() {
            file.clients.push(Entry::default());
        }
        for (role, entries) in [("broker", &mut file.brokers), ("client", &mut file.clients)] {
            for (number, entry) in (1..).zip(entries) {
                entry.name = format!("{role} {number}");
                entry.ssh_config = file.ssh_config.as_ref().map(|config| parent.join(config));
            }
        }

        let problem = file.entries().enumerate().find_map(|(index, entry)| Some((entry, file.problem(index, entry)?)));
        if let Some((entry, problem)) = problem {
            return Err(format!("{entry}: {problem}"));
        }
        Ok(file)
    }

    /// Returns what is wrong with the entry at `index` of [`HostsFile::entries`].
    fn problem(&self, index: usize, entry: &Entry) -> Option<&'static str> {
        let is_broker = index < self.brokers.len();
        let is_this_machine = index == self.brokers.len();
        let is_repeated = is_broker && self.brokers[..index].iter().any(|other| other.address == entry.address);
        let has_zones = self.brokers[0].zone.is_some();
        let is_plain = |text: &str| {
            !text.is_empty() && text.chars().all(|letter| letter.is_ascii_alphanumeric() || "/._-".contains(letter))
        };

        let problems = [
            (
                is_this_machine && (entry.ssh.is_some() || entry.dir.is_some()),
                "the first client is the machine that runs the benchmark; remove its `ssh` and `dir`",
            ),
            (!is_this_machine && entry.ssh.is_none(), "`ssh` is missing; give the name that `ssh NAME` logs in to"),
            (
                entry.ssh().is_some_and(|ssh| ssh.is_empty() || ssh.starts_with('-') || ssh.contains(' ')),
                "`ssh` must be one destination, such as user@host; put a key or a port into ~/.ssh/config",
            ),
            (is_broker && entry.address.is_none(), "`address` is missing; give the host's private IPv4 address"),
            (!is_broker && entry.address.is_some(), "nothing listens on a client; remove its `address`"),
            (
                entry.address.is_some_and(|address| !is_private(address)),
                "the brokers run without a login, so `address` must be private; give one in 10.0.0.0/8, \
                 172.16.0.0/12, 192.168.0.0/16 or 100.64.0.0/10",
            ),
            (is_repeated, "another broker has the same `address`; give each broker a host of its own"),
            (
                // Other characters have a meaning in Kafka's properties or in a class path.
                !entry.dir().starts_with('/') || !is_plain(entry.dir()),
                "`dir` must be an absolute path of letters, digits and / . _ -",
            ),
            (entry.zone().is_some_and(|zone| !is_plain(zone)), "`zone` must consist of letters, digits and / . _ -"),
            (
                entry.zone.is_some() != has_zones && (is_broker || !has_zones),
                "only some hosts have a `zone`; give one to every broker, or to no host",
            ),
        ];
        problems.into_iter().find(|(applies, _)| *applies).map(|(_, problem)| problem)
    }

    /// Returns the brokers' hosts. Node 1 runs on the first.
    pub fn brokers(&self) -> &[Entry] {
        &self.brokers
    }

    /// Returns the clients' hosts. The first one is this machine, and is always there.
    pub fn clients(&self) -> &[Entry] {
        &self.clients
    }

    /// Returns the brokers, and then the clients.
    pub fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.brokers.iter().chain(&self.clients)
    }
}

/// Returns true for the ranges of RFC 1918 and RFC 6598, which the internet does not route.
fn is_private(address: Ipv4Addr) -> bool {
    address.is_private() || matches!(address.octets(), [100, 64..=127, ..])
}

impl Entry {
    /// Returns the host's name in results, such as `broker 2`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the destination for `ssh`, or `None` for this machine.
    pub fn ssh(&self) -> Option<&str> {
        self.ssh.as_deref()
    }

    /// Returns the address that a broker listens on, or `None` for a client.
    pub fn address(&self) -> Option<Ipv4Addr> {
        self.address
    }

    /// Returns the existing directory in which the run creates its own.
    pub fn dir(&self) -> &str {
        self.dir.as_deref().unwrap_or(DEFAULT_DIR)
    }

    /// Returns the zone, which is also the rack. A client without one is outside all zones.
    pub fn zone(&self) -> Option<&str> {
        self.zone.as_deref()
    }

    /// Returns a command that logs in to the host with further `options`.
    pub(crate) fn login(&self, options: &[&str]) -> Command {
        let mut command = Command::new("ssh");
        if let Some(config) = &self.ssh_config {
            command.arg("-F").arg(config);
        }
        command.args(SSH_OPTIONS.iter().flat_map(|option| ["-o", option])).args(options);
        command.arg("--").arg(self.ssh().expect("this machine needs no login"));
        command
    }

    /// Returns a command that runs a shell script on the host.
    pub(crate) fn shell(&self, options: &[&str], script: &str) -> Command {
        let mut command = self.login(options);
        command.arg(format!("exec sh -c {}", quote(script)));
        command
    }
}

impl fmt::Display for Entry {
    /// Writes the name for errors, such as `broker 2 (b2)`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        self.ssh().map_or(Ok(()), |ssh| write!(f, " ({ssh})"))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn parse(second_broker: &str, clients: &str) -> Result<HostsFile, String> {
        let first = "{ ssh = 'b1', address = '10.0.0.1' }";
        HostsFile::parse(&format!("brokers = [{first}, {{ {second_broker} }}]\nclients = [{clients}]"), Path::new(""))
    }

    #[test]
    fn only_a_private_address_is_accepted() {
        let of = |address| parse(&format!("ssh = 'b2', address = '{address}'"), "");
        for address in ["10.0.0.2", "172.31.0.1", "192.168.1.1", "100.127.0.1"] {
            assert_eq!(of(address).unwrap().clients()[0].name(), "client 1");
        }
        for address in ["203.0.113.7", "172.32.0.1", "100.128.0.1", "0.0.0.0", "127.0.0.1"] {
            assert!(of(address).unwrap_err().starts_with("broker 2 (b2): the brokers run without a login"));
        }
    }

    #[test]
    fn a_mistake_is_reported_with_its_host() {
        let valid = "ssh = 'b2', address = '10.0.0.2'";
        for (broker, clients, expected) in [
            ("address = '10.0.0.2'", "", "broker 2: `ssh` is missing"),
            ("ssh = '-i key b2', address = '10.0.0.2'", "", "broker 2 (-i key b2): `ssh` must be one destination"),
            ("ssh = 'b2'", "", "broker 2 (b2): `address` is missing"),
            ("ssh = 'b2', address = '10.0.0.1'", "", "broker 2 (b2): another broker"),
            (&format!("{valid}, dir = 'data'"), "", "broker 2 (b2): `dir` must"),
            (&format!("{valid}, zone = 'a'"), "", "broker 2 (b2): only some hosts"),
            (&format!("{valid}, rack = 'a'"), "", "unknown field `rack`"),
            (valid, "{ ssh = 'c1' }", "client 1 (c1): the first client"),
            (valid, "{}, {}", "client 2: `ssh` is missing"),
        ] {
            let error = parse(broker, clients).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
