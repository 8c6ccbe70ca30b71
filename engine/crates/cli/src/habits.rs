//! Accepts what users of Kafka's scripts, kcat, rpk and kafkactl type out of habit.
//!
//! [`translate`] rewrites a command line before clap parses it, so the help and the completions have one name for each
//! thing. Only spellings with the same meaning are translated. The others fail with a [`tip`].

use std::ffi::OsString;

use clap::{Command, CommandFactory};

use crate::args::Args;

/// Other names of the commands that have subcommands. Plurals are accepted too.
const NOUNS: [(&str, &[&str]); 3] =
    [("group", &["consumer-group"]), ("transaction", &["txn"]), ("cluster", &["broker", "node"])];

/// Other names of subcommands. A command uses the first row whose subcommand it has.
const ACTIONS: [(&str, &[&str]); 9] = [
    ("list", &["ls"]),
    ("describe", &["show", "info", "lag"]),
    ("status", &["health", "info", "describe", "show", "list", "ls"]),
    ("create", &["add", "new"]),
    ("add", &["create"]),
    ("alter", &["update", "edit", "alter-config"]),
    ("delete", &["rm", "remove"]),
    ("password", &["passwd"]),
    ("rebalance", &["balance"]),
];

/// Other names of flags. A row applies to a command that has the flag, and does not have the other name.
const FLAGS: [(&str, &[&str]); 10] = [
    ("--replicas", &["--replication-factor"]),
    ("--config", &["--add-config", "--topic-config", "--set"]),
    ("--compression", &["--compression-codec", "--compression-type"]),
    ("--reset", &["--delete-config"]),
    ("--count", &["--max-messages", "--num", "--limit", "-c"]),
    ("--partition", &["--partitions"]),
    ("--last", &["--tail"]),
    ("--to", &["--to-offset", "--to-datetime"]),
    ("--to=first", &["--to-earliest"]),
    ("--to=last", &["--to-latest"]),
];

/// Returns advice for a flag or a subcommand that other tools have, and that has no exact equivalent.
pub(crate) fn tip(word: &str) -> Option<&'static str> {
    Some(match word {
        "--zookeeper" | "--bootstrap-controller" | "--host" | "--port" => "give any node as --addr HOST:PORT",
        "--command-config" | "--consumer.config" | "--producer.config" | "-X" | "-F" => {
            "client properties are not read; connect with --addr, --tls-ca, --user and --password-file"
        }
        "--password" => "other users could see a password in an argument; use --password-file, or type it when asked",
        "--property" | "--formatter" | "--format" => {
            "`consume --verbose` and --format print keys and headers, and `produce --key-separator :` reads keys"
        }
        // Kafka's command is a dry run by default, so translating it could move a group by surprise.
        "--reset-offsets" | "reset-offsets" | "reset" | "--execute" => {
            "`group seek GROUP --to first` moves a group's offsets at once; add --dry-run to preview them"
        }
        "add-partitions" => "`topic alter TOPIC --partitions COUNT` sets the new total",
        "--isolation-level" => "`consume` always reads committed records only",
        "--all-groups" => "`group list` shows the lag of all groups",
        "--force" => "--yes skips the confirmation",
        "-C" | "-P" | "-L" => "kcat's modes are the commands `consume`, `produce` and `topic list`",
        "tail" => "`consume TOPIC --last 10 --follow` prints the newest records, and then new ones",
        "search" | "grep" | "find" => "`consume TOPIC --key KEY` and `consume TOPIC --grep TEXT` search a topic",
        "list" | "ls" | "describe" => "name the kind of thing too, as in `topic list` or `group describe GROUP`",
        _ => return None,
    })
}

/// Rewrites the arguments, without the program's name, to their documented spelling.
pub(crate) fn translate(mut words: Vec<OsString>) -> Vec<OsString> {
    let literal = words.split_off(words.iter().position(|word| word == "--").map_or(words.len(), |at| at + 1));
    let root = Args::command();
    let mut line = Line { root: &root, words };
    if let Some((command, at)) = line.translate_command() {
        line.translate_flags(command, at + 1);
    }
    [line.words, literal].concat()
}

struct Line<'a> {
    root: &'a Command,
    words: Vec<OsString>,
}

impl<'a> Line<'a> {
    /// Returns a word, or an empty string if there is none or it is not UTF-8.
    fn word(&self, at: usize) -> &str {
        self.words.get(at).and_then(|word| word.to_str()).unwrap_or_default()
    }

    /// Returns the position of the first word from `at` on that is neither a global option nor the value of one.
    fn skip_options(&self, mut at: usize) -> usize {
        while let Some(option) = find_flag(self.root, self.word(at)) {
            at += 1 + usize::from(option.get_action().takes_values() && !self.word(at).contains('='));
        }
        at
    }

    /// Translates the command's names, and returns it with the position of its last name. Returns `None` for an
    /// unknown command, and for a verb of the text protocol, whose arguments may be records.
    fn translate_command(&mut self) -> Option<(&'a Command, usize)> {
        let first = self.skip_options(0);
        let second = self.skip_options(first + 1);
        match (self.word(first), self.word(second)) {
            ("version", "") => self.words[first] = "--version".into(),
            ("status" | "health", _) => self.words.insert(first, "cluster".into()),
            ("groups", "") => self.words.insert(first + 1, "list".into()),
            ("topic" | "topics", "consume" | "produce") => drop(self.words.remove(first)),
            _ if self.is_action_first(first, second) => self.words.swap(first, second),
            _ => {}
        }
        let first = self.skip_options(0);
        if matches!(self.word(first), "consume" | "produce") {
            return Some((self.root.find_subcommand(self.word(first))?, first));
        }
        let noun = find_noun(self.root, self.word(first))?;
        let is_verb = self.root.find_subcommand(self.word(first)).is_some_and(|found| !found.has_subcommands());
        let second = self.skip_options(first + 1);
        let action = if self.word(second).starts_with('-') {
            // Kafka's scripts take the action as a flag in any position: `--topic orders --describe`.
            (second..self.words.len())
                .find_map(|at| Some((noun.find_subcommand(self.word(at).strip_prefix("--")?)?, at)))
        } else {
            // `groups info` asks for the groups of the topic `info`.
            let names_topic = self.word(first) == "groups"
                && self.word(second) != "list"
                && self.skip_options(second + 1) >= self.words.len();
            find_action(noun, self.word(second)).filter(|_| !names_topic).map(|action| (action, second))
        };
        if action.is_some() || !is_verb {
            self.words[first] = noun.get_name().into();
        }
        let (action, at) = action?;
        self.words.remove(at);
        self.words.insert(second, action.get_name().into());
        Some((action, second))
    }

    /// Returns true for a line such as `list topics` or `create topic orders`.
    fn is_action_first(&self, first: usize, second: usize) -> bool {
        // `delete users` and `create users partitions=3` are verbs of the text protocol, for the topic `users`.
        let third = self.word(self.skip_options(second + 1));
        let is_verb = self.root.find_subcommand(self.word(first)).is_some();
        let names_topic = third.is_empty() || third.starts_with('-') || third.contains('=');
        let noun = find_noun(self.root, self.word(second)).filter(|noun| {
            !is_verb || (self.word(first) != "seek" && !names_topic && noun.get_name() == self.word(second))
        });
        noun.is_some_and(|noun| find_action(noun, self.word(first)).is_some())
    }

    /// Translates the flags of `command`, whose arguments begin at `start`.
    fn translate_flags(&mut self, command: &Command, start: usize) {
        let subject: &[&str] = match command.get_positionals().next().map(|arg| arg.get_id().as_str()) {
            Some("topic") => &["--topic", "-t"],
            Some("names") if find_flag(command, "--partitions").is_some() => &["--topic", "-t"],
            Some("group") => &["--group", "-g"],
            _ => &[],
        };
        let mut has_subject = false;
        let mut at = start;
        while at < self.words.len() {
            self.translate_flag(command, at);
            let word = self.word(at).to_owned();
            let (flag, value, end) = match word.split_once('=') {
                Some((flag, value)) => (flag, value.to_owned(), at + 1),
                None => (word.as_str(), self.word(at + 1).to_owned(), at + 2),
            };
            if matches!(flag, "-o" | "--output" | "--format") && value == "json" {
                self.words.splice(at..end, ["--json".into()]);
            } else if subject.contains(&flag) && !has_subject && !value.is_empty() && !value.starts_with('-') {
                // A second `--topic` stays an error. Otherwise `produce` would take one of them for the record.
                has_subject = true;
                self.words.drain(at..end);
                self.words.insert(start, value.into());
            }
            at += 1;
        }
    }

    fn translate_flag(&mut self, command: &Command, at: usize) {
        let word = self.word(at);
        let (flag, value) = word.split_at(word.find('=').unwrap_or(word.len()));
        let row = FLAGS.iter().find(|(own, others)| others.contains(&flag) && find_flag(command, own).is_some());
        if let Some((own, _)) = row.filter(|_| find_flag(command, flag).is_none()) {
            self.words[at] = format!("{own}{value}").into();
        }
    }
}

fn find_noun<'a>(root: &'a Command, word: &str) -> Option<&'a Command> {
    find_named(root, &NOUNS, word.strip_suffix('s').unwrap_or(word)).filter(|noun| noun.has_subcommands())
}

fn find_action<'a>(noun: &'a Command, word: &str) -> Option<&'a Command> {
    find_named(noun, &ACTIONS, word)
}

fn find_named<'a>(parent: &'a Command, names: &[(&str, &[&str])], word: &str) -> Option<&'a Command> {
    let mut rows = names.iter().filter(|(_, others)| others.contains(&word));
    parent.find_subcommand(word).or_else(|| rows.find_map(|(own, _)| parent.find_subcommand(own)))
}

/// Returns the option that a word such as `-p`, `--partition` or `--partition=3` names.
fn find_flag<'a>(command: &'a Command, word: &str) -> Option<&'a clap::Arg> {
    let flag = word.split('=').next()?.strip_prefix('-')?;
    command.get_arguments().find(|arg| match flag.strip_prefix('-') {
        Some(long) => arg.get_long() == Some(long) || arg.get_all_aliases().is_some_and(|all| all.contains(&long)),
        None => arg.get_short().is_some_and(|short| flag.chars().eq([short])),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(line: &str) -> String {
        let words = translate(line.split(' ').map(OsString::from).collect());
        words.iter().map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn habits_become_valid_commands() {
        for (habit, own) in [
            ("-b topic topic consume t --from-beginning --num=3", "-b topic consume t --from-beginning --count=3"),
            ("consume -o beginning -e -t t -c 1", "consume t -o beginning -e --count 1"),
            ("topic --json produce hello --topic=t", "--json produce t hello"),
            ("cluster health", "cluster status"),
            ("status -o json", "cluster status --json"),
            ("brokers list", "cluster status"),
            ("list topics --format=json", "topic list --json"),
            ("groups", "group list"),
            ("groups list", "group list"),
            ("acls ls --topic t", "acl list --topic t"),
            ("--user me users add you", "--user me user create you"),
            ("create topic t --replication-factor 3", "topic create t --replicas 3"),
            ("delete topic t", "topic delete t"),
            ("topics --brokers a --topic t --create -c a=b", "topic --brokers a create t -c a=b"),
            ("consumer-groups --describe --group g", "group describe g"),
            ("group seek -g g -t t --to-earliest", "group seek g -t t --to=first"),
        ] {
            assert_eq!(translated(habit), own);
            let parsed = Args::command().no_binary_name(true).try_get_matches_from(own.split(' '));
            assert!(parsed.is_ok(), "{own}: {parsed:?}");
        }
    }

    #[test]
    fn names_and_records_that_look_like_habits_are_left_alone() {
        for line in [
            "topics --json",
            "groups info",
            "groups -- list",
            "delete user --yes",
            "delete users orders",
            "create user partitions=3",
            "seek group g first",
            "get topics",
            "put topic list -o json",
            "produce topic -- --topic",
            "consume status",
            "topic delete consume",
            "group --reset-offsets --group g --to-earliest",
            "--addr",
        ] {
            assert_eq!(translated(line), line);
        }
    }
}
