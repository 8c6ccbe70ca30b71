//! Follows the workers through a run: waits until they are ready, and collects their samples.

use std::time::Duration;

use crate::error::RunError;
use crate::host::meter::Meter;
use crate::results::csv::ThroughputRow;
use crate::run::steering::{MEASURE, Steering};
use crate::run::worker::Worker;
use crate::run::workers::{Progress, Workers};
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

/// Collects samples and steers the load until all workers have drained. Calls `on_sample` with the time of each sample
/// in milliseconds.
pub(super) fn watch(
    workers: &mut Workers,
    mut steering: Steering,
    meter: &mut Meter,
    curve: &mut Vec<ThroughputRow>,
    run_id: &str,
    on_sample: &mut dyn FnMut(u64) -> Result<(), RunError>,
) -> Result<Drained, RunError> {
    loop {
        match workers.progress()? {
            Progress::Sample(sample) => {
                meter.sample()?;
                let dirty_bytes = meter.dirty_bytes();
                if let Some(command) = steering.observe(sample, dirty_bytes) {
                    workers.send(command)?;
                    if command == MEASURE {
                        meter.restart()?;
                    }
                }

                on_sample(sample.t_ms)?;
                curve.push(ThroughputRow {
                    run_id: run_id.to_owned(),
                    t_ms: sample.t_ms,
                    records_acked: sample.records,
                    bytes_acked: sample.bytes,
                    dirty_bytes,
                });
            }
            Progress::Drained(mut drained) => {
                if let Some(command) = steering.finish(&mut drained) {
                    workers.send(command)?;
                }
                curve.push(ThroughputRow {
                    run_id: run_id.to_owned(),
                    t_ms: Duration::from_secs_f64(drained.duration_s).as_millis() as u64 + 1,
                    records_acked: drained.records,
                    bytes_acked: drained.bytes,
                    dirty_bytes: meter.dirty_bytes(),
                });
                return Ok(*drained);
            }
        }
    }
}
