//! A `walrus` process that can be killed, paused, stopped and restarted.

use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::io::{Read, Write};
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use walrus_client::{Client, ClientConfig};
use walrus_faults::{DiskSize, Machine, or_skip};

use super::client_config;
use crate::process::{Process, binary};
use crate::secure::ADMIN_PASSWORD;
use crate::{WAIT_TIMEOUT, eventually, poll_until_timeout, timing};

/// All nodes use the same ports, each on its own address.
const CLIENT_PORT: u16 = 9091;
const PEER_PORT: u16 = 6001;
const ADMIN_PORT: u16 = 8091;

/// Number of log lines per node that are printed when a test fails.
const LOG_LINES: usize = 40;

/// A node of a test cluster, running or not.
pub struct Node {
    pub id: u64,
    /// The node's IP address.
    pub host: String,
    /// The words that run a command in the node's network namespace. Empty unless it has its own.
    pub(super) link_prefix: Vec<String>,
    /// False before the node has joined and after it has been decommissioned.
    pub is_member: bool,
    // Declared before `machine`, so that the process is killed before its disk is unmounted.
    process: Option<Process>,
    /// The simulated machine, if the node runs on one.
    machine: Option<Machine>,
    dir: PathBuf,
    /// The security directory for the next start. See [`Node::set_security`].
    pub security_dir: Option<PathBuf>,
    /// The broker binary for the next start.
    pub binary: PathBuf,
    /// The words that precede the binary in the next start's command. They must keep its process id.
    pub wrapper: Vec<String>,
    /// Flags for the next start.
    pub flags: Vec<String>,
    /// Environment variables for the next start.
    pub variables: Vec<(String, String)>,
    /// `RUST_LOG` for the next start.
    pub log_filter: String,
}

impl Node {
    /// Creates a node without starting it. `dir` will hold its data and its log.
    pub fn new(id: u64, host: String, dir: PathBuf, flags: &[String]) -> Self {
        std::fs::create_dir_all(&dir).expect("a directory for the node");
        let log_filter = std::env::var("RUST_LOG").unwrap_or_else(|_| "info".to_owned());
        let flags = flags.to_vec();
        Node {
            id,
            host,
            link_prefix: Vec::new(),
            wrapper: Vec::new(),
            is_member: true,
            process: None,
            machine: None,
            dir,
            security_dir: None,
            binary: binary(),
            flags,
            variables: Vec::new(),
            log_filter,
        }
    }

    /// Places the node on its own simulated machine. Returns false if the process lacks the required privileges.
    pub fn put_on_machine(&mut self, size: DiskSize) -> bool {
        std::fs::create_dir_all(self.data_dir()).expect("the mount point is created");
        self.machine = or_skip(Machine::start(&self.data_dir(), size));
        self.machine.is_some()
    }

    /// Returns the node's machine. Panics unless [`Node::put_on_machine`] succeeded.
    pub fn machine(&self) -> &Machine {
        self.machine.as_ref().expect("put_on_machine() was called")
    }

    /// Like [`Node::machine`], but mutable.
    pub fn machine_mut(&mut self) -> &mut Machine {
        self.machine.as_mut().expect("put_on_machine() was called")
    }

    pub fn client_address(&self) -> String {
        format!("{}:{CLIENT_PORT}", self.host)
    }

    pub fn peer_address(&self) -> String {
        format!("{}:{PEER_PORT}", self.host)
    }

    pub fn admin_address(&self) -> String {
        format!("{}:{ADMIN_PORT}", self.host)
    }

    /// Connects a client, as soon as the node accepts one.
    pub fn client(&self) -> Client {
        let config = ClientConfig {
            connect_timeout: Duration::from_secs(2),
            request_timeout: WAIT_TIMEOUT,
            ..client_config(&self.client_address())
        };
        eventually(&format!("node {} accepts a connection", self.id), || Client::with_config(config.clone()).ok())
    }

    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Starts the process without waiting for it to serve.
    pub fn start(&mut self, join: &[String]) {
        assert!(self.process.is_none(), "node {} is already running", self.id);
        let log = OpenOptions::new().create(true).append(true).open(self.log_path()).expect("a log file");
        let wrappers = self.wrapper.iter().chain(&self.link_prefix);
        let mut words = wrappers.map(OsStr::new).chain([self.binary.as_os_str()]);
        let mut command = Command::new(words.next().expect("the binary is among them"));
        command.args(words);
        command.args(["--node-id", &self.id.to_string(), "--data-dir"]).arg(self.data_dir());
        command.args(self.client_flags());
        command.args(["--raft-host", &self.host, "--raft-port", &PEER_PORT.to_string()]);
        command.args(["--admin-host", &self.host, "--admin-port", &ADMIN_PORT.to_string()]);
        if !join.is_empty() {
            command.args(["--join", &join.join(",")]);
        }
        command.args(&self.flags).env("NO_COLOR", "1").env("RUST_LOG", &self.log_filter).stderr(log);
        timing::set_defaults(&mut command, &self.flags);
        command.envs(self.variables.iter().cloned());
        if let Some(machine) = &self.machine {
            machine.host(&mut command);
        }
        self.process = Some(Process::spawn(&mut command));
    }

    /// Waits until the node responds to `PING`.
    pub fn wait_until_serving(&mut self) {
        let id = self.id;
        eventually(&format!("node {id} serves"), || {
            self.assert_alive();
            let config = ClientConfig {
                connect_timeout: Duration::from_secs(1),
                request_timeout: Duration::from_secs(2),
                ..client_config(&self.client_address())
            };
            Client::with_config(config).ok()?.ping().ok()
        });
    }

    /// Panics if the process has exited unexpectedly.
    pub fn assert_alive(&mut self) {
        let id = self.id;
        let ended = self.process.as_mut().and_then(Process::try_wait);
        assert!(ended.is_none(), "node {id} exited unexpectedly: {ended:?}");
    }

    /// Returns the exit status if the process has exited. The node can then be started again.
    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.try_wait()?;
        self.process = None;
        Some(status)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        self.begin_kill();
        self.wait();
    }

    /// Sends SIGKILL without waiting.
    pub fn begin_kill(&self) {
        self.signal(libc::SIGKILL);
    }

    /// Sends SIGTERM and asserts that the process exits successfully.
    pub fn stop(&mut self) {
        self.signal(libc::SIGTERM);
        let status = self.wait_for_exit();
        assert!(status.success(), "node {} stopped with {status}", self.id);
    }

    /// Waits for the process to exit. Panics on timeout.
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        let what = format!("node {} exits", self.id);
        assert!(self.is_running(), "node {} does not run", self.id);
        eventually(&what, || self.try_wait())
    }

    /// Sends SIGTERM without waiting.
    pub fn ask_to_stop(&self) {
        self.signal(libc::SIGTERM);
    }

    /// Waits for the process to exit, without a timeout.
    pub fn wait(&mut self) -> ExitStatus {
        self.process.take().expect("it runs").wait()
    }

    /// Sends SIGSTOP and waits until all threads have stopped.
    pub fn pause(&self) {
        self.signal(libc::SIGSTOP);
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        self.signal(libc::SIGCONT);
    }

    /// Deletes the node's data. The node must be stopped.
    pub fn wipe(&mut self) {
        assert!(self.process.is_none(), "node {} is still running", self.id);
        for entry in std::fs::read_dir(self.data_dir()).expect("a directory") {
            let path = entry.expect("an entry").path();
            let removed = if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
            removed.expect("the data can be removed");
        }
    }

    /// Returns `METRICS`, if the node responds within a second.
    pub fn metrics(&self) -> Option<serde_json::Value> {
        let limit = Duration::from_secs(1);
        let config =
            ClientConfig { connect_timeout: limit, request_timeout: limit, ..client_config(&self.client_address()) };
        serde_json::from_str(Client::with_config(config).ok()?.metrics().ok()?).ok()
    }

    /// Returns the status code and body of a `GET` on the admin port, if the node responds.
    pub fn admin_get(&self, path: &str) -> Option<(u16, String)> {
        let mut stream = self.connect_admin(WAIT_TIMEOUT).ok()?;
        let login = BASE64_STANDARD.encode(format!("admin:{ADMIN_PASSWORD}"));
        let headers = format!("host: localhost\r\nauthorization: Basic {login}\r\nconnection: close");
        stream.write_all(format!("GET {path} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes()).ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
    }

    /// Returns once `/readyz` responds with 200.
    pub fn wait_ready(&self) {
        let mut last = None;
        let ready = poll_until_timeout(|| {
            last = self.admin_get("/readyz");
            matches!(last, Some((200, _))).then_some(())
        });
        assert!(ready.is_some(), "node {} never became ready: {last:?}", self.id);
    }

    /// Returns the number of under-replicated segments, as this node sees it.
    pub fn under_replicated(&self) -> Option<u64> {
        self.metrics()?["walrus"]["under_replicated_segments"].as_u64()
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("it runs").pid()
    }

    /// Returns the log of all runs of this node.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    /// Returns the last lines of the node's log.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n");
        format!("--- node {} ({}):\n{tail}\n", self.id, self.log_path().display())
    }

    /// Returns the id of the cluster that the node has joined.
    pub fn cluster_id(&self) -> u128 {
        let identity = std::fs::read(self.data_dir().join("metadata/cluster.json")).expect("the node has joined");
        let identity: serde_json::Value = serde_json::from_slice(&identity).expect("JSON");
        u128::from_str_radix(identity["cluster_id"].as_str().expect("a cluster id"), 16).expect("hexadecimal")
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    fn log_path(&self) -> PathBuf {
        self.dir.join("log")
    }

    fn signal(&self, signal: i32) {
        self.process.as_ref().expect("it runs").signal(signal);
    }
}
