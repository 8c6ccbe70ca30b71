//! The node's configuration, read once at start-up from flags, environment variables and a file.
//!
//! This crate owns every flag of the broker and its default, whichever feature the flag belongs to: the defaults are in
//! `Config::default`. The settings of a topic are not flags; see `walrus_broker::settings`.
//!
//! [`Config`] is the only definition of the settings. A new field gets its `WALRUS_*` variable, its key in the file and
//! its line in `--check-config` from there, and accepts units if its value is named `BYTES` or `MS`.

mod address;
pub mod command;
mod declared_topic;
mod dev;
mod environment;
mod file;
mod groups;
mod listing;
pub mod load;
mod memory;
mod oauth_issuer;
mod security;
mod setting;
#[cfg(test)]
mod tests;
mod topic_default;
mod validate;

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
pub use walrus_client::protocol::CLIENT_FRAME_BYTES_MAX;
use walrus_common::level::Levels;
use walrus_common::types::{Durability, NodeId};
use walrus_common::wall_clock::WallClock;
use walrus_raft::Timeouts;
use walrus_security::tls::ClientPrincipal;
use walrus_store::StoreConfig;

pub use self::address::{Auth, ListenerConfig};
pub use self::command::{CHECK_CONFIG, command};
pub use self::declared_topic::DeclaredTopic;
pub use self::dev::{KAFKAS_RULES, replaces};
pub use self::groups::{GroupConfig, SHARE_DELAY_MS_MAX};
pub use self::listing::Listed;
pub(crate) use self::listing::Listing;
pub use self::load::LoadError;
pub use self::load::load;
pub use self::memory::Budgets;
pub use self::oauth_issuer::{KeySource, OauthIssuer, parse_provider_url};
pub(crate) use self::topic_default::TopicDefault;
pub use self::validate::ConfigError;

// The sections of `--help`.
const NODE: &str = "Node";
const CLIENTS: &str = "Client port";
const CLUSTER: &str = "Cluster";
const ADMIN: &str = "Admin port";
const SECURITY: &str = "Security";
const TOPICS: &str = "Topics";
const GROUPS: &str = "Consumer groups";
const STORAGE: &str = "Storage";
const TIERING: &str = "Tiered storage";
const MEMORY: &str = "Memory";
const LIMITS: &str = "Request limits and timeouts";

/// The configuration of one node. [`load`] reads it from all sources. The comments on the fields are the text of
/// `--help` and of `docs/reference/configuration.md`.
#[derive(Debug, Clone, Parser)]
#[allow(clippy::struct_excessive_bools, reason = "each one is an independent flag")]
pub struct Config {
    /// This node's id, unique in the cluster, from 1 to 65535.
    #[arg(long, value_name = "ID", default_value_t = Config::default().node_id, help_heading = NODE)]
    pub node_id: NodeId,
    /// Directory for all data of this node. It is created if it does not exist. `auto` is ./data if a node has used
    /// that, and otherwise `walrus` in `$XDG_DATA_HOME` or ~/.local/share.
    #[arg(long, default_value = "auto", value_name = "DIR", help_heading = NODE)]
    pub data_dir: PathBuf,
    /// Keep the data in a new directory in `TMPDIR`, and delete it when the node stops.
    #[arg(long, conflicts_with = "data_dir", help_heading = NODE)]
    pub temporary_data: bool,
    /// Use the defaults for tests, and print one line of JSON when the node is ready. Without --data-dir, the data is
    /// temporary.
    #[arg(long, help_heading = NODE)]
    pub dev: bool,
    /// Log level (error, warn, info, debug, trace), or a comma-separated list of module=level.
    #[arg(long = "log", env = "RUST_LOG", value_name = "FILTER", help_heading = NODE)]
    #[arg(default_value_t = Config::default().log_filter)]
    pub log_filter: String,
    /// The feature levels that the node claims to support. Only for tests, which play other releases with it.
    #[arg(long = "test-levels", hide = true, default_value_t = Levels::SUPPORTED, help_heading = NODE)]
    pub levels: Levels,
    /// Behave like a build without tiered storage. Only for tests, whose build has it.
    #[arg(long = "test-without-tiering", hide = true, help_heading = NODE)]
    pub hides_tiering: bool,
    /// Report an empty disk to the cluster. Only for tests of the balancer, which spares a host's disk that is 80% full.
    #[arg(long = "test-empty-disk", hide = true, help_heading = NODE)]
    pub claims_empty_disk: bool,
    /// A line to print on stdout once the node accepts clients. Only for the image that replaces `apache/kafka`.
    #[arg(long, hide = true, value_name = "TEXT", help_heading = NODE)]
    pub ready_line: Option<String>,
    /// The other fields as text, with their sources. It is not a setting; [`load`] sets it.
    #[arg(skip)]
    pub listing: Listing,

    /// Address to listen on for clients. Any but loopback requires --security-dir or --insecure.
    #[arg(long, value_name = "HOST", default_value_t = Config::default().client_host, help_heading = CLIENTS)]
    pub client_host: String,
    /// Port for clients of both protocols; 0 picks a free port. With --dev, a single node without settings for its
    /// ports also listens on 9092, if that is free.
    #[arg(long, value_name = "PORT", default_value_t = Config::default().client_port, help_heading = CLIENTS)]
    pub client_port: u16,
    /// A further port of the first listener, which is opened only if it is free. It is not a setting; [`load`] sets it.
    #[arg(skip)]
    pub bootstrap_port: Option<u16>,
    /// Host that clients should connect to. Defaults to the listen address, or to the advertised peer host if that is
    /// 0.0.0.0.
    #[arg(long, value_name = "HOST", help_heading = CLIENTS)]
    pub client_advertise_host: Option<String>,
    /// A named client port, in place of the --client-* flags; may be repeated. Kafka clients receive the advertised
    /// addresses of the listener that they connected to. List first the one that the other nodes can reach. The options
    /// are `advertise=HOST:PORT` and, in secure mode, `plaintext` (no TLS), `auth=cert` (client certificates in place
    /// of passwords) and `auth=none` (every client is `User:ANONYMOUS`).
    #[arg(long = "listener", value_name = "NAME=HOST:PORT[,OPTION...]", help_heading = CLIENTS)]
    #[arg(conflicts_with_all = ["client_host", "client_port", "client_advertise_host"])]
    pub listeners: Vec<ListenerConfig>,

    /// Peer addresses of all nodes, or of a majority, separated by commas. Use the same list on every node at every
    /// start. The seeds found a cluster when all of them are running and empty.
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT", help_heading = CLUSTER)]
    pub seeds: Vec<String>,
    /// Peer addresses of a cluster to join, separated by commas. The node then never founds one, even as a seed.
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT", help_heading = CLUSTER)]
    pub join: Vec<String>,
    /// Address to listen on for other nodes.
    #[arg(long, visible_alias = "peer-host", value_name = "HOST", help_heading = CLUSTER)]
    #[arg(default_value_t = Config::default().raft_host)]
    pub raft_host: String,
    /// Port for Raft and replication traffic between nodes; 0 picks a free port. A single node starts even if the port
    /// is in use.
    #[arg(long, visible_alias = "peer-port", value_name = "PORT", help_heading = CLUSTER)]
    #[arg(default_value_t = Config::default().raft_port)]
    pub raft_port: u16,
    /// Host that other nodes should connect to. Defaults to `--raft-host`.
    #[arg(long, value_name = "HOST", help_heading = CLUSTER)]
    pub raft_advertise_host: Option<String>,
    /// Maximum rate at which this node fetches sealed segments to repair replicas.
    #[arg(long, value_name = "BYTES", help_heading = CLUSTER)]
    #[arg(default_value_t = Config::default().repair_bytes_per_second)]
    pub repair_bytes_per_second: u64,
    /// Rate at which this node reads its sealed segments in the background to find and repair damage; 0 turns that off.
    #[arg(long, value_name = "BYTES", help_heading = CLUSTER)]
    #[arg(default_value_t = Config::default().scrub_bytes_per_second)]
    pub scrub_bytes_per_second: u64,
    /// How long this node may be silent before other nodes take over its partitions. It grows up to 16-fold while the
    /// cluster is overloaded.
    #[arg(long, value_name = "MS", default_value_t = Config::default().lease_timeout_ms, help_heading = CLUSTER)]
    pub lease_timeout_ms: u64,
    /// How long the Raft leader may be silent before this node starts an election. It grows up to 16-fold while the
    /// cluster is overloaded.
    #[arg(long, value_name = "MS", default_value_t = Config::default().election_timeout_ms, help_heading = CLUSTER)]
    pub election_timeout_ms: u64,
    /// This node's rack or availability zone. The replicas of a segment are spread over racks.
    #[arg(long, value_name = "NAME", help_heading = CLUSTER)]
    pub rack: Option<String>,
    /// How long no node may have started, stopped or failed before leaders are evened out. Sealed segments move after
    /// three times as long. Use the same value on all nodes.
    #[arg(long, value_name = "MS", default_value_t = Config::default().balance_delay_ms, help_heading = CLUSTER)]
    pub balance_delay_ms: u64,
    /// Maximum rate at which this node fetches sealed segments to even out the disks; 0 turns that off.
    #[arg(long, value_name = "BYTES", help_heading = CLUSTER)]
    #[arg(default_value_t = Config::default().balance_bytes_per_second)]
    pub balance_bytes_per_second: u64,

    /// Address to listen on for the admin port.
    #[arg(long, value_name = "HOST", default_value_t = Config::default().admin_host, help_heading = ADMIN)]
    pub admin_host: String,
    /// Port for the console, `/metrics`, `/healthz` and `/readyz`; 0 picks a free port. Defaults to 8xxx if the client
    /// port is 9xxx and that port is free, and otherwise to any free port.
    #[arg(long, value_name = "PORT", help_heading = ADMIN)]
    pub admin_port: Option<u16>,
    /// Schema registry through which the console shows Avro, Protobuf and JSON Schema records as JSON. For TLS and a
    /// login, append `,ca=FILE` and `,user=NAME,password-file=FILE`.
    // Not parsed by clap, whose errors would quote a password in the URL.
    #[arg(long, value_name = "URL", help_heading = ADMIN)]
    pub schema_registry: Option<String>,
    /// Do not open the admin port.
    #[arg(long, conflicts_with_all = ["admin_host", "admin_port", "schema_registry"], help_heading = ADMIN)]
    pub disable_admin: bool,

    /// Run in secure mode, with TLS, logins and ACLs. The directory holds `ca.pem`, `node.pem`, `node.key` and
    /// `admin.password`; `walrus-cli cert` creates it.
    #[arg(long, value_name = "DIR", help_heading = SECURITY)]
    pub security_dir: Option<PathBuf>,
    /// With --dev, run in secure mode, and print the client's settings with the password. It creates --security-dir,
    /// which defaults to `security` in the data directory.
    #[arg(long, help_heading = SECURITY)]
    pub secure: bool,
    /// Without secure mode, allow ports beyond loopback, and serve every user of this machine. Anyone who can connect
    /// then has full control of the cluster.
    #[arg(long, help_heading = SECURITY)]
    pub insecure: bool,
    /// Also serve the nodes and clients of open mode, while secure mode is turned on with rolling restarts. Anyone who
    /// can connect keeps full control until no node has this flag.
    #[arg(long, help_heading = SECURITY)]
    pub migrate_security: bool,
    /// PEM certificate chain that the listeners and the admin port present in place of `node.pem`.
    #[arg(long, value_name = "FILE", help_heading = SECURITY)]
    pub tls_cert: Option<PathBuf>,
    /// PEM private key of --tls-cert.
    #[arg(long, value_name = "FILE", help_heading = SECURITY)]
    pub tls_key: Option<PathBuf>,
    /// The part of a client's certificate that names its user: `subject` (the default), `cn`, `uri` or `dns`.
    #[arg(long, value_name = "PART", help_heading = SECURITY)]
    pub client_principal: Option<ClientPrincipal>,
    /// PEM certificates of the CAs that listeners with `auth=cert` trust.
    #[arg(long, value_name = "FILE", help_heading = SECURITY)]
    pub client_ca: Option<PathBuf>,
    /// Accept the OAuth tokens of this issuer; may be repeated. The options are `audience=AUDIENCE` (required),
    /// `claim=CLAIM` and `prefix=TEXT` for the user's name, and `jwks=URL` or `jwks=FILE`, `ca=FILE` and
    /// `token-file=FILE` for the issuer's keys.
    #[arg(long = "oauth-issuer", value_name = "NAME=URL,OPTION...", help_heading = SECURITY)]
    pub oauth_issuers: Vec<OauthIssuer>,
    /// Time after which a connection must log in again with its password or a token. Without it, only the expiry of a
    /// token or a certificate ends a session.
    #[arg(long, value_name = "MS", help_heading = SECURITY)]
    pub max_session_ms: Option<u64>,

    /// A topic to create before the node is ready, such as `orders:6:cleanup.policy=compact`; may be repeated. A topic
    /// that exists is left as it is, with a warning if it differs.
    #[arg(long = "topic", value_name = "NAME[:PARTITIONS][:SETTING=VALUE]...", help_heading = TOPICS)]
    pub topics: Vec<DeclaredTopic>,
    /// Create an unknown topic when a `PUT` or `APPEND` writes to it.
    #[arg(long, help_heading = TOPICS)]
    pub auto_create: bool,
    /// Create an unknown topic when a Kafka client requests its metadata, unless the client opts out.
    #[arg(long, action = clap::ArgAction::Set, value_name = "BOOL", help_heading = TOPICS)]
    #[arg(default_value_t = Config::default().kafka_auto_create)]
    pub kafka_auto_create: bool,
    /// Default number of partitions for topics that Kafka clients create.
    #[arg(long, value_name = "COUNT", default_value_t = Config::default().kafka_partitions, help_heading = TOPICS)]
    pub kafka_partitions: u32,
    /// Default of a topic setting or of `replication.factor`, such as `retention.ms=7d`; may be repeated. It applies to
    /// existing topics too, once all nodes have the same defaults.
    #[arg(long = "topic-default", value_name = "NAME=VALUE", help_heading = TOPICS)]
    pub topic_defaults: Vec<TopicDefault>,
    /// Default durability of new topics: `synced` acknowledges writes after their fsync. `page-cache` does so before it,
    /// and a power cut can then take acknowledged records.
    #[arg(long, value_name = "LEVEL", help_heading = TOPICS)]
    #[arg(default_value_t = Config::default().default_durability)]
    pub default_durability: Durability,
    /// Durability with which the topics of groups and transactions are created. With `page-cache`, a power cut can
    /// undo a commit, or leave a transaction committed in only some partitions.
    #[arg(long, value_name = "LEVEL", help_heading = TOPICS)]
    #[arg(default_value_t = Config::default().internal_durability)]
    pub internal_durability: Durability,
    /// While this node is alone, accept any replication factor, replica list and `min.insync.replicas`, although there is only one replica.
    #[arg(long, help_heading = TOPICS)]
    pub any_replication_factor: bool,
    /// Default maximum number of records per segment for new topics.
    #[arg(long = "max-segment-entries", value_name = "COUNT")]
    #[arg(default_value_t = Config::default().segment_entries, help_heading = TOPICS)]
    pub segment_entries: u64,
    /// Default maximum segment size for new topics.
    #[arg(long = "max-segment-bytes", value_name = "BYTES", help_heading = TOPICS)]
    #[arg(default_value_t = Config::default().segment_bytes)]
    pub segment_bytes: u64,
    /// Maximum number of partitions in the cluster, across all topics.
    #[arg(long, value_name = "COUNT", default_value_t = Config::default().max_partitions, help_heading = TOPICS)]
    pub max_partitions: usize,
    /// Maximum number of partitions that one request of a Kafka client may create.
    #[arg(long, value_name = "COUNT", help_heading = TOPICS)]
    pub max_partitions_per_request: Option<u64>,
    /// Maximum rate at which this node reads and writes records to compact partitions.
    #[arg(long, value_name = "BYTES", help_heading = TOPICS)]
    #[arg(default_value_t = Config::default().compaction_bytes_per_second)]
    pub compaction_bytes_per_second: u64,
    /// Interval between the checks for retention, compaction and offloading.
    #[arg(long, visible_alias = "retention-check-ms", value_name = "MS")]
    #[arg(default_value_t = Config::default().monitor_check_ms, help_heading = TOPICS)]
    pub monitor_check_ms: u64,
    /// How long the wall clock must run without a jump, also after the start, before anything expires by it. A short
    /// retention waits for at most an eighth of its own time.
    #[arg(long, value_name = "MS", default_value_t = Config::default().clock_settle_ms, help_heading = TOPICS)]
    pub clock_settle_ms: u64,

    /// Bucket for the topics with `remote.storage.enable=true`: `s3://bucket/prefix`, with the `AWS_*` variables, or
    /// `file:///directory` on a single node. Use the same value on all nodes. Needs a build with `--features
    /// remote-storage`.
    #[arg(long, value_name = "URL", help_heading = TIERING)]
    pub remote_storage: Option<String>,
    /// Maximum rate at which this node uploads segments. It reads them back at the same rate before it evicts them.
    #[arg(long, value_name = "BYTES", help_heading = TIERING)]
    #[arg(default_value_t = Config::default().offload_bytes_per_second)]
    pub offload_bytes_per_second: u64,
    /// Minimum time for which an unused object stays in the bucket. A compacted partition is uploaded again at most
    /// this often.
    #[arg(long, value_name = "MS", default_value_t = Config::default().remote_delete_delay_ms, help_heading = TIERING)]
    pub remote_delete_delay_ms: u64,

    /// Delete cursors and committed offsets that have been unused for this long, like `offsets.retention.minutes` in
    /// Kafka, even if their records are unread; 0 keeps them forever. Without it, they last as long as their records,
    /// and at least seven days.
    #[arg(long, value_name = "MS", help_heading = GROUPS)]
    pub group_retention_ms: Option<u64>,
    #[command(flatten)]
    pub groups: GroupConfig,
    /// Maximum number of `GET` cursors in the cluster. A group has one per partition that it reads.
    #[arg(long, value_name = "COUNT", default_value_t = Config::default().max_cursors, help_heading = GROUPS)]
    pub max_cursors: usize,

    /// Maximum time until the fsync of `page-cache` records starts. With up to 50 active partitions it starts within a
    /// tenth of this time.
    #[arg(long, value_name = "MS", default_value_t = Config::default().flush_interval_ms, help_heading = STORAGE)]
    pub flush_interval_ms: u64,
    /// Amount of `page-cache` data not yet on the device at which heavy writers are slowed to the device's speed. Lower
    /// values shorten bursts and what a power failure can lose. Defaults to just below `vm.dirty_background_ratio`,
    /// falling under sustained load.
    #[arg(long, value_name = "BYTES", help_heading = STORAGE)]
    pub writeback_backlog_bytes: Option<u64>,
    /// Use blocking I/O even if `io_uring` is available.
    #[arg(long, help_heading = STORAGE)]
    pub disable_io_uring: bool,

    /// The memory that the node may use, from which it derives all its budgets. Defaults to the limit of its control
    /// group, or to the physical memory. At least 64 MiB.
    #[arg(long, value_name = "BYTES", help_heading = MEMORY)]
    pub memory_bytes: Option<usize>,
    /// Derived from `memory_bytes` by [`load`].
    #[arg(skip)]
    pub budgets: Budgets,

    /// Maximum number of client connections. Further ones are rejected. The default is lower with little memory.
    #[arg(long, value_name = "COUNT", default_value_t = Config::default().max_connections, help_heading = LIMITS)]
    pub max_connections: usize,
    /// Maximum size of a text protocol frame, and of a Kafka record batch unless its topic sets `max.message.bytes`.
    /// It can be at most 1/64 of the memory, which also lowers the default.
    #[arg(long, value_name = "BYTES", default_value_t = Config::default().max_frame_bytes, help_heading = LIMITS)]
    pub max_frame_bytes: usize,
    /// Maximum size of a Kafka request, like `socket.request.max.bytes` in Kafka. By default at least 100 MiB.
    #[arg(long, value_name = "BYTES", help_heading = LIMITS)]
    pub socket_request_max_bytes: Option<usize>,
    /// How long a request waits for a partition leader, for a cursor to be stored or for reply memory before it fails.
    #[arg(long, value_name = "MS", help_heading = LIMITS)]
    #[arg(default_value_t = Config::default().request_timeout_ms)]
    pub request_timeout_ms: u64,
    /// Maximum time that a fetch may wait for new records.
    #[arg(long, value_name = "MS", help_heading = LIMITS)]
    #[arg(default_value_t = Config::default().max_fetch_wait_ms)]
    pub max_fetch_wait_ms: u64,
    /// Maximum `transaction.timeout.ms` that a producer may request, like `transaction.max.timeout.ms` in Kafka. The
    /// default is the timeout that Flink requests.
    #[arg(long, value_name = "MS", help_heading = LIMITS)]
    #[arg(default_value_t = Config::default().transaction_max_timeout_ms)]
    pub transaction_max_timeout_ms: u64,
    /// Fence a producer of transaction version 1 when its transaction times out, as Kafka does. Otherwise it may abort
    /// the transaction and continue.
    #[arg(long, action = clap::ArgAction::Set, value_name = "BOOL", help_heading = LIMITS)]
    #[arg(default_value_t = Config::default().transaction_timeout_fences)]
    pub transaction_timeout_fences: bool,
    /// How long a client may take to finish sending a frame, or to read a reply.
    #[arg(long, value_name = "MS", default_value_t = Config::default().frame_timeout_ms, help_heading = LIMITS)]
    pub frame_timeout_ms: u64,
    /// Close connections that send no request for this long.
    #[arg(long, value_name = "MS", default_value_t = Config::default().idle_timeout_ms, help_heading = LIMITS)]
    pub idle_timeout_ms: u64,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            node_id: NodeId(1),
            data_dir: PathBuf::from("auto"),
            temporary_data: false,
            dev: false,
            log_filter: "info,openraft=off".into(),
            levels: Levels::SUPPORTED,
            hides_tiering: false,
            claims_empty_disk: false,
            ready_line: None,
            listing: Listing::default(),
            client_host: "127.0.0.1".into(),
            client_port: 9091,
            bootstrap_port: None,
            client_advertise_host: None,
            listeners: Vec::new(),
            seeds: Vec::new(),
            join: Vec::new(),
            raft_host: "127.0.0.1".into(),
            raft_port: 6000,
            raft_advertise_host: None,
            repair_bytes_per_second: 50_000_000,
            scrub_bytes_per_second: 4_000_000,
            lease_timeout_ms: Timeouts::default().lease.as_millis() as u64,
            election_timeout_ms: Timeouts::default().election.as_millis() as u64,
            rack: None,
            balance_delay_ms: 20_000,
            balance_bytes_per_second: 20_000_000,
            admin_host: "127.0.0.1".into(),
            admin_port: None,
            schema_registry: None,
            disable_admin: false,
            security_dir: None,
            secure: false,
            insecure: false,
            migrate_security: false,
            tls_cert: None,
            tls_key: None,
            client_principal: None,
            client_ca: None,
            oauth_issuers: Vec::new(),
            max_session_ms: None,
            topics: Vec::new(),
            auto_create: false,
            kafka_auto_create: true,
            kafka_partitions: 1,
            topic_defaults: Vec::new(),
            default_durability: Durability::Synced,
            internal_durability: Durability::Synced,
            any_replication_factor: false,
            segment_entries: 1_000_000,
            segment_bytes: 1 << 30,
            max_partitions: 50_000,
            max_partitions_per_request: None,
            compaction_bytes_per_second: 200_000_000,
            monitor_check_ms: 10_000,
            clock_settle_ms: WallClock::SETTLE_MS,
            remote_storage: None,
            offload_bytes_per_second: 100_000_000,
            remote_delete_delay_ms: 3_600_000,
            group_retention_ms: None,
            groups: GroupConfig::default(),
            max_cursors: 200_000,
            flush_interval_ms: 5_000,
            writeback_backlog_bytes: None,
            disable_io_uring: false,
            memory_bytes: None,
            budgets: Budgets::default(),
            max_connections: 20_000,
            max_frame_bytes: 8 << 20,
            socket_request_max_bytes: None,
            request_timeout_ms: 5_000,
            max_fetch_wait_ms: 60_000,
            transaction_max_timeout_ms: 3_600_000,
            transaction_timeout_fences: false,
            frame_timeout_ms: 30_000,
            idle_timeout_ms: 3_600_000,
        }
    }
}

impl Config {
    /// Returns the timeouts that detect failed nodes.
    pub fn timeouts(&self) -> Timeouts {
        let [lease, election] = [self.lease_timeout_ms, self.election_timeout_ms].map(Duration::from_millis);
        Timeouts { lease, election }
    }

    /// Returns `--request-timeout-ms`.
    #[inline]
    pub fn request_timeout(&self) -> Duration {
        Duration::from_millis(self.request_timeout_ms)
    }

    /// Returns the store's part of the configuration.
    pub fn store_config(&self) -> StoreConfig {
        StoreConfig {
            disable_io_uring: self.disable_io_uring,
            memory: self.budgets.limit,
            pool_bytes: self.budgets.write_buffer_bytes,
            large_append_bytes: self.batch_bytes_max() + memory::BATCH_OVERHEAD_BYTES,
            flush_interval_ms: self.flush_interval_ms,
            backlog_bytes: self.writeback_backlog_bytes,
            summary_bytes: self.budgets.producer_state_bytes / 2,
            ..StoreConfig::new(&self.data_dir)
        }
    }
}
