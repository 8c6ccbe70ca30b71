//! The `walrus` binary: the broker and its offline tools.

use std::io::{IsTerminal, Write};
use std::process::ExitCode;

use clap::{Command, FromArgMatches, Subcommand};
use tracing_subscriber::EnvFilter;
use walrus_engine::broker::Security;
use walrus_engine::tools::Tool;
use walrus_engine::{config, node};

/// The exit code for an invalid configuration, which is also clap's for an invalid command line.
const EXIT_USAGE: u8 = 2;

fn main() -> ExitCode {
    let command = Tool::augment_subcommands(Command::new("walrus"));
    let command = config::command().subcommands(command.get_subcommands().cloned());
    let command = command.args_conflicts_with_subcommands(true).subcommand_help_heading("Offline tools");
    let arguments = command.subcommand_value_name("TOOL").get_matches();
    if arguments.subcommand().is_some() {
        return Tool::from_arg_matches(&arguments).unwrap_or_else(|error| error.exit()).run();
    }
    // Not logged, because the log level is one of the settings.
    let warn = |warning| drop(writeln!(std::io::stderr(), "walrus: warning: {warning}"));
    let loaded = match config::load(&arguments, std::env::vars_os(), warn) {
        Ok(loaded) => loaded,
        Err(error) => {
            eprintln!("walrus: {error}");
            return ExitCode::from(EXIT_USAGE);
        }
    };
    if arguments.get_flag(config::CHECK_CONFIG) {
        if let Err(error) = Security::load(&loaded.config) {
            eprintln!("walrus: {error}");
            return ExitCode::from(EXIT_USAGE);
        }
        // The exit code is the verdict, even if the reader has closed the pipe.
        let _ = write!(std::io::stdout(), "{loaded}");
        return ExitCode::SUCCESS;
    }
    let config = loaded.config;
    let colours = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::new(&config.log_filter))
        .with_ansi(colours)
        .with_writer(std::io::stderr)
        // Drop log lines that cannot be written (full disk, closed pipe). Otherwise the logging task would panic.
        .log_internal_errors(false)
        .init();
    match node::run(config) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("walrus: {error}");
            ExitCode::FAILURE
        }
    }
}
