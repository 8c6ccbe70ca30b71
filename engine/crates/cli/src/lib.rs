//! `walrus-cli`, the command-line client. Without a subcommand it opens an interactive shell.
//!
//! Data goes to stdout and messages go to stderr, so that pipes carry only records.

mod address;
mod admin;
mod args;
mod failure;
mod foreign;
mod habits;
mod kafka;
mod kafka_image;
mod output;
mod records;
#[cfg(test)]
mod reference;
mod security;
mod session;
mod shell;
mod units;
mod verbs;

use std::io::IsTerminal;
use std::process::ExitCode;

use args::{Args, Command};
use failure::Failure;
pub use kafka::mirror_messages;
use output::Output;
use session::Session;
use verbs::VerbCommand;

/// Runs the command in the arguments of this process.
pub fn main() -> ExitCode {
    if std::env::args_os().nth(1).is_some_and(|first| first == kafka_image::COMMAND) {
        return kafka_image::main();
    }
    let args = Args::from_command_line();
    let output = Output::new(args.json, args.raw, args.color);
    let mut session = Session::new(args.client_config(), output);
    session.needs_confirmation = !args.yes && std::io::stdin().is_terminal();
    // A broken pipe is an error for `get`, which has already consumed its record, and for a script, which ends early.
    let may_be_cut_off = !matches!(args.command, None | Some(Command::Verb(VerbCommand::Get { .. })));
    let result = run(&args, &mut session);
    match result {
        Ok(()) => ExitCode::SUCCESS,
        // The reader closed the pipe on purpose, as in `walrus-cli fetch logs | head`.
        Err(Failure::Output(error)) if may_be_cut_off && error.kind() == std::io::ErrorKind::BrokenPipe => {
            ExitCode::SUCCESS
        }
        Err(failure) => {
            session.output.failure(&failure);
            failure.exit_code()
        }
    }
}

fn run(args: &Args, session: &mut Session) -> Result<(), Failure> {
    // These commands do not connect, and `cert` may be about to create the files that the environment names.
    if !matches!(args.command, Some(Command::Cert(_) | Command::Verbs | Command::Completions { .. })) {
        args.credentials.load(&mut session.config)?;
    }
    match &args.command {
        // Each such `take` would use up a delivery of records that no later command can acknowledge.
        Some(Command::Verb(VerbCommand::Take { .. } | VerbCommand::Ack { .. })) => Err(Failure::Usage(
            "locks end with their connection, so `take` and `ack` work only in the shell; or use `consume --share`"
                .into(),
        )),
        Some(command) => command.run(session).map_err(|failure| foreign::explain(&session.config, failure)),
        None => shell::run(session),
    }
}
