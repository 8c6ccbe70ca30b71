//! Measures a remote cluster. Its processes cannot be observed or killed, so only the client's view is recorded.

use std::time::Instant;

use walrus_drivers::remote::RemoteCluster;

use super::watch::{WORKER_TIMEOUT, wait_ready};
use super::{Outcome, Run, warm_up};
use crate::error::RunError;
use crate::results::flags::Flag;
use crate::run::worker::Worker;
use walrus_worker::protocol::{Event, Job, Load};

/// Limits of the load that precedes a row's first round. A remote JIT compiler cannot be observed, so the time is
/// fixed, unless the profile allows less.
pub const WARM_UP_S: f64 = 15.0;
pub const WARM_UP_BYTES: u64 = 4_000_000_000;
/// The client is the bottleneck if it uses more than this share of its machine's cores.
const CLIENT_BOUND_SHARE: f64 = 0.85;

impl Run<'_> {
    /// Warms the cluster up, measures it, and removes the topics. After an interrupt, `RemoteCluster::clean_up` does.
    pub(super) fn measure_remote(
        mut self,
        cluster: &RemoteCluster,
        warm_up_s_max: f64,
        outcome: &mut Outcome,
    ) -> Result<(), RunError> {
        self.kill = false;
        let row = &mut outcome.summary;
        row.flags.add(Flag::External);
        row.case.nodes = cluster.brokers;
        row.case.replicas = cluster.replicas;

        let topics = self.setup.topics.clone();
        let named = |phase: &str| topics.iter().map(|topic| format!("{}{phase}{topic}", cluster.prefix)).collect();
        if self.task.round == 1 && warm_up_s_max > 0.0 {
            self.setup.topics = named("warm-");
            let warmed = self.warm_remote(WARM_UP_S.min(warm_up_s_max));
            warm_up::remove_topics(self.system, &self.setup)?;
            row.warmup_s = warmed?;
        }

        self.setup.topics = named("");
        let measured = self.measure(&mut None, outcome);
        let row = &mut outcome.summary;
        // These were measured on the client's machine.
        row.peak_rss_mb = None;
        row.disk_bytes_per_payload_byte = None;
        row.device_flushes = None;
        let client_cores = row.cpu_s_per_million_client.unwrap_or(0.0) * row.records_per_s / 1e6;
        if client_cores > CLIENT_BOUND_SHARE * f64::from(self.env.cores) {
            row.flags.add(Flag::ClientBound);
        }
        measured.and(warm_up::remove_topics(self.system, &self.setup))
    }

    /// Applies the row's load without measuring it, and returns the seconds that it took.
    fn warm_remote(&self, seconds: f64) -> Result<f64, RunError> {
        let seconds = Some(seconds);
        let payload_bytes = Some(WARM_UP_BYTES);
        // As a burst, the whole volume would first be built in the client's memory.
        let load = Load {
            seconds,
            payload_bytes,
            is_burst: false,
            lag_bytes: None,
            has_ramp: false,
            fills_retention: false,
            quiet_per_s: None,
            ..self.task.load.clone()
        };
        let mut worker = Worker::spawn(&self.spec(Job::Load(load)), None)?;
        wait_ready(&worker)?;
        let started = Instant::now();
        worker.send("go")?;
        while !matches!(worker.receive(WORKER_TIMEOUT, "warming up the cluster")?, Event::Drained(_)) {}
        worker.quit().map(|()| started.elapsed().as_secs_f64())
    }
}
