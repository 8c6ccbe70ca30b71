//! Runs the `walrus` binary as a child process.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver};

use tempfile::TempDir;

use crate::secure::SecurityFiles;
use crate::{WAIT_TIMEOUT, eventually, timing};

/// Returns the path of the `walrus` binary that Cargo built for the running test program.
///
/// Cargo sets the variable for integration tests only, so this crate cannot read it at compile time. A test program
/// that is started without Cargo finds the binary in a directory above its own.
pub fn binary() -> PathBuf {
    let above = || {
        let test = std::env::current_exe().expect("the test program has a path");
        test.ancestors().map(|dir| dir.join("walrus")).find(|path| path.is_file()).expect("the broker has been built")
    };
    std::env::var_os("CARGO_BIN_EXE_walrus").map_or_else(above, PathBuf::from)
}

/// Returns the segment files of a data directory, sorted by partition and position.
pub fn segment_files(data_dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(data_dir.join("segments")).expect("the directory exists");
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "seg"));
    files.sort();
    files
}

/// A child process. Dropping it kills the process.
pub struct Process(Child);

impl Process {
    pub fn spawn(command: &mut Command) -> Self {
        Process(command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().expect("the process starts"))
    }

    pub fn pid(&self) -> u32 {
        self.0.id()
    }

    /// Sends `signal`. For SIGSTOP, waits until all threads have stopped, because until then one could still respond.
    pub fn signal(&self, signal: i32) {
        let pid = self.pid();
        // SAFETY: `kill` takes no pointers.
        assert_eq!(unsafe { libc::kill(pid.cast_signed(), signal) }, 0, "failed to signal process {pid}");
        if signal == libc::SIGSTOP {
            // SAFETY: all zeros are a value of this plain C structure.
            let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
            // SAFETY: `info` is valid for writes. `WSTOPPED` only reports a stop and does not reap the child.
            let result = unsafe { libc::waitid(libc::P_PID, pid, &raw mut info, libc::WSTOPPED) };
            assert_eq!(result, 0, "failed to wait for {pid} to stop");
        }
    }

    /// Returns the exit status if the process has exited.
    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().expect("the child can be waited for")
    }

    /// Waits for the process to exit, without a timeout.
    pub fn wait(&mut self) -> ExitStatus {
        self.0.wait().expect("the child can be waited for")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited. SIGKILL also ends a paused process.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A single node that listens on a free port.
pub struct Broker {
    pub process: Process,
    pub address: SocketAddr,
    /// The log up to the point at which the node became ready.
    pub startup_log: String,
    later_lines: Receiver<String>,
    // Declared last, so that the directory outlives the process.
    temp_dir: Option<TempDir>,
}

impl Broker {
    /// Starts a broker on a temporary directory and waits until it is ready.
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// Like [`Broker::start`], with additional flags.
    pub fn start_with(flags: &[&str]) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let broker = Self::start_in(dir.path(), flags);
        Broker { temp_dir: Some(dir), ..broker }
    }

    /// Like [`Broker::start_with`], in secure mode. `flags` may include `--listener`.
    pub fn start_secure(files: &SecurityFiles, flags: &[&str]) -> Self {
        let dir = files.node_dir(1, "127.0.0.1");
        Self::start_with(&[&["--security-dir", dir.to_str().expect("the path is UTF-8")], flags].concat())
    }

    /// Like [`Broker::start_with`], on the data directory `dir`.
    pub fn start_in(dir: &Path, flags: &[&str]) -> Self {
        Self::start_by(Command::new(binary()), dir, flags)
    }

    /// Like [`Broker::start_in`], but through a wrapper command that passes its arguments on to the binary.
    pub fn start_by(mut command: Command, dir: &Path, flags: &[&str]) -> Self {
        command.args(["--node-id", "1", "--raft-port", "0", "--data-dir"]).arg(dir).args(flags);
        if !flags.iter().any(|flag| flag.starts_with("--listener")) {
            command.args(["--client-port", "0"]);
        }
        timing::set_defaults(&mut command, flags);
        // Colors must be off even without `NO_COLOR`, because stderr is not a terminal.
        command.env("RUST_LOG", "info").env_remove("NO_COLOR").stderr(Stdio::piped());
        let mut process = Process::spawn(&mut command);
        let output = BufReader::new(process.0.stderr.take().expect("a pipe"));
        // A thread drains the log, because the broker would drop lines once the pipe is full.
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        let mut startup_log = String::new();
        let address = loop {
            let Ok(line) = lines.recv_timeout(WAIT_TIMEOUT) else { panic!("walrus did not start:\n{startup_log}") };
            startup_log.extend([line.as_str(), "\n"]);
            if let Some((_, rest)) = line.split_once("address=") {
                break rest.split_whitespace().next().and_then(|word| word.parse().ok()).expect("an address");
            }
        };
        Broker { process, address, startup_log, later_lines: lines, temp_dir: None }
    }

    /// Kills the broker and starts it with `flags` on its temporary directory. Its address changes.
    pub fn restart_with(&mut self, flags: &[&str]) {
        self.process.signal(libc::SIGKILL);
        self.process.wait();
        let dir = self.temp_dir.take().expect("the broker has a temporary directory");
        *self = Self::start_in(dir.path(), flags);
        self.temp_dir = Some(dir);
    }

    /// Waits for the next log line that contains `text`, and returns it.
    pub fn logged(&self, text: &str) -> String {
        eventually(&format!("`{text}` is logged"), || self.later_lines.try_iter().find(|line| line.contains(text)))
    }
}
