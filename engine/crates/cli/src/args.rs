//! Command-line arguments. The doc comments on the clap types are the `--help` text.

use std::io::{self, Write};
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use walrus_client::ClientConfig;

use crate::admin::cluster::ClusterCommand;
use crate::admin::group::GroupCommand;
use crate::admin::topic::TopicCommand;
use crate::admin::transaction::TransactionCommand;
use crate::failure::Failure;
use crate::records::{ConsumeArgs, MirrorCommand, ProduceArgs};
use crate::security::acl::AclCommand;
use crate::security::cert::CertCommand;
use crate::security::credentials::{Credentials, accept_late_user};
use crate::security::quota::QuotaCommand;
use crate::security::user::UserCommand;
use crate::session::Session;
use crate::verbs::VerbCommand;
use crate::{address, habits};

const GLOBAL: &str = "Global options";

const AFTER_HELP: &str = "\
Examples:
  walrus-cli topic create orders --partitions 12 --retention 7d
  walrus-cli topic list
  echo hello | walrus-cli produce orders
  walrus-cli consume orders --last 10
  walrus-cli consume orders --key order-17 --since 2h
  walrus-cli group describe billing
  walrus-cli cluster status

Exit codes: 0 success, 1 failure, 2 usage error, 3 `get` or a search found no record,
4 the cluster is degraded, 5 it is unavailable, 6 a backup or a read from a bucket omits records,
7 `mirror verify` found a difference, 8 it cannot tell.";

/// Command-line client for Walrus. Without a command, it opens an interactive shell.
#[derive(Debug, Parser)]
#[command(name = "walrus-cli", version, after_help = AFTER_HELP, max_term_width = 100)]
pub(crate) struct Args {
    /// Address of any node, or a comma-separated list; the port defaults to 9091.
    #[arg(long, short = 'b', global = true, env = "WALRUS_ADDR", default_value = "127.0.0.1:9091")]
    #[arg(value_name = "HOST:PORT", value_parser = address::parse_list, help_heading = GLOBAL)]
    #[arg(aliases = ["bootstrap-server", "bootstrap-servers", "broker", "brokers", "broker-list"])]
    addr: String,
    /// Request timeout in milliseconds.
    #[arg(long, global = true, default_value_t = 30_000, value_name = "MS", help_heading = GLOBAL)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    timeout_ms: u64,
    /// Print JSON, one value per line.
    #[arg(long, global = true, help_heading = GLOBAL)]
    pub(crate) json: bool,
    /// Print records verbatim, without separators.
    #[arg(long, global = true, conflicts_with = "json", help_heading = GLOBAL)]
    pub(crate) raw: bool,
    /// Do not ask for confirmation before a change that cannot be undone.
    #[arg(long, short, global = true, help_heading = GLOBAL)]
    pub(crate) yes: bool,
    /// When to use colours; `auto` means on a terminal, unless `NO_COLOR` is set.
    #[arg(long, global = true, value_enum, default_value_t = ColorChoice::Auto, value_name = "WHEN", help_heading = GLOBAL)]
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
        let mut words = std::env::args_os();
        let program = words.next();
        let words = program.into_iter().chain(habits::translate(words.collect()));
        let grammar = accept_late_user(Self::command()).mut_subcommands(|command| {
            if VerbCommand::has_subcommand(command.get_name()) { command.hide(true) } else { command }
        });
        let matches = grammar.try_get_matches_from(words).unwrap_or_else(|error| with_advice(error).exit());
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

/// Improves the suggestions in a usage error.
fn with_advice(mut error: clap::Error) -> clap::Error {
    let unknown = error.get(ContextKind::InvalidArg).or_else(|| error.get(ContextKind::InvalidSubcommand));
    let is_unknown = matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand);
    let tip = unknown.filter(|_| is_unknown).and_then(|word| habits::tip(&word.to_string()));
    let similar = error.remove(ContextKind::SuggestedSubcommand);
    if let Some(tip) = tip {
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    } else if let Some(ContextValue::Strings(mut similar)) = similar {
        similar.retain(|name| !DESTRUCTIVE.contains(&name.as_str()));
        if !similar.is_empty() {
            error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(similar));
        }
    }
    error
}

/// Prints the commands that the main help leaves out.
fn print_verbs() -> io::Result<()> {
    let template = "These commands mirror the text protocol, whose records have no keys or headers:\n\n{subcommands}";
    let verbs = VerbCommand::augment_subcommands(clap::Command::new("walrus-cli"));
    verbs.help_template(template).disable_help_subcommand(true).print_help()
}

/// When to use colours. Comments on the variants would make clap spread every `--help` over several screens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ColorChoice {
    Auto,
    Always,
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
    /// Print or search the records of all partitions of a topic
    Consume(ConsumeArgs),
    /// Manage consumer groups, share groups and cursors, and show their lag
    #[command(subcommand)]
    Group(GroupCommand),
    /// Inspect and abort the transactions of Kafka producers
    #[command(subcommand)]
    Transaction(TransactionCommand),
    /// Check the cluster's health, and manage its nodes
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Migrate topics and groups from Kafka, with the same offsets
    #[command(subcommand)]
    Mirror(MirrorCommand),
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
    /// List the commands of the text protocol, such as put, get and ping
    Verbs,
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
            Command::Mirror(command) => command.run(session),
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
            Command::Verbs => Ok(print_verbs()?),
            Command::Verb(command) => session.run_verb(command),
        }
    }
}
