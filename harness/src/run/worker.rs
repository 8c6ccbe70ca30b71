//! The harness's handle to a worker process: spawns it, exchanges messages with it and kills it.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use crate::error::{RunError, check_stop};
use walrus_drivers::Process;
use walrus_faults::MemoryLimit;
use walrus_ssh::{Kept, Program, SshHost};
use walrus_worker::protocol::{Event, Spec};

/// A running worker process. It is killed on drop, and when the harness exits.
#[derive(Debug)]
pub struct Worker {
    handle: Handle,
    events: Receiver<Event>,
    servers: Rc<[MemoryLimit]>,
}

#[derive(Debug)]
enum Handle {
    Local(Child),
    OnHost(Kept),
}

impl Worker {
    /// Starts `command` (by default `harness worker`) and sends it `spec`. Call this from the main thread, because the
    /// kernel kills the worker when the *thread* that started it exits.
    pub fn spawn(spec: &Spec, command: Option<Vec<String>>) -> Result<Worker, RunError> {
        Worker::spawn_on(None, spec, command)
    }

    /// Like [`Worker::spawn`], but on `host` if there is one.
    pub fn spawn_on(
        host: Option<&Arc<SshHost>>,
        spec: &Spec,
        command: Option<Vec<String>>,
    ) -> Result<Worker, RunError> {
        let own = || -> Result<Vec<String>, std::io::Error> {
            Ok(vec![std::env::current_exe()?.display().to_string(), "worker".into()])
        };
        let words = command.map_or_else(own, Ok)?;
        let (sender, events) = mpsc::channel();
        let on_line = move |line: String| match Event::parse(&line) {
            Ok(event) => drop(sender.send(event)),
            Err(error) => eprintln!("failed to parse a message from the worker ({error}): {line}"),
        };
        let handle = match host {
            Some(host) => Handle::OnHost(host.spawn(&Program::new(words), Stdio::inherit(), on_line)?),
            None => Handle::Local(spawn_local(&words, on_line)?),
        };

        let mut worker = Worker { handle, events, servers: Rc::default() };
        worker.send(&serde_json::to_string(spec).map_err(std::io::Error::from)?)?;
        Ok(worker)
    }

    /// Makes [`Worker::receive`] fail once a server has left its control group. The clients would retry for minutes.
    #[must_use]
    pub fn watching(mut self, servers: Rc<[MemoryLimit]>) -> Worker {
        self.servers = servers;
        self
    }

    pub fn process(&self) -> Process {
        match &self.handle {
            Handle::Local(child) => Process::local(child.id()),
            Handle::OnHost(kept) => Process { pid: kept.pid(), host: Some(Arc::clone(kept.host())) },
        }
    }

    /// Sends one line.
    pub fn send(&mut self, line: &str) -> Result<(), RunError> {
        let stdin = match &mut self.handle {
            Handle::Local(child) => child.stdin.as_mut().ok_or(RunError::WorkerDied)?,
            Handle::OnHost(kept) => {
                kept.send_line(line);
                return Ok(());
            }
        };
        // A failed worker has closed its stdin. Its error arrives as an event.
        match stdin.write_all(format!("{line}\n").as_bytes()) {
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
            result => Ok(result?),
        }
    }

    /// Receives the next event. Fails on a timeout, a worker failure or an interrupt. `doing` names the current step
    /// for the timeout error.
    pub fn receive(&self, timeout: Duration, doing: &'static str) -> Result<Event, RunError> {
        let deadline = Instant::now() + timeout;
        loop {
            check_stop()?;
            if self.servers.iter().any(MemoryLimit::is_empty) {
                return Err(RunError::System("a server has exited".into()));
            }
            match self.events.recv_timeout(Duration::from_millis(50)) {
                Ok(Event::Failed { error }) => {
                    let host = self.process().host.map(|host| format!("{}: ", host.entry()));
                    return Err(RunError::System(host.unwrap_or_default() + &error));
                }
                Ok(event) => return Ok(event),
                Err(RecvTimeoutError::Disconnected) => return Err(RunError::WorkerDied),
                Err(RecvTimeoutError::Timeout) if Instant::now() > deadline => {
                    return Err(RunError::Timeout(timeout, doing));
                }
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) -> Result<(), RunError> {
        match &mut self.handle {
            Handle::Local(child) => child.kill().and_then(|()| child.wait().map(drop))?,
            Handle::OnHost(kept) => kept.kill()?,
        }
        Ok(())
    }

    /// Asks the worker to close its system and exit, and kills it if that takes more than a minute.
    pub fn quit(mut self) -> Result<(), RunError> {
        self.send("quit")?;
        match &mut self.handle {
            Handle::Local(child) => child.stdin = None,
            Handle::OnHost(kept) => kept.close_input(),
        }
        let deadline = Instant::now() + Duration::from_mins(1);
        while !self.has_exited()? {
            if Instant::now() > deadline || check_stop().is_err() {
                return self.kill();
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }

    fn has_exited(&mut self) -> Result<bool, RunError> {
        Ok(match &mut self.handle {
            Handle::Local(child) => child.try_wait()?.is_some(),
            Handle::OnHost(kept) => kept.exited()?.is_some(),
        })
    }
}

/// Starts a child, and a thread that calls `on_line` with each line of its stdout.
fn spawn_local(words: &[String], on_line: impl FnMut(String) + Send + 'static) -> Result<Child, RunError> {
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).stdin(Stdio::piped()).stdout(Stdio::piped());
    // In its own process group the worker does not receive Ctrl-C, so the harness can stop its children in order.
    command.process_group(0);
    #[cfg(target_os = "linux")]
    // SAFETY: runs in the forked child before exec; `prctl` is async-signal-safe, and the
    // closure touches no memory of the parent.
    unsafe {
        command.pre_exec(|| {
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            Ok(())
        });
    }

    let mut child = command.spawn()?;
    let stdout = child.stdout.take().ok_or(RunError::WorkerDied)?;
    std::thread::spawn(move || BufReader::new(stdout).lines().map_while(Result::ok).for_each(on_line));
    Ok(child)
}

impl Drop for Worker {
    fn drop(&mut self) {
        // An error cannot be reported here, and the worker dies with this process anyway.
        let _ = self.kill();
    }
}
