//! The worker: the process in which the client (or the embedded store) runs.
//!
//! Everything that the harness does for each record belongs in this crate. The profile `measure` compiles the rest of
//! the harness without optimisation, which takes a seventh of the time.
//!
//! # Protocol
//! The harness starts one worker per job and client host, and exchanges lines of JSON with it. A worker written in
//! another language only needs to implement `load` jobs.
//!
//! ```text
//! harness                                   worker
//!   │ stdin, line 1: the spec                  │
//!   │─────────────────────────────────────────▶│ open the system, create topics, prepare records
//!   │◀──────────────────────── {"event":"ready"}
//!   │ go                                       │
//!   │─────────────────────────────────────────▶│ the clock starts
//!   │◀─────── {"event":"sample","t_ms":500,"records":N,"bytes":N}     every 500 ms, cumulative acks
//!   │◀─────── {"event":"drained", …}           │ after the last ack; nothing is closed yet
//!   │ settle                                   │ (or SIGKILL, to verify durability)
//!   │─────────────────────────────────────────▶│
//!   │◀─────── {"event":"settled","seconds":S}  │ background work is done; S is not part of the measured time
//!   │ quit (or end of file)                    │
//!   │─────────────────────────────────────────▶│ exit 0
//! ```
//! At any time the worker may send `{"event":"failed","error":"cause; remedy"}` and exit. Other diagnostics go to
//! stderr.
//!
//! The spec is `{"system", "deployment", "setup", "job"}`. From `setup`, a load job needs `endpoint` ("host:port"),
//! `topics` (names), `producers`, `one_in_flight`, `in_flight_bytes` (per producer), `variant` (keywords) and
//! `settings`. A load job looks like this:
//! ```json
//! {"kind":"load", "record_bytes":{"min":500,"max":1024}, "seconds":10.0, "payload_bytes":null,
//!  "rate_per_s":null, "warmup_s":0.0, "tail":false}
//! ```
//! - Closed loop (`rate_per_s` is null): each producer keeps at most `in_flight_bytes` (or one
//!   record) unacknowledged. It ends after `seconds`, or after `payload_bytes` over all producers
//!   together, whichever is first (one of them may be null). Then the window is drained.
//! - Open loop: record number t of producer p of P is due `(t·P + p) / rate_per_s` seconds after
//!   `go`. Latency counts from then. Records due before `warmup_s` are not timed.
//! - [`crate::record`] defines the record format. A producer's records have the sequence numbers 0, 1, 2 …
//!   Record t goes to the producer's topic number t mod k, with the per-topic sequence t div k. The k topics of
//!   producer p are p, p+P, p+2P …, or only p mod T if there are more producers than topics.
//!
//! `drained`:
//! ```json
//! {"event":"drained", "duration_s":1.5, "records":10, "bytes":7600, "rejected":0,
//!  "acked_sets":[{"producer":0, "sent":10, "acked":[[0,10]]}],
//!  "latencies":[[120500,9],[900000,1]], "lateness":[]}
//! ```
//! `duration_s` runs from `go` to the last ack; `acked` holds half-open, sorted ranges of sequence numbers;
//! `latencies` is a histogram, as pairs of nanoseconds and a count.
//!
//! The harness *steers* a load that has a ramp or a lag, so that all workers change its phase together. It answers
//! some samples with `measure`, `pause` or `resume`, and sends `stop` exactly once, if need be after `drained`.

pub mod acks;
pub mod assignment;
mod follow;
pub mod histogram;
mod inspect;
pub mod keys;
pub mod load;
pub mod meminfo;
pub mod protocol;
mod queue;
mod read;
pub mod record;
pub mod survival;
#[cfg(test)]
mod tests;
pub mod verify;
mod write;

use std::io::{BufRead, Write};
use std::time::{Duration, Instant};

use walrus_drivers::{DriverError, Session, System, Usage, registry};

use self::protocol::{Event, Job, Spec};
use self::survival::Trial;

/// Time between two samples.
pub const SAMPLE_EVERY: Duration = Duration::from_millis(500);
/// Time between two samples in an open loop with events or a lag.
const SAMPLE_OFTEN: Duration = Duration::from_millis(100);

/// An error that ends a worker.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    /// The first input line is not a valid spec.
    #[error("invalid job spec: {0}")]
    Spec(#[from] serde_json::Error),
    /// The pipe to the harness is broken.
    #[error("lost the connection to the harness: {0}")]
    Pipe(#[from] std::io::Error),
    #[error("{0}")]
    Driver(#[from] DriverError),
    #[error("a thread of the worker panicked")]
    Panic,
}

/// Runs a [`Job::Crash`]. The harness provides it, because such a job starts servers and further workers.
pub type CrashTrial = fn(&Spec, &Trial, &dyn System) -> Result<(), WorkerError>;

/// Runs one job over stdin and stdout, and returns the process exit code.
pub fn main(crash_trial: CrashTrial) -> i32 {
    match run(crash_trial) {
        Ok(()) => 0,
        Err(WorkerError::Pipe(_)) => 2,
        Err(error) => {
            let _ = send_event(&Event::Failed { error: error.to_string() });
            1
        }
    }
}

fn run(crash_trial: CrashTrial) -> Result<(), WorkerError> {
    let mut line = String::new();
    std::io::stdin().lock().read_line(&mut line)?;
    let spec: Spec = serde_json::from_str(&line)?;
    let system =
        registry::find(&spec.setup.tools, &spec.system, spec.deployment).ok_or_else(|| DriverError::Unavailable {
            cause: format!("unknown system `{}`", spec.system),
            remedy: "`harness systems` lists the known ones".into(),
        })?;
    if let Job::Crash(trial) = &spec.job {
        return crash_trial(&spec, trial, system.as_ref());
    }
    let opening = Instant::now();
    let session = system.open(&spec.setup)?;
    run_job(&spec, session.as_ref(), opening)
}

fn run_job(spec: &Spec, session: &dyn Session, opening: Instant) -> Result<(), WorkerError> {
    match &spec.job {
        Job::Load(load) => {
            session.create_topics()?;
            let drained = match spec.setup.usage {
                Usage::Queue(queue) => queue::run(&spec.setup, session, load, queue, ready)?,
                _ => write::run(&spec.setup, session, load, ready)?,
            };
            send_event(&Event::Drained(Box::new(drained)))?;
            settle(session)
        }

        Job::Verify { acked_sets, threads, kept_min } => {
            let open_s = opening.elapsed().as_secs_f64();
            let verification = match spec.setup.usage {
                Usage::Queue(_) => queue::verify(&spec.setup, session, &acked_sets[0], read::IDLE_TIMEOUT)?,
                _ => read::verify(&spec.setup, session, acked_sets, *threads, *kept_min)?,
            };
            send_event(&Event::Verified { verification, open_s })?;
            settle(session)
        }

        Job::Inspect { acked_sets } => {
            let verification = inspect::run(&spec.setup, session, acked_sets)?;
            let reported_loss = session.reported_loss()?;
            send_event(&Event::Inspected { verification, reported_loss })?;
            settle(session)
        }

        // `run` handles this job before opening a session.
        Job::Crash(_) => Ok(()),

        Job::Read { records, threads } => {
            let drained = read::measure(&spec.setup, session, *records, *threads)?;
            send_event(&Event::Drained(Box::new(drained)))?;
            settle(session)
        }

        Job::Compact => {
            if ready()? {
                timed(|| session.start_compaction())?;
            }
            settle(session)
        }

        Job::Offload { timeout } => timed(|| session.move_to_bucket(*timeout)),
        Job::Remove => remove_topics(session),
    }
}

fn remove_topics(session: &dyn Session) -> Result<(), WorkerError> {
    let started = Instant::now();
    let event = if session.remove_topics()? {
        Event::Settled { seconds: started.elapsed().as_secs_f64() }
    } else {
        Event::Failed { error: "this system cannot remove topics from a running server".to_owned() }
    };
    Ok(send_event(&event)?)
}

/// Runs `work`, and tells the harness how long it took.
fn timed(work: impl FnOnce() -> Result<(), DriverError>) -> Result<(), WorkerError> {
    let started = Instant::now();
    work()?;
    Ok(send_event(&Event::Settled { seconds: started.elapsed().as_secs_f64() })?)
}

/// Serves `settle` commands until any other command or the end of input.
fn settle(session: &dyn Session) -> Result<(), WorkerError> {
    while let Some(command) = read_command()? {
        match command.as_str() {
            "settle" => timed(|| session.settle())?,
            _ => return Ok(()),
        }
    }
    Ok(())
}

/// Sends `ready` and waits for `go`. Returns false if anything else arrives.
pub fn ready() -> Result<bool, WorkerError> {
    send_event(&Event::Ready)?;
    Ok(read_command()?.as_deref() == Some("go"))
}

/// Reads the next command, or `None` at the end of input.
fn read_command() -> Result<Option<String>, std::io::Error> {
    let mut line = String::new();
    let bytes = std::io::stdin().lock().read_line(&mut line)?;
    Ok((bytes > 0).then(|| line.trim().to_owned()))
}

/// Sends an event to the harness.
pub fn send_event(event: &Event) -> Result<(), std::io::Error> {
    let mut line = serde_json::to_vec(event)?;
    line.push(b'\n');
    let mut out = std::io::stdout().lock();
    out.write_all(&line)?;
    out.flush()
}
