//! Adapters between the benchmark harness and the systems under test.
//!
//! Most systems need only a folder in `drivers/systems` and a supported [`protocol`]. Embedded systems, and those that
//! need more than one command to start, have their own driver. A driver never measures: it starts and stops the system,
//! sends records, reports acknowledgements, and reads records back.
//!
//! ```text
//! harness (parent)  ── System::start ──▶ Server (child process; networked systems only)
//!    └─ worker (child) ── System::open ──▶ Session ──▶ Producer × P, then Consumer × topics
//! ```
//!
//! Embedded systems live inside the worker, so that killing the worker kills the system.

mod cluster;
pub mod folder;
#[cfg(feature = "kafka")]
pub mod kafka;
pub mod not_built;
pub mod null;
pub mod ports;
pub mod process;
pub mod protocol;
#[cfg(target_os = "linux")]
pub mod raw;
pub mod registry;
pub mod remote;
#[cfg(feature = "rocksdb")]
pub mod rocksdb;
mod sequence_ranges;
mod server_process;
mod settings;
mod setup;
#[cfg(feature = "upstream")]
pub mod upstream;
pub mod walrus;
pub mod walrus_embedded;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use walrus_ssh::SshHost;

pub use self::cluster::{Cluster, Nodes};
pub use self::process::Process;
pub use self::setup::{Assignor, Codec, DEFAULT_SEGMENT_BYTES, Host, KEY_BYTES, KeySkew, Polls, Queue, Setup, Usage};

/// The variant word with which the harness starts a server that it suspends between runs. The server must not mistake
/// that for a failure.
pub const SUSPENDABLE: &str = "suspendable";

/// Where a system runs, relative to its client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Deployment {
    /// In the client's process.
    Embedded,
    /// In a separate process, reached through a socket.
    #[default]
    Networked,
}

/// What an acknowledgement guarantees.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Durability {
    /// Acknowledged from process memory.
    Memory,
    /// Acknowledged from the page cache.
    PageCache,
    /// Acknowledged after an fsync.
    Synced,
}

/// A pseudo-system that bounds the results. It stores nothing that can be read back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Ceiling {
    /// Only writes the bytes.
    Hardware,
    /// Discards them, which leaves the cost of the load generator.
    Generator,
}

/// The client that drives a system, in the order in which the report shows them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Client {
    /// A client for the system's own protocol, which no other system shares.
    #[default]
    Own,
    /// The benchmark's minimal Kafka client.
    Light,
    Librdkafka,
    Java,
    /// The system is a library in the load generator's process.
    Embedded,
}

impl Client {
    /// Returns the Kafka client that a row with these variant words uses.
    fn of_kafka(variant: &[String]) -> Client {
        if variant.iter().any(|word| word == "light") { Client::Light } else { Client::Librdkafka }
    }
}

/// What a producer promises, besides that acknowledged records are stored unaltered. Verification fails a run that
/// breaks a promise, and only counts the same finding in other runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Guarantees {
    /// A partition stores the producer's records in the order in which they were sent, also after a retry.
    pub is_ordered: bool,
    /// No record is stored twice.
    pub is_idempotent: bool,
    /// Consumers see only the records of committed transactions.
    pub is_transactional: bool,
}

impl Guarantees {
    pub const ORDERED: Guarantees = Guarantees { is_ordered: true, is_idempotent: false, is_transactional: false };
    pub const IDEMPOTENT: Guarantees = Guarantees { is_idempotent: true, ..Guarantees::ORDERED };
}

/// The programs that drivers start, and the clusters that are already running.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Tools {
    /// The `walrus` release binary.
    pub walrus_bin: Option<PathBuf>,
    /// Another build of it, to compare with.
    pub baseline_bin: Option<PathBuf>,
    /// Directory with Kafka's jars (`mvn dependency:copy-dependencies`).
    pub kafka_libs: Option<PathBuf>,
    /// The version of Java on the first broker's host, if the brokers run on other machines.
    pub broker_java: Option<String>,
    /// The harness itself, for helper processes such as the raw server.
    pub harness_bin: Option<PathBuf>,
    /// Directory of the system folders. Systems that it lacks use their built-in folder.
    pub systems_dir: Option<PathBuf>,
    /// If there are any, they take the place of all other systems.
    pub clusters: Vec<remote::RemoteCluster>,
}

/// Errors of drivers; each text names the cause and the remedy.
#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    /// The system cannot run on this machine (no Java, port taken, not built in …).
    #[error("{cause}; {remedy}")]
    Unavailable {
        /// What is missing.
        cause: String,
        /// The command or change that fixes it.
        remedy: String,
    },
    /// The system answered with an error.
    #[error("{0}")]
    System(String),
    /// An I/O failure.
    #[error("{what}: {source}")]
    Io {
        /// What was attempted.
        what: String,
        source: std::io::Error,
    },
}

impl From<walrus_ssh::Error> for DriverError {
    fn from(error: walrus_ssh::Error) -> DriverError {
        DriverError::System(error.to_string())
    }
}

/// A running server process. Dropping it stops it (SIGTERM, then SIGKILL); it also dies with the
/// harness (`PR_SET_PDEATHSIG`).
pub trait Server: Send {
    /// Returns `host:port` for clients; a comma-separated list for a cluster.
    fn endpoint(&self) -> &str;
    /// Returns all processes, for CPU and memory accounting.
    fn processes(&self) -> Vec<Process>;
    /// Returns the ids of those on this machine.
    fn pids(&self) -> Vec<u32> {
        self.processes().iter().filter(|process| process.host.is_none()).map(|process| process.pid).collect()
    }
    /// Sends a signal to all processes.
    fn signal(&mut self, signal: libc::c_int) -> Result<(), DriverError>;
    /// Returns the interface to single nodes. Fails for a server that has none.
    fn as_cluster(&mut self) -> Result<&mut dyn Cluster, DriverError> {
        Err(DriverError::System("this is a single server, and not a cluster".into()))
    }
    /// Sends SIGKILL to the [`Cluster::ordinary_leader`] of these topics, and waits for its exit.
    fn kill_leader_of(&mut self, topics: &[String]) -> Result<(), DriverError> {
        let cluster = self.as_cluster()?;
        let leader = cluster.ordinary_leader(topics)?;
        cluster.nodes().kill(leader)
    }
    /// Sends SIGKILL to all processes and waits for them to exit.
    fn kill(&mut self) -> Result<(), DriverError>;
    /// Restarts the server on the same data and port, and waits until it is ready.
    fn restart(&mut self) -> Result<(), DriverError>;
    /// Shuts the server down cleanly.
    fn stop(&mut self) -> Result<(), DriverError>;
}

/// A system under test.
pub trait System: Send + Sync {
    /// Returns the short name used in the CSV (`walrus`, `kafka`, `rocksdb`, …).
    fn name(&self) -> &str;
    fn deployment(&self) -> Deployment;
    /// Returns the kind of ceiling that this is, or `None` for a system under test.
    fn ceiling(&self) -> Option<Ceiling> {
        None
    }
    /// Returns the client of a row with these variant words.
    fn client(&self, _variant: &[String]) -> Client {
        if self.deployment() == Deployment::Embedded { Client::Embedded } else { Client::Own }
    }
    /// Returns what the producers of this setup promise. A driver whose client can reorder records must override this.
    fn guarantees(&self, _setup: &Setup) -> Result<Guarantees, DriverError> {
        Ok(Guarantees::ORDERED)
    }
    /// Returns the name of the system whose server this one uses.
    fn server_name(&self) -> &str {
        self.name()
    }
    /// Returns the version that actually runs, for `env.json`.
    fn version(&self, tools: &Tools) -> String;
    /// Checks that the system can run on this machine. The error names a remedy.
    fn check(&self, tools: &Tools) -> Result<(), DriverError>;
    /// Returns the program or directory that another machine needs to run the server, or `None` if none can.
    fn server_files(&self, _tools: &Tools) -> Option<PathBuf> {
        None
    }
    /// Returns true if the system has a setting with this durability.
    fn offers(&self, durability: Durability) -> bool {
        durability != Durability::Memory
    }
    /// Returns true if the driver applies a setup's retention and segment size without a Kafka client.
    fn has_retention(&self) -> bool {
        false
    }
    /// Fails if the system does not know one of the setup's settings. Starts no server.
    fn check_settings(&self, _setup: &Setup) -> Result<(), DriverError> {
        Ok(())
    }
    /// Starts the server and waits until it is ready. `None` for embedded systems.
    fn start(&self, setup: &Setup) -> Result<Option<Box<dyn Server>>, DriverError>;
    /// Opens the client, or the embedded store, in this process. Reopening a `data_dir` after a kill recovers its data.
    fn open(&self, setup: &Setup) -> Result<Box<dyn Session>, DriverError>;
    /// Returns the command line of an external worker, for systems whose client is not written in Rust. It speaks the
    /// protocol of `harness/worker/src/protocol.rs` on stdin and stdout. The harness uses it to generate load only;
    /// reading back goes through `open`. The command is for `host`, or else for this machine.
    fn worker_command(&self, _setup: &Setup, _host: Option<&Arc<SshHost>>) -> Result<Option<Vec<String>>, DriverError> {
        Ok(None)
    }
    /// Returns true if a fresh server needs minutes of load to reach full speed, as a JVM does. The harness then warms
    /// it once and reuses it for runs with the same settings.
    fn needs_warmup(&self) -> bool {
        false
    }
    /// Returns a key that is equal for setups that can share a running server (see `needs_warmup`). Drivers should
    /// leave client-side settings out of it.
    fn server_key(&self, setup: &Setup) -> String {
        format!("{} {:?} {}", self.name(), setup.durability, setup.settings)
    }
}

/// An open system, shared by the threads of one worker.
pub trait Session: Send + Sync {
    /// Creates the topics of the setup (existing ones are fine).
    fn create_topics(&self) -> Result<(), DriverError>;
    /// Creates a producer for one thread. `id` must be less than `setup.producers`.
    fn producer(&self, id: u32) -> Result<Box<dyn Producer + '_>, DriverError>;
    /// Creates a consumer at the start of a topic or, with `at_end`, at its current end.
    fn consumer(&self, topic: usize, at_end: bool) -> Result<Box<dyn Consumer + '_>, DriverError>;
    /// Returns the first offset that retention has not deleted.
    fn start_offset(&self, _topic: usize) -> Result<u64, DriverError> {
        Ok(0)
    }
    /// Counts the records that are stored in batches of `codec`. The topic must have one partition and no retention.
    fn count_compressed(&self, _topic: usize, _codec: Codec) -> Result<u64, DriverError> {
        Err(needs_librdkafka("compression needs"))
    }
    /// Joins a consumer group that reads all topics of the setup from their start.
    fn join(&self, _group: &str) -> Result<Box<dyn GroupMember + '_>, DriverError> {
        Err(needs_librdkafka("consumer groups need"))
    }
    /// Joins the share group of a [`Usage::Queue`] setup, and waits for its assignment.
    fn join_queue(&self, _polls: Polls) -> Result<Box<dyn QueueWorker + '_>, DriverError> {
        Err(needs_light_client())
    }
    /// Turns compaction on for the topics of the setup, and returns without waiting for it.
    fn start_compaction(&self) -> Result<(), DriverError> {
        Err(needs_librdkafka("compaction needs"))
    }
    /// Turns tiering on for the topics of the setup, and waits until the broker has all their records only in its
    /// bucket. The setup must have one, and the topics must get no more records.
    fn move_to_bucket(&self, _timeout: Duration) -> Result<(), DriverError> {
        Err(needs_librdkafka("tiered storage needs"))
    }
    /// Deletes the setup's topics from a server that outlives the run (`System::needs_warmup`). Returns false if the
    /// system does not support that.
    fn remove_topics(&self) -> Result<bool, DriverError> {
        Ok(false)
    }
    /// Returns the loss of acknowledged records that the system itself reports for these topics, if any.
    fn reported_loss(&self) -> Result<Option<String>, DriverError> {
        Ok(None)
    }
    /// Finishes deferred background work (`RocksDB`: memtable flushes and compaction) after the measured interval.
    fn settle(&self) -> Result<(), DriverError> {
        Ok(())
    }
}

/// Acknowledgement of the records `first_sequence .. first_sequence + count` of one producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ack {
    /// Sequence number of the first record, as passed to `send`.
    pub first_sequence: u64,
    /// Number of consecutive records.
    pub count: u64,
    /// False if the system rejected the records.
    pub ok: bool,
}

/// Sends records. Used by one thread.
pub trait Producer: Send {
    /// Sends one record, which is copied or written before the call returns. May batch, and may block under
    /// backpressure. Sequence numbers start at 0 and increase by one across all topics of this producer.
    fn send(&mut self, topic: usize, sequence_number: u64, record: &[u8]) -> Result<(), DriverError>;
    /// Sends the batches whose linger has expired and collects acknowledgements, waiting up to `wait` for the first.
    fn poll(&mut self, wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError>;
    /// Returns true if acknowledgements are ready. Only systems with synchronous writes implement this, so that the
    /// load generator collects them without waiting for a full window.
    fn has_acks(&self) -> bool {
        false
    }
    /// Sends all batched records now, before the run drains.
    fn flush(&mut self) -> Result<(), DriverError>;
    /// Returns the interface for building batches ahead of time, if this client has one.
    fn as_prebuilder(&mut self) -> Option<&mut dyn Prebuilder> {
        None
    }
    /// Begins a transaction. The setup must have [`Usage::Transactions`].
    fn begin_transaction(&mut self) -> Result<(), DriverError> {
        Err(needs_librdkafka("transactions need"))
    }
    /// Commits or aborts the transaction, and waits for the coordinator's response. The caller must have collected the
    /// acknowledgements of all its records.
    fn end_transaction(&mut self, _commit: bool) -> Result<(), DriverError> {
        Err(needs_librdkafka("transactions need"))
    }
}

/// A producer that can encode and checksum its batches before the clock starts.
///
/// Prebuilt records have their place in their topic's sequence, so [`Producer::send`] may write to that topic again
/// only after all of them have been sent. Those that are never sent are discarded.
pub trait Prebuilder {
    /// Adds a record to the prebuilt batches of `topic`. Returns true if it starts a new batch.
    fn prebuild(&mut self, topic: usize, sequence_number: u64, record: &[u8]) -> bool;
    /// Sends the oldest prebuilt batch of `topic`. Panics if none is left.
    fn send_prebuilt(&mut self, topic: usize) -> Result<(), DriverError>;
}

fn needs_librdkafka(subject: &str) -> DriverError {
    DriverError::Unavailable {
        cause: format!("{subject} the Kafka protocol and librdkafka"),
        remedy: "leave this system out of the workload".into(),
    }
}

fn needs_light_client() -> DriverError {
    DriverError::Unavailable {
        cause: "share groups need the Kafka protocol and the light client".into(),
        remedy: "use a row such as `kafka/light-tuned`".into(),
    }
}

/// Reads records back in order. Used by one thread.
pub trait Consumer: Send {
    /// Calls `sink` for each of the next records and returns their number. Returns 0 if none arrives within `wait`.
    fn fetch(&mut self, wait: Duration, sink: &mut dyn FnMut(&[u8])) -> Result<usize, DriverError>;
}

/// Reads the partitions that its consumer group assigns to it, and commits its offsets. Used by one thread.
pub trait GroupMember: Send {
    /// Like [`Consumer::fetch`], but also passes the index of each record's partition.
    fn fetch(&mut self, wait: Duration, sink: &mut dyn FnMut(usize, &[u8])) -> Result<usize, DriverError>;
    /// Returns the number of partitions that are assigned to this member.
    fn assigned(&self) -> usize;
    /// Stops or resumes fetching from those partitions. A paused member must go on calling `fetch` to stay in its group.
    fn set_paused(&mut self, _is_paused: bool) -> Result<(), DriverError> {
        Err(DriverError::System("this consumer cannot pause".into()))
    }
}

/// A member of a share group that accepts every record. Used by one thread.
pub trait QueueWorker: Send {
    /// Accepts the records of the previous poll, and calls `sink` with the delivery count and the value of each new
    /// one. Waits briefly if there is none. Returns true if the broker confirmed the acknowledgement.
    fn poll(&mut self, sink: &mut dyn FnMut(u16, &[u8])) -> Result<bool, DriverError>;
    /// Accepts the records of the last poll, with the same result, and leaves the group. Must follow a poll.
    fn close(&mut self) -> Result<bool, DriverError>;
}

/// Returns the size of a directory tree in bytes.
pub fn dir_bytes(dir: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(dir) else {
        return 0;
    };
    entries
        .flatten()
        .map(|entry| match entry.metadata() {
            Ok(meta) if meta.is_dir() => dir_bytes(&entry.path()),
            Ok(meta) => meta.len(),
            Err(_) => 0,
        })
        .sum()
}
