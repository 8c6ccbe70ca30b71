//! Command-line arguments. The doc comments on the clap types are the `--help` text.

use std::path::PathBuf;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue};
use clap::{ArgAction, Parser, Subcommand, ValueEnum};
use walrus_client::ClientConfig;
use walrus_common::types::NodeId;

const AFTER_HELP: &str = "\
Examples:
  walrus-cli register logs
  walrus-cli put logs \"hello world\"
  walrus-cli get logs
  journalctl -f | walrus-cli put logs -
  walrus-cli fetch logs --follow --json

Exit codes: 0 success, 1 failure, 2 usage error, 3 `get` found no record.";

/// Command-line client for Walrus. Without a command, it opens an interactive shell.
#[derive(Debug, Parser)]
#[command(name = "walrus-cli", version, after_help = AFTER_HELP, max_term_width = 100)]
pub(crate) struct Args {
    /// Address of any node, or a comma-separated list. The first node that is ready is used.
    #[arg(long, global = true, env = "WALRUS_ADDR", default_value = "127.0.0.1:9091", value_name = "HOST:PORT")]
    addr: String,
    /// Request timeout in milliseconds.
    #[arg(long, global = true, default_value_t = 30_000, value_name = "MS", value_parser = clap::value_parser!(u64).range(1..))]
    timeout_ms: u64,
    /// Print JSON, one value per line.
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Print records verbatim, without separators.
    #[arg(long, global = true, conflicts_with = "json")]
    pub(crate) raw: bool,
    /// Do not ask for confirmation before `delete`, `delete-group`, `leave` or `cluster upgrade`.
    #[arg(long, short, global = true)]
    pub(crate) yes: bool,
    /// When to use colours.
    #[arg(long, global = true, value_enum, default_value_t = ColorChoice::Auto, value_name = "WHEN")]
    pub(crate) color: ColorChoice,
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
}

/// The commands that [`Command::confirmation`] asks about. They are never suggested as the correction of a typo.
const DESTRUCTIVE: [&str; 3] = ["delete", "delete-group", "leave"];

impl Args {
    /// Parses the arguments of this process, or prints the usage error and exits.
    pub(crate) fn from_command_line() -> Self {
        Self::try_parse().unwrap_or_else(|mut error| {
            if let Some(ContextValue::Strings(mut similar)) = error.remove(ContextKind::SuggestedSubcommand) {
                similar.retain(|name| !DESTRUCTIVE.contains(&name.as_str()));
                if !similar.is_empty() {
                    error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(similar));
                }
            }
            error.exit()
        })
    }

    pub(crate) fn client_config(&self) -> ClientConfig {
        let request_timeout = Duration::from_millis(self.timeout_ms);
        let mut config = ClientConfig::new(self.addr.clone());
        config.connect_timeout = config.connect_timeout.min(request_timeout);
        ClientConfig { request_timeout, ..config }
    }
}

/// When to use colours.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ColorChoice {
    /// Only on a terminal, and only if `NO_COLOR` is not set.
    Auto,
    /// Always.
    Always,
    /// Never.
    Never,
}

/// One line of the interactive shell, which accepts the same commands.
#[derive(Debug, Parser)]
#[command(name = "", no_binary_name = true, disable_help_subcommand = true, disable_version_flag = true)]
pub(crate) struct ShellLine {
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// A subcommand. Most correspond to a verb of the text protocol.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a topic; succeeds if it already exists with the same settings
    #[command(visible_alias = "create")]
    Register {
        /// Topic name, using the characters A-Z a-z 0-9 . _ -
        topic: String,
        /// Topic settings: partitions, rotate (always, balance), replicas, durability (page-cache, synced), acks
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
    /// Show each node's rack, leaders and stored bytes, and the segments that have yet to move to it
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
    /// Delete a consumer group and its offset
    DeleteGroup {
        /// Name of the topic
        topic: String,
        /// Consumer group
        group: String,
    },
    /// List the topics
    Topics,
    /// Delete a topic and its records
    Delete {
        /// Name of the topic
        topic: String,
    },
    /// Decommission a node: move its replicas to other nodes, then remove it
    Leave {
        /// Id of the node
        node_id: NodeId,
        /// The node's disk is lost: do not wait for records that only it holds
        #[arg(long)]
        lost: bool,
    },
    /// Show or raise the cluster's feature level
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Check that the broker responds, and show the round-trip time
    Ping,
}

/// A subcommand of `cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the cluster's feature level and the levels that each node supports
    Status,
    /// Finish a rolling upgrade: enable the new release's features; no node can return to the old release afterwards
    Upgrade {
        /// The new feature level; defaults to the highest that any node supports
        level: Option<u32>,
    },
}

impl Command {
    /// Returns the question to ask before a command that cannot be undone.
    pub(crate) fn confirmation(&self) -> Option<String> {
        match self {
            Command::Delete { topic } => Some(format!("Delete the topic `{topic}` and all of its records?")),
            Command::DeleteGroup { topic, group } => {
                Some(format!("Delete the cursor of the group `{group}` in `{topic}`?"))
            }
            Command::Leave { node_id, lost: false } => Some(format!("Remove node {node_id} from the cluster?")),
            Command::Leave { node_id, lost: true } => {
                Some(format!("Remove node {node_id} from the cluster and discard any records that only it holds?"))
            }
            Command::Cluster(ClusterCommand::Upgrade { .. }) => {
                Some("Raise the feature level, so that no node can return to the previous release?".into())
            }
            _ => None,
        }
    }
}
