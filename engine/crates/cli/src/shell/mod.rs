//! The shell. On a terminal it is a prompt with history and completion; otherwise it runs stdin as a script.

mod complete;
mod history;
mod words;

use std::borrow::Cow;
use std::fmt::Write as _;
use std::io::{self, IsTerminal, Write};
use std::sync::Arc;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser};
use nu_ansi_term::Style;
use reedline::{
    Color, ColumnarMenu, DefaultHinter, Emacs, KeyCode, KeyModifiers, MenuBuilder, Prompt, PromptEditMode,
    PromptHistorySearch, Reedline, ReedlineEvent, ReedlineMenu, Signal, default_emacs_keybindings,
};
use walrus_client::protocol::Verb;

use self::complete::{CommandHighlighter, SETTINGS, ShellCompleter};
use self::history::{ShellHistory, has_auth};
use crate::args::{Command, ShellLine};
use crate::failure::Failure;
use crate::output::{escape, paint};
use crate::session::Session;
use crate::verbs::VerbCommand;

/// The shell's own commands, with their help texts.
const BUILTINS: [(&str, &str); 2] = [("help", "list the commands, or explain one"), ("exit", "quit the shell")];

/// A parsed line of input.
enum Line {
    Nothing,
    Exit,
    Help(Option<Verb>),
    Run(Box<ShellLine>),
    /// Help text produced by the argument parser, as for `GET --help`.
    Shown(String),
}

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
    match session.client().and_then(walrus_client::Client::ping) {
        Ok(()) => session.output.note(&format!("Connected to {}. {hint}", session.config.addr)),
        Err(error) => {
            session.output.failure(&error.into());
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
            result?;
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

fn parse(line: &str) -> Result<Line, Failure> {
    // Any other error could quote the password.
    if has_auth(line) {
        return Err(Failure::Usage("the shell logs in when it starts; run `walrus-cli --user NAME`".into()));
    }
    let mut words = words::split(line)
        .map_err(|words::OpenQuote(quote)| Failure::Usage(format!("the quote {quote} is not closed")))?;
    let Some(first) = words.first_mut() else {
        return Ok(Line::Nothing);
    };
    if first.starts_with('#') {
        return Ok(Line::Nothing);
    }
    first.make_ascii_lowercase();
    let name = first.clone();
    match name.as_str() {
        "exit" | "quit" => return Ok(Line::Exit),
        "help" | "?" => {
            let verb = words.get(1).and_then(|name| protocol_verb(name));
            if words.len() == 1 || verb.is_some() {
                return Ok(Line::Help(verb));
            }
            return parse(&format!("{} --help", words[1..].join(" ")));
        }
        // Records may start with a hyphen, and an empty payload is a payload.
        "put" | "append" if words.len() > 2 && !words[1].starts_with('-') => {
            words.insert(2, "--".into());
        }
        // Accept the protocol's spelling, `LEAVE 3 lost`.
        "leave" if words.len() == 3 && words[2] == "lost" => words[2].insert_str(0, "--"),
        _ => {}
    }
    let grammar = ShellLine::command();
    let Some(command) = grammar.find_subcommand(&name) else {
        return Err(Failure::Usage(format!("there is no command `{name}`; `help` lists them")));
    };
    if command.has_subcommands() {
        let needs_one = || Failure::Usage(format!("usage: {name} {}", subcommand_names(command)));
        words.get_mut(1).ok_or_else(needs_one)?.make_ascii_lowercase();
    }
    match ShellLine::try_parse_from(&words) {
        Ok(line) => Ok(Line::Run(Box::new(line))),
        Err(error) if error.kind() == ErrorKind::DisplayHelp => Ok(Line::Shown(error.to_string())),
        Err(error) => Err(Failure::Usage(one_line(&error, &name))),
    }
}

/// Returns the verb of the text protocol that a command mirrors. `cluster` does more than its verb.
fn protocol_verb(name: &str) -> Option<Verb> {
    Verb::from_name(&name.to_ascii_uppercase()).filter(|verb| *verb != Verb::Cluster)
}

fn subcommand_names(command: &clap::Command) -> String {
    command.get_subcommands().map(clap::Command::get_name).collect::<Vec<_>>().join("|")
}

/// Condenses a clap error to one line, followed by the verb's usage or by where to find help.
fn one_line(error: &clap::Error, name: &str) -> String {
    let text = error.to_string();
    let first_paragraph: Vec<&str> = text.lines().map(str::trim).take_while(|line| !line.is_empty()).collect();
    let problem = first_paragraph.join(" ");
    let problem = problem.trim_start_matches("error: ");
    match protocol_verb(name).map(Verb::usage) {
        Some(usage) if error.kind() == ErrorKind::MissingRequiredArgument => format!("usage: {usage}"),
        Some(usage) => format!("{problem}; usage: {usage}"),
        None => format!("{problem}; add --help for the usage"),
    }
}

/// Returns the help for one verb, or the list of all commands.
fn help(verb: Option<Verb>, color: bool) -> String {
    let mut text = String::new();
    let mut row = |name: &str, usage: &str, help: &str| {
        let padding = " ".repeat(41_usize.saturating_sub(usage.chars().count()));
        let usage = usage.replacen(name, &paint(color, "36;1", name), 1);
        let newline = if padding.is_empty() { format!("\n{}", " ".repeat(43)) } else { padding };
        // Writing to a `String` cannot fail.
        let _ = writeln!(text, "  {usage}{newline}{help}");
    };
    if let Some(verb) = verb {
        row(verb.name(), usage(verb), verb.help());
        if verb == Verb::Register {
            for (key, help) in SETTINGS {
                row(key, &format!("  {key}"), help);
            }
        }
        return text;
    }
    for command in ShellLine::command().get_subcommands() {
        let name = command.get_name();
        if let Some(verb) = protocol_verb(name) {
            row(verb.name(), usage(verb), verb.help());
        } else {
            let mut about = command.get_about().map(ToString::to_string).unwrap_or_default();
            about.get_mut(..1).into_iter().for_each(str::make_ascii_lowercase);
            row(name, &format!("{name} {}", subcommand_names(command)), &about);
        }
    }
    for (name, help) in BUILTINS {
        row(name, if name == "help" { "help [command]" } else { name }, help);
    }
    text.push_str("\nQuotes work as in a POSIX shell: PUT logs \"hello world\" stores `hello world`.\n");
    text.push_str("JSON needs no quotes: PUT logs {\"id\": 1} stores it unchanged.\n");
    text
}

/// Returns a verb's usage in the shell, which differs from the protocol's for `APPEND` and `FETCH`.
fn usage(verb: Verb) -> &'static str {
    match verb {
        Verb::Append => "APPEND <topic> <record> …",
        Verb::Fetch => "FETCH <topic> [offset [max]] [--follow]",
        verb => verb.usage(),
    }
}

fn editor(session: &Session) -> Reedline {
    let mut keys = default_emacs_keybindings();
    keys.add_binding(
        KeyModifiers::NONE,
        KeyCode::Tab,
        ReedlineEvent::UntilFound(vec![ReedlineEvent::Menu("completion".into()), ReedlineEvent::MenuNext]),
    );
    let color = session.output.color_stdout();
    let menu = ColumnarMenu::default().with_name("completion").with_marker("> ").with_columns(4);
    let mut editor = Reedline::create()
        .with_completer(Box::new(ShellCompleter::new(&session.config)))
        .with_menu(ReedlineMenu::EngineCompleter(Box::new(menu)))
        .with_quick_completions(true)
        .with_partial_completions(true)
        .with_edit_mode(Box::new(Emacs::new(keys)))
        .with_ansi_colors(color);
    if color {
        let hint = Style::new().fg(Color::DarkGray);
        editor = editor
            .with_highlighter(Box::new(CommandHighlighter::new()))
            .with_hinter(Box::new(DefaultHinter::default().with_style(hint)));
    }
    match ShellHistory::open() {
        Ok(history) => editor.with_history(Box::new(history)),
        Err(reason) => {
            session.output.note(&format!("failed to open the history: {reason}"));
            editor
        }
    }
}

/// The prompt, such as `walrus 127.0.0.1:9091> `.
struct ShellPrompt {
    addr: String,
}

impl Prompt for ShellPrompt {
    fn render_prompt_left(&self) -> Cow<'_, str> {
        format!("walrus {}", self.addr).into()
    }

    fn render_prompt_right(&self) -> Cow<'_, str> {
        "".into()
    }

    fn render_prompt_indicator(&self, _mode: PromptEditMode) -> Cow<'_, str> {
        "> ".into()
    }

    fn render_prompt_multiline_indicator(&self) -> Cow<'_, str> {
        "| ".into()
    }

    fn render_prompt_history_search_indicator(&self, search: PromptHistorySearch) -> Cow<'_, str> {
        format!("(history: {}) ", search.term).into()
    }

    fn get_prompt_color(&self) -> Color {
        Color::Green
    }
}

#[cfg(test)]
mod tests {
    use walrus_common::types::NodeId;

    use super::*;

    fn command(line: &str) -> Command {
        match parse(line) {
            Ok(Line::Run(line)) => line.command,
            _ => panic!("`{line}` is a command"),
        }
    }

    #[test]
    fn lines_are_commands() {
        assert!(matches!(command(r#"PUT logs "hello world""#),
            Command::Verb(VerbCommand::Put { topic, payload, .. }) if topic == "logs" && payload == ["hello world"]));
        assert!(
            matches!(command("put logs --raw -1"), Command::Verb(VerbCommand::Put { payload, .. }) if payload == ["--raw", "-1"])
        );
        assert!(matches!(command("put logs ''"), Command::Verb(VerbCommand::Put { payload, .. }) if payload == [""]));
        assert!(matches!(
            command("Fetch logs 5 10 --follow"),
            Command::Verb(VerbCommand::Fetch { offset, max_records: Some(10), follow: true, .. }) if offset == "5"
        ));
        assert!(matches!(
            command("LEAVE 3 lost"),
            Command::Verb(VerbCommand::Leave { node_id: NodeId(3), lost: true })
        ));
        assert!(matches!(parse("  # a comment"), Ok(Line::Nothing)));
        assert!(matches!(parse("exit"), Ok(Line::Exit)));
        assert!(matches!(parse("help put"), Ok(Line::Help(Some(Verb::Put)))));
    }

    #[test]
    fn mistakes_are_explained_in_one_line() {
        let text = |line| match parse(line) {
            Err(failure) => failure.to_string(),
            Ok(_) => panic!("`{line}` is a mistake"),
        };
        assert_eq!(text("hello"), "there is no command `hello`; `help` lists them");
        assert_eq!(text("PUT logs"), "usage: PUT <topic> <payload>");
        assert_eq!(text("PUT logs 'a"), "the quote ' is not closed");
        assert!(text("GET a b c").ends_with("usage: GET <topic> [group]"), "{}", text("GET a b c"));
    }

    #[test]
    fn help_names_every_command() {
        let text = help(None, false);
        assert!(Verb::ALL.iter().all(|verb| text.to_ascii_uppercase().contains(verb.name())));
        assert!(text.starts_with("  topic list|create|"), "{text}");
        assert!(matches!(parse("help TOPIC create"), Ok(Line::Shown(text)) if text.contains("--retention")));
        assert!(parse("help nothing").is_err());
    }
}
