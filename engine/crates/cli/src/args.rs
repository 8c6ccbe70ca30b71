//! Command-line arguments. The doc comments on the clap types are the `--help` text.

use std::io::{self, Write};
use std::time::Duration;

use clap::error::{ContextKind, ContextValue};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use walrus_client::ClientConfig;

use crate::admin::cluster::ClusterCommand;
use crate::admin::group::GroupCommand;
use crate::admin::topic::TopicCommand;
use crate::admin::transaction::TransactionCommand;
use crate::failure::Failure;
use crate::records::{ConsumeArgs, ProduceArgs};
use crate::security::acl::AclCommand;
use crate::security::cert::CertCommand;
use crate::security::credentials::{Credentials, accept_late_user};
use crate::security::quota::QuotaCommand;
use crate::security::user::UserCommand;
use crate::session::Session;
use crate::verbs::VerbCommand;

const AFTER_HELP: &str = "\
Examples:
  walrus-cli topic create orders --partitions 12 --retention 7d
  walrus-cli topic list
  echo hello | walrus-cli produce orders
  walrus-cli consume orders --last 10
  walrus-cli group describe billing
  walrus-cli cluster status

The commands from `register` on mirror the verbs of the text protocol.

Exit codes: 0 success, 1 failure, 2 usage error, 3 `get` found no record,
4 the cluster is degraded, 5 it is unavailable, 6 a backup omits deleted records.";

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
    /// Do not ask for confirmation before a change that cannot be undone.
    #[arg(long, short, global = true)]
    pub(crate) yes: bool,
    /// When to use colours.
    #[arg(long, global = true, value_enum, default_value_t = ColorChoice::Auto, value_name = "WHEN")]
    pub(crate) color: ColorChoice,
    #[command(flatten)]
    pub(crate) credentials: Credentials,
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
}

/// The commands that destroy data. They are never suggested as the correction of a typo.
const DESTRUCTIVE: [&str; 6] = ["abort", "decommission", "delete", "delete-group", "leave", "trim"];

impl Args {
    /// Parses the arguments of this process, or prints the usage error and exits.
    pub(crate) fn from_command_line() -> Self {
        let matches = accept_late_user(Self::command()).try_get_matches().unwrap_or_else(|mut error| {
            if let Some(ContextValue::Strings(mut similar)) = error.remove(ContextKind::SuggestedSubcommand) {
                similar.retain(|name| !DESTRUCTIVE.contains(&name.as_str()));
                if !similar.is_empty() {
                    error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(similar));
                }
            }
            error.exit()
        });
        let mut args = Self::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
        args.credentials.read_late_user(&matches);
        args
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
    /// Print JSON, one value per line.
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Print records verbatim, without separators.
    #[arg(long, global = true, conflicts_with = "json")]
    pub(crate) raw: bool,
    /// Do not ask for confirmation before a change that cannot be undone.
    #[arg(long, short, global = true)]
    pub(crate) yes: bool,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// A command. The help lists them in this order.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Manage topics
    #[command(subcommand)]
    Topic(TopicCommand),
    /// Write records with keys and headers, one per line of stdin
    Produce(ProduceArgs),
    /// Print the records of all partitions of a topic
    Consume(ConsumeArgs),
    /// Manage consumer groups and cursors, and show their lag
    #[command(subcommand)]
    Group(GroupCommand),
    /// Inspect and abort the transactions of Kafka producers
    #[command(subcommand)]
    Transaction(TransactionCommand),
    /// Check the cluster's health, and manage its nodes
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Manage users and their passwords
    #[command(subcommand)]
    User(UserCommand),
    /// Manage what users may do
    #[command(subcommand)]
    Acl(AclCommand),
    /// Limit how fast users may produce and consume
    #[command(subcommand)]
    Quota(QuotaCommand),
    /// Create the certificates for secure mode
    #[command(subcommand)]
    Cert(CertCommand),
    /// Print a completion script for a shell
    Completions {
        /// The shell that will load the script
        shell: clap_complete::Shell,
    },
    #[command(flatten)]
    Verb(VerbCommand),
}

impl Command {
    /// Runs the command.
    pub(crate) fn run(&self, session: &mut Session) -> Result<(), Failure> {
        match self {
            Command::Topic(command) => command.run(session),
            Command::Produce(args) => args.run(session),
            Command::Consume(args) => args.run(session),
            Command::Group(command) => command.run(session),
            Command::Transaction(command) => command.run(session),
            Command::Cluster(command) => command.run(session),
            Command::User(command) => command.run(session),
            Command::Acl(command) => command.run(session),
            Command::Quota(command) => command.run(session),
            Command::Cert(command) => command.run(&session.output),
            Command::Completions { shell } => {
                // The generator panics if a write fails, so it does not get stdout.
                let mut script = Vec::new();
                clap_complete::generate(*shell, &mut Args::command(), "walrus-cli", &mut script);
                Ok(io::stdout().write_all(&script)?)
            }
            Command::Verb(command) => session.run_verb(command),
        }
    }
}
