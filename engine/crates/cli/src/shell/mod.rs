//! The shell. On a terminal it is a prompt with history and completion; otherwise it runs stdin as a script.

mod complete;
mod editor;
mod help;
mod history;
mod parse;
mod words;

use std::io::{self, IsTerminal, Write};
use std::sync::Arc;

use reedline::Signal;

use self::editor::{ShellPrompt, editor};
use self::help::help;
use self::parse::{Line, parse};
use crate::args::Command;
use crate::failure::Failure;
use crate::foreign;
use crate::output::escape;
use crate::session::Session;
use crate::verbs::VerbCommand;

/// Runs the shell until the user exits or the input ends.
pub(crate) fn run(session: &mut Session) -> Result<(), Failure> {
    if io::stdin().is_terminal() && io::stdout().is_terminal() { interactive(session) } else { script(session) }
}

/// Runs each line of stdin as a command, stopping at the first failure.
fn script(session: &mut Session) -> Result<(), Failure> {
    // Locks stdin for one line at a time, because a command may read its confirmation from it.
    for (index, line) in std::iter::from_fn(|| io::stdin().lines().next()).enumerate() {
        let unreadable = |error| Failure::File { path: format!("line {} of the input", index + 1), error };
        match run_line(session, &line.map_err(unreadable)?) {
            Ok(true) => {}
            Ok(false) => break,
            // An empty `GET` does not fail the script.
            Err(Failure::NoRecord) => session.output.failure(&Failure::NoRecord),
            // The output pipe may be closed, so stop without printing more.
            Err(Failure::Output(error)) => return Err(Failure::Output(error)),
            Err(failure) => {
                session.output.failure(&failure);
                return Err(Failure::Script { line: index + 1 });
            }
        }
    }
    Ok(())
}

fn interactive(session: &mut Session) -> Result<(), Failure> {
    // The first Ctrl-C stops the running command, such as `FETCH --follow`. A second one exits the shell.
    let shutdown = signal_hook::flag::register_conditional_shutdown(
        signal_hook::consts::SIGINT,
        130,
        Arc::clone(&session.interrupted),
    );
    let flag = signal_hook::flag::register(signal_hook::consts::SIGINT, Arc::clone(&session.interrupted));
    shutdown.and(flag)?;
    greet(session);
    let mut editor = editor(session);
    let prompt = ShellPrompt { addr: session.config.addr.clone() };
    loop {
        let line = match editor.read_line(&prompt) {
            Ok(Signal::Success(line)) => line,
            Ok(Signal::CtrlD) => return Ok(()),
            Ok(_) => continue,
            Err(error) => return Err(Failure::Output(io::Error::other(error.to_string()))),
        };
        session.interrupted.store(false, std::sync::atomic::Ordering::Relaxed);
        match run_line(session, &line) {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            Err(failure) => session.output.failure(&failure),
        }
    }
}

/// Prints the broker's address and whether it is reachable.
fn greet(session: &mut Session) {
    let hint = "`help` lists the commands, Tab completes, Ctrl-D exits.";
    match foreign::check_before_short_request(&session.config).and_then(|()| Ok(session.client()?.ping()?)) {
        Ok(()) => session.output.note(&format!("Connected to {}. {hint}", session.config.addr)),
        Err(error) => {
            session.output.failure(&foreign::explain(&session.config, error));
            session.output.note(hint);
        }
    }
}

/// Runs one line. Returns false if the shell should exit.
fn run_line(session: &mut Session, line: &str) -> Result<bool, Failure> {
    match parse(line)? {
        Line::Nothing => {}
        Line::Exit => return Ok(false),
        Line::Help(verb) => write!(io::stdout(), "{}", help(verb, session.output.color_stdout()))?,
        Line::Shown(text) => write!(io::stdout(), "{text}")?,
        Line::Run(parsed) => {
            // The flags apply to this line only.
            let settings = (session.output.clone(), session.needs_confirmation);
            session.needs_confirmation &= !parsed.yes;
            session.output.restyle(parsed.json, parsed.raw);
            let result = run_command(session, &parsed.command);
            (session.output, session.needs_confirmation) = settings;
            result.map_err(|failure| foreign::explain(&session.config, failure))?;
            // Only interactive users get the hint about quoting.
            if io::stdin().is_terminal() {
                show_if_changed(session, line, &parsed.command);
            }
        }
    }
    Ok(true)
}

/// Shows the stored record if quoting changed it. POSIX quoting rules can surprise users who type JSON or paths.
fn show_if_changed(session: &Session, line: &str, command: &Command) {
    let stored = match command {
        Command::Verb(VerbCommand::Put { payload, file: None, .. }) => vec![payload.join(" ")],
        Command::Verb(VerbCommand::Append { records, .. }) => records.clone(),
        _ => Vec::new(),
    };
    if let Some(changed) = stored.iter().find(|record| !line.contains(record.as_str())) {
        let shown = escape(changed.as_bytes());
        session
            .output
            .note(&format!("stored as {shown}; use single quotes to preserve quotes, spaces and backslashes"));
    }
}

/// Runs a command, treating `-` as a literal record, because stdin carries the shell's own input.
fn run_command(session: &mut Session, command: &Command) -> Result<(), Failure> {
    match command {
        Command::Verb(VerbCommand::Put { topic, payload, file: None, .. }) => {
            session.put(topic, payload.join(" ").as_bytes())
        }
        Command::Verb(VerbCommand::Append { topic, records, .. }) => session.append(topic, records),
        Command::Produce(args) if args.reads_stdin() => {
            Err(Failure::Usage("the shell's input holds commands; give the record as in `produce orders hello`".into()))
        }
        other => other.run(session),
    }
}
