//! The backlog of `typical-backlog`: a second topic that is written and verified beforehand, and then read from the
//! device beside the measured load. In `typical-tiered` it is first moved to the broker's bucket.

use std::time::Duration;

use walrus_drivers::Setup;

use super::watch::{WORKER_TIMEOUT, wait_ready};
use super::{Run, all_read, warm_up};
use crate::error::RunError;
use crate::results::csv::SummaryRow;
use crate::results::flags::Flag;
use crate::run::worker::Worker;
use walrus_worker::protocol::{Drained, Event, Job, Load, Spec};

/// Time limit for moving the backlog to the bucket. A slow disk needs minutes for its gigabytes.
const OFFLOAD_TIMEOUT: Duration = Duration::from_mins(10);

/// A stored backlog, with a reader that is connected to every partition.
pub(super) struct Backlog<'a> {
    run: &'a Run<'a>,
    setup: Setup,
    reader: Option<Worker>,
    /// Seconds into the load at which the reader starts. `None` once it has.
    start_s: Option<f64>,
}

impl<'a> Backlog<'a> {
    pub(super) fn write(run: &'a Run<'a>, row: &mut SummaryRow) -> Result<Backlog<'a>, RunError> {
        let case = &run.task.case;
        let topics = vec![format!("{}-backlog", run.setup.topics[0])];
        let setup = Setup {
            topics,
            partitions: case.partitions,
            retention_bytes: None,
            segment_bytes: None,
            ..run.setup.clone()
        };
        let spawn = |job| Worker::spawn(&Spec { setup: setup.clone(), ..run.spec(job) }, None);
        let mut backlog = Backlog { run, setup: setup.clone(), reader: None, start_s: Some(run.task.load.warmup_s) };

        let payload_bytes = Some(run.task.backlog_bytes);
        let load = Load { record_bytes: case.record_bytes(), body: case.body(), payload_bytes, ..Load::default() };
        let mut writer = spawn(Job::Load(load))?;
        wait_ready(&writer)?;
        writer.send("go")?;
        let Drained { acked_sets, records, .. } = drained(&writer)?;
        drop(writer);

        // This precedes the verification, which then checks what the bucket returns, and warms a JVM up for that.
        if case.tiered {
            let offloader = spawn(Job::Offload { timeout: OFFLOAD_TIMEOUT })?;
            offloader.receive(OFFLOAD_TIMEOUT + WORKER_TIMEOUT, "moving the backlog to the bucket")?;
        }

        let verifier = spawn(Job::Verify { acked_sets, threads: run.env.cores, kept_min: None })?;
        let Event::Verified { verification, .. } = verifier.receive(4 * WORKER_TIMEOUT, "verifying the backlog")?
        else {
            return Err(RunError::WorkerDied);
        };
        if let Err(why) = verification.check(run.guarantees) {
            row.flags.add(Flag::Disproved);
            return Err(RunError::System(format!("in the backlog, {why}")));
        }

        let reader = backlog.reader.insert(spawn(Job::Read { records, threads: case.partitions })?);
        wait_ready(reader)?;
        crate::host::cores::pin_client(reader.process().pid)?;
        if !row.flags.has(Flag::External) {
            run.evict(row)?;
        }
        Ok(backlog)
    }

    /// Starts the reader when the load's warm-up is over.
    pub(super) fn start_if_due(&mut self, t_s: f64) -> Result<(), RunError> {
        let reader = self.start_s.take_if(|start_s| t_s >= *start_s).and(self.reader.as_mut());
        reader.map_or(Ok(()), |reader| reader.send("go"))
    }

    /// Waits for the reader and records its rate.
    pub(super) fn finish(mut self, row: &mut SummaryRow) -> Result<(), RunError> {
        self.start_if_due(f64::MAX)?;
        let read = drained(self.reader.as_ref().ok_or(RunError::WorkerDied)?)?;
        row.drain_per_s = Some(read.records as f64 / read.duration_s);
        all_read(&read)
    }
}

impl Drop for Backlog<'_> {
    /// Removes the topic, also after a failure, because the server may outlive the run.
    fn drop(&mut self) {
        self.reader = None;
        if let Err(error) = warm_up::remove_topics(self.run.system, &self.setup) {
            eprintln!("failed to remove topic {}: {error}", self.setup.topics[0]);
        }
    }
}

pub(super) fn drained(worker: &Worker) -> Result<Drained, RunError> {
    loop {
        if let Event::Drained(drained) = worker.receive(WORKER_TIMEOUT, "writing or reading the backlog")? {
            return Ok(*drained);
        }
    }
}
