//! The messages between the harness and its workers. The [crate](crate) describes the protocol.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use walrus_drivers::{Deployment, Setup};

use crate::histogram::Latencies;
use crate::record::{Body, RecordBytes};
use crate::survival::{SurvivalRow, Trial};
use crate::verify::{AckedSet, Verification};

/// The job description, sent as the first line of a worker's input.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Spec {
    /// Name of the system.
    pub system: String,
    /// Selects the driver, together with `system`.
    pub deployment: Deployment,
    /// The driver's configuration.
    pub setup: Setup,
    pub job: Job,
}

/// What a worker does.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Job {
    /// Write records. With a queue, the measured part is draining them.
    Load(Load),
    /// Read everything back and check it against the acknowledged records.
    Verify {
        /// The acknowledged records of each producer.
        acked_sets: Vec<AckedSet>,
        /// Number of topics read concurrently.
        threads: u32,
        /// Number of records that retention must keep in each partition. `None` without retention.
        kept_min: Option<u64>,
    },
    /// Read everything back and measure the throughput.
    Read {
        /// Number of stored records. The job ends when all have been read.
        records: u64,
        /// Number of topics read concurrently.
        threads: u32,
    },
    /// After `go`, turn compaction on for the topics of the setup.
    Compact,
    /// Move all records of the setup's topics to the broker's bucket.
    Offload {
        /// How long the broker may take.
        timeout: Duration,
    },
    /// Remove the topics of the setup from the running server.
    Remove,
    /// After a crash, write one record to each topic and verify the surviving records.
    Inspect {
        /// The acknowledged records of each producer.
        acked_sets: Vec<AckedSet>,
    },
    /// Run a crash test. See [`crate::survival`].
    Crash(Trial),
}

/// The parameters of a write load.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent parameters")]
pub struct Load {
    pub record_bytes: RecordBytes,
    pub body: Body,
    /// Stop after this many seconds.
    pub seconds: Option<f64>,
    /// Stop after all producers together have sent this many bytes. The first limit reached applies.
    pub payload_bytes: Option<u64>,
    /// Whether the load is so short that its preparation must not be timed. Before `go`, each producer then writes to
    /// all its topics, and builds the batches for its share of `payload_bytes` if its client can.
    pub is_burst: bool,
    /// Whether each producer writes one record to every partition before `go`.
    pub primes_partitions: bool,
    /// Total records per second for an open loop, or `None` for a closed loop.
    pub rate_per_s: Option<f64>,
    /// Initial seconds of an open loop whose latencies are discarded, or the length of a ramp that does not end by
    /// itself.
    pub warmup_s: f64,
    /// If set, the latencies of an open loop's records that are due after this many seconds are discarded too.
    pub timed_until_s: Option<f64>,
    /// Whether a consumer follows the end of each topic. In an open loop, latency is then measured at the consumers.
    pub tail: bool,
    /// Number of consumer groups that follow the topics instead.
    pub groups: u32,
    /// Members of each group.
    pub members: u32,
    /// If set, the groups pause after the warm-up until they are this many payload bytes behind. The load ends when
    /// they have caught up, and latency is measured at the acknowledgement.
    pub lag_bytes: Option<u64>,
    /// Whether a ramp precedes the measured `seconds` of a closed loop.
    pub has_ramp: bool,
    /// Whether the producers fill the retention before `go`.
    pub fills_retention: bool,
    /// Makes the last producer send this many records per second beside a closed loop.
    pub quiet_per_s: Option<f64>,
    /// If set, the worker reports the longest pause in acknowledgements that ends after this many seconds, and after
    /// any ramp. An open loop is then sampled every 100 ms.
    pub pauses_after_s: Option<f64>,
    /// Path of the ack log, for a worker that will be killed.
    pub ack_log: Option<PathBuf>,
}

impl Load {
    /// Returns the planned seconds, with a ramp of fixed length. It is 0 without a time limit.
    pub fn length_s(&self) -> f64 {
        self.seconds.unwrap_or(0.0) + if self.has_ramp { self.warmup_s } else { 0.0 }
    }

    /// Returns true if the load has phases, which the harness begins and ends with commands.
    pub fn is_steered(&self) -> bool {
        self.has_ramp || self.lag_bytes.is_some()
    }
}

/// A message from a worker, sent as one line of JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum Event {
    /// Everything is open and prepared; waiting for `go`.
    Ready,
    /// Cumulative progress, sent every 500 ms (100 ms in an open loop with events).
    Sample(Sample),
    /// The last acknowledgement has arrived (or the last record was read).
    Drained(Box<Drained>),
    /// The response to `settle`, and the end of a `compact`, `offload` or `remove` job.
    Settled {
        /// Seconds that it took.
        seconds: f64,
    },
    /// End of a `verify` job.
    Verified {
        verification: Verification,
        /// Seconds for opening the system again.
        open_s: f64,
    },
    /// Each topic has acknowledged a new record after a crash.
    Serving,
    /// End of an `inspect` job.
    Inspected {
        verification: Verification,
        /// The data loss that the system itself reports.
        reported_loss: Option<String>,
    },
    /// The result of one crash.
    Survived {
        /// Its row of `survival.csv`.
        row: Box<SurvivalRow>,
    },
    /// The job failed. This is the worker's last message.
    Failed {
        /// Cause and remedy.
        error: String,
    },
}

impl Event {
    /// Parses a line. This is compiled with the optimised crate, because a run's counters are read only after the
    /// histograms have been parsed.
    pub fn parse(line: &str) -> Result<Event, serde_json::Error> {
        serde_json::from_str(line)
    }
}

/// The progress of a job since `go`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sample {
    pub t_ms: u64,
    /// Records acknowledged (or read).
    pub records: u64,
    /// Their payload bytes.
    pub bytes: u64,
    /// In a load with a ramp, the stored bytes of the partition that has received the fewest, including those deleted
    /// since.
    pub partition_bytes: u64,
    /// In a load with a lag, the records that the slowest group has read.
    pub read_records: u64,
}

/// The progress of a load at the start or the end of its measured part.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Totals {
    pub seconds: f64,
    pub records: u64,
    pub bytes: u64,
}

/// Result of a load or read job. The harness sets the fields that are not serialised.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Drained {
    /// From `go` to the last acknowledgement.
    pub duration_s: f64,
    /// Records acknowledged (or read).
    pub records: u64,
    /// Their payload bytes.
    pub bytes: u64,
    /// Number of records that the system rejected.
    #[serde(default)]
    pub rejected: u64,
    /// The records that verification must find (load jobs only).
    #[serde(default)]
    pub acked_sets: Vec<AckedSet>,
    /// The latencies of the acknowledgements (or of the commits).
    #[serde(default)]
    pub latencies: Latencies,
    /// The latencies at the consumers, if those are the result.
    #[serde(default)]
    pub end_to_end: Option<Latencies>,
    /// The latencies of the quiet producer.
    #[serde(default)]
    pub quiet: Latencies,
    /// How late the generator sent records in an open loop.
    #[serde(default)]
    pub lateness: Latencies,
    /// After `pauses_after_s`, the longest time that a producer's topic went without an acknowledgement.
    #[serde(default)]
    pub longest_pause_ms: Option<f64>,
    /// What the consumers that followed the load found.
    #[serde(default)]
    pub followed: Verification,

    /// The results of the workers that this one sums up. Only they have `acked_sets`.
    #[serde(skip)]
    pub parts: Vec<Drained>,
    /// The part of the duration, records and bytes that is not measured.
    #[serde(skip)]
    pub ramp: Option<Totals>,
    /// Where the measured part ends, if that is before the last acknowledgement.
    #[serde(skip)]
    pub cutoff: Option<Totals>,
    /// Records per second that each group read after its pause. `None` if the lag never reached its size.
    #[serde(skip)]
    pub drain_per_s: Option<f64>,
}

impl Drained {
    /// Sums up the results of workers that began together.
    pub fn merge(parts: Vec<Drained>) -> Drained {
        let mut sum = Drained::default();
        for part in &parts {
            sum.duration_s = sum.duration_s.max(part.duration_s);
            sum.records += part.records;
            sum.bytes += part.bytes;
            sum.rejected += part.rejected;
            sum.followed.add(&part.followed);

            sum.latencies.add(&part.latencies);
            sum.quiet.add(&part.quiet);
            sum.lateness.add(&part.lateness);
            if let Some(end_to_end) = &part.end_to_end {
                sum.end_to_end.get_or_insert_default().add(end_to_end);
            }
        }
        sum.longest_pause_ms = parts.iter().filter_map(|part| part.longest_pause_ms).reduce(f64::max);
        Drained { parts, ..sum }
    }

    /// Returns the latencies that are the result of the job.
    pub fn result_latencies(&self) -> &Latencies {
        self.end_to_end.as_ref().unwrap_or(&self.latencies)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn merged_percentiles_are_those_of_all_records_together() {
        let mut all = Latencies::default();
        let mut part = |latencies_us: std::ops::Range<u64>, duration_s: f64| {
            let mut latencies = Latencies::default();
            for latency in latencies_us.clone().map(Duration::from_micros) {
                latencies.record(latency);
                all.record(latency);
            }
            let drained = Drained {
                duration_s,
                records: latencies_us.end - latencies_us.start,
                end_to_end: Some(latencies),
                longest_pause_ms: Some(duration_s),
                followed: Verification { missing: 1, ..Verification::default() },
                ..Drained::default()
            };
            let line = serde_json::to_string(&Event::Drained(Box::new(drained))).unwrap();
            let Event::Drained(received) = Event::parse(&line).unwrap() else { panic!("{line}") };
            *received
        };
        // No mean of the two workers' percentiles would be right, because the slow one has few records.
        let sum = Drained::merge(vec![part(100..10_000, 3.0), part(900_000..900_050, 2.0)]);

        for percentile in crate::histogram::PERCENTILES {
            assert_eq!(sum.result_latencies().at_us(percentile), all.at_us(percentile), "{percentile}");
        }
        assert_eq!((sum.duration_s, sum.longest_pause_ms), (3.0, Some(3.0)));
        assert_eq!((sum.records, sum.followed.missing), (9950, 2));
    }
}
