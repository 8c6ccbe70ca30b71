//! The output of the shell's `help`.

use std::fmt::Write as _;

use clap::CommandFactory;
use walrus_client::protocol::Verb;

use super::complete::SETTINGS;
use crate::args::ShellLine;
use crate::output::paint;

/// The shell's own commands, with their help texts.
pub(super) const BUILTINS: [(&str, &str); 2] =
    [("help", "list the commands, or explain one"), ("exit", "quit the shell")];

/// Returns the help for one verb, or the list of all commands.
pub(super) fn help(verb: Option<Verb>, color: bool) -> String {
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
            let mut about = command.get_about().map_or_default(ToString::to_string);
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

/// Returns the verb of the text protocol that a command mirrors. `cluster` does more than its verb.
pub(super) fn protocol_verb(name: &str) -> Option<Verb> {
    Verb::from_name(&name.to_ascii_uppercase()).filter(|verb| *verb != Verb::Cluster)
}

pub(super) fn subcommand_names(command: &clap::Command) -> String {
    command.get_subcommands().map(clap::Command::get_name).collect::<Vec<_>>().join("|")
}
