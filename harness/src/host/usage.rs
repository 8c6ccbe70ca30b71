//! Measures what each machine of `--hosts` uses during a load, and the bytes between their zones.
//!
//! Every rate divides two readings of one machine by the time on that machine's clock, so the clocks need not agree.

use std::sync::Arc;
use std::time::{Duration, Instant};

use walrus_ssh::Entry;

use super::machine::{MachineUse, Traffic};
use super::proc::DeviceUse;
use super::testbed::Testbed;
use crate::error::RunError;
use crate::results::csv::{HostRow, SummaryRow};

/// The least time between two samples. A load with events reports more often.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(400);
/// A connection that ends with the load is not counted after its last sample. In a shorter load, that could be all of it.
const ZONE_SPAN_MIN: Duration = Duration::from_secs(10);
/// A host whose CPUs are busier than this percentage may be the limit.
const FULL_PCT: f64 = 85.0;

/// The counters at the start of a load. All lists are in the order of the file's entries.
#[derive(Debug)]
pub struct HostsMeter {
    testbed: Arc<Testbed>,
    first: Vec<MachineUse>,
    peak_memory_bytes: Vec<u64>,
    dirty_bytes: u64,
    sampled: Instant,
}

impl HostsMeter {
    pub(super) fn start(testbed: Arc<Testbed>) -> Result<HostsMeter, RunError> {
        let first = testbed.read_machines()?;
        let peak_memory_bytes = vec![0; first.len()];
        let mut meter = HostsMeter { testbed, first, peak_memory_bytes, dirty_bytes: 0, sampled: Instant::now() };
        meter.record(&meter.first.clone());
        Ok(meter)
    }

    pub(super) fn testbed(&self) -> Arc<Testbed> {
        Arc::clone(&self.testbed)
    }

    /// Reads the hosts if that is due, which also lets them see connections that are closed before the end.
    pub(super) fn sample(&mut self) -> Result<(), RunError> {
        if self.sampled.elapsed() >= SAMPLE_INTERVAL {
            self.sampled = Instant::now();
            self.record(&self.testbed.read_machines()?);
        }
        Ok(())
    }

    fn record(&mut self, machines: &[MachineUse]) {
        self.peak_memory_bytes.iter_mut().zip(machines).for_each(|(peak, now)| *peak = now.memory_bytes.max(*peak));
        self.dirty_bytes = machines[..self.testbed.brokers().len()].iter().map(|now| now.dirty_bytes).sum();
    }

    /// Returns the dirty bytes of all brokers' hosts at the last sample.
    pub(super) fn dirty_bytes(&self) -> u64 {
        self.dirty_bytes
    }

    /// Returns the usage since the start, of a cluster that runs on the first `nodes` hosts.
    pub(super) fn read(&self, nodes: usize) -> Result<HostsReading, RunError> {
        let last = self.testbed.read_machines()?;
        let span = |(index, entry)| Span {
            entry,
            first: &self.first[index],
            last: &last[index],
            peak_memory_bytes: self.peak_memory_bytes[index],
        };
        let spans: Vec<Span<'_>> = self.testbed.file().entries().enumerate().map(span).collect();
        let (brokers, clients) = spans.split_at(self.testbed.brokers().len());

        // Each byte is counted once: between brokers by its sender, and otherwise by the client.
        let node_bytes = brokers.iter().map(|span| Some(span.traffic_with_other_zones(brokers)?.sent));
        let client_bytes = clients.iter().map(|span| span.traffic_with_other_zones(brokers));
        let client_bytes = client_bytes.map(|traffic| traffic.map(|traffic| traffic.sent + traffic.received));
        let counts_zones = brokers[0].entry.zone().is_some() && brokers[0].duration() >= ZONE_SPAN_MIN;

        let is_full = |span: &Span<'_>| span.last.cpu.busy_pct_since(span.first.cpu) > FULL_PCT;
        Ok(HostsReading {
            rows: spans.iter().map(Span::row).collect(),
            zone_bytes: if counts_zones { node_bytes.sum::<Option<u64>>().zip(client_bytes.sum()) } else { None },
            flushes: brokers[..nodes].iter().map(|span| span.of_device(|device| device.flushes)).sum(),
            is_flush_counted: brokers[..nodes].iter().all(|span| span.last.is_flush_counted),
            steal_pct: spans.iter().map(|span| span.last.cpu.steal_pct_since(span.first.cpu)).fold(0.0, f64::max),
            is_any_full: spans.iter().any(is_full),
            is_a_client_full: clients.iter().any(is_full),
        })
    }
}

/// Two readings of one machine.
struct Span<'a> {
    entry: &'a Entry,
    first: &'a MachineUse,
    last: &'a MachineUse,
    peak_memory_bytes: u64,
}

impl Span<'_> {
    fn duration(&self) -> Duration {
        self.last.at.saturating_sub(self.first.at)
    }

    fn of_device(&self, counter: fn(DeviceUse) -> Option<u64>) -> Option<u64> {
        Some(counter(self.last.device?)?.saturating_sub(counter(self.first.device?)?))
    }

    /// Returns the traffic with those of the `brokers` that are in another zone, if the kernel counts it.
    fn traffic_with_other_zones(&self, brokers: &[Span<'_>]) -> Option<Traffic> {
        let (first, last) = self.first.peers.as_ref().zip(self.last.peers.as_ref())?;
        let mut total = Traffic::default();
        for broker in brokers.iter().filter(|broker| broker.entry.zone() != self.entry.zone()) {
            let address = broker.entry.address()?;
            let traffic = last.get(&address).copied().unwrap_or_default().since(first.get(&address));
            total.sent += traffic.sent;
            total.received += traffic.received;
        }
        Some(total)
    }

    fn row(&self) -> HostRow {
        let seconds = self.duration().as_secs_f64().max(1e-9);
        let mb_per_s = |bytes: u64| bytes as f64 / 1e6 / seconds;
        // A sum would count the bytes of a bond or a bridge twice.
        let interfaces = self.last.interfaces.iter().map(|(name, now)| now.since(self.first.interfaces.get(name)));
        let network = interfaces.max_by_key(|traffic| traffic.sent + traffic.received).unwrap_or_default();
        HostRow {
            run_id: String::new(),
            host: self.entry.name().to_owned(),
            zone: self.entry.zone().map(Into::into),
            cpu_pct: self.last.cpu.busy_pct_since(self.first.cpu),
            peak_memory_mb: self.peak_memory_bytes.max(self.last.memory_bytes) as f64 / 1e6,
            disk_written_mb_per_s: self.of_device(|device| Some(device.written_bytes)).map(mb_per_s),
            disk_read_mb_per_s: self.of_device(|device| Some(device.read_bytes)).map(mb_per_s),
            disk_busy_pct: self
                .of_device(|device| Some(device.busy_ms))
                .map(|ms| (ms as f64 / 10.0 / seconds).min(100.0)),
            sent_mb_per_s: mb_per_s(network.sent),
            received_mb_per_s: mb_per_s(network.received),
        }
    }
}

/// What the hosts have used during a load.
#[derive(Debug, Clone)]
pub struct HostsReading {
    rows: Vec<HostRow>,
    /// The bytes between zones: among the brokers, and between them and the clients.
    zone_bytes: Option<(u64, u64)>,
    /// Of the devices of the cluster's nodes.
    pub(super) flushes: Option<u64>,
    pub(super) is_flush_counted: bool,
    /// On the host where it is highest.
    pub(super) steal_pct: f64,
    /// Whether some host had almost no idle CPU time.
    pub is_any_full: bool,
    pub(super) is_a_client_full: bool,
}

impl HostsReading {
    /// Returns the rows of `hosts.csv`.
    pub fn rows(&self, run_id: &str) -> Vec<HostRow> {
        self.rows.iter().map(|row| HostRow { run_id: run_id.to_owned(), ..row.clone() }).collect()
    }

    /// Fills in the bytes between zones. The row's payload must already be set.
    pub(super) fn fill_zones(&self, row: &mut SummaryRow) {
        if let Some((node_bytes, client_bytes)) = self.zone_bytes
            && row.payload_bytes_total > 0
        {
            let payload_bytes = row.payload_bytes_total as f64;
            row.zone_bytes_per_payload_byte = Some((node_bytes + client_bytes) as f64 / payload_bytes);
            row.zone_client_bytes_per_payload_byte = Some(client_bytes as f64 / payload_bytes);
        }
    }
}
