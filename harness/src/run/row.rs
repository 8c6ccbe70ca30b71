//! Builds a row of `summary.csv` from the worker's results and the kernel's counters.

use walrus_drivers::walrus::BASELINE;
use walrus_drivers::{Ceiling, Durability, Guarantees};

use super::steering::WAIT_S_MAX;
use super::{Outcome, Run, Task};
use crate::host::meter::Reading;
use crate::results::case::{Case, Kind};
use crate::results::csv::{LatencyRow, SummaryRow, ThroughputRow, Twin};
use crate::results::flags::Flag;
use walrus_worker::histogram::PERCENTILES;
use walrus_worker::protocol::{Drained, Load, Totals};
use walrus_worker::verify::Verification;

/// A fixed-rate run saturates the machine if client and server together use more than this share of its cores.
const SATURATED_SHARE: f64 = 0.85;
/// One record in this many may lack the case's codec, because librdkafka does not compress a batch that would grow.
const RECORDS_PER_UNCOMPRESSED: u64 = 100;
/// A run in which more than one record in this many is rejected measures the errors, and not the system.
const RECORDS_PER_REJECTED: u64 = 100;

impl Run<'_> {
    /// Fills in the summary row and the latency rows.
    pub(super) fn account(&self, drained: &Drained, settle_s: f64, reading: &Reading, outcome: &mut Outcome) {
        let task = self.task;
        let row = &mut outcome.summary;
        rates(row, drained);
        if let Some(why) = measured_nothing(&task.case, drained).filter(|_| row.error.is_empty()) {
            row.error = why;
        }
        // A short run may be over within its first interval.
        row.peak_records_per_s = peak(&outcome.throughput).map(|best| best.max(row.records_per_s));
        row.ramp_s = drained.ramp.map(|ramp| ramp.seconds);
        row.drain_per_s = row.drain_per_s.or(drained.drain_per_s);
        row.settle_s = settle_s;
        row.rejected_records = drained.rejected;
        latencies(row, drained);

        reading.fill(row, self.env.cores);
        fill_kind(row, reading);
        if task.case.slow_fsync {
            reading.fill_slow_fsync(row);
        }

        let has_full_host = reading.hosts.as_ref().map(|hosts| hosts.is_any_full && task.case.kind.has_rate());
        if has_full_host.unwrap_or_else(|| is_saturated(row, self.env.cores)) {
            row.flags.add(Flag::Saturated);
        }
        if let Some(flag) = limit(&task.load, task.case.kind, drained) {
            row.flags.add(flag);
        }
        if task.case.durability == Durability::Synced {
            require_flushes(row, reading.is_flush_counted);
        }

        let achieved_per_s = row.records_per_s;
        outcome.hosts = reading.hosts.as_ref().map_or_default(|hosts| hosts.rows(&task.run_id));
        let at = |percentile| {
            Some(LatencyRow {
                run_id: task.run_id.clone(),
                offered_per_s: task.load.rate_per_s,
                achieved_per_s,
                percentile,
                latency_us: drained.result_latencies().at_us(percentile)?,
            })
        };
        outcome.latencies = PERCENTILES.into_iter().filter_map(at).collect();
    }
}

/// Fails a synced row if the device saw no flush, provided that the device counts flushes reliably.
fn require_flushes(row: &mut SummaryRow, is_counted: bool) {
    let Some(flushes) = row.device_flushes else { return };
    if flushes == 0 && !is_counted {
        return;
    }
    row.flushes_per_1000_records = Some(flushes as f64 * 1000.0 / row.records_acked.max(1) as f64);
    if flushes == 0 && row.error.is_empty() && row.ceiling != Some(Ceiling::Generator) {
        row.error = "the device saw no flush, so the writes were not fsynced".into();
        row.flags.add(Flag::Disproved);
    }
}

/// Returns a reason if the figures of a run would not show what its case says.
fn measured_nothing(case: &Case, drained: &Drained) -> Option<String> {
    let Drained { records, rejected, .. } = *drained;
    // An outage or a full disk causes errors on purpose, and a queue counts refused acknowledgements.
    let may_reject = case.has_outage() || matches!(case.kind, Kind::Fill | Kind::Queue);
    if records == 0 {
        Some("no record was acknowledged".into())
    } else if drained.ramp.zip(drained.cutoff).is_some_and(|(ramp, end)| ramp.records == end.records) {
        Some("no record was acknowledged after the warm-up; raise round_s".into())
    } else if rejected > records / RECORDS_PER_REJECTED && !may_reject {
        let remedy = if case.has_hosts() { "; raise disk_bytes, or lower window_bytes on slow devices" } else { "" };
        Some(format!("{rejected} records were rejected, and only {records} acknowledged{remedy}"))
    } else if case.kind == Kind::CatchUp && drained.drain_per_s.is_none() {
        Some("the writes were too slow to build up the lag in time; lower rate_per_s".into())
    } else if case.kind.is_steady() && drained.result_latencies().at_us(50.0).is_none() {
        Some("no record was sent after the warm-up; raise rate_per_s or round_s".into())
    } else {
        None
    }
}

/// Returns true if a fixed-rate run left the machine so little idle time that its latency measures the scheduler.
fn is_saturated(row: &SummaryRow, cores: u32) -> bool {
    let client_cores = row.cpu_s_per_million_client.unwrap_or(0.0) * row.records_per_s / 1e6;
    let server_cores = row.server_cores().unwrap_or(0.0);
    let is_full = |used: f64, cpus: usize| used > SATURATED_SHARE * cpus as f64;
    let split = crate::host::cores::split().filter(|_| row.flags.has(Flag::Pinned));
    let is_one_side_full = split
        .is_some_and(|split| is_full(client_cores, split.clients.len()) || is_full(server_cores, split.servers.len()));
    row.case.kind.has_rate() && (is_one_side_full || is_full(client_cores + server_cores, cores as usize))
}

/// Fills in the record counts and the throughput of the part after the ramp.
fn rates(row: &mut SummaryRow, drained: &Drained) {
    let ramp = drained.ramp.unwrap_or_default();
    let end = drained.cutoff.unwrap_or(Totals {
        seconds: drained.duration_s,
        records: drained.records,
        bytes: drained.bytes,
    });
    row.duration_s = (end.seconds - ramp.seconds).max(0.0);
    row.records_acked = end.records - ramp.records;
    row.payload_bytes_total = end.bytes - ramp.bytes;
    let seconds = row.duration_s.max(1e-9);
    row.records_per_s = row.records_acked as f64 / seconds;
    row.payload_mb_per_s = row.payload_bytes_total as f64 / seconds / 1e6;
}

fn latencies(row: &mut SummaryRow, drained: &Drained) {
    let result = drained.result_latencies();
    row.p50_us = result.at_us(50.0);
    row.p99_us = result.at_us(99.0);
    row.p999_us = result.at_us(99.9);
    row.p9999_us = result.at_us(99.99);
    row.ack_p50_us = drained.end_to_end.as_ref().and(drained.latencies.at_us(50.0));
    row.quiet_p99_us = drained.quiet.at_us(99.0);
    row.late_p99_us = drained.lateness.at_us(99.0);
    row.gap_ms = drained.longest_pause_ms;
}

/// Fills in the columns that depend on the kind of case. The rates and the costs must already be set.
fn fill_kind(row: &mut SummaryRow, reading: &Reading) {
    match row.case.kind {
        _ if row.case.has_outage() || row.case.kind == Kind::Fill || row.case.all_nodes() > row.case.nodes => {
            // The processes may have changed, so the totals before and after are not comparable.
            row.io_uring_operations = None;
            row.cpu_s_per_million_server = None;
            row.disk_bytes_per_payload_byte = None;
            row.peak_rss_mb = None;
        }
        Kind::Transactions => row.commits_per_s = Some(row.records_per_s / f64::from(row.case.partitions)),
        Kind::Compaction => reading.fill_compaction(row),
        Kind::Queue => row.records_per_cpu_s = row.cpu_s_per_million_server.map(|cpu_s| 1e6 / cpu_s),
        _ => {}
    }
}

/// Returns a flag if a timed run hit its volume limit, or a fixed volume or a ramp hit its time limit.
fn limit(load: &Load, kind: Kind, drained: &Drained) -> Option<Flag> {
    if let Some(ramp) = drained.ramp.filter(|_| kind.has_ramp()) {
        let extra_s = drained.duration_s - ramp.seconds - load.seconds.unwrap_or(0.0);
        return (ramp.seconds.max(extra_s) >= WAIT_S_MAX).then_some(Flag::TimeLimit);
    }
    if kind == Kind::CatchUp {
        return (drained.duration_s >= load.length_s() - 0.1).then_some(Flag::TimeLimit);
    }
    if matches!(kind, Kind::Compaction | Kind::Queue) {
        return None;
    }
    if matches!(kind, Kind::Timed | Kind::Footprint) {
        let shortest_s = drained.parts.iter().map(|part| part.duration_s).fold(drained.duration_s, f64::min);
        return load.seconds.is_some_and(|seconds| shortest_s < 0.95 * seconds).then_some(Flag::DiskLimit);
    }
    load.payload_bytes.is_some_and(|bytes| drained.bytes < bytes / 100 * 95).then_some(Flag::TimeLimit)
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
pub(super) fn record_verification(
    row: &mut SummaryRow,
    guarantees: Guarantees,
    stored: &Verification,
    followed: &Verification,
) {
    row.lost_records = Some(stored.missing);
    row.expired_records = stored.expired;
    row.duplicate_records = stored.duplicates;
    row.reordered_records = stored.reordered;
    row.unacked_stored_records = stored.unacked_stored;
    row.redelivered_records = followed.duplicates;

    // A consumer may receive a record again after a rebalance, whatever the producer promises.
    let of_consumers = Guarantees { is_idempotent: false, is_transactional: false, ..guarantees };
    if let Err(why) = followed.check(of_consumers) {
        row.error = format!("at the live consumers, {why}");
        return row.flags.add(Flag::Disproved);
    }
    if let Err(why) = stored.check(guarantees) {
        let is_killed = row.flags.has(Flag::Killed);
        row.error = if is_killed { format!("durability violated after SIGKILL and restart: {why}") } else { why };
        return row.flags.add(Flag::Disproved);
    }

    // These violate no guarantee, but the row did not measure what its case says.
    if row.case.kind == Kind::Compaction && stored.unacked_stored > 0 {
        row.error = format!("compaction left {} overwritten records", stored.unacked_stored);
    } else if row.case.has_compressible_batches() && stored.without_codec > stored.records / RECORDS_PER_UNCOMPRESSED {
        row.error = format!("{} records are not stored with the case's codec", stored.without_codec);
    } else {
        row.verified = true;
    }
}

/// Returns a row without measurements, which is also the result if the system cannot run.
pub(super) fn blank_row(task: &Task) -> SummaryRow {
    let row = &task.row;
    let twin = if row.is_control { Some(Twin::Control) } else { (row.system == BASELINE).then_some(Twin::Baseline) };
    SummaryRow {
        run_id: task.run_id.clone(),
        workload: task.workload.clone(),
        system: row.system.clone(),
        variant: row.variant.clone(),
        deployment: row.deployment,
        twin,
        round: task.round,
        flags: task.flags.clone(),
        case: task.case.clone(),
        ..SummaryRow::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::results::fixture::plain_row;

    fn sample(t_ms: u64, records_acked: u64) -> ThroughputRow {
        ThroughputRow { run_id: "r".into(), t_ms, records_acked, bytes_acked: 0, dirty_bytes: 0 }
    }

    #[test]
    fn a_run_that_hits_the_wrong_limit_is_flagged() {
        let load = Load { seconds: Some(8.0), payload_bytes: Some(1000), ..Load::default() };
        let ended = |kind, bytes, duration_s| limit(&load, kind, &Drained { duration_s, bytes, ..Drained::default() });
        assert_eq!(ended(Kind::Timed, 1000, 5.0), Some(Flag::DiskLimit));
        assert_eq!(ended(Kind::Timed, 990, 8.0), None);
        assert_eq!(ended(Kind::Burst, 900, 8.0), Some(Flag::TimeLimit));
        assert_eq!(ended(Kind::Burst, 1000, 5.0), None);

        let one_ended_early =
            Drained::merge([8.0, 5.0].map(|duration_s| Drained { duration_s, ..Drained::default() }).into());
        assert_eq!(limit(&load, Kind::Timed, &one_ended_early), Some(Flag::DiskLimit));
    }

    #[test]
    fn a_run_fails_if_many_records_were_rejected_or_none_was_timed() {
        let fails = |kind, rejected| {
            measured_nothing(
                &Case { kind, ..Case::default() },
                &Drained { records: 1000, rejected, ..Drained::default() },
            )
            .is_some()
        };
        assert_eq!([fails(Kind::Burst, 10), fails(Kind::Burst, 11), fails(Kind::Fill, 11)], [false, true, false]);
        assert!(fails(Kind::Tail, 0));

        let totals = Some(Totals { records: 10, ..Totals::default() });
        let stalled = Drained { records: 20, ramp: totals, cutoff: totals, ..Drained::default() };
        assert!(measured_nothing(&Case::default(), &stalled).is_some());
    }

    #[test]
    fn only_a_fixed_rate_that_needs_nearly_all_cores_is_saturated() {
        let mut row = plain_row("writes-burst", "kafka", "tuned", 1e5);
        row.cpu_s_per_million_client = Some(6.0);
        row.cpu_s_per_million_server = Some(12.0);
        assert!(!is_saturated(&row, 2), "a closed loop");
        row.case.kind = Kind::Tail;
        assert!(is_saturated(&row, 2) && !is_saturated(&row, 4));
    }

    const PASSED: (bool, bool) = (true, false);
    const FAILED: (bool, bool) = (false, false);
    const DISPROVED: (bool, bool) = (false, true);

    /// Returns whether a row with these findings is valid, and whether it is disproved.
    fn outcome(kind: Kind, guarantees: Guarantees, stored: &Verification, followed: &Verification) -> (bool, bool) {
        let mut row = SummaryRow::default();
        row.case.kind = kind;
        row.case.compressible_pct = 50;
        record_verification(&mut row, guarantees, stored, followed);
        (row.is_valid(), row.is_disproved())
    }

    #[test]
    fn a_finding_fails_a_row_only_if_the_producer_promises_to_prevent_it() {
        let nothing = Guarantees { is_ordered: false, ..Guarantees::ORDERED };
        let clean = Verification::default;
        for (stored, promise) in [
            (Verification { duplicates: 1, ..clean() }, Guarantees { is_idempotent: true, ..nothing }),
            (Verification { reordered: 1, ..clean() }, Guarantees { is_ordered: true, ..nothing }),
            (Verification { unacked_stored: 1, ..clean() }, Guarantees { is_transactional: true, ..nothing }),
        ] {
            assert_eq!(outcome(Kind::Burst, nothing, &stored, &clean()), PASSED, "{stored:?}");
            assert_eq!(outcome(Kind::Burst, promise, &stored, &clean()), DISPROVED, "{stored:?}");
        }
        let lost = Verification { missing: 1, ..clean() };
        assert_eq!(outcome(Kind::Burst, nothing, &lost, &clean()), DISPROVED);
    }

    #[test]
    fn a_row_fails_if_compaction_left_records_or_more_than_a_few_lack_the_codec() {
        let clean = Verification::default;
        let of = |kind, stored| outcome(kind, Guarantees::IDEMPOTENT, &stored, &clean());
        assert_eq!(of(Kind::Compaction, Verification { unacked_stored: 1, ..clean() }), FAILED);
        let uncompressed = |without_codec| of(Kind::Burst, Verification { records: 1000, without_codec, ..clean() });
        assert_eq!([10, 11].map(uncompressed), [PASSED, FAILED]);
    }

    #[test]
    fn live_consumers_may_receive_a_record_twice_but_not_an_altered_one() {
        let clean = Verification::default;
        let of = |followed| outcome(Kind::Tail, Guarantees::IDEMPOTENT, &clean(), &followed);
        assert_eq!(of(Verification { duplicates: 1, ..clean() }), PASSED);
        assert_eq!(of(Verification { altered: 1, ..clean() }), DISPROVED);
    }

    #[test]
    fn the_ramp_does_not_count_toward_throughput() {
        let mut row = plain_row("sustained", "rocksdb", "batch-tuned", 1.0);
        let ramp = Some(Totals { seconds: 1.0, records: 9000, bytes: 1_000_000 });
        rates(&mut row, &Drained { duration_s: 3.0, records: 10_000, bytes: 5_000_000, ramp, ..Drained::default() });
        assert_eq!((row.duration_s, row.records_per_s, row.payload_mb_per_s), (2.0, 500.0, 2.0));
    }

    #[test]
    fn the_peak_uses_only_full_intervals() {
        let curve = [sample(500, 100), sample(1000, 400), sample(1500, 500), sample(1490, 500)];
        assert_eq!(peak(&curve).map(f64::round), Some(600.0));
        assert_eq!(peak(&[sample(300, 100), sample(301, 200)]), None);
    }
}
