//! Turns a line of the shell into a command.

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser};
use walrus_client::protocol::Verb;

use super::help::{protocol_verb, subcommand_names};
use super::history::has_auth;
use super::words;
use crate::args::ShellLine;
use crate::failure::Failure;
use crate::habits;

/// A parsed line of input.
pub(super) enum Line {
    Nothing,
    Exit,
    Help(Option<Verb>),
    Run(Box<ShellLine>),
    /// Help text produced by the argument parser, as for `GET --help`.
    Shown(String),
}

pub(super) fn parse(line: &str) -> Result<Line, Failure> {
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
    let translated = habits::translate(words.into_iter().map(Into::into).collect());
    let mut words: Vec<String> = translated.iter().map(|word| word.to_string_lossy().into_owned()).collect();
    let name = words[0].clone();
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

#[cfg(test)]
mod tests {
    use walrus_common::types::NodeId;

    use super::*;
    use crate::args::Command;
    use crate::shell::help::help;
    use crate::verbs::VerbCommand;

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
