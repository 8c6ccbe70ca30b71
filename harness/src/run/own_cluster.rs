//! Measures a case whose cluster serves only one run, because it has events or hardware of its own.

use std::time::Instant;

use walrus_drivers::Server;
use walrus_worker::protocol::{Drained, Job};

use super::events::Timeline;
use super::steering::Steering;
use super::traffic::Traffic;
use super::watch::{self, wait_ready};
use super::worker::Worker;
use super::{Outcome, Run, all_read, backlog};
use crate::error::RunError;
use crate::host;
use crate::results::case::Kind;
use crate::results::csv::SummaryRow;
use crate::results::flags::Flag;

const DAY_S: f64 = 86_400.0;

impl Run<'_> {
    /// Runs the load with its events, and leaves the cluster ready for verification.
    pub(super) fn load_own_cluster(&self, server: &mut dyn Server, outcome: &mut Outcome) -> Result<Drained, RunError> {
        let measured = self.load_throttled(server, outcome);
        // Also after an error, because a process cannot exit while it waits for its disk.
        let lifted = self.hosts.lift_limits();
        let drained = measured.and_then(|drained| lifted.map(|()| drained))?;

        // Kafka exits when its disk is full, so both brokers are verified after a restart.
        if self.task.case.kind == Kind::Fill {
            server.kill()?;
            outcome.summary.flags.add(Flag::Killed);
            server.restart()?;
        } else {
            // The other nodes would hide a crash, and the result would be that of a smaller cluster.
            server.as_cluster()?.nodes().check_running()?;
        }
        Ok(drained)
    }

    fn load_throttled(&self, server: &mut dyn Server, outcome: &mut Outcome) -> Result<Drained, RunError> {
        let case = &self.task.case;
        let run_id = &self.task.run_id;
        let mut workers = self.spawn(|_, load| Job::Load(load))?;
        workers.wait_ready()?;
        host::query::quiesce(&self.setup)?;
        let entries_before = server.as_cluster()?.raft_entries()?;
        let crossed = self.hosts.throttle()?;

        let mut meter = self.go(&mut workers, Some(server))?;
        let started = Instant::now();
        let cluster = server.as_cluster()?;
        let mut timeline = Timeline::new(self, started);
        let mut traffic = case.has_hosts().then(|| Traffic::start(self.hosts, run_id, started)).transpose()?;
        let mut warmed = None;
        let mut on_sample = |t_ms: u64| {
            if case.kind == Kind::Wear && warmed.is_none() && t_ms as f64 / 1e3 >= self.task.load.warmup_s {
                warmed = Some((Instant::now(), self.written_bytes()?));
            }
            traffic.as_mut().map_or(Ok(()), Traffic::sample_if_due)?;
            timeline.advance(cluster)
        };
        on_sample(0)?;
        let steering = Steering::new(&self.setup, &self.task.load);
        let drained =
            watch::watch(&mut workers, steering, &mut meter, &mut outcome.throughput, run_id, &mut on_sample)?;

        if let Some((since, before)) = warmed {
            let bytes = self.written_bytes()?.saturating_sub(before);
            outcome.summary.device_gb_per_day = Some(bytes as f64 / 1e9 / since.elapsed().as_secs_f64() * DAY_S);
        }
        self.account(&drained, 0.0, &meter.read()?, outcome);
        self.hosts.account(crossed, drained.bytes, &mut outcome.summary)?;
        timeline.finish(outcome)?;
        if let Some(traffic) = traffic {
            traffic.finish(outcome, self.env.cores);
        }
        // A cluster whose disks are full may have no quorum.
        let entries = cluster.raft_entries().ok().and_then(|entries| entries.checked_sub(entries_before));
        outcome.summary.raft_entries_per_million =
            entries.map(|count| count as f64 * 1e6 / drained.records.max(1) as f64);
        workers.quit()?;

        if case.read_back {
            self.read_back(drained.records, &mut outcome.summary)?;
        }
        Ok(drained)
    }

    /// Returns the bytes that the nodes' own disks have written, or else the device of the bench directory.
    fn written_bytes(&self) -> Result<u64, RunError> {
        if self.task.case.disk_bytes_per_s.is_some() {
            return self.hosts.written_bytes();
        }
        let device = self.env.device.as_ref().ok_or_else(|| RunError::System("no device counts the writes".into()))?;
        Ok(device.read().written_bytes)
    }

    /// Reads all partitions at once over the throttled links.
    fn read_back(&self, records: u64, row: &mut SummaryRow) -> Result<(), RunError> {
        let threads = self.task.case.all_partitions() as u32;
        let mut reader = Worker::spawn(&self.spec(Job::Read { records, threads }), None)?;
        wait_ready(&reader)?;
        host::cores::pin_client(reader.process().pid)?;
        self.hosts.await_idle_links()?;

        let sent_before = self.hosts.sent_bytes()?;
        reader.send("go")?;
        let read = backlog::drained(&reader)?;
        row.drain_per_s = Some(read.records as f64 / read.duration_s);
        row.link_bytes_per_read_byte = Some((self.hosts.sent_bytes()? - sent_before) as f64 / read.bytes as f64);
        all_read(&read)
    }
}
