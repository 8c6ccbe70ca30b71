//! The broker's settings: one struct, read once from flags and environment, passed by value.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::Parser;
use walrus_common::types::{Durability, PARTITIONS_MAX};
use walrus_store::StoreConfig;

/// The most that `--max-frame-bytes` may be.
pub const CLIENT_FRAME_BYTES_MAX: usize = 128 << 20;
/// Of the write buffers, beside the largest frame: what a batch takes beyond its records.
const POOL_SPARE_BYTES: usize = 64 << 10;
/// The largest reply window that may pile up for one connection, and so the least buffer budget.
const BUFFER_BYTES_MIN: usize = 1 << 20;

/// Settings of one broker. `Config::default()` has every default and reads no environment;
/// `Config::parse()` reads the command line and the environment.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "walrus",
    version,
    about = "Walrus: a distributed log. Without --join this is a complete single-node broker.",
    after_help = "Example:\n  walrus --node-id 1 --data-dir ./data\n  walrus-cli register logs && walrus-cli put logs 'hello world' && walrus-cli get logs"
)]
pub struct Config {
    /// This node's number in the cluster, from 1. Default 1.
    #[arg(long, default_value_t = Config::default().node_id)]
    pub node_id: u64,
    /// Directory that holds everything this node stores; made if missing. Default `./data`.
    #[arg(long, default_value = "./data")]
    pub data_dir: PathBuf,
    /// Address that clients connect to. Default 127.0.0.1 (loopback: there is no authentication).
    #[arg(long, default_value_t = Config::default().client_host)]
    pub client_host: String,
    /// Port that clients connect to; 0 takes a free one. Default 9091.
    #[arg(long, default_value_t = Config::default().client_port)]
    pub client_port: u16,
    /// Address under which others reach the client port. Default: the one that it listens on.
    #[arg(long)]
    pub client_advertise_host: Option<String>,
    /// Address for the other nodes of the cluster. Default 127.0.0.1.
    #[arg(long, default_value_t = Config::default().raft_host)]
    pub raft_host: String,
    /// Port for the other nodes of the cluster; 0 takes a free one. Default 6000. A node that is alone
    /// does without if the port is taken.
    #[arg(long, default_value_t = Config::default().raft_port)]
    pub raft_port: u16,
    /// Address under which the other nodes reach this one. Default: `--raft-host`.
    #[arg(long)]
    pub raft_advertise_host: Option<String>,
    /// Nodes of a cluster to join, `host:port` separated by commas. Default: none, a single node.
    #[arg(long, value_delimiter = ',')]
    pub join: Vec<String>,
    /// Address of the admin port. Default 127.0.0.1 (loopback: there is no authentication).
    #[arg(long, default_value_t = Config::default().admin_host)]
    pub admin_host: String,
    /// Port for the status page, `/metrics`, `/healthz` and `/readyz`; 0 takes a free one. Default: none is opened.
    #[arg(long)]
    pub admin_port: Option<u16>,
    /// `PUT` and `APPEND` to an unknown topic create it with the defaults. Default: off.
    #[arg(long)]
    pub auto_create: bool,
    /// A Kafka client that asks for an unknown topic creates it with the defaults, unless it says that it must not.
    /// Default true, as with Kafka.
    #[arg(long, default_value_t = Config::default().kafka_auto_create, action = clap::ArgAction::Set)]
    pub kafka_auto_create: bool,
    /// Partitions of a topic that a Kafka client creates without saying how many. Default 1.
    #[arg(long, default_value_t = Config::default().kafka_partitions)]
    pub kafka_partitions: u32,
    /// Maximum number of partitions in the cluster, across all topics. Default 50,000.
    #[arg(long, default_value_t = Config::default().max_partitions)]
    pub max_partitions: usize,
    /// Maximum number of `GET` cursors in the cluster. A group has one per partition that it reads. Default 200,000.
    #[arg(long, default_value_t = Config::default().max_cursors)]
    pub max_cursors: usize,
    /// Memory for the sequence numbers of idempotent producers, in bytes. When it is full, the producers that have been
    /// idle longest are evicted. Default 64 MiB.
    #[arg(long, default_value_t = Config::default().producer_state_bytes)]
    pub producer_state_bytes: usize,
    /// Memory for Kafka consumer groups and their committed offsets, in bytes. Each of the 16 partitions of
    /// `__consumer_offsets` gets an equal share. Default 128 MiB.
    #[arg(long, default_value_t = Config::default().group_state_bytes)]
    pub group_state_bytes: usize,
    /// Minimum session timeout that a Kafka consumer may request, in milliseconds. Default 6,000.
    #[arg(long, default_value_t = Config::default().group_min_session_timeout_ms)]
    pub group_min_session_timeout_ms: u64,
    /// Maximum session timeout that a Kafka consumer may request, in milliseconds. Default 1,800,000 (30 minutes).
    #[arg(long, default_value_t = Config::default().group_max_session_timeout_ms)]
    pub group_max_session_timeout_ms: u64,

    /// Records in a segment of a topic that does not say otherwise. Default 1,000,000.
    #[arg(long = "max-segment-entries", env = "WALRUS_MAX_SEGMENT_ENTRIES", default_value_t = Config::default().segment_entries)]
    pub segment_entries: u64,
    /// Bytes in a segment of a topic that does not say otherwise. Default 1 GiB.
    #[arg(long = "max-segment-bytes", env = "WALRUS_MAX_SEGMENT_BYTES", default_value_t = Config::default().segment_bytes)]
    pub segment_bytes: u64,
    /// Durability tier of a topic that does not say otherwise: `page-cache` or `synced`. Default page-cache.
    #[arg(long = "default-tier", default_value_t = Config::default().durability)]
    pub durability: Durability,
    /// How often retention is looked at, in milliseconds. Default 10,000.
    #[arg(long, env = "WALRUS_MONITOR_CHECK_MS", default_value_t = Config::default().monitor_check_ms)]
    pub monitor_check_ms: u64,
    /// Groups that nobody has used for so long are forgotten, in milliseconds; 0 keeps them for ever. Default
    /// 604,800,000 (seven days).
    #[arg(long, default_value_t = Config::default().group_retention_ms)]
    pub group_retention_ms: u64,
    /// Use the blocking backend even where `io_uring` works. Default: off.
    #[arg(long, env = "WALRUS_DISABLE_IO_URING", value_parser = clap::builder::FalseyValueParser::new())]
    pub disable_io_uring: bool,
    /// Memory for records that are not written yet, in bytes. Default 64 MiB.
    #[arg(long, default_value_t = Config::default().pool_bytes)]
    pub pool_bytes: usize,
    /// How often data of the page-cache tier is flushed to the device, in milliseconds. Default 5,000.
    #[arg(long, default_value_t = Config::default().flush_interval_ms)]
    pub flush_interval_ms: u64,
    /// Maximum rate at which this node fetches sealed segments to repair replicas, in bytes per second. Default
    /// 50,000,000.
    #[arg(long, default_value_t = Config::default().repair_bytes_per_second)]
    pub repair_bytes_per_second: u64,

    /// Longest frame that is accepted, in bytes. Default 8 MiB.
    #[arg(long, default_value_t = Config::default().max_frame_bytes)]
    pub max_frame_bytes: usize,
    /// Bytes read from a connection at once. Default 256 KiB.
    #[arg(long, default_value_t = Config::default().read_buffer_bytes)]
    pub read_buffer_bytes: usize,
    /// Memory for requests of all connections together, in bytes; as much again is for replies, and a quarter
    /// of it for records that cursors have read ahead. Default 128 MiB.
    #[arg(long, default_value_t = Config::default().connection_bytes)]
    pub connection_bytes: usize,
    /// Connections served at once; one more is told `Overloaded`. Default 20,000.
    #[arg(long, default_value_t = Config::default().max_connections)]
    pub max_connections: usize,
    /// A connection without any request for so long is closed, in milliseconds. Default 3,600,000 (an hour).
    #[arg(long, default_value_t = Config::default().idle_timeout_ms)]
    pub idle_timeout_ms: u64,
    /// From a frame's first byte to its last, and for a reply to be taken, in milliseconds. Default 30,000.
    #[arg(long, default_value_t = Config::default().frame_timeout_ms)]
    pub frame_timeout_ms: u64,
    /// How long a write waits for a topic's next segment, and a `GET` for its group's position to be durable, before
    /// `NotReady`, in milliseconds. Default 5,000.
    #[arg(long, default_value_t = Config::default().write_wait_ms)]
    pub write_wait_ms: u64,
    /// Longest wait that a `FETCH` may ask for, in milliseconds. Default 60,000.
    #[arg(long, default_value_t = Config::default().fetch_wait_ms_max)]
    pub fetch_wait_ms_max: u64,

    /// What is logged: a level (error, warn, info, debug, trace), or one for each part. Default `info,openraft=off`.
    #[arg(long = "log", env = "RUST_LOG", default_value_t = Config::default().log_filter)]
    pub log_filter: String,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            node_id: 1,
            data_dir: PathBuf::from("./data"),
            client_host: "127.0.0.1".into(),
            client_port: 9091,
            client_advertise_host: None,
            raft_host: "127.0.0.1".into(),
            raft_port: 6000,
            raft_advertise_host: None,
            join: Vec::new(),
            admin_host: "127.0.0.1".into(),
            admin_port: None,
            auto_create: false,
            kafka_auto_create: true,
            kafka_partitions: 1,
            max_partitions: 50_000,
            max_cursors: 200_000,
            producer_state_bytes: 64 << 20,
            group_state_bytes: 128 << 20,
            group_min_session_timeout_ms: 6_000,
            group_max_session_timeout_ms: 1_800_000,
            segment_entries: 1_000_000,
            segment_bytes: 1 << 30,
            durability: Durability::PageCache,
            monitor_check_ms: 10_000,
            group_retention_ms: 7 * 24 * 3_600_000,
            disable_io_uring: false,
            pool_bytes: 64 << 20,
            flush_interval_ms: 5_000,
            repair_bytes_per_second: 50_000_000,
            max_frame_bytes: 8 << 20,
            read_buffer_bytes: 256 << 10,
            connection_bytes: 128 << 20,
            max_connections: 20_000,
            idle_timeout_ms: 3_600_000,
            frame_timeout_ms: 30_000,
            write_wait_ms: 5_000,
            fetch_wait_ms_max: 60_000,
            log_filter: "info,openraft=off".into(),
        }
    }
}

/// A setting that cannot work, and what to do about it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{flag}: {problem}")]
pub struct ConfigError {
    /// The flag as it is typed.
    pub flag: &'static str,
    /// What is wrong with its value.
    pub problem: String,
}

impl Config {
    /// Checks what the types cannot: ranges, and settings that must fit each other.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let require = |holds: bool, flag: &'static str, problem: &str| {
            if holds { Ok(()) } else { Err(ConfigError { flag, problem: problem.to_owned() }) }
        };
        require(self.node_id >= 1, "--node-id", "node ids start at 1")?;
        require(self.node_id < 65_536, "--node-id", "node ids are below 65536")?;
        let partitions = 1..=PARTITIONS_MAX;
        require(partitions.contains(&self.kafka_partitions), "--kafka-partitions", "must be 1 to 10,000")?;
        require(self.max_partitions >= 1, "--max-partitions", "must be at least 1")?;
        require(self.producer_state_bytes >= 64 << 10, "--producer-state-bytes", "must be at least 65536")?;
        require(self.group_state_bytes >= 1 << 20, "--group-state-bytes", "must be at least 1 MiB (1048576)")?;
        require(
            (1..=self.group_max_session_timeout_ms).contains(&self.group_min_session_timeout_ms),
            "--group-min-session-timeout-ms",
            "must be at least 1 and at most --group-max-session-timeout-ms",
        )?;
        require(self.segment_entries >= 1, "--max-segment-entries", "must be at least 1")?;
        require(self.segment_bytes >= 1, "--max-segment-bytes", "must be at least 1")?;
        require(self.monitor_check_ms >= 1, "--monitor-check-ms", "must be at least 1")?;
        require(self.flush_interval_ms >= 1, "--flush-interval-ms", "must be at least 1")?;
        require(self.repair_bytes_per_second >= 1, "--repair-bytes-per-second", "must be at least 1")?;
        require(self.max_connections >= 1, "--max-connections", "must be at least 1")?;
        require(self.read_buffer_bytes >= 4096, "--read-buffer-bytes", "must be at least 4096")?;
        require(self.max_frame_bytes >= 1024, "--max-frame-bytes", "must be at least 1024")?;
        require(
            self.max_frame_bytes <= CLIENT_FRAME_BYTES_MAX,
            "--max-frame-bytes",
            "must be at most 128 MiB (134217728), or other nodes could not take copies of the largest frame",
        )?;
        require(
            self.pool_bytes / 2 >= self.max_frame_bytes + POOL_SPARE_BYTES,
            "--pool-bytes",
            "must be at least twice --max-frame-bytes and 128 KiB, or the largest frame could never be stored",
        )?;
        require(
            self.connection_bytes >= BUFFER_BYTES_MIN.max(4 * self.max_frame_bytes),
            "--connection-bytes",
            "must be at least four times --max-frame-bytes, and 1 MiB",
        )?;
        require(
            self.read_buffer_bytes <= self.connection_bytes / 4,
            "--read-buffer-bytes",
            "must be at most a quarter of --connection-bytes, or there would be no memory to read requests",
        )?;
        let peer_host = self.raft_advertise_host.as_ref().unwrap_or(&self.raft_host);
        let everywhere = "other nodes go where they are told, and 0.0.0.0 or [::] leads them nowhere; \
                          name a host or an address of this machine that they reach";
        require(!is_wildcard(peer_host), "--raft-advertise-host", everywhere)?;
        let is_address = |address: &String| {
            address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        };
        require(self.join.iter().all(is_address), "--join", "must be host:port, or several separated by commas")?;
        let client_host = self.client_advertise_host.as_deref().unwrap_or_default();
        require(!is_wildcard(client_host), "--client-advertise-host", everywhere)?;
        let only_host = "must be a host or an address without a port: that is the one on which the node listens";
        require(is_host(peer_host), "--raft-advertise-host", only_host)?;
        require(is_host(client_host), "--client-advertise-host", only_host)?;
        require(self.idle_timeout_ms >= 1, "--idle-timeout-ms", "must be at least 1")?;
        require(self.frame_timeout_ms >= 1, "--frame-timeout-ms", "must be at least 1")
    }

    /// The part that the store wants to know.
    pub fn store_config(&self) -> StoreConfig {
        StoreConfig {
            disable_io_uring: self.disable_io_uring,
            pool_bytes: self.pool_bytes,
            flush_interval_ms: self.flush_interval_ms,
            ..StoreConfig::new(&self.data_dir)
        }
    }

    /// `host:port` for clients, as other nodes and people are told, once the port is open at `bound`. A node
    /// that listens for them at all its addresses is reached where other nodes reach it.
    pub fn client_address(&self, bound: SocketAddr) -> String {
        match &self.client_advertise_host {
            Some(host) => host_port(host, bound.port()),
            None if bound.ip().is_unspecified() => self.peer_address(bound.port()),
            None => bound.to_string(),
        }
    }

    /// `host:port` under which the other nodes reach this one, which listens on `port`.
    pub fn peer_address(&self, port: u16) -> String {
        let host = self.raft_advertise_host.as_ref().unwrap_or(&self.raft_host);
        host_port(host, port)
    }
}

/// `host:port`. An IPv6 address may be given with its brackets or without.
pub fn host_port(host: &str, port: u16) -> String {
    let host = without_brackets(host);
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

fn without_brackets(host: &str) -> &str {
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

/// A name or an address, and not, say, `host:port`?
fn is_host(host: &str) -> bool {
    !host.contains([':', '/']) || host_port(host, 0).parse::<SocketAddr>().is_ok()
}

/// Does this host mean all addresses of the machine?
fn is_wildcard(host: &str) -> bool {
    without_brackets(host).parse().is_ok_and(|address: IpAddr| address.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid_and_the_same_on_the_command_line() {
        // Not what the environment of the tests says.
        let typed = Config::parse_from(["walrus", "--log", &Config::default().log_filter]);
        typed.validate().expect("defaults are valid");
        assert_eq!(format!("{typed:?}"), format!("{:?}", Config::default()));
    }

    #[test]
    fn an_impossible_setting_names_its_flag() {
        let config = Config { pool_bytes: 1 << 20, ..Config::default() };
        assert_eq!(config.validate().expect_err("too small").flag, "--pool-bytes");
    }

    #[test]
    fn an_address_that_leads_other_nodes_nowhere_is_refused_with_the_flag_that_helps() {
        for host in ["0.0.0.0", "::", "[::]"] {
            let config = Config { raft_host: host.into(), ..Config::default() };
            assert_eq!(config.validate().expect_err("nobody reaches it").flag, "--raft-advertise-host");
            let named = Config { raft_advertise_host: Some("node1".into()), client_host: host.into(), ..config };
            named.validate().expect("it is named");
            let bound = "0.0.0.0:9091".parse().expect("an address");
            assert_eq!(named.client_address(bound), "node1:9091");
        }
    }

    #[test]
    fn a_host_is_told_to_clients_without_a_port() {
        for (host, is_fine) in
            [("node1", true), ("10.0.0.1", true), ("[::1]", true), ("node1:9092", false), ("PLAINTEXT://node1", false)]
        {
            let config = Config { client_advertise_host: Some(host.into()), ..Config::default() };
            assert_eq!(config.validate().is_ok(), is_fine, "{host}");
        }
    }

    #[test]
    fn an_ipv6_address_is_taken_with_brackets_and_without() {
        for host in ["::1", "[::1]"] {
            assert_eq!(host_port(host, 9091), "[::1]:9091");
        }
        assert_eq!(host_port("node1", 9091), "node1:9091");
    }
}
