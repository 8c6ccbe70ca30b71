//! Builds a row of `summary.csv` from the worker's results and the kernel's counters.

use walrus_drivers::Durability;

use super::{Outcome, Run, Task};
use crate::host::meter::Reading;
use crate::host::proc::Device;
use crate::plan::workload::Kind;
use crate::results::csv::{LatencyRow, SummaryRow, ThroughputRow};
use walrus_worker::histogram;
use walrus_worker::protocol::{Drained, Load};
use walrus_worker::ramp::WAIT_S_MAX;
use walrus_worker::verify::Verification;

/// A fixed-rate run saturates the machine if client and server together use more than this share of its cores.
const SATURATED_SHARE: f64 = 0.85;
/// One record in this many may lack the case's codec, because librdkafka does not compress a batch that would grow.
const RECORDS_PER_UNCOMPRESSED: u64 = 100;

impl Run<'_> {
    /// Fills in the summary row and the latency rows.
    pub(super) fn account(&self, drained: &Drained, settle_s: f64, reading: &Reading, outcome: &mut Outcome) {
        let task = self.task;
        let row = &mut outcome.summary;
        rates(row, drained);
        if drained.records == 0 && row.error.is_empty() {
            row.error = "no record was acknowledged".into();
        }
        record_settle_time(row, settle_s);
        row.p50_us = histogram::at(&drained.latency_us, 50.0);
        row.p99_us = histogram::at(&drained.latency_us, 99.0);
        row.p999_us = histogram::at(&drained.latency_us, 99.9);
        row.p9999_us = histogram::at(&drained.latency_us, 99.99);
        // A short run may be over within its first interval.
        row.peak_records_per_s = peak(&outcome.throughput).map(|best| best.max(row.records_per_s));
        reading.fill(row, self.env.cores);
        if task.case.kind == Kind::Failover {
            // The killed node's counters are lost, so the totals before and after are not comparable.
            (row.cpu_s_per_million_server, row.disk_bytes_per_payload_byte, row.peak_rss_mb) = (None, None, None);
        }
        if task.case.kind == Kind::Transactions {
            row.add_flag(&format!("commits_per_s={:.1}", row.records_per_s / f64::from(task.case.partitions)));
        }
        if task.case.kind == Kind::Compaction {
            reading.fill_compaction(row);
        }
        if task.case.has_slow_fsync {
            reading.fill_slow_fsync(row);
        }
        if let (Kind::Queue, Some(cpu_s)) = (task.case.kind, row.cpu_s_per_million_server) {
            row.add_flag(&format!("records_per_cpu_s={:.0}", 1e6 / cpu_s));
        }
        if is_saturated(row, self.env.cores) {
            row.add_flag("saturated");
        }
        if let Some(ramp) = drained.ramp {
            row.add_flag(&format!("ramp_s={:.1}", ramp.seconds));
        }
        if let Some(us) = drained.quiet_p99_us {
            row.add_flag(&format!("quiet_p99_us={us:.0}"));
        }
        if let Some(flag) = limit(&task.load, task.case.kind, drained) {
            row.add_flag(flag);
        }
        if drained.rejected > 0 {
            row.add_flag(&format!("refused={}", drained.rejected));
        }
        if let Some(ms) = drained.longest_pause_ms {
            row.add_flag(&format!("gap_ms={ms:.0}"));
        }
        if let Some(late) = histogram::at(&drained.lateness_us, 99.0) {
            row.add_flag(&format!("late_p99_us={late:.0}"));
        }
        if task.case.durability == Durability::Synced {
            self.require_flushes(row);
        }
        let achieved_per_s = row.records_per_s;
        outcome.latencies = drained
            .latency_us
            .iter()
            .map(|&(percentile, latency_us)| LatencyRow {
                run_id: task.run_id.clone(),
                offered_per_s: task.case.rate_per_s,
                achieved_per_s,
                percentile,
                latency_us,
            })
            .collect();
    }

    /// Fails a synced row if the device saw no flush, provided that the device counts flushes reliably.
    fn require_flushes(&self, row: &mut SummaryRow) {
        let Some(flushes) = row.device_flushes else { return };
        let is_counted = self.env.device.as_ref().is_some_and(Device::counts_every_flush);
        if flushes == 0 && !is_counted {
            return;
        }
        let per_1000 = flushes as f64 * 1000.0 / row.records_acked.max(1) as f64;
        row.add_flag(&format!("flushes_per_1000={per_1000:.2}"));
        if flushes == 0 && row.error.is_empty() && self.task.row.system != "null" {
            row.error = "the device saw no flush, so the writes were not fsynced".into();
            row.add_flag("disproved");
        }
    }
}

/// Returns true if a fixed-rate run left the machine so little idle time that its latency measures the scheduler.
fn is_saturated(row: &SummaryRow, cores: u32) -> bool {
    let client_cores = row.cpu_s_per_million_client.unwrap_or(0.0) * row.records_per_s / 1e6;
    let server_cores = row.server_cores().unwrap_or(0.0);
    let is_full = |used: f64, cpus: usize| used > SATURATED_SHARE * cpus as f64;
    let split = crate::host::cores::split().filter(|_| row.has_flag("pinned"));
    let is_one_side_full = split
        .is_some_and(|split| is_full(client_cores, split.clients.len()) || is_full(server_cores, split.servers.len()));
    row.offered_per_s.is_some() && (is_one_side_full || is_full(client_cores + server_cores, cores as usize))
}

/// Fills in the record counts and the throughput of the part after the ramp.
fn rates(row: &mut SummaryRow, drained: &Drained) {
    let ramp = drained.ramp.unwrap_or_default();
    row.duration_s = (drained.duration_s - ramp.seconds).max(0.0);
    row.records_acked = drained.records - ramp.records;
    row.payload_bytes_total = drained.bytes - ramp.bytes;
    let seconds = row.duration_s.max(1e-9);
    row.records_per_s = row.records_acked as f64 / seconds;
    row.payload_mb_per_s = row.payload_bytes_total as f64 / seconds / 1e6;
}

/// Returns a flag if a timed run hit its volume limit, or a fixed volume or a ramp hit its time limit.
fn limit(load: &Load, kind: Kind, drained: &Drained) -> Option<&'static str> {
    if let Some(ramp) = drained.ramp {
        let extra_s = drained.duration_s - ramp.seconds - load.seconds.unwrap_or(0.0);
        return (ramp.seconds.max(extra_s) >= WAIT_S_MAX).then_some("time-limit");
    }
    if matches!(kind, Kind::Compaction | Kind::Queue) {
        return None;
    }
    if kind == Kind::Timed {
        return load.seconds.is_some_and(|seconds| drained.duration_s < 0.95 * seconds).then_some("disk-limit");
    }
    load.payload_bytes.is_some_and(|bytes| drained.bytes < bytes / 100 * 95).then_some("time-limit")
}

/// Records how long the system flushed and compacted after its last acknowledgement. That time is not measured, because
/// other systems leave the same work to kernel writeback, which is not waited for either.
pub(super) fn record_settle_time(row: &mut SummaryRow, settle_s: f64) {
    // Most systems have no background work.
    if settle_s >= 0.01 {
        row.add_flag(&format!("settle_s={settle_s:.2}"));
    }
}

/// Returns the highest rate between two samples, ignoring a short final interval.
fn peak(curve: &[ThroughputRow]) -> Option<f64> {
    // The last acknowledgement may be older than the last sample.
    let full = |pair: &&[ThroughputRow]| pair[1].t_ms.saturating_sub(pair[0].t_ms) >= 400;
    let per_s = |pair: &[ThroughputRow]| {
        let records = pair[1].records_acked.saturating_sub(pair[0].records_acked);
        records as f64 * 1000.0 / (pair[1].t_ms - pair[0].t_ms) as f64
    };
    let first = curve.first().filter(|row| row.t_ms >= 400);
    let first = first.map(|row| row.records_acked as f64 * 1000.0 / row.t_ms as f64);
    curve
        .windows(2)
        .filter(full)
        .map(per_s)
        .chain(first)
        .fold(None, |best: Option<f64>, rate| Some(best.map_or(rate, |best| best.max(rate))))
}

/// Records in the row what reading back found, and what the consumers that `followed` the load did.
pub(super) fn record_verification(row: &mut SummaryRow, verification: &Verification, followed: &Verification) {
    if verification.expired > 0 {
        row.add_flag(&format!("expired={}", verification.expired));
    }
    if let Err(why) = followed.verdict() {
        row.error = format!("at the live consumers, {why}");
        return row.add_flag("disproved");
    }
    row.duplicates = verification.duplicates;
    if verification.unacked_stored > 0 {
        row.add_flag(&format!("unacked-stored={}", verification.unacked_stored));
    }
    if followed.duplicates > 0 {
        row.add_flag(&format!("redelivered={}", followed.duplicates));
    }
    let is_transactional = row.workload.starts_with("transactions");
    let is_idempotent = row.workload.starts_with("typical")
        || is_transactional
        || matches!(
            row.workload.as_str(),
            "compaction" | "quiet-partitions" | "trickle-slow-fsync" | "offsets-slow-fsync"
        )
        || row.variant.split('-').any(|word| matches!(word, "light" | "idempotent"));
    let verdict = match (verification.duplicates, verification.unacked_stored) {
        (count @ 1.., _) if is_idempotent => Err(format!("{count} records of idempotent producers were stored twice")),
        (_, count @ 1..) if is_transactional => Err(format!("{count} aborted records were read")),
        // Keeping a record violates no guarantee, but the measured time does not cover the whole work.
        (_, count @ 1..) if row.workload == "compaction" && verification.verdict().is_ok() => {
            row.error = format!("compaction left {count} overwritten records");
            return;
        }
        _ => verification.verdict(),
    };
    let Err(why) = verdict else {
        // A wrong codec violates no guarantee, but the row did not measure what its name says.
        row.verified = verification.without_codec <= verification.records / RECORDS_PER_UNCOMPRESSED;
        if !row.verified {
            row.error = format!("{} records are not stored with the case's codec", verification.without_codec);
        }
        return;
    };
    let is_killed = row.has_flag("killed");
    row.error = if is_killed { format!("durability violated after SIGKILL and restart: {why}") } else { why };
    row.add_flag("disproved");
}

/// Returns a row without measurements, which is also the result if the system cannot run.
pub(super) fn blank_row(task: &Task) -> SummaryRow {
    let case = &task.case;
    let mut flags = task.flags.clone();
    flags.extend(case.queue().map(|queue| format!("workers={} poll_records={}", queue.workers, queue.poll_records)));
    flags.extend(case.batch_bytes.map(|bytes| format!("batch_bytes={bytes}")));
    SummaryRow {
        run_id: task.run_id.clone(),
        workload: task.workload.clone(),
        system: task.row.system.clone(),
        variant: task.row.variant.clone(),
        deployment: task.row.deployment,
        durability: case.durability,
        producers: case.producers,
        topics: case.topics,
        record_bytes_mean: case.record_bytes.mean(),
        in_flight: case.in_flight(),
        repeat: task.round,
        duration_s: 0.0,
        records_acked: 0,
        records_per_s: 0.0,
        payload_mb_per_s: 0.0,
        p50_us: None,
        p99_us: None,
        p999_us: None,
        cpu_s_per_million_client: None,
        cpu_s_per_million_server: None,
        disk_bytes_per_payload_byte: None,
        peak_rss_mb: None,
        ceiling_pct: None,
        verified: false,
        error: String::new(),
        load_mode: case.kind.load_mode(),
        offered_per_s: case.rate_per_s,
        p9999_us: None,
        peak_records_per_s: None,
        nodes: case.nodes,
        replicas: case.nodes.min(3),
        warmup_s: 0.0,
        payload_bytes_total: 0,
        device_flushes: None,
        steal_pct: None,
        duplicates: 0,
        flags: flags.join(" "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::fixture::plain_row;
    use walrus_worker::ramp::Totals;

    fn sample(t_ms: u64, records_acked: u64) -> ThroughputRow {
        ThroughputRow { run_id: "r".into(), t_ms, records_acked, bytes_acked: 0, dirty_bytes: 0 }
    }

    #[test]
    fn a_run_that_hits_the_wrong_limit_is_flagged() {
        let load = Load { seconds: Some(8.0), payload_bytes: Some(1000), ..Load::default() };
        let ended = |kind, bytes, duration_s| limit(&load, kind, &Drained { duration_s, bytes, ..Drained::default() });
        assert_eq!(ended(Kind::Timed, 1000, 5.0), Some("disk-limit"));
        assert_eq!(ended(Kind::Timed, 990, 8.0), None);
        assert_eq!(ended(Kind::Burst, 900, 8.0), Some("time-limit"));
        assert_eq!(ended(Kind::Burst, 1000, 5.0), None);
    }

    #[test]
    fn only_a_fixed_rate_that_needs_nearly_all_cores_is_saturated() {
        let mut row = plain_row("latency", "kafka", "tuned", 1e5);
        (row.cpu_s_per_million_client, row.cpu_s_per_million_server) = (Some(6.0), Some(12.0));
        assert!(!is_saturated(&row, 2), "a closed loop");
        row.offered_per_s = Some(1e5);
        assert!(is_saturated(&row, 2) && !is_saturated(&row, 4));
    }

    #[test]
    fn duplicates_fail_only_rows_with_idempotent_producers() {
        let verifies = |workload, variant| {
            let mut row = SummaryRow { verified: false, ..plain_row(workload, "kafka", variant, 1.0) };
            let stored = Verification { duplicates: 1, ..Verification::default() };
            record_verification(&mut row, &stored, &Verification::default());
            row.verified
        };
        assert!(verifies("writes-burst", "tuned"));
        assert!(!verifies("writes-burst", "light-tuned") && !verifies("typical", "tuned"));
    }

    #[test]
    fn an_aborted_or_overwritten_record_that_is_read_fails_the_row() {
        let outcome = |workload| {
            let mut row = SummaryRow { verified: false, ..plain_row(workload, "kafka", "tuned", 1.0) };
            let stored = Verification { unacked_stored: 1, ..Verification::default() };
            record_verification(&mut row, &stored, &Verification::default());
            (row.is_valid(), row.is_disproved())
        };
        assert_eq!(
            ["typical", "transactions", "transactions-slow-fsync", "compaction"].map(outcome),
            [(true, false), (false, true), (false, true), (false, false)]
        );
    }

    #[test]
    fn a_row_fails_if_more_than_a_few_records_lack_its_codec() {
        let outcome = |without_codec| {
            let mut row = SummaryRow { verified: false, ..plain_row("codecs", "kafka", "tuned", 1.0) };
            let stored = Verification { records: 1000, without_codec, ..Verification::default() };
            record_verification(&mut row, &stored, &Verification::default());
            (row.is_valid(), row.is_disproved())
        };
        assert_eq!([10, 11].map(outcome), [(true, false), (false, false)]);
    }

    #[test]
    fn a_fault_that_only_the_live_consumers_saw_fails_the_row() {
        let mut row = SummaryRow { verified: false, ..plain_row("typical", "kafka", "tuned", 1.0) };
        record_verification(
            &mut row,
            &Verification::default(),
            &Verification { altered: 1, ..Verification::default() },
        );
        assert!(!row.is_valid() && row.is_disproved());
    }

    #[test]
    fn neither_the_ramp_nor_background_work_counts_toward_throughput() {
        let mut row = plain_row("sustained", "rocksdb", "batch-tuned", 1.0);
        let ramp = Some(Totals { seconds: 1.0, records: 9000, bytes: 1_000_000 });
        rates(&mut row, &Drained { duration_s: 3.0, records: 10_000, bytes: 5_000_000, ramp, ..Drained::default() });
        record_settle_time(&mut row, 3.0);
        assert_eq!((row.duration_s, row.records_per_s, row.payload_mb_per_s), (2.0, 500.0, 2.0));
        assert_eq!(row.flags, "settle_s=3.00");
        record_settle_time(&mut row, 0.001);
        assert_eq!(row.flags, "settle_s=3.00", "a negligible time adds no flag");
    }

    #[test]
    fn the_peak_uses_only_full_intervals() {
        let curve = [sample(500, 100), sample(1000, 400), sample(1500, 500), sample(1490, 500)];
        assert_eq!(peak(&curve).map(f64::round), Some(600.0));
        assert_eq!(peak(&[sample(300, 100), sample(301, 200)]), None);
    }
}
