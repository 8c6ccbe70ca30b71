//! Samples the nodes' own disks and links during a load, and sums up what limited it.

use std::time::Instant;

use super::Outcome;
use super::hosts::Hosts;
use crate::error::RunError;
use crate::host::proc::MachineCpu;
use crate::results::csv::{NodeRow, SummaryRow};
use crate::results::flags::Flag;

/// If the machine is busier than this percentage, its CPU may be the limit instead of the case's hardware.
const CPU_BOUND_PCT: f64 = 85.0;

/// The counters of a load, once a second.
pub(super) struct Traffic<'a> {
    hosts: &'a Hosts<'a>,
    run_id: &'a str,
    started: Instant,
    samples: Vec<Sample>,
}

struct Sample {
    t_ms: u64,
    cpu: MachineCpu,
    nodes: Vec<NodeRow>,
}

impl<'a> Traffic<'a> {
    pub(super) fn start(hosts: &'a Hosts<'a>, run_id: &'a str, started: Instant) -> Result<Self, RunError> {
        let mut traffic = Traffic { hosts, run_id, started, samples: Vec::new() };
        traffic.sample_if_due()?;
        Ok(traffic)
    }

    pub(super) fn sample_if_due(&mut self) -> Result<(), RunError> {
        let t_ms = self.started.elapsed().as_millis() as u64;
        if self.samples.last().is_none_or(|last| last.t_ms / 1000 < t_ms / 1000) {
            self.samples.push(Sample { t_ms, cpu: MachineCpu::read(), nodes: self.hosts.counters(self.run_id, t_ms)? });
        }
        Ok(())
    }

    /// Moves the samples into the outcome, whose row must already have its times.
    pub(super) fn finish(self, outcome: &mut Outcome, cores: u32) {
        let row = &mut outcome.summary;
        let nearest = |at_s: f64| self.samples.iter().min_by_key(|sample| sample.t_ms.abs_diff((at_s * 1e3) as u64));
        let ramp_s = row.ramp_s.unwrap_or(0.0);
        if let Some((first, last)) = nearest(ramp_s).zip(nearest(ramp_s + row.duration_s))
            && first.t_ms < last.t_ms
        {
            fill_devices(row, first, last);
            fill_cpu(row, last.cpu.busy_pct_since(first.cpu), cores);
        }

        let used = |sample: &Sample| sample.nodes.iter().map(|node| node.disk_used_bytes).sum::<Option<u64>>();
        row.peak_disk_mb = self.samples.iter().filter_map(used).max().map(|bytes| bytes as f64 / 1e6);
        outcome.nodes = self.samples.into_iter().flat_map(|sample| sample.nodes).collect();
    }
}

fn fill_devices(row: &mut SummaryRow, first: &Sample, last: &Sample) {
    let seconds = (last.t_ms - first.t_ms) as f64 / 1e3;
    let rates = |counter: fn(&NodeRow) -> Option<u64>| -> Vec<f64> {
        let pairs = first.nodes.iter().zip(&last.nodes);
        pairs.filter_map(|(before, after)| Some((counter(after)? - counter(before)?) as f64 / seconds)).collect()
    };
    let written = rates(|node| node.disk_written_bytes);
    let received = rates(|node| node.link_received_bytes);
    let sent = rates(|node| node.link_sent_bytes);

    let total_mb = |rates: &[f64]| (!rates.is_empty()).then(|| rates.iter().sum::<f64>() / 1e6);
    row.disks_mb_per_s = total_mb(&written);
    row.links_mb_per_s = total_mb(&received);

    let disks = written.iter().zip(row.case.disk_speeds().unwrap_or_default());
    let links = received.iter().chain(&sent).zip(row.case.link_bytes_per_s.into_iter().cycle());
    row.busiest_device_pct = disks.chain(links).map(|(rate, speed)| 100.0 * rate / speed as f64).reduce(f64::max);
}

fn fill_cpu(row: &mut SummaryRow, busy_pct: f64, cores: u32) {
    row.machine_cpu_pct = Some(busy_pct);

    // Pinned servers can run out of cores while those of the clients are idle.
    let server_cpus = crate::host::cores::split().map_or(cores as usize, |split| split.servers.len());
    let servers_pct = 100.0 * row.server_cores().unwrap_or(0.0) / server_cpus as f64;
    if busy_pct.max(servers_pct) > CPU_BOUND_PCT {
        row.flags.add(Flag::CpuBound);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_is_flagged_if_the_machine_had_little_idle_time() {
        let is_flagged = |busy_pct| {
            let mut row = SummaryRow::default();
            fill_cpu(&mut row, busy_pct, 2);
            row.flags.has(Flag::CpuBound)
        };
        assert_eq!([50.0, 90.0].map(is_flagged), [false, true]);
    }
}
