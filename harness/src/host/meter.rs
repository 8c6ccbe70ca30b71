//! Measures the CPU, memory and I/O used during the timed part of a run.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use walrus_drivers::Process;
use walrus_faults::slow_fsync::Delayed;
use walrus_worker::meminfo;

use crate::error::RunError;
use crate::host::proc::{Device, DeviceUse, MachineCpu, ProcessUse};
use crate::host::query::{self, Counters, Query};
use crate::host::testbed::Testbed;
use crate::host::usage::{HostsMeter, HostsReading};
use crate::host::{cores, jit};
use crate::results::csv::SummaryRow;
use crate::results::flags::Flag;

/// A client thread that uses more than this fraction of a core may be the bottleneck.
const THREAD_BUSY: f64 = 0.9;
/// The most device flushes that one fsync causes: for its data, and before and after the file system's commit record.
const FLUSHES_PER_FSYNC_MAX: f64 = 3.0;
/// Flushes per second that may come from elsewhere. A broker that syncs for its requests causes hundreds.
const OTHER_FLUSHES_PER_S_MAX: f64 = 50.0;

/// A snapshot of the counters at the start of the load.
#[derive(Debug)]
pub struct Meter {
    started: Instant,
    workers: Vec<Process>,
    /// `None` if the system is embedded, or cannot be observed.
    servers: Option<Vec<Process>>,
    device: Option<Device>,
    hosts: Option<HostsMeter>,
    workers_before: Vec<Counters>,
    servers_before: Option<Vec<Counters>>,
    device_before: DeviceUse,
    delayed: Delayed,
    machine: MachineCpu,
    /// The CPU time of each worker's threads.
    threads_before: Vec<HashMap<u32, Duration>>,
    threads: Vec<HashMap<u32, Duration>>,
    sampled: Duration,
}

impl Meter {
    /// Reads all counters. With a `testbed`, its hosts' devices take the place of `device`.
    pub fn start(
        workers: Vec<Process>,
        servers: Option<Vec<Process>>,
        device: Option<Device>,
        testbed: Option<Arc<Testbed>>,
    ) -> Result<Meter, RunError> {
        let threads_before = query::ask_processes(&workers, Query::Threads)?;
        Ok(Meter {
            hosts: testbed.map(HostsMeter::start).transpose()?,
            workers_before: Counters::reset(&workers)?,
            servers_before: servers.as_deref().map(Counters::reset).transpose()?,
            started: Instant::now(),
            workers,
            servers,
            device_before: device.as_ref().map_or_default(Device::read),
            device,
            delayed: Delayed::read(),
            machine: MachineCpu::read(),
            threads: threads_before.clone(),
            threads_before,
            sampled: Duration::ZERO,
        })
    }

    /// Discards the usage so far.
    pub fn restart(&mut self) -> Result<(), RunError> {
        let testbed = self.hosts.as_ref().map(HostsMeter::testbed);
        *self = Meter::start(self.workers.clone(), self.servers.take(), self.device.take(), testbed)?;
        Ok(())
    }

    /// Samples the client's threads and the hosts' sockets, which are gone by the end of the run.
    pub fn sample(&mut self) -> Result<(), RunError> {
        let now: Vec<HashMap<u32, Duration>> = query::ask_processes(&self.workers, Query::Threads)?;
        self.threads.iter_mut().zip(now).for_each(|(threads, now)| threads.extend(now));
        self.sampled = self.started.elapsed();
        self.hosts.as_mut().map_or(Ok(()), HostsMeter::sample)
    }

    /// Returns the bytes that the brokers' machines have yet to write to their devices.
    pub fn dirty_bytes(&self) -> u64 {
        self.hosts.as_ref().map_or_else(meminfo::dirty_bytes, HostsMeter::dirty_bytes)
    }

    /// Returns the usage since the start.
    pub fn read(&self) -> Result<Reading, RunError> {
        let elapsed = self.started.elapsed();
        let workers = Counters::read(&self.workers)?;
        let servers = self.servers.as_deref().map(Counters::read).transpose()?;
        let nodes = servers.as_ref().map_or(0, Vec::len);
        let hosts = self.hosts.as_ref().map(|hosts| hosts.read(nodes)).transpose()?;

        let total = |all: &[Counters]| all.iter().map(|counters| counters.usage).sum::<ProcessUse>();
        let cpu_since = |before: &[Counters], now: &[Counters]| total(now).cpu.saturating_sub(total(before).cpu);
        let holders = servers.as_deref().unwrap_or(&workers);
        let holders_before = self.servers_before.as_deref().unwrap_or(&self.workers_before);
        let rings =
            |all: &[Counters]| all.iter().filter_map(|one| one.ring_operations).reduce(|sum, count| sum + count);

        let flushes = self
            .device
            .as_ref()
            .and_then(|device| Some(device.read().flushes?.saturating_sub(self.device_before.flushes?)));
        let is_flush_counted = self.device.as_ref().is_some_and(Device::counts_every_flush);

        Ok(Reading {
            ring_operations: rings(holders).map(|now| now.saturating_sub(rings(holders_before).unwrap_or(0))),
            elapsed,
            client_cpu: cpu_since(&self.workers_before, &workers),
            server_cpu: servers.is_some().then(|| cpu_since(holders_before, holders)),
            written_bytes: total(holders).write_bytes.saturating_sub(total(holders_before).write_bytes),
            rss_peak_bytes: total(holders).rss_peak_bytes,
            rss_added_bytes: total(holders).rss_peak_bytes.saturating_sub(total(holders_before).rss_peak_bytes),
            device_flushes: hosts.as_ref().map_or(flushes, |hosts| hosts.flushes),
            is_flush_counted: hosts.as_ref().map_or(is_flush_counted, |hosts| hosts.is_flush_counted),
            delayed: self.delayed.elapsed(),
            jit_pct: servers.as_deref().and_then(|servers| jit::busiest_pct(holders_before, servers)),
            steal_pct: hosts.as_ref().map_or(MachineCpu::read().steal_pct_since(self.machine), |hosts| hosts.steal_pct),
            busiest_thread: self.busiest_thread(),
            hosts,
        })
    }

    /// Returns the fraction of a core that the busiest thread of any worker has used, if the samples span enough time.
    fn busiest_thread(&self) -> Option<f64> {
        let used = self.threads.iter().zip(&self.threads_before).flat_map(|(threads, before)| {
            threads.iter().map(|(tid, cpu)| cpu.saturating_sub(before.get(tid).copied().unwrap_or_default()))
        });
        let busiest = used.max().unwrap_or_default();
        (self.sampled > Duration::from_millis(900)).then(|| busiest.div_duration_f64(self.sampled))
    }
}

/// The resources used during a run.
#[derive(Debug, Clone)]
pub struct Reading {
    elapsed: Duration,
    client_cpu: Duration,
    server_cpu: Option<Duration>,
    written_bytes: u64,
    rss_peak_bytes: u64,
    /// The peak, less the resident memory at the start.
    rss_added_bytes: u64,
    device_flushes: Option<u64>,
    /// Whether every fsync shows up in them.
    pub is_flush_counted: bool,
    delayed: Delayed,
    /// `None` without an `io_uring`.
    ring_operations: Option<u64>,
    steal_pct: f64,
    /// The JIT compiler's percentage of a JVM server's CPU time.
    pub jit_pct: Option<f64>,
    /// Fraction of a core used by the client's busiest thread.
    busiest_thread: Option<f64>,
    /// What each host has used, if the brokers run on other machines.
    pub hosts: Option<HostsReading>,
}

impl Reading {
    /// Fills in the cost columns. The row's record and byte counts must already be set.
    pub fn fill(&self, row: &mut SummaryRow, cores: u32) {
        let millions = row.records_acked as f64 / 1e6;
        if millions > 0.0 {
            row.cpu_s_per_million_client = Some(self.client_cpu.as_secs_f64() / millions);
            row.cpu_s_per_million_server = self.server_cpu.map(|cpu| cpu.as_secs_f64() / millions);
        }
        row.disk_bytes_per_payload_byte =
            (row.payload_bytes_total > 0).then(|| self.written_bytes as f64 / row.payload_bytes_total as f64);
        row.peak_rss_mb = Some(self.rss_peak_bytes as f64 / 1e6);
        row.device_flushes = self.device_flushes;
        row.io_uring = (!row.flags.has(Flag::External)).then_some(self.ring_operations.is_some());
        row.io_uring_operations = self.ring_operations;
        row.steal_pct = Some(self.steal_pct);
        if self.is_client_bound(cores, row.flags.has(Flag::External)) {
            row.flags.add(Flag::ClientBound);
        }
        if self.server_cpu.is_some() && cores::split().is_some() {
            row.flags.add(Flag::Pinned);
        }
        if let Some(hosts) = &self.hosts {
            hosts.fill_zones(row);
        }
        row.jit_pct = self.jit_pct;
        if self.jit_pct.is_some_and(|pct| pct > jit::BUSY_PCT) && row.case.kind.needs_warm_up() {
            row.flags.add(Flag::NotWarm);
        }
    }

    /// Fills in the columns of a compaction row, whose byte count must already be set.
    pub fn fill_compaction(&self, row: &mut SummaryRow) {
        row.mb_per_cpu_s = self.server_cpu.map(|cpu| row.payload_bytes_total as f64 / 1e6 / cpu.as_secs_f64());
        row.added_rss_mb = Some(self.rss_added_bytes as f64 / 1e6);
    }

    /// Fills in the columns of a slow fsync. Fails the row if the delayed calls cannot explain the device's flushes.
    pub fn fill_slow_fsync(&self, row: &mut SummaryRow) {
        let Delayed { calls, waited } = self.delayed;
        row.delayed_fsyncs = Some(calls);
        row.fsync_delay_ms = (calls > 0).then(|| waited.as_secs_f64() * 1e3 / calls as f64);
        let explained = FLUSHES_PER_FSYNC_MAX * calls as f64 + OTHER_FLUSHES_PER_S_MAX * self.elapsed.as_secs_f64();
        if let Some(flushes) = self.device_flushes.filter(|flushes| *flushes as f64 > explained && row.error.is_empty())
        {
            row.error = format!(
                "the device saw {flushes} flushes, but only {calls} fsyncs were delayed; either the broker syncs in a \
                 way that the harness cannot delay, or another program is using the disk"
            );
        }
    }

    /// Returns true if the client used half of the machine, filled its own cores or saturated a thread. Never true for
    /// an embedded system, which is part of its client.
    fn is_client_bound(&self, cores: u32, is_remote: bool) -> bool {
        let share = self.client_cpu.as_secs_f64() / self.elapsed.as_secs_f64().max(1e-9);
        let share_max = cores::split().map_or(f64::from(cores) / 2.0, |split| THREAD_BUSY * split.clients.len() as f64);
        let thread_full = self.busiest_thread.is_some_and(|share| share > THREAD_BUSY);
        if let Some(hosts) = &self.hosts {
            return hosts.is_a_client_full || thread_full;
        }
        self.server_cpu.is_some() && share > share_max || (self.server_cpu.is_some() || is_remote) && thread_full
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::fixture::plain_row;

    #[test]
    fn flushes_that_escaped_the_delay_fail_the_row() {
        let row = |calls: u32, flushes| {
            let reading = Reading {
                elapsed: Duration::from_secs(5),
                device_flushes: Some(flushes),
                delayed: Delayed { calls: calls.into(), waited: calls * Duration::from_micros(4100) },
                ..Meter::start(Vec::new(), None, None, None).and_then(|meter| meter.read()).expect("no host to lose")
            };
            let mut row = plain_row("queue-slow-fsync", "kafka", "tuned", 1.0);
            reading.fill_slow_fsync(&mut row);
            row
        };
        assert_eq!(row(1000, 2000).delayed_fsyncs, Some(1000));
        assert!(row(1000, 2000).fsync_delay_ms.is_some_and(|ms| (ms - 4.1).abs() < 1e-9));
        assert!(row(1000, 2000).is_valid() && row(0, 10).is_valid());
        assert!(!row(0, 1000).is_valid() && !row(100, 10_000).is_valid());
    }
}
