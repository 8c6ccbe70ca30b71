//! The harness's end of one keeper: an `ssh` process, a thread that sends orders and heartbeats, and one that reads.
//!
//! **Invariant:** only a keeper's report says that a process has exited. If a channel ends without one, its host is
//! lost for the rest of the run.

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use crate::Error;
use crate::keeper::{Order, Report};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A host that keeps its connection but does not answer for this long is lost too. Its disk may have stalled.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_mins(5);

static FIRST_LOSS: OnceLock<Error> = OnceLock::new();

/// Returns the error of the first host that this process has lost, if there is one.
pub fn first_loss() -> Option<&'static Error> {
    FIRST_LOSS.get()
}

/// Whether a host is lost. All its channels share this.
#[derive(Debug)]
pub(crate) struct Health {
    host: String,
    loss: OnceLock<Error>,
}

impl Health {
    pub(crate) fn new(host: String) -> Health {
        Health { host, loss: OnceLock::new() }
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        self.loss.get().cloned().map_or(Ok(()), Err)
    }

    /// Marks the host as lost, and returns the error of its first loss.
    pub(crate) fn lose(&self, why: &str) -> Error {
        let loss = self.loss.get_or_init(|| {
            Error(format!(
                "lost {}: {why}. This is a fault of the run, and says nothing about the broker; check the host and \
                 its network",
                self.host
            ))
        });
        FIRST_LOSS.get_or_init(|| loss.clone());
        loss.clone()
    }
}

/// A keeper whose child has started. Dropping it ends the keeper's input, and waits for `ssh`.
#[derive(Debug)]
pub(crate) struct Channel {
    ssh: Child,
    pid: u32,
    /// `None` ends the keeper's input.
    orders: Sender<Option<Order>>,
    /// All reports except the child's output.
    reports: Receiver<Report>,
    status: Option<ExitStatus>,
    health: Arc<Health>,
}

impl Channel {
    /// Starts `ssh`, whose remote command reads `preamble` and then becomes a keeper, and sends that the order `start`.
    pub(crate) fn open(
        mut command: Command,
        preamble: Arc<[u8]>,
        start: Order,
        health: &Arc<Health>,
        mut on_line: impl FnMut(String) + Send + 'static,
    ) -> Result<Channel, Error> {
        health.check()?;
        // In a session of its own, `ssh` gets no Ctrl-C, so that the harness can stop the brokers in order. It needs no
        // signal when the harness dies: its input ends, and so does the keeper.
        // SAFETY: runs in the forked child before exec, and `setsid` is async-signal-safe.
        unsafe { command.pre_exec(|| if libc::setsid() < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }) };
        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut ssh = spawned.map_err(|error| health.lose(&format!("failed to run ssh ({error})")))?;

        let stdin = ssh.stdin.take().expect("it is a pipe");
        let (orders, unsent) = mpsc::channel();
        thread::spawn(move || send_orders(stdin, &preamble, &unsent));

        let stdout = BufReader::new(ssh.stdout.take().expect("it is a pipe"));
        let (sender, reports) = mpsc::channel();
        let shared = Arc::clone(health);
        thread::spawn(move || {
            let mut has_ended = false;
            for line in stdout.split(b'\n').map_while(Result::ok) {
                match serde_json::from_slice(&line) {
                    Ok(Report::Output(line)) => on_line(line),
                    Ok(report) => {
                        has_ended = matches!(report, Report::Exited(_) | Report::NotStarted { .. });
                        let _ = sender.send(report);
                    }
                    // The login's start-up files may print anything.
                    Err(_) => {}
                }
            }
            if !has_ended {
                shared.lose("its connection has ended");
            }
            // Only now, so that a receiver that sees the end also sees the loss.
            drop((on_line, sender));
        });

        let mut channel = Channel { ssh, pid: 0, orders, reports, status: None, health: Arc::clone(health) };
        // The copy of a preamble may take any time, and the host watches its progress.
        channel.reports.recv().map_err(|_| health.lose("its connection has ended"))?;
        channel.send(start);
        match channel.receive()? {
            Report::Started { pid } => channel.pid = pid,
            Report::NotStarted { error } => return Err(Error(format!("{}: failed to start {error}", health.host))),
            other => return Err(health.lose(&format!("its keeper sent {other:?}"))),
        }
        Ok(channel)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// Sends an order. If the channel has ended, [`Channel::exited`] says why.
    pub(crate) fn send(&self, order: Order) {
        let _ = self.orders.send(Some(order));
    }

    pub(crate) fn exited(&mut self) -> Result<Option<ExitStatus>, Error> {
        if let Ok(Report::Exited(status)) = self.reports.try_recv() {
            self.status = Some(ExitStatus::from_raw(status));
        }
        self.health.check().map(|()| self.status)
    }

    pub(crate) fn wait(&mut self) -> Result<ExitStatus, Error> {
        loop {
            if let Some(status) = self.exited()? {
                return Ok(status);
            }
            if let Report::Exited(status) = self.receive()? {
                self.status = Some(ExitStatus::from_raw(status));
            }
        }
    }

    fn receive(&self) -> Result<Report, Error> {
        self.reports.recv_timeout(ANSWER_TIMEOUT).map_err(|_| self.health.lose("it does not answer"))
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        if self.pid != 0 {
            // With a report of the exit, the end of the channel is not a loss.
            self.send(Order::Signal(libc::SIGKILL));
            let _ = self.wait();
        }
        let _ = self.orders.send(None);

        // The end of the input makes a keeper that can still be reached clean up at once. Others do after their lease.
        let deadline = Instant::now() + 2 * HEARTBEAT_INTERVAL;
        while matches!(self.ssh.try_wait(), Ok(None)) && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
        let _ = self.ssh.kill().and_then(|()| self.ssh.wait());
    }
}

fn send_orders(mut stdin: ChildStdin, preamble: &[u8], orders: &Receiver<Option<Order>>) -> io::Result<()> {
    stdin.write_all(preamble)?;
    // No heartbeat may precede the first order, because the host would take it for a part of the preamble.
    let mut next = orders.recv().ok().flatten();
    while let Some(order) = next {
        stdin.write_all((serde_json::to_string(&order)? + "\n").as_bytes())?;
        next = match orders.recv_timeout(HEARTBEAT_INTERVAL) {
            Err(RecvTimeoutError::Timeout) => Some(Order::Heartbeat),
            received => received.ok().flatten(),
        };
    }
    Ok(())
}
