//! Follows a worker through a run: waits until it is ready, collects its samples and injects the failover fault.

use std::time::{Duration, Instant};

use walrus_drivers::Server;

use crate::error::RunError;
use crate::host::meter::Meter;
use crate::results::csv::ThroughputRow;
use crate::worker::process::Worker;
use crate::worker::protocol::{Drained, Event};

/// A worker that sends nothing for this long is considered stuck.
pub(super) const WORKER_TIMEOUT: Duration = Duration::from_mins(3);

/// Waits until the worker has opened the system.
pub(super) fn wait_ready(worker: &Worker) -> Result<(), RunError> {
    match worker.receive(WORKER_TIMEOUT, "opening the system")? {
        Event::Ready => Ok(()),
        _ => Err(RunError::WorkerDied),
    }
}

/// The fault of a failover run: kill the leader of `topic` at `at_ms`.
pub(super) struct Fault<'a> {
    pub(super) server: &'a mut dyn Server,
    pub(super) topic: &'a str,
    pub(super) at_ms: u64,
}

/// Collects samples until the worker has drained.
pub(super) fn watch(
    worker: &Worker,
    meter: &mut Meter,
    curve: &mut Vec<ThroughputRow>,
    run_id: &str,
    mut fault: Option<Fault<'_>>,
) -> Result<Drained, RunError> {
    loop {
        match worker.receive(WORKER_TIMEOUT, "running the load")? {
            Event::Sample { t_ms, records, bytes } => {
                meter.sample();
                if let Some(Fault { server, topic, .. }) = fault.take_if(|fault| t_ms >= fault.at_ms) {
                    server.kill_leader_of(topic)?;
                }
                curve.push(ThroughputRow {
                    run_id: run_id.to_owned(),
                    t_ms,
                    records_acked: records,
                    bytes_acked: bytes,
                    dirty_bytes: crate::host::proc::dirty_bytes(),
                });
            }
            Event::Drained(drained) => {
                curve.push(ThroughputRow {
                    run_id: run_id.to_owned(),
                    t_ms: Duration::from_secs_f64(drained.duration_s).as_millis() as u64 + 1,
                    records_acked: drained.records,
                    bytes_acked: drained.bytes,
                    dirty_bytes: crate::host::proc::dirty_bytes(),
                });
                return Ok(*drained);
            }
            _ => {}
        }
    }
}

/// Lets the system finish flushing and compacting, and returns the seconds that took.
pub(super) fn settle(worker: &mut Worker) -> Result<f64, RunError> {
    worker.send("settle")?;
    let asked = Instant::now();
    match worker.receive(WORKER_TIMEOUT * 2, "flushing and compacting")? {
        Event::Settled { seconds } => Ok(seconds),
        _ => Ok(asked.elapsed().as_secs_f64()),
    }
}
