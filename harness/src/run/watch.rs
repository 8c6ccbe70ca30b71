//! Follows a worker through a run: waits until it is ready, and collects its samples.

use std::time::{Duration, Instant};

use walrus_worker::meminfo;

use crate::error::RunError;
use crate::host::meter::Meter;
use crate::results::csv::ThroughputRow;
use crate::run::worker::Worker;
use walrus_worker::protocol::{Drained, Event};

/// A worker that sends nothing for this long is considered stuck.
pub(super) const WORKER_TIMEOUT: Duration = Duration::from_mins(3);

/// Waits until the worker has opened the system.
pub(super) fn wait_ready(worker: &Worker) -> Result<(), RunError> {
    match worker.receive(WORKER_TIMEOUT, "opening the system")? {
        Event::Ready => Ok(()),
        _ => Err(RunError::WorkerDied),
    }
}

/// Collects samples until the worker has drained, and calls `on_sample` with the time of each in milliseconds.
pub(super) fn watch(
    worker: &Worker,
    meter: &mut Meter,
    curve: &mut Vec<ThroughputRow>,
    run_id: &str,
    on_sample: &mut dyn FnMut(u64) -> Result<(), RunError>,
) -> Result<Drained, RunError> {
    loop {
        match worker.receive(WORKER_TIMEOUT, "running the load")? {
            Event::Sample { t_ms, records, bytes } => {
                meter.sample();
                on_sample(t_ms)?;
                curve.push(ThroughputRow {
                    run_id: run_id.to_owned(),
                    t_ms,
                    records_acked: records,
                    bytes_acked: bytes,
                    dirty_bytes: meminfo::dirty_bytes(),
                });
            }
            Event::Ramped => meter.restart(),
            Event::Drained(drained) => {
                curve.push(ThroughputRow {
                    run_id: run_id.to_owned(),
                    t_ms: Duration::from_secs_f64(drained.duration_s).as_millis() as u64 + 1,
                    records_acked: drained.records,
                    bytes_acked: drained.bytes,
                    dirty_bytes: meminfo::dirty_bytes(),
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
