//! The node's counters of client traffic, exported by `METRICS` and `/metrics`.
//!
//! Hot paths update them with relaxed atomics, once per socket read or request and never once per record. The counters
//! of a partition are in `walrus_partitions::partition::traffic`, and those of fsyncs in the store.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use walrus_client::protocol::{ErrorCode, Verb};
use walrus_common::histogram::Histogram;

/// Counters of client traffic.
#[derive(Debug)]
pub struct Counters {
    /// When the process started to serve.
    pub started: Instant,
    /// Client connections rejected because of the connection limit.
    pub connections_rejected: AtomicU64,
    /// Records that this node has accepted as a partition leader.
    pub records_in: AtomicU64,
    /// Bytes read from connections.
    pub bytes_in: AtomicU64,
    /// Bytes written to connections.
    pub bytes_out: AtomicU64,
    /// Client connections closed because of a timeout.
    pub connection_timeouts: AtomicU64,
    /// Bytes of Kafka batches that this node has forwarded to their leader.
    pub forwarded_produce_bytes: AtomicU64,
    /// Bytes of records that this node has sent to Kafka consumers with an old route.
    pub forwarded_fetch_bytes: AtomicU64,
    /// Times that a Kafka consumer was referred to another node.
    pub referrals: AtomicU64,
    pub kafka: ProtocolCounters,
    pub text: ProtocolCounters,
}

impl Counters {
    /// Counts accepted records.
    pub fn add_records(&self, records: u64) {
        self.records_in.fetch_add(records, Ordering::Relaxed);
    }

    /// Returns the counters of each protocol, with its name.
    pub fn protocols(&self) -> [(&'static str, &ProtocolCounters); 2] {
        [("kafka", &self.kafka), ("text", &self.text)]
    }
}

impl Default for Counters {
    fn default() -> Self {
        Counters {
            started: Instant::now(),
            connections_rejected: AtomicU64::new(0),
            records_in: AtomicU64::new(0),
            bytes_in: AtomicU64::new(0),
            bytes_out: AtomicU64::new(0),
            connection_timeouts: AtomicU64::new(0),
            forwarded_produce_bytes: AtomicU64::new(0),
            forwarded_fetch_bytes: AtomicU64::new(0),
            referrals: AtomicU64::new(0),
            kafka: ProtocolCounters::default(),
            text: ProtocolCounters::default(),
        }
    }
}

/// The requests that clients sent to this node in one protocol. A forwarded request counts only where it arrived.
#[derive(Debug, Default)]
pub struct ProtocolCounters {
    pub apis: LabelTable<ApiCounters>,
    /// Time from the start of a produce request until its reply is ready.
    pub produce: Histogram,
    /// The same for fetch requests, without `fetch_wait`.
    pub fetch: Histogram,
    /// Time for which fetch requests waited for new records, as the client had asked.
    pub fetch_wait: Histogram,
}

impl ProtocolCounters {
    /// Records a fetch that took `total`, of which it `waited` for new records.
    pub fn observe_fetch(&self, total: Duration, waited: Duration) {
        self.fetch.observe(total.saturating_sub(waited));
        self.fetch_wait.observe(waited);
    }
}

/// The answered requests of one API.
#[derive(Debug, Default)]
pub struct ApiCounters {
    pub requests: AtomicU64,
    /// By error code: the requests whose reply contained it.
    pub errors: LabelTable<AtomicU64>,
}

impl ApiCounters {
    /// Counts answered requests.
    pub fn add_requests(&self, count: u64) {
        self.requests.fetch_add(count, Ordering::Relaxed);
    }

    /// Counts requests that failed with `code`.
    pub fn add_errors(&self, code: impl Label, count: u64) {
        self.errors.get(code).fetch_add(count, Ordering::Relaxed);
    }
}

/// A member of a small, fixed set of label values, such as a protocol's APIs.
pub trait Label: Copy {
    /// Returns a number that is unique within the set.
    fn index(self) -> u8;
    /// Returns the value as it is exported. Called only once per table.
    fn text(self) -> String;
}

/// An array with one `T` per [`Label`]. An element is created at its first use, so unused labels export no series.
#[derive(Debug)]
pub struct LabelTable<T>(Box<[OnceLock<Box<Labelled<T>>>]>);

type Labelled<T> = (String, T);

impl<T: Default> LabelTable<T> {
    /// Returns the element for `label`. After the first call, this costs one atomic load.
    pub fn get(&self, label: impl Label) -> &T {
        &self.0[usize::from(label.index())].get_or_init(|| Box::new((label.text(), T::default()))).1
    }

    /// Returns the elements that have been used, with their labels.
    pub fn used(&self) -> impl Iterator<Item = (&str, &T)> {
        self.0.iter().filter_map(OnceLock::get).map(|element| (element.0.as_str(), &element.1))
    }
}

impl<T> Default for LabelTable<T> {
    fn default() -> Self {
        LabelTable((0..=u8::MAX).map(|_| OnceLock::new()).collect())
    }
}

impl Label for Option<Verb> {
    fn index(self) -> u8 {
        self.map_or(u8::MAX, |verb| verb as u8)
    }

    fn text(self) -> String {
        self.map_or("invalid", Verb::name).to_owned()
    }
}

impl Label for ErrorCode {
    fn index(self) -> u8 {
        self as u8
    }

    fn text(self) -> String {
        self.name().to_owned()
    }
}
