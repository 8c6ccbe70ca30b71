//! Runs the `walrus` binary as a child process, for end-to-end tests.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

/// A running `walrus` with a free port and a temporary directory. Dropping it kills the process.
pub struct Broker {
    process: Child,
    addr: String,
    log: Receiver<String>,
    // Fields are dropped after `drop` has run, so the directory outlives the process.
    _data_dir: tempfile::TempDir,
}

impl Broker {
    /// Starts a broker and waits until it is ready.
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// Like [`Broker::start`], with additional command line arguments.
    pub fn start_with(arguments: &[&str]) -> Self {
        let data_dir = tempfile::tempdir().expect("a temporary directory");
        let mut process = Command::new(env!("CARGO_BIN_EXE_walrus"))
            .args(["--node-id", "1", "--client-port", "0", "--raft-port", "0", "--data-dir"])
            .arg(data_dir.path())
            .args(arguments)
            .env("RUST_LOG", "info")
            .env("NO_COLOR", "1")
            .stderr(Stdio::piped())
            .spawn()
            .expect("walrus starts");
        let mut log = BufReader::new(process.stderr.take().expect("a pipe"));
        let addr = loop {
            let mut line = String::new();
            assert!(log.read_line(&mut line).expect("a log line") > 0, "walrus ended before it was ready");
            if let Some((_, rest)) = line.split_once("address=") {
                break rest.split_whitespace().next().expect("an address").to_owned();
            }
        };
        // Keep draining the log, because a full pipe would block the broker.
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || log.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Broker { process, addr, log: lines, _data_dir: data_dir }
    }

    /// Waits for the next log line that contains `text`, and returns it.
    #[allow(dead_code, reason = "not every test program reads the log")]
    pub fn logged(&self, text: &str) -> String {
        let mut lines = std::iter::from_fn(|| self.log.recv_timeout(Duration::from_secs(30)).ok());
        lines.find(|line| line.contains(text)).unwrap_or_else(|| panic!("`{text}` was not logged"))
    }

    /// Returns the client address as `host:port`.
    pub fn addr(&self) -> &str {
        &self.addr
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        // Both fail only if the process is gone already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
