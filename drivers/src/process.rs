//! Child processes that cannot outlive the harness: spawn, wait until ready, stop, kill.

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

use walrus_ssh::{Kept, Program, SshHost};

use crate::{DriverError, Host};

/// A process on this machine or on another one.
#[derive(Debug, Clone)]
pub struct Process {
    /// The id on that machine.
    pub pid: u32,
    /// `None` for this machine.
    pub host: Option<Arc<SshHost>>,
}

impl Process {
    /// Returns a process of this machine.
    pub fn local(pid: u32) -> Process {
        Process { pid, host: None }
    }
}

/// How to start a program; kept so that the same process can be started again.
#[derive(Debug, Clone)]
pub struct Launch {
    /// Program to run.
    pub program: PathBuf,
    /// Its arguments.
    pub args: Vec<OsString>,
    /// Environment variables added to the harness's own.
    pub envs: Vec<(OsString, OsString)>,
    /// File that receives stdout and stderr. Opened for appending, so that a restart keeps the earlier output.
    pub log: PathBuf,
    has_slow_fsync: bool,
    ssh: Option<Arc<SshHost>>,
}

impl Launch {
    /// Creates a command without arguments.
    pub fn new(program: impl Into<PathBuf>, log: impl Into<PathBuf>) -> Launch {
        Launch {
            program: program.into(),
            args: Vec::new(),
            envs: Vec::new(),
            log: log.into(),
            has_slow_fsync: false,
            ssh: None,
        }
    }

    /// Adds one argument.
    #[must_use]
    pub fn arg(mut self, arg: impl Into<OsString>) -> Launch {
        self.args.push(arg.into());
        self
    }

    /// Adds one environment variable.
    #[must_use]
    pub fn env(mut self, name: impl Into<OsString>, value: impl Into<OsString>) -> Launch {
        self.envs.push((name.into(), value.into()));
        self
    }

    /// Makes the program run on `host`.
    #[must_use]
    pub fn on(mut self, host: &Host) -> Launch {
        self.ssh = host.ssh.clone();
        if let Some((wrapper, args)) = host.command_prefix.split_first() {
            let program = std::mem::replace(&mut self.program, wrapper.into());
            self.args.splice(..0, args.iter().map(OsString::from).chain([program.into()]));
        }
        self
    }

    /// Chooses whether the program's fsyncs are delayed. If that is impossible here, [`Launch::spawn`] fails.
    #[must_use]
    pub fn slow_fsync(mut self, is_slow: bool) -> Launch {
        self.has_slow_fsync = is_slow;
        self
    }

    /// Starts the program. It is killed when this process ends, however that happens.
    pub fn spawn(&self) -> Result<ChildProcess, DriverError> {
        let log = open_log(&self.log)?;
        let err_log = log.try_clone().map_err(|source| io_error("duplicating the log handle", source))?;
        if let Some(host) = &self.ssh {
            assert!(!self.has_slow_fsync, "the plan refuses a slow fsync on other hosts");
            let kept =
                host.spawn(&self.remote_program(), err_log.into(), move |line| drop(writeln!(&log, "{line}")))?;
            return Ok(ChildProcess { child: Handle::Kept(kept), log: self.log.clone() });
        }

        let mut command = Command::new(&self.program);
        command
            .args(&self.args)
            .envs(self.envs.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(err_log);
        die_with_parent(&mut command);
        let child = spawn_from_lasting_thread(command, self.has_slow_fsync)
            .map_err(|source| io_error(&format!("starting {}", self.program.display()), source))?;
        Ok(ChildProcess { child: Handle::Local(child), log: self.log.clone() })
    }

    /// Runs the program to its end. If it fails, the error has `what` it was for and the end of its log.
    #[cfg(feature = "kafka")]
    pub(crate) fn run(&self, what: &str) -> Result<(), DriverError> {
        let mut process = self.spawn()?;
        let status = process.wait()?;
        if status.success() { Ok(()) } else { Err(process.failure(&format!("failed to {what} ({status})"))) }
    }

    fn remote_program(&self) -> Program {
        let text = |word: &OsString| word.to_string_lossy().into_owned();
        Program {
            words: [self.program.display().to_string()].into_iter().chain(self.args.iter().map(text)).collect(),
            envs: self.envs.iter().map(|(name, value)| (text(name), text(value))).collect(),
        }
    }
}

#[derive(Debug)]
enum Handle {
    Local(Child),
    Kept(Kept),
}

/// A running child. Dropping it stops it: SIGTERM, then SIGKILL.
#[derive(Debug)]
pub struct ChildProcess {
    child: Handle,
    log: PathBuf,
}

impl ChildProcess {
    /// Time that `drop` allows between SIGTERM and SIGKILL.
    pub const STOP_GRACE: Duration = Duration::from_secs(10);

    /// Returns the process id with its host.
    pub fn process(&self) -> Process {
        match &self.child {
            Handle::Local(child) => Process::local(child.id()),
            Handle::Kept(kept) => Process { pid: kept.pid(), host: Some(Arc::clone(kept.host())) },
        }
    }

    /// Polls `is_ready` every 10 ms. Fails with the tail of the log if the child exits first or `timeout` expires.
    pub fn wait_ready(&mut self, timeout: Duration, mut is_ready: impl FnMut() -> bool) -> Result<(), DriverError> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(status) = self.exited()? {
                return Err(self.failure(&format!("the server exited while starting ({status})")));
            }
            if is_ready() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(self.failure(&format!("the server was not ready after {timeout:?}")));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Fails with the end of the log if the process has exited.
    pub(crate) fn check_running(&mut self) -> Result<(), DriverError> {
        self.exited()?.map_or(Ok(()), |status| Err(self.failure(&format!("a server exited during the run ({status})"))))
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) -> Result<(), DriverError> {
        self.signal(libc::SIGKILL)?;
        self.wait().map(drop)
    }

    fn wait(&mut self) -> Result<ExitStatus, DriverError> {
        match &mut self.child {
            Handle::Local(child) => child.wait().map_err(|source| io_error("waiting for the server", source)),
            Handle::Kept(kept) => Ok(kept.wait()?),
        }
    }

    /// Sends a signal, unless the process has exited.
    pub(crate) fn signal(&mut self, signal: libc::c_int) -> Result<(), DriverError> {
        if self.exited()?.is_some() {
            return Ok(());
        }
        match &self.child {
            // SAFETY: plain system call; the pid is our own child, which was not reaped yet, so it
            // cannot have been given to another process.
            Handle::Local(child) => _ = unsafe { libc::kill(child.id().cast_signed(), signal) },
            Handle::Kept(kept) => kept.signal(signal),
        }
        Ok(())
    }

    /// Sends SIGTERM, then SIGKILL after `grace`. Fails if the process had to be killed.
    pub fn stop(&mut self, grace: Duration) -> Result<(), DriverError> {
        self.signal(libc::SIGTERM)?;
        let deadline = Instant::now() + grace;
        while self.exited()?.is_none() {
            if Instant::now() >= deadline {
                self.kill()?;
                return Err(self.failure(&format!("the server ignored SIGTERM for {grace:?}")));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    /// Returns the exit status if the process has exited.
    pub fn exited(&mut self) -> Result<Option<ExitStatus>, DriverError> {
        match &mut self.child {
            Handle::Local(child) => child.try_wait().map_err(|source| io_error("checking the server's status", source)),
            Handle::Kept(kept) => Ok(kept.exited()?),
        }
    }

    /// Builds an error that includes the last lines of the log.
    fn failure(&self, what: &str) -> DriverError {
        DriverError::Unavailable {
            cause: format!("{what}; its log ends with:\n{}", log_tail(&self.log)),
            remedy: format!("see {}", self.log.display()),
        }
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // There is no caller to report a failure to. The child dies with this process at the latest.
        let _ = self.stop(Self::STOP_GRACE);
    }
}

/// Wraps an I/O error with the operation that failed.
pub(crate) fn io_error(what: &str, source: std::io::Error) -> DriverError {
    DriverError::Io { what: what.to_owned(), source }
}

fn open_log(path: &Path) -> Result<File, DriverError> {
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent)
            .map_err(|source| io_error(&format!("creating {}", parent.display()), source))?;
    }
    OpenOptions::new()
        .create(true)
        .append(true)
        .open(path)
        .map_err(|source| io_error(&format!("opening {}", path.display()), source))
}

fn log_tail(path: &Path) -> String {
    let text = std::fs::read(path).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    // The frames of a Java stack trace would push its message out.
    let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with("\tat ")).collect();
    lines[lines.len().saturating_sub(12)..].join("\n")
}

fn die_with_parent(command: &mut Command) {
    #[cfg(target_os = "linux")]
    // SAFETY: runs in the forked child before exec; `prctl` and `getppid` are async-signal-safe,
    // and the closure touches no memory of the parent.
    unsafe {
        command.pre_exec(|| {
            if libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) != 0 {
                return Err(std::io::Error::last_os_error());
            }
            Ok(())
        });
    }
    // Use a separate process group, so that Ctrl-C reaches only the harness, which then stops its children in order.
    command.process_group(0);
}

static CHILD_CPUS: OnceLock<Vec<usize>> = OnceLock::new();

/// Confines every child that is launched from now on to `cpus`. Only the first call has an effect.
pub fn pin_children(cpus: &[usize]) {
    CHILD_CPUS.get_or_init(|| cpus.to_vec());
}

/// Returns the CPUs on which this thread may run, or none if the system does not tell.
pub fn allowed_cpus() -> Vec<usize> {
    #[cfg(not(target_os = "linux"))]
    return Vec::new();
    #[cfg(target_os = "linux")]
    // SAFETY: all zeros are an empty set; the calls access only the set, within its size.
    unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        libc::sched_getaffinity(0, size_of_val(&set), &raw mut set);
        (0..8 * size_of_val(&set)).filter(|&cpu| libc::CPU_ISSET(cpu, &set)).collect()
    }
}

/// Confines the thread `tid`, or this thread if it is 0, to some of the [`allowed_cpus`].
pub fn set_affinity(tid: u32, cpus: &[usize]) -> std::io::Result<()> {
    #[cfg(target_os = "linux")]
    // SAFETY: all zeros are an empty set; the calls access only the set, within its size.
    unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        cpus.iter().for_each(|&cpu| libc::CPU_SET(cpu, &mut set));
        if libc::sched_setaffinity(tid.cast_signed(), size_of_val(&set), &raw const set) != 0 {
            return Err(std::io::Error::last_os_error());
        }
    }
    Ok(())
}

/// `PR_SET_PDEATHSIG` fires when the *thread* that forked ends, not the process. So one thread,
/// which lives as long as the process, forks all children. Those with a slow fsync have a second
/// one, because they inherit its filter.
fn spawn_from_lasting_thread(command: Command, has_slow_fsync: bool) -> std::io::Result<Child> {
    type Job = (Command, mpsc::SyncSender<std::io::Result<Child>>);
    static SPAWNERS: [OnceLock<mpsc::Sender<Job>>; 2] = [const { OnceLock::new() }; 2];
    let spawner = SPAWNERS[usize::from(has_slow_fsync)].get_or_init(|| {
        let (sender, jobs) = mpsc::channel::<Job>();
        std::thread::spawn(move || {
            let filtered = if has_slow_fsync { apply_slow_fsync() } else { Ok(()) };
            for (mut command, reply) in jobs {
                if let Err(error) = &filtered {
                    let _ = reply.send(Err(std::io::Error::other(format!("failed to delay its fsyncs: {error}"))));
                    continue;
                }
                // A child inherits the affinity of the thread that forks it.
                let pinned = CHILD_CPUS.get().map_or(Ok(()), |cpus| set_affinity(0, cpus));
                let _ = reply.send(pinned.and_then(|()| command.spawn()));
            }
        });
        sender
    });
    let (reply, answer) = mpsc::sync_channel(1);
    let gone = || std::io::Error::other("the thread that starts children is gone");
    spawner.send((command, reply)).map_err(|_| gone())?;
    answer.recv().map_err(|_| gone())?
}

#[cfg(target_os = "linux")]
fn apply_slow_fsync() -> std::io::Result<()> {
    walrus_faults::slow_fsync::apply_to_this_thread(|| walrus_faults::slow_fsync::DELAY)
}

#[cfg(not(target_os = "linux"))]
fn apply_slow_fsync() -> std::io::Result<()> {
    Err(std::io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn shell(script: &str, dir: &Path) -> Launch {
        Launch::new("/bin/sh", dir.join("log")).arg("-c").arg(script)
    }

    #[test]
    fn a_child_survives_the_thread_that_asked_for_it() {
        let dir = tempfile::tempdir().unwrap();
        let launch = shell("echo up; exec sleep 60", dir.path());
        let mut child = std::thread::spawn(move || launch.spawn().unwrap()).join().unwrap();
        let log = dir.path().join("log");
        child
            .wait_ready(Duration::from_secs(5), || std::fs::read_to_string(&log).is_ok_and(|t| t.contains("up")))
            .unwrap();
        assert!(child.exited().unwrap().is_none());
        child.stop(Duration::from_secs(5)).unwrap();
        assert!(child.exited().unwrap().is_some());
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn fsyncs_are_delayed_only_in_children_that_were_launched_so() {
        use walrus_faults::slow_fsync::{Delayed, applies_to, check};

        let dir = tempfile::tempdir().unwrap();
        if let Err(error) = check(dir.path()) {
            // The test framework captures `println!`, and CI has to see this line.
            return writeln!(std::io::stderr(), "SKIPPED: failed to delay fsyncs: {error}").unwrap();
        }

        for has_slow_fsync in [true, false] {
            let before = Delayed::read();
            let log = dir.path().join(format!("{has_slow_fsync}.log"));
            let script = "sync \"$0\" && echo synced && exec sleep 60";
            let launch = Launch::new("/bin/sh", &log).arg("-c").arg(script).arg(&log).slow_fsync(has_slow_fsync);
            let mut child = launch.spawn().unwrap();
            child.wait_ready(Duration::from_secs(30), || std::fs::read_to_string(&log).unwrap() == "synced\n").unwrap();
            assert_eq!(applies_to(child.process().pid), has_slow_fsync);
            assert_eq!(before.elapsed().calls, u64::from(has_slow_fsync));
        }
    }

    #[test]
    fn an_early_end_is_reported_with_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut child = shell("echo no such flag >&2; exit 3", dir.path()).spawn().unwrap();
        let error = child.wait_ready(Duration::from_secs(5), || false).unwrap_err().to_string();
        assert!(error.contains("no such flag"), "{error}");
    }

    #[test]
    fn a_child_that_ignores_sigterm_is_killed_and_reported() {
        let dir = tempfile::tempdir().unwrap();
        let mut child = shell("trap '' TERM; echo up; while :; do sleep 0.05; done", dir.path()).spawn().unwrap();
        let log = dir.path().join("log");
        child
            .wait_ready(Duration::from_secs(5), || std::fs::read_to_string(&log).is_ok_and(|t| t.contains("up")))
            .unwrap();
        assert!(child.stop(Duration::from_millis(50)).is_err());
        assert!(child.exited().unwrap().is_some());
    }
}
