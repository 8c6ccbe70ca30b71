//! The messages between the harness and its workers. The [crate](crate) describes the protocol.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use walrus_drivers::{Deployment, Setup};

use crate::ramp::Totals;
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
        /// How often everything is read.
        passes: u32,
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
    /// Whether a consumer follows the end of each topic. In an open loop, latency is then measured at the consumers.
    pub tail: bool,
    /// Number of consumer groups that follow the topics instead.
    pub groups: u32,
    /// Members of each group.
    pub members: u32,
    /// Whether a ramp precedes the measured `seconds` of a closed loop. See [`crate::ramp`].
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
}

/// A message from a worker, sent as one line of JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum Event {
    /// Everything is open and prepared; waiting for `go`.
    Ready,
    /// Cumulative progress, sent every 500 ms (100 ms in an open loop with events).
    Sample {
        /// Milliseconds since `go`.
        t_ms: u64,
        /// Records acknowledged (or read).
        records: u64,
        /// Their payload bytes.
        bytes: u64,
    },
    /// The ramp is over, and the measured part begins.
    Ramped,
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

/// Result of a load or read job.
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
    /// Latency distribution of the acknowledged records (or of the commits), as pairs of percentile (0–100) and µs.
    #[serde(default)]
    pub latency_us: Vec<(f64, f64)>,
    /// After `pauses_after_s`, the longest time that a producer's topic went without an acknowledgement.
    #[serde(default)]
    pub longest_pause_ms: Option<f64>,
    /// How late the generator sent records in an open loop, in the format of `latency_us`.
    #[serde(default)]
    pub lateness_us: Vec<(f64, f64)>,
    /// The part of the duration, records and bytes that is not measured.
    #[serde(default)]
    pub ramp: Option<Totals>,
    /// Where the measured part ends, if that is before the last acknowledgement.
    #[serde(default)]
    pub cutoff: Option<Totals>,
    /// 99th percentile of the quiet producer's latency in µs.
    #[serde(default)]
    pub quiet_p99_us: Option<f64>,
    /// What the consumers that followed the load found.
    #[serde(default)]
    pub followed: Verification,
}
