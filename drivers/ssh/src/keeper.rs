//! The keeper: the parent of every process on a host. It reads orders on stdin and writes reports on stdout, as lines
//! of JSON.
//!
//! `ssh` alone cannot do its job. It does not pass signals on, its remote command survives a lost connection, and its
//! exit code 255 stands both for a killed command and for a lost connection.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// A keeper that gets no order for this long kills its child.
const LEASE: Duration = Duration::from_secs(15);
/// How often a child that has closed its output is checked for its exit.
const EXIT_POLL: Duration = Duration::from_millis(1);
/// The start of the name of a run's directory.
pub(crate) const DIR_PREFIX: &str = "walrus-bench-host-";

/// What to run on a host.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Program {
    /// The program and its arguments. No shell sees them. If the first word is the local path of a program of the
    /// bundle, the host runs its copy.
    pub words: Vec<String>,
    /// Environment variables added to those of the login.
    pub envs: Vec<(String, String)>,
}

impl Program {
    /// Creates a program without further environment variables.
    pub fn new(words: impl IntoIterator<Item = impl Into<String>>) -> Program {
        Program { words: words.into_iter().map(Into::into).collect(), envs: Vec::new() }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Order {
    /// The first order. `dir` is the run's directory, which its owner removes in the end.
    Start {
        program: Program,
        dir: PathBuf,
        is_owner: bool,
    },
    Heartbeat,
    Signal(i32),
    /// A line for the child's stdin.
    Input(String),
    CloseInput,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    /// The keeper waits for `Start`.
    Ready,
    Started {
        pid: u32,
    },
    NotStarted {
        error: String,
    },
    /// A line of the child's stdout.
    Output(String),
    /// The last report, with the status of `wait`. A keeper that has killed its child by itself sends none.
    Exited(i32),
}

enum Event {
    Order(Order),
    OrdersEnded,
    OutputEnded,
}

/// Runs a keeper. Call this from the main thread, because the child dies with the thread that has started it.
pub fn run() -> io::Result<()> {
    let (sender, events) = mpsc::channel();
    let orders = sender.clone();
    thread::spawn(move || {
        for order in io::stdin().lines().map_while(|line| serde_json::from_str(&line.ok()?).ok()) {
            let _ = orders.send(Event::Order(order));
        }
        let _ = orders.send(Event::OrdersEnded);
    });
    report(&Report::Ready)?;
    let Ok(Event::Order(Order::Start { program, dir, is_owner })) = events.recv_timeout(LEASE) else {
        return Err(io::Error::other("no program to start; only `harness run --hosts` uses this command"));
    };

    // The owner waits for this lock. A process that still ran could otherwise create the directory again.
    let lock = File::open(&dir)?;
    lock.lock_shared()?;
    dir.metadata()?;

    let mut child = match spawn(&program) {
        Ok(child) => child,
        Err(error) => return report(&Report::NotStarted { error: format!("{}: {error}", program.words[0]) }),
    };
    let status = keep(&mut child, &events, sender);
    if !matches!(status, Ok(Some(_))) {
        signal(&child, libc::SIGKILL);
        child.wait()?;
    }

    if is_owner {
        lock.lock()?;
        remove(&dir)?;
    }
    drop(lock);
    status?.map_or(Ok(()), |status| report(&Report::Exited(status.into_raw())))
}

fn spawn(program: &Program) -> io::Result<Child> {
    let mut command = Command::new(&program.words[0]);
    command.args(&program.words[1..]).envs(program.envs.iter().cloned());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
    // SAFETY: runs in the forked child before exec. It makes only system calls, on its own stack.
    unsafe {
        command.pre_exec(|| {
            // A login usually allows 1,024 open files, which is too few for a broker.
            let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
            libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit);
            limit.rlim_cur = limit.rlim_max;
            libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit);
            #[cfg(target_os = "linux")]
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            Ok(())
        });
    }
    command.spawn()
}

/// Carries out orders until the child has exited. Returns `None` if the orders end or the lease expires first.
fn keep(child: &mut Child, events: &Receiver<Event>, sender: Sender<Event>) -> io::Result<Option<ExitStatus>> {
    report(&Report::Started { pid: child.id() })?;

    // Each pipe has a thread, so that neither a frozen child nor a cut link can block the one that watches the lease.
    let stdout = BufReader::new(child.stdout.take().expect("it is a pipe"));
    thread::spawn(move || {
        for line in stdout.split(b'\n').map_while(Result::ok) {
            let _ = report(&Report::Output(String::from_utf8_lossy(&line).into_owned()));
        }
        let _ = sender.send(Event::OutputEnded);
    });
    let mut stdin = child.stdin.take().expect("it is a pipe");
    let (input, lines) = mpsc::channel::<String>();
    thread::spawn(move || lines.iter().try_for_each(|line| writeln!(stdin, "{line}")));

    let mut input = Some(input);
    let mut has_output = true;
    let mut renewed = Instant::now();
    while let Some(left) = LEASE.checked_sub(renewed.elapsed()) {
        if !has_output && let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        match events.recv_timeout(if has_output { left } else { EXIT_POLL }) {
            Ok(Event::Order(order)) => {
                renewed = Instant::now();
                match order {
                    Order::Signal(number) => signal(child, number),
                    Order::Input(line) => drop(input.as_ref().map(|input| input.send(line))),
                    Order::CloseInput => input = None,
                    Order::Heartbeat | Order::Start { .. } => {}
                }
            }
            Ok(Event::OutputEnded) => has_output = false,
            Ok(Event::OrdersEnded) => break,
            Err(_) => {}
        }
    }
    Ok(None)
}

/// Signals the child's process group.
fn signal(child: &Child, number: i32) {
    // SAFETY: passes no memory. The child has not been reaped, so the group's id is still its own.
    unsafe { libc::kill(-child.id().cast_signed(), number) };
}

fn remove(dir: &Path) -> io::Result<()> {
    if !dir.file_name().is_some_and(|name| name.to_string_lossy().starts_with(DIR_PREFIX)) {
        return Err(io::Error::other(format!("{} is not the directory of a run", dir.display())));
    }
    std::fs::remove_dir_all(dir)
}

fn report(report: &Report) -> io::Result<()> {
    // The first line break ends anything that the login's start-up files have printed.
    io::stdout().write_all(format!("\n{}\n", serde_json::to_string(report)?).as_bytes())
}
