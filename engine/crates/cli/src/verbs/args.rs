//! The arguments of the verbs. The doc comments are the `--help` text.

use std::path::PathBuf;

use clap::{ArgAction, Subcommand};
use walrus_client::AckType;
use walrus_common::types::NodeId;

/// A command that mirrors a verb of the text protocol.
#[derive(Debug, Subcommand)]
pub(crate) enum VerbCommand {
    /// Create a topic; succeeds if it already exists with the same settings
    #[command(visible_alias = "create")]
    Register {
        /// Topic name, using the characters A-Z a-z 0-9 . _ -
        topic: String,
        /// Topic settings: partitions, rotate (load, always, never), replicas, durability (page-cache, synced), acks
        /// (quorum, all), `segment_entries`, `segment_bytes`, `retention_bytes`, `retention_ms`
        #[arg(value_name = "KEY=VALUE")]
        settings: Vec<String>,
    },
    /// Append one record, or one record per line of stdin (`-`)
    #[command(disable_help_flag = true)]
    Put {
        /// Name of the topic
        topic: String,
        /// The record. Several words are joined with spaces; `-` reads one record per line from stdin
        #[arg(required_unless_present = "file", allow_negative_numbers = true)]
        payload: Vec<String>,
        /// Append the contents of a file as one record
        #[arg(long, value_name = "PATH", conflicts_with = "payload")]
        file: Option<PathBuf>,
        /// Print help (`-h` is not accepted, because a record may start with it)
        #[arg(long, action = ArgAction::Help)]
        help: Option<bool>,
    },
    /// Read the next record and advance the group's cursor
    Get {
        /// Name of the topic
        topic: String,
        /// Consumer group; defaults to the topic's shared cursor
        group: Option<String>,
    },
    /// Show a topic's segments, leaders and settings
    State {
        /// Name of the topic
        topic: String,
    },
    /// Show the node's metrics
    Metrics,
    /// Show each node's leaders and stored bytes, and what has yet to move
    Balance,
    /// Append records as one atomic batch, or the lines of stdin (`-`) in large batches
    #[command(disable_help_flag = true)]
    Append {
        /// Name of the topic
        topic: String,
        /// The records; `-` reads one record per line from stdin
        #[arg(required = true, allow_negative_numbers = true)]
        records: Vec<String>,
        /// Print help (`-h` is not accepted, because a record may start with it)
        #[arg(long, action = ArgAction::Help)]
        help: Option<bool>,
    },
    /// Read records by offset, without moving a cursor
    Fetch {
        /// Name of the topic
        topic: String,
        /// Where to start: an offset, `first` (the oldest retained record) or `last` (after the newest record)
        #[arg(default_value = "first")]
        offset: String,
        /// Maximum number of records; by default, reads to the current end
        max_records: Option<u64>,
        /// Keep printing new records as they arrive, until Ctrl-C
        #[arg(long, short)]
        follow: bool,
    },
    /// Lock and read records for a share group; only in the shell, whose connection holds the locks
    Take {
        /// A topic, or one partition such as orders/3
        topic: String,
        /// Share group
        group: String,
        /// Maximum number of records
        #[arg(default_value_t = 1)]
        max_records: u64,
        /// How long to wait for a record, in milliseconds
        #[arg(default_value_t = 0)]
        wait_ms: u64,
    },
    /// Acknowledge records from `take`; only in the shell
    Ack {
        /// A partition, such as orders/0
        topic: String,
        /// Share group
        group: String,
        /// What becomes of the records
        #[arg(value_name = "TYPE", value_parser = super::queue::ack_type())]
        ack_type: AckType,
        /// Offsets and ranges in ascending order, such as 3,5-9
        offsets: String,
    },
    /// Show a share group's members and locks as JSON
    ShareGroup {
        /// Share group
        group: String,
    },
    /// Set a consumer group's offset; stop the consumers of a Kafka group first
    Seek {
        /// Name of the topic
        topic: String,
        /// Consumer group
        group: String,
        /// An offset, `first`, `last` (after the newest record) or `time=MS` (milliseconds since the Unix epoch)
        to: String,
    },
    /// List a topic's consumer groups with their offsets and lag
    Groups {
        /// Name of the topic
        topic: String,
    },
    /// Delete a cursor of `get` in one topic
    DeleteGroup {
        /// Name of the topic
        topic: String,
        /// Consumer group
        group: String,
    },
    /// List all partitions with their offsets and leaders
    Topics,
    /// The same as `topic delete`
    Delete {
        /// Name of the topic
        topic: String,
    },
    /// Start `cluster decommission` without waiting for it
    Leave {
        /// Id of the node
        node_id: NodeId,
        /// The node's disk is lost: do not wait for records that only it holds
        #[arg(long)]
        lost: bool,
    },
    /// Check that the broker responds, and show the round-trip time
    Ping,
}
