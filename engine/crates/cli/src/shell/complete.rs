//! Tab completion and highlighting in the shell. Commands, flags and their values come from the clap definitions, and
//! the names of topics and groups from the broker.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::{Arg, CommandFactory};
use nu_ansi_term::Style;
use reedline::{Completer, CompletionResult, Highlighter, Span, StyledText, Suggestion};
use serde_json::Value;
use walrus_client::ClientConfig;
use walrus_client::protocol::Verb;
use walrus_common::collections::CollectOrdered;
use walrus_common::types::split_partition;

use super::help::BUILTINS;
use crate::admin::group;
use crate::args::{ColorChoice, ShellLine};
use crate::failure::Failure;
use crate::output::Output;
use crate::session::Session;

/// The settings of `REGISTER`, with their help texts.
pub(crate) const SETTINGS: [(&str, &str); 12] = [
    ("partitions=", "number of partitions"),
    ("rotate=always", "change the leader with every segment"),
    ("rotate=load", "move to other nodes under pressure"),
    ("rotate=never", "move only when a node fails or leaves"),
    ("replicas=", "replication factor"),
    ("durability=page-cache", "acknowledge once written to the page cache"),
    ("durability=synced", "acknowledge after fsync"),
    ("acks=all", "wait for all replicas, not just a majority"),
    ("segment_entries=", "records per segment"),
    ("segment_bytes=", "bytes per segment"),
    ("retention_bytes=", "delete the oldest segments above this size"),
    ("retention_ms=", "delete segments older than this"),
];

const POSITIONS: [(&str, &str); 2] = [("first", "the oldest record"), ("last", "after the newest record")];

/// How long a list of names is cached.
const CACHE_TTL: Duration = Duration::from_secs(2);

/// Kept short, so that a slow broker does not block typing.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(300);

/// A word, and its help text.
type Candidate = (String, String);

/// Names from the broker.
#[derive(Default)]
struct Names {
    names: Vec<String>,
    fetched_at: Option<Instant>,
}

impl Names {
    /// Returns the names, or the previous ones if the broker does not respond in time.
    fn get(&mut self, fetch: impl FnOnce() -> Result<Vec<String>, Failure>) -> Vec<Candidate> {
        if self.fetched_at.is_none_or(|at| at.elapsed() > CACHE_TTL) {
            self.names = fetch().unwrap_or_else(|_| std::mem::take(&mut self.names));
            self.fetched_at = Some(Instant::now());
        }
        // Any client can name a group, and the editor prints a candidate as it is.
        let printable = self.names.iter().filter(|name| !name.contains(char::is_control));
        printable.map(|name| (name.clone(), String::new())).collect()
    }
}

/// Completes the word before the cursor.
pub(crate) struct ShellCompleter {
    grammar: clap::Command,
    session: Session,
    topics: Names,
    groups: Names,
}

impl ShellCompleter {
    pub(crate) fn new(config: &ClientConfig) -> Self {
        let mut config = config.clone();
        config.connect_timeout = LOOKUP_TIMEOUT;
        config.request_timeout = LOOKUP_TIMEOUT;
        let mut grammar = ShellLine::command();
        grammar.build();
        let session = Session::new(config, Output::new(false, false, ColorChoice::Never));
        ShellCompleter { grammar, session, topics: Names::default(), groups: Names::default() }
    }

    /// Returns the candidates for `word`, which follows the words `before`.
    fn candidates(&mut self, before: &[&str], word: &str) -> Vec<Candidate> {
        if before.is_empty() {
            let mut all = subcommands(&self.grammar);
            all.extend(owned(&BUILTINS));
            return all;
        }

        let mut rest = before.strip_prefix(&["help"]).unwrap_or(before);
        let mut command = &self.grammar;
        while command.has_subcommands() {
            let Some((name, later)) = rest.split_first() else { return subcommands(command) };
            let Some(found) = command.find_subcommand(name.to_ascii_lowercase()) else { return Vec::new() };
            command = found;
            rest = later;
        }

        let mut positionals = 0;
        let mut awaits_value = None;
        for earlier in rest {
            match awaits_value.take() {
                Some(_) => {}
                None if earlier.starts_with('-') => awaits_value = option(command, earlier),
                None => positionals += 1,
            }
        }

        let repeated =
            command.get_positionals().last().filter(|arg| matches!(arg.get_action(), clap::ArgAction::Append));
        let positional = command.get_positionals().nth(positionals).or(repeated).filter(|_| !word.starts_with('-'));
        let Some(arg) = awaits_value.or(positional) else {
            let flags = command.get_arguments().filter(|arg| !word.is_empty() || !is_common(arg));
            let flags = flags.filter(|arg| !arg.is_hide_set());
            return flags.filter_map(|arg| Some((format!("--{}", arg.get_long()?), text(arg.get_help())))).collect();
        };
        match arg.get_id().as_str() {
            "topic" | "topics" => self.topics.get(|| topic_names(&mut self.session)),
            "group" | "share" => self.groups.get(|| group::names(&mut self.session)),
            "settings" => owned(&SETTINGS),
            "to" | "offset" => owned(&POSITIONS),
            _ => arg.get_possible_values().iter().map(|it| (it.get_name().into(), text(it.get_help()))).collect(),
        }
    }
}

/// Returns true for the flags that every command has.
fn is_common(arg: &Arg) -> bool {
    arg.is_global_set() || arg.get_id() == "help"
}

/// Returns the option that `flag` names, if it takes the next word as its value.
fn option<'a>(command: &'a clap::Command, flag: &str) -> Option<&'a Arg> {
    command.get_arguments().filter(|arg| arg.get_action().takes_values()).find(|arg| {
        arg.get_long().is_some_and(|long| flag == format!("--{long}"))
            || arg.get_short().is_some_and(|short| flag == format!("-{short}"))
    })
}

/// Returns the subcommands of `command`. The protocol's verbs are in upper case, as in the help.
fn subcommands(command: &clap::Command) -> Vec<Candidate> {
    let candidate = |child: &clap::Command| {
        let verb = Verb::from_name(&child.get_name().to_ascii_uppercase());
        let verb = verb.filter(|_| command.get_name().is_empty() && !child.has_subcommands());
        (verb.map_or_else(|| child.get_name().to_owned(), |verb| verb.name().to_owned()), text(child.get_about()))
    };
    command.get_subcommands().map(candidate).collect()
}

fn owned(pairs: &[(&str, &str)]) -> Vec<Candidate> {
    pairs.iter().map(|(value, help)| ((*value).to_owned(), (*help).to_owned())).collect()
}

fn text(help: Option<&clap::builder::StyledStr>) -> String {
    help.map_or_default(ToString::to_string)
}

fn topic_names(session: &mut Session) -> Result<Vec<String>, Failure> {
    let rows: Vec<Value> = serde_json::from_str(session.client()?.topics()?).unwrap_or_default();
    let names: BTreeSet<&str> =
        rows.iter().filter_map(|row| Some(split_partition(row["topic"].as_str()?).0)).collect_ordered();
    Ok(names.into_iter().map(String::from).collect())
}

impl Completer for ShellCompleter {
    fn complete(&mut self, line: &str, pos: usize) -> CompletionResult {
        let before = &line[..pos];
        let start = before.trim_end_matches(|char: char| !char.is_whitespace()).len();
        let word = &before[start..];
        let suggestions: Vec<Suggestion> = self
            .candidates(&before[..start].split_whitespace().collect::<Vec<_>>(), word)
            .into_iter()
            .filter(|(value, _)| starts_with_ignoring_case(value, word))
            .map(|(value, help)| Suggestion {
                append_whitespace: !value.ends_with('='),
                description: (!help.is_empty()).then_some(help),
                span: Span::new(start, pos),
                value,
                ..Suggestion::default()
            })
            .collect();
        CompletionResult::fresh(suggestions)
    }
}

fn starts_with_ignoring_case(value: &str, prefix: &str) -> bool {
    value.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}

/// Shows the first word in bold, and in red if it is not a prefix of any command.
pub(crate) struct CommandHighlighter {
    commands: Vec<String>,
}

impl CommandHighlighter {
    pub(crate) fn new() -> Self {
        let grammar = ShellLine::command();
        let commands = grammar.get_subcommands().flat_map(clap::Command::get_name_and_visible_aliases);
        CommandHighlighter { commands: commands.chain(BUILTINS.map(|(name, _)| name)).map(String::from).collect() }
    }
}

impl Highlighter for CommandHighlighter {
    fn highlight(&self, line: &str, _cursor: usize) -> StyledText {
        let end = line.find(char::is_whitespace).unwrap_or(line.len());
        let (first, rest) = line.split_at(end);
        let known = self.commands.iter().any(|name| starts_with_ignoring_case(name, first));
        let color = if known { nu_ansi_term::Color::Cyan } else { nu_ansi_term::Color::Red };
        let mut text = StyledText::new();
        text.push((color.bold(), first.to_owned()));
        text.push((Style::new(), rest.to_owned()));
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(line: &str) -> Vec<String> {
        // Nothing listens on this port, so the completer uses its cached names.
        let mut completer = ShellCompleter::new(&ClientConfig::new("127.0.0.1:1"));
        completer.topics.names = vec!["logs".into(), "metrics".into()];
        completer.groups.names = vec!["billing".into(), "\x1b[2J".into()];
        let result = completer.complete(line, line.len());
        result.suggestions().iter().map(|suggestion| suggestion.value.clone()).collect()
    }

    #[test]
    fn verbs_topics_and_settings_are_completed() {
        assert_eq!(values("pu"), ["PUT"]);
        assert_eq!(values("GET lo"), ["logs"]);
        assert_eq!(values("get "), ["logs", "metrics"]);
        assert_eq!(values("REGISTER new acks=all du"), ["durability=page-cache", "durability=synced"]);
        assert_eq!(values("SEEK logs g f"), ["first"]);
        assert!(values("PING ").is_empty());
        assert!(values("PUT logs l").is_empty(), "payloads are not completed");
        assert!(values("help st").contains(&"STATE".to_owned()));
    }

    #[test]
    fn subcommands_flags_and_their_values_are_completed() {
        assert_eq!(values("topic de"), ["describe", "delete"]);
        assert_eq!(values("topic alter --retention 7d l"), ["logs"]);
        assert_eq!(values("topic create new --ret"), ["--retention", "--retention-size"]);
        assert_eq!(values("topic create new --durability s"), ["synced"]);
        assert_eq!(values("group seek "), ["billing"]);
        assert_eq!(values("group seek billing --dry-run -t m"), ["metrics"]);
        assert!(values("topic create ").is_empty(), "a new topic needs a new name");
    }
}
