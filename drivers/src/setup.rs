//! What the harness asks of a driver in one run.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use walrus_ssh::SshHost;

use crate::{Durability, Tools};

/// The parameters of one run. Sent to the worker as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent parameters")]
pub struct Setup {
    /// Empty directory for the system's data; the harness removes it afterwards.
    pub data_dir: PathBuf,
    /// Names of the topics.
    pub topics: Vec<String>,
    pub durability: Durability,
    /// How many producers will run; ids are 0..producers.
    pub producers: u32,
    /// Limits each producer to one record in flight, instead of `in_flight_bytes`.
    pub one_in_flight: bool,
    /// Maximum unacknowledged payload bytes per producer. The harness enforces it; drivers may size buffers from it.
    pub in_flight_bytes: u64,
    /// Words of the row's variant (`put`, `append`, `vanilla`, `tuned`, `batch`, `idempotent` …).
    pub variant: Vec<String>,
    /// Settings of the run (a table of `drivers/systems/<name>/system.toml`), by the system's own names.
    pub settings: toml::Table,
    pub tools: Tools,
    /// `host:port` of the server once it is running; a comma-separated list for a cluster.
    pub endpoint: Option<String>,
    /// Number of server processes.
    pub nodes: u32,
    /// Further nodes that are prepared, but start only with [`Nodes::add`](crate::Nodes::add).
    pub spare_nodes: u32,
    /// Where each node runs, spares included. Empty if all share this machine's disk and loopback.
    pub hosts: Vec<Host>,
    /// The `client.rack` of librdkafka's consumers.
    pub client_rack: Option<String>,
    /// The rack in which Walrus prefers the topics' leaders. Needs a Kafka client.
    pub leader_rack: Option<String>,
    /// Replication factor of the topics.
    pub replicas: u32,
    /// The nodes of each partition, leader first, for a broker that does not place replicas itself. If it is empty,
    /// the partitions take the nodes in turn.
    pub replica_sets: Vec<Vec<u32>>,
    /// How many partitions of the run precede those of `topics`, because other workers have them.
    pub first_partition: u32,
    /// Partitions per topic. Where the traits take a `topic` index, it counts the partitions of all topics in order.
    pub partitions: u32,
    /// Whether the first [`KEY_BYTES`] of each record are sent as its key. Needs librdkafka.
    pub has_keys: bool,
    /// How unevenly the keys load the partitions, or `None` for equal shares.
    pub key_skew: Option<KeySkew>,
    /// For how many records a producer stays with a partition, or `None` to move on after each.
    pub sticky_records: Option<u64>,
    /// How producers compress their batches. Needs librdkafka.
    pub codec: Option<Codec>,
    /// How consumer groups divide the partitions, or `None` for the client's default.
    pub assignor: Option<Assignor>,
    /// Whether the members of a group commit after each poll that returned records, instead of at an interval.
    pub commits_each_poll: bool,
    /// Bytes that each partition must keep. Older segments are deleted.
    pub retention_bytes: Option<u64>,
    /// Size at which a segment rolls over.
    pub segment_bytes: Option<u64>,
    /// If set, clients use TLS and log in, with the certificates and the password in this directory. The first broker
    /// that starts creates it. Only `kafka` and `walrus-kafka` support this.
    pub security_dir: Option<PathBuf>,
    /// Whether the broker has tiered storage, in [`Setup::bucket_dir`]. Only single nodes of `kafka` and `walrus-kafka`
    /// support this.
    pub has_bucket: bool,
    /// Whether every fsync of the broker is delayed. Only the brokers of Walrus and Kafka support this.
    pub has_slow_fsync: bool,
    pub usage: Usage,
}

/// The hardware of one node. Only the brokers of Walrus and Kafka support others than the default.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Host {
    /// The address to listen on.
    pub address: Ipv4Addr,
    /// The words that precede the server's command, so that it runs on this host.
    pub command_prefix: Vec<String>,
    /// The mount point of the disk for its records, if it has its own.
    pub disk: Option<PathBuf>,
    pub rack: Option<String>,
    /// Whether that disk also holds Kafka's metadata log. It always holds that of Walrus.
    pub is_metadata_on_disk: bool,
    /// The machine, if it is not this one. A worker starts no server, and does not get it.
    #[serde(skip)]
    pub ssh: Option<Arc<SshHost>>,
}

impl Default for Host {
    fn default() -> Host {
        Host {
            address: Ipv4Addr::LOCALHOST,
            command_prefix: Vec::new(),
            disk: None,
            rack: None,
            is_metadata_on_disk: false,
            ssh: None,
        }
    }
}

/// The feature of the Kafka protocol that a run measures. `Queue` needs the light client, and the others except
/// `Plain` need librdkafka.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Usage {
    #[default]
    Plain,
    /// Producers write in transactions. Each uses this many transactional ids in turn.
    Transactions { ids: u32 },
    /// The topics are compacted after the load. The first `records` records overwrite each other's keys.
    Compaction { records: u64 },
    /// Each producer commits an offset after each acknowledgement, and waits for the response.
    OffsetCommits,
    /// The workers of a share group drain the only topic.
    Queue(Queue),
}

/// A set of keys whose popularity follows Zipf's law.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct KeySkew {
    pub keys: u32,
    /// With 0, all keys are equally popular.
    pub exponent: f64,
    /// Each partition passes its share to the next one whenever a producer has written this many records to the topic.
    pub shift_records: Option<u64>,
}

/// The load on a share group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queue {
    pub workers: u32,
    /// The records that a worker asks for at a time.
    pub poll_records: u32,
    /// The records in the backlog.
    pub records: u64,
}

/// How much a [`QueueWorker`](crate::QueueWorker) asks for at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Polls {
    /// What the setup's [`Queue`] and settings say.
    Measured,
    /// Enough to take the rest of a backlog quickly.
    Large,
}

/// A compression codec of the Kafka protocol, with its number in the attributes of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Codec {
    Gzip = 1,
    Snappy = 2,
    Lz4 = 3,
    Zstd = 4,
}

impl Codec {
    pub const ALL: [Codec; 4] = [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd];

    /// Returns the value of `compression.type`.
    pub const fn name(self) -> &'static str {
        match self {
            Codec::Gzip => "gzip",
            Codec::Snappy => "snappy",
            Codec::Lz4 => "lz4",
            Codec::Zstd => "zstd",
        }
    }
}

/// How a consumer group divides the partitions among its members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Assignor {
    Range,
    RoundRobin,
}

/// With keys, drivers send this many leading bytes of a record as its key, and rejoin key and value when they
/// read. The record's checksum therefore covers both.
pub const KEY_BYTES: usize = 16;

/// The size at which both brokers roll a segment over by default.
pub const DEFAULT_SEGMENT_BYTES: u64 = 1 << 30;

impl Default for Setup {
    /// Returns a setup for one producer and one node, without topics or settings.
    fn default() -> Setup {
        Setup {
            data_dir: PathBuf::new(),
            topics: Vec::new(),
            durability: Durability::PageCache,
            producers: 1,
            one_in_flight: false,
            in_flight_bytes: 4 << 20,
            variant: Vec::new(),
            settings: toml::Table::new(),
            tools: Tools::default(),
            endpoint: None,
            nodes: 1,
            spare_nodes: 0,
            hosts: Vec::new(),
            client_rack: None,
            leader_rack: None,
            replicas: 1,
            replica_sets: Vec::new(),
            first_partition: 0,
            partitions: 1,
            has_keys: false,
            key_skew: None,
            sticky_records: None,
            codec: None,
            assignor: None,
            commits_each_poll: false,
            retention_bytes: None,
            segment_bytes: None,
            security_dir: None,
            has_bucket: false,
            has_slow_fsync: false,
            usage: Usage::Plain,
        }
    }
}

impl Setup {
    /// Returns the number of nodes with the spares.
    pub fn all_nodes(&self) -> u32 {
        self.nodes + self.spare_nodes
    }

    /// Returns the host of a node. Ids count from 1.
    pub fn host(&self, node_id: u32) -> Host {
        self.hosts.get(node_id as usize - 1).cloned().unwrap_or_default()
    }

    /// Returns the directory for a node's settings and log messages, on this machine.
    pub fn node_dir(&self, node_id: u32) -> PathBuf {
        if self.all_nodes() > 1 { self.data_dir.join(format!("node{node_id}")) } else { self.data_dir.clone() }
    }

    /// Returns the directory for a node's records, on the machine that it runs on.
    pub fn storage_dir(&self, node_id: u32) -> PathBuf {
        let host = self.host(node_id);
        let remote = host.ssh.map(|ssh| ssh.data_dir(&self.data_dir));
        remote.or(host.disk).unwrap_or_else(|| self.node_dir(node_id))
    }

    /// Returns the machines of the nodes, or none if they run on this one.
    pub fn ssh_hosts(&self) -> Vec<Arc<SshHost>> {
        self.hosts.iter().filter_map(|host| host.ssh.clone()).collect()
    }

    /// Returns the directory that stands in for a bucket, if the broker has tiered storage. It is within `data_dir`, so
    /// that it is on the same device, and is measured and removed with the broker's other files.
    pub fn bucket_dir(&self) -> Option<PathBuf> {
        self.has_bucket.then(|| self.data_dir.join("bucket"))
    }

    /// Returns true if topics have several partitions, which needs librdkafka.
    pub fn is_partitioned(&self) -> bool {
        self.partitions > 1
    }

    /// Returns a unique name for each partition of each topic.
    pub fn partition_names(&self) -> Vec<String> {
        if !self.is_partitioned() {
            return self.topics.clone();
        }
        self.topics.iter().flat_map(|topic| (0..self.partitions).map(move |index| format!("{topic}/{index}"))).collect()
    }
}
