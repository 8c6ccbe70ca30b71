//! Generates the command reference in `docs/reference/cli.md` from the clap definitions, and checks that it is current.

use std::fmt::Write as _;

use clap::{Arg, Command, CommandFactory};

use crate::args::Args;

const START: &str = "UPDATE_DOCS=1 cargo test -p walrus-cli reference -->\n";

/// Appends the table of a command's own arguments.
fn arguments(text: &mut String, command: &Command, is_top: bool) {
    let is_shown = |arg: &&Arg| {
        !arg.is_hide_set() && !matches!(arg.get_id().as_str(), "help" | "version") && (is_top || !arg.is_global_set())
    };
    for (index, arg) in command.get_arguments().filter(is_shown).enumerate() {
        if index == 0 {
            text.push_str("\n| Argument | Meaning |\n|---|---|\n");
        }
        let short = arg.get_short().map_or_default(|short| format!("-{short}, "));
        let help = arg.get_help().unwrap_or_else(|| panic!("{arg} of `{command}` has no help text")).to_string();
        let mut help = format!("{}.", help.trim_end_matches('.'));
        if arg.get_action().takes_values() {
            let values: Vec<String> =
                arg.get_possible_values().iter().map(|it| format!("`{}`", it.get_name())).collect();
            if !values.is_empty() {
                let _ = write!(help, " One of {}.", values.join(", "));
            }
            if let Some(default) = arg.get_default_values().first() {
                let _ = write!(help, " Default: `{}`.", default.display());
            }
        }
        if let Some(variable) = arg.get_env() {
            let _ = write!(help, " Environment: `{}`.", variable.display());
        }
        let _ = writeln!(text, "| `{short}{arg}` | {} |", help.replace('|', "\\|"));
    }
}

/// Appends a section for each command below `parent`, whose name is `path`.
fn commands(text: &mut String, parent: &Command, path: &str) {
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "help") {
        let path = format!("{path} {}", command.get_name());
        if command.has_subcommands() {
            commands(text, command, &path);
            continue;
        }
        let about = command.get_about().unwrap_or_else(|| panic!("`{path}` has no help text")).to_string();
        let _ = write!(text, "\n###{path}\n\n{}.\n", about.trim_end_matches('.'));
        arguments(text, command, false);
    }
}

#[test]
fn the_reference_matches_the_commands() {
    let mut cli = Args::command();
    cli.build();
    let mut reference = String::from("\n### Options of all commands\n");
    arguments(&mut reference, &cli, true);
    commands(&mut reference, &cli, "");
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/cli.md");
    let docs = std::fs::read_to_string(path).expect("the page exists");
    let (head, found) = docs.split_once(START).expect("the page has the marker");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, format!("{head}{START}{reference}")).expect("the page is writable");
    } else {
        assert_eq!(found, reference, "run UPDATE_DOCS=1 cargo test -p walrus-cli reference");
    }
}
