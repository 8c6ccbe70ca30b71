//! Synthetic results in the shape of a full run, for testing charts and reports.

use std::path::Path;

use serde_json::json;
use walrus_drivers::walrus::BASELINE;
use walrus_drivers::{Client, Deployment, registry};

use crate::plan::profile::RowName;
use crate::plan::workload::{self, Changes};
use crate::results::case::Case;
use crate::results::csv::{LatencyRow, SummaryRow, ThroughputRow, Twin};
use crate::results::flags::Flag;
use crate::results::survival::{Crash, Event, Setting, SurvivalRow};
use crate::results::{csv, survival};

/// Rounds of every row: the fewest that give a verdict.
pub const ROUNDS: u32 = 6;

/// A builder for the contents of a results directory.
#[derive(Default)]
pub struct Fixture {
    /// `summary.csv`.
    pub summary: Vec<SummaryRow>,
    /// `survival.csv`.
    pub crashes: Vec<SurvivalRow>,
}

/// Returns a case of a built-in workload, or a burst under that name if there is none.
pub fn case_of(workload: &str, index: usize) -> Case {
    let built_in = workload::load(workload, &Changes::default());
    built_in
        .map_or_else(|_| Case { title: workload.into(), ..Case::default() }, |mut found| found.cases.remove(index).case)
}

/// Returns a verified row of the workload's first case, with typical values.
pub fn plain_row(workload: &str, system: &str, variant: &str, per_s: f64) -> SummaryRow {
    let name = RowName::parse(&format!("{system}/{variant}")).expect("a row");
    let embedded = name.deployment == Deployment::Embedded;
    SummaryRow {
        workload: workload.into(),
        system: system.into(),
        variant: variant.into(),
        deployment: name.deployment,
        client: registry::driver(system).map_or(Client::Own, |driver| driver.client(&name.words())),
        ceiling: name.ceiling(),
        twin: (system == BASELINE).then_some(Twin::Baseline),
        case: case_of(workload, 0),
        round: 1,
        duration_s: 10.0,
        records_acked: (per_s * 10.0) as u64,
        records_per_s: per_s,
        payload_mb_per_s: per_s * 762.0 / 1e6,
        p50_us: Some(1.2e9 / per_s),
        p99_us: Some(6.0e9 / per_s),
        p999_us: Some(2.0e10 / per_s),
        cpu_s_per_million_client: Some(0.4e6 / per_s),
        cpu_s_per_million_server: (!embedded).then_some(0.7e6 / per_s),
        disk_bytes_per_payload_byte: Some(1.02),
        peak_rss_mb: Some(212.0),
        ceiling_pct: Some(71.0),
        verified: true,
        p9999_us: Some(5.0e10 / per_s),
        peak_records_per_s: Some(per_s * 1.2),
        warmup_s: 1.0,
        payload_bytes_total: (per_s * 7620.0) as u64,
        device_flushes: Some(12),
        steal_pct: Some(0.1),
        ..SummaryRow::default()
    }
}

impl Fixture {
    /// Adds all rounds of a row, each off by a few percent, and applies `change` to each.
    pub fn add(&mut self, row: &SummaryRow, change: impl Fn(&mut SummaryRow)) {
        for round in 1..=ROUNDS {
            let noise = 1.0 + 0.03 * (f64::from((round - 1) % 3) - 1.0);
            let mut row = SummaryRow { round, ..row.clone() };
            row.records_per_s *= noise;
            row.p99_us = row.p99_us.map(|us| us * noise);
            row.run_id = format!("r{}", self.summary.len());
            change(&mut row);
            self.summary.push(row);
        }
    }

    /// Writes the CSV files and `env.json`.
    pub fn write(&self, dir: &Path) {
        let throughput: Vec<ThroughputRow> = self.summary.iter().flat_map(timeline).collect();
        let latency: Vec<LatencyRow> = self.summary.iter().flat_map(percentiles).collect();
        csv::write_summary(dir, &self.summary).expect("summary.csv");
        csv::append(&dir.join(csv::THROUGHPUT_FILE), &throughput).expect("throughput.csv");
        csv::append(&dir.join(csv::LATENCY_FILE), &latency).expect("latency.csv");
        csv::append(&dir.join(survival::FILE), &self.crashes).expect("survival.csv");
        let env = json!({
            "command_line": ["harness", "run"],
            "profile": "quick",
            "started_utc": "2026-12-18T10:00:00Z",
            "ended_utc": "2026-12-18T10:09:40Z",
            "git_revision": "0123456",
            "machine": {"cpu": "Invented CPU", "cores": 2, "memory_bytes": 25_000_000_000_u64},
            "filesystem": {"kind": "ext4"},
            "versions": {"kafka": "4.4.0", "rocksdb": "10.4.2"},
            "skipped": [{"workload": "writes-synced", "system": "kafka", "reason": "the disk ignores flushes"}],
        });
        std::fs::write(dir.join("env.json"), env.to_string()).expect("env.json");
    }
}

/// Returns the samples of a row that has a gap: a fast ramp, if any, and then a wavy line with the gap at 22 s.
fn timeline(row: &SummaryRow) -> Vec<ThroughputRow> {
    let Some(gap_ms) = row.gap_ms else { return Vec::new() };
    let ramp_ms = row.ramp_s.unwrap_or(0.0) * 1e3;
    let mut records_acked = 0;
    let sample = |t_ms: u64| {
        let speed = match t_ms as f64 {
            t if t <= ramp_ms => 3.0 - 2.0 * t / ramp_ms,
            t if t > 22e3 && t <= 22e3 + gap_ms => 0.0,
            t => 1.0 + 0.1 * (t / 700.0).sin(),
        };
        records_acked += (row.records_per_s * speed / 2.0) as u64;
        ThroughputRow { run_id: row.run_id.clone(), t_ms, records_acked, bytes_acked: 0, dirty_bytes: 0 }
    };
    (500..=(ramp_ms + row.duration_s * 1e3) as u64).step_by(500).map(sample).collect()
}

fn percentiles(row: &SummaryRow) -> Vec<LatencyRow> {
    let point = |(percentile, us): (f64, Option<f64>)| LatencyRow {
        run_id: row.run_id.clone(),
        offered_per_s: row.case.rate_per_s.map(|rate| rate as f64),
        achieved_per_s: row.records_per_s,
        percentile,
        latency_us: us.unwrap_or(0.0),
    };
    [(50.0, row.p50_us), (99.0, row.p99_us), (99.9, row.p999_us)].map(point).into()
}

/// Returns a row at a fixed rate whose latency is measured end to end.
pub fn tail_row(workload: &str, system: &str, variant: &str, per_s: f64, p99_us: f64) -> SummaryRow {
    let mut row = plain_row(workload, system, variant, per_s);
    if !row.case.kind.has_rate() {
        row.case = case_of(workload, 1);
    }
    row.case.rate_per_s = Some(per_s as u64);
    row.duration_s = 30.0;
    row.p50_us = Some(p99_us / 6.0);
    row.p99_us = Some(p99_us);
    row.p999_us = Some(p99_us * 3.0);
    row
}

/// Returns a power cut after `after_s` that lost the last `lost_s` seconds of writes.
pub fn power_cut(system: &str, setting: Setting, after_s: f64, lost_s: f64) -> SurvivalRow {
    let mut row = SurvivalRow::blank(system, Deployment::Networked, setting, Crash { event: Event::PowerCut, after_s });
    row.after_s = after_s;
    row.records_acked = (after_s * 1e4) as u64;
    row.lost = (lost_s * 1e4) as u64;
    row.starts = Some(true);
    row.serves_after_s = Some(if system == "walrus" { 0.09 } else { 13.1 });
    if system == "walrus" && lost_s > 0.0 {
        row.reported_loss = "possible_loss".into();
    }
    row
}

/// Builds a run that contains every workload, and in which Walrus both wins and loses.
pub fn full() -> Fixture {
    let mut f = Fixture::default();
    for (system, variant, per_s) in [
        ("walrus", "put-tuned", 2.38e6),
        ("walrus-kafka", "tuned", 931e3),
        ("kafka", "tuned", 646e3),
        ("walrus-embedded", "tuned", 4.33e6),
        ("rocksdb", "batch-tuned", 561e3),
    ] {
        f.add(&plain_row("writes-burst", system, variant, per_s), |row| {
            row.duration_s = 2.1e6 / per_s;
            row.flags = (system == "walrus-kafka").then_some(Flag::ClientBound).into_iter().collect();
        });
    }
    f.add(&plain_row("sustained", "raw", "", 700e3), |row| {
        row.duration_s = 30.0;
        row.ramp_s = Some(4.0);
        row.gap_ms = Some(90.0);
    });

    add_broker(&mut f, "walrus-kafka", true);
    add_broker(&mut f, "kafka", false);

    for (system, with_librdkafka, gap_ms) in [("walrus", "walrus-kafka", 1390.0), ("kafka", "kafka", 2390.0)] {
        f.add(&tail_row("failover", with_librdkafka, "tuned-session", 10e3, 1e6), |row| row.gap_ms = Some(gap_ms));
        f.crashes
            .extend([power_cut(system, Setting::Defaults, 3.0, 3.0), power_cut(system, Setting::Durable, 3.0, 0.0)]);
    }
    f.crashes.push(power_cut("walrus", Setting::Defaults, 70.0, 4.5));
    f.add(&plain_row("writes-synced", "walrus", "put-tuned", 9.0e9), |row| {
        row.verified = false;
        row.error = "lost 3 acknowledged records <of topic 2>".into();
    });
    f
}

/// Adds the rows in which both brokers have the same client.
fn add_broker(f: &mut Fixture, system: &str, is_ours: bool) {
    let pick = |ours: f64, theirs: f64| if is_ours { ours } else { theirs };
    let mut add = |mut row: SummaryRow| {
        row.peak_rss_mb = Some(pick(17.7, 1700.0));
        row.cpu_s_per_million_server = Some(pick(1.6, 6.1));
        f.add(&row, |_| {});
    };

    let light = |workload, per_s| plain_row(workload, system, "light-tuned", per_s);
    add(SummaryRow {
        duration_s: 30.0,
        ramp_s: Some(pick(6.0, 8.0)),
        gap_ms: Some(pick(2400.0, 410.0)),
        quiet_p99_us: Some(pick(2e6, 6e4)),
        ..light("sustained", pick(610e3, 628e3))
    });
    add(light("read", pick(2.4e6, 4.9e6)));
    add(plain_row("typical", system, "tuned", pick(210e3, 150e3)));
    add(plain_row("cluster", system, "tuned", pick(364e3, 226e3)));

    let tail = |workload| tail_row(workload, system, "tuned", 50e3, pick(30e3, 14e3));
    add(tail("typical"));
    add(tail("typical-fanout"));
    add(SummaryRow { drain_per_s: Some(pick(400e3, 520e3)), ..tail("typical-backlog") });
    let flags = (!is_ours).then_some(Flag::Saturated).into_iter().collect();
    add(SummaryRow { flags, ..tail("typical-replicated") });
    add(tail_row("latency", system, "light-tuned", 10e3, pick(3.9e3, 10e3)));
}

/// Builds a run against external clusters, which has no broker CPU or memory.
pub fn external(clusters: &[&str]) -> Fixture {
    let mut f = Fixture::default();
    for (speed, system) in (1..).map(f64::from).zip(clusters) {
        let closed = ["writes-burst", "typical"].map(|workload| plain_row(workload, system, "tuned", 300e3 * speed));
        for row in closed.into_iter().chain([tail_row("typical", system, "tuned", 50e3, 9e3 * speed)]) {
            f.add(&row, |row| {
                row.client = Client::Librdkafka;
                row.case.replicas = 3;
                row.flags.add(Flag::External);
                row.peak_rss_mb = None;
                row.cpu_s_per_million_server = None;
            });
        }
    }
    f
}
