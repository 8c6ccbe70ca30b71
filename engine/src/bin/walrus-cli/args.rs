//! The arguments, and the help that is made from them.

use std::path::PathBuf;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue};
use clap::{ArgAction, Parser, Subcommand, ValueEnum};
use walrus_client::ClientConfig;

const AFTER_HELP: &str = "\
Examples:
  walrus-cli register logs
  walrus-cli put logs \"hello world\"
  walrus-cli get logs
  journalctl -f | walrus-cli put logs -
  walrus-cli fetch logs --follow --json

Exit codes: 0 success, 1 failure, 2 wrong usage, 3 `get` found no record.";

/// Talks to a Walrus broker. Without a command it opens a shell.
#[derive(Debug, Parser)]
#[command(name = "walrus-cli", version, after_help = AFTER_HELP, max_term_width = 100)]
pub(crate) struct Args {
    /// Any node of the cluster, or several separated by commas: the first one that is ready is used.
    #[arg(long, global = true, env = "WALRUS_ADDR", default_value = "127.0.0.1:9091", value_name = "HOST:PORT")]
    addr: String,
    /// Longest wait for a reply, in milliseconds.
    #[arg(long, global = true, default_value_t = 30_000, value_name = "MS", value_parser = clap::value_parser!(u64).range(1..))]
    timeout_ms: u64,
    /// Print JSON, one value a line: an object, or the whole list of topics or groups.
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Print records byte for byte, with nothing between them.
    #[arg(long, global = true, conflicts_with = "json")]
    pub(crate) raw: bool,
    /// Do not ask for confirmation before `delete`, `delete-group` or `leave`.
    #[arg(long, short, global = true)]
    pub(crate) yes: bool,
    /// When to use colours.
    #[arg(long, global = true, value_enum, default_value_t = ColorChoice::Auto, value_name = "WHEN")]
    pub(crate) color: ColorChoice,
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
}

/// The commands for which [`Command::confirmation`] has a question. A typo is never corrected to one of them.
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
    /// On a terminal, unless `NO_COLOR` is set.
    Auto,
    /// Always.
    Always,
    /// Never.
    Never,
}

/// A line of the shell, which has the same commands.
#[derive(Debug, Parser)]
#[command(name = "", no_binary_name = true, disable_help_subcommand = true, disable_version_flag = true)]
pub(crate) struct ShellLine {
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// What to do. Each is a verb of the protocol.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a topic; the same again is fine
    #[command(visible_alias = "create")]
    Register {
        /// Name of the topic: A-Z a-z 0-9 . _ -
        topic: String,
        /// partitions, rotate (always, balance), replicas, tier (page-cache, synced), acks (quorum, all), `segment_entries`, `segment_bytes`, `retention_bytes`, `retention_ms`
        #[arg(value_name = "KEY=VALUE")]
        settings: Vec<String>,
    },
    /// Append one record, or one a line from stdin (`-`)
    #[command(disable_help_flag = true)]
    Put {
        /// Name of the topic
        topic: String,
        /// The record; several words are joined by spaces; `-` reads stdin, one record a line
        #[arg(required_unless_present = "file", allow_negative_numbers = true)]
        payload: Vec<String>,
        /// Store a file, byte for byte, as one record
        #[arg(long, value_name = "PATH", conflicts_with = "payload")]
        file: Option<PathBuf>,
        /// Print help; there is no `-h`, which a record may begin with
        #[arg(long, action = ArgAction::Help)]
        help: Option<bool>,
    },
    /// Read the next record and move the cursor
    Get {
        /// Name of the topic
        topic: String,
        /// Whose cursor; without it, the shared one
        group: Option<String>,
    },
    /// Show a topic's segments, leaders and settings
    State {
        /// Name of the topic
        topic: String,
    },
    /// Show the node's metrics
    Metrics,
    /// Append records as one batch, or lines from stdin (`-`) in large batches
    #[command(disable_help_flag = true)]
    Append {
        /// Name of the topic
        topic: String,
        /// The records; `-` reads stdin, one record a line
        #[arg(required = true, allow_negative_numbers = true)]
        records: Vec<String>,
        /// Print help; there is no `-h`, which a record may begin with
        #[arg(long, action = ArgAction::Help)]
        help: Option<bool>,
    },
    /// Read by offset; moves no cursor
    Fetch {
        /// Name of the topic
        topic: String,
        /// First offset, `first` (the oldest record that is kept), or `last` (behind the newest)
        #[arg(default_value = "first")]
        offset: String,
        /// Records to read at most; without it, all up to the tail
        max_records: Option<u64>,
        /// Go on at the tail: print records as they come, until Ctrl-C
        #[arg(long, short)]
        follow: bool,
    },
    /// Move a group; one of Kafka's consumers must be stopped
    Seek {
        /// Name of the topic
        topic: String,
        /// Which group
        group: String,
        /// An offset, `first`, `last` (behind the last record), or `time=` with milliseconds since 1970
        to: String,
    },
    /// List the groups that read a topic, with their offsets and lags
    Groups {
        /// Name of the topic
        topic: String,
    },
    /// Forget a group; if it reads again, it begins anew
    DeleteGroup {
        /// Name of the topic
        topic: String,
        /// Which group
        group: String,
    },
    /// List the topics
    Topics,
    /// Remove a topic and its data
    Delete {
        /// Name of the topic
        topic: String,
    },
    /// Let a node go for good, once others hold its copies
    Leave {
        /// Its node id
        node_id: u64,
        /// Its disk is lost: wait no longer for what it alone may hold
        #[arg(long)]
        lost: bool,
    },
    /// Check that the broker answers, and how fast
    Ping,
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
            _ => None,
        }
    }
}
