//! Runs the real binary as a child process.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};

pub struct Process {
    pub child: Child,
    pub address: SocketAddr,
    /// The log up to the point at which the process became ready.
    pub log: String,
}

impl Process {
    pub fn start(dir: &Path) -> Self {
        Self::start_by(Command::new(env!("CARGO_BIN_EXE_walrus")), dir)
    }

    pub fn start_with(dir: &Path, flags: &[&str]) -> Self {
        Self::start_by_with(Command::new(env!("CARGO_BIN_EXE_walrus")), dir, flags)
    }

    /// Like [`Process::start`], but through a wrapper command that passes its arguments on to the binary.
    pub fn start_by(command: Command, dir: &Path) -> Self {
        Self::start_by_with(command, dir, &[])
    }

    fn start_by_with(mut command: Command, dir: &Path, flags: &[&str]) -> Self {
        let mut child = command
            .args(["--node-id", "1", "--client-port", "0", "--raft-port", "0", "--data-dir"])
            .arg(dir)
            .args(flags)
            .env("RUST_LOG", "info")
            // Colors must be off even without this variable, because stderr is not a terminal.
            .env_remove("NO_COLOR")
            .stderr(Stdio::piped())
            .spawn()
            .expect("the binary starts");
        let mut output = BufReader::new(child.stderr.take().expect("piped"));
        let mut log = String::new();
        let address = loop {
            let before = log.len();
            assert!(output.read_line(&mut log).expect("readable") > 0, "it ended before it was ready:\n{log}");
            if let Some((_, rest)) = log[before..].split_once("address=") {
                break rest.split_whitespace().next().and_then(|word| word.parse().ok()).expect("an address");
            }
        };
        // Keep draining the log, because a full pipe would block the broker.
        std::thread::spawn(move || std::io::copy(&mut output, &mut std::io::sink()));
        Process { child, address, log }
    }

    pub fn signal(&self, signal: i32) {
        // SAFETY: the child has not been reaped, so its process id has not been reused.
        assert_eq!(unsafe { libc::kill(self.child.id().cast_signed(), signal) }, 0);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both calls fail harmlessly if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
