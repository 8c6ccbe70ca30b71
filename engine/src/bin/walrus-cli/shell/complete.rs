//! Tab completion and highlighting in the shell: verbs, topic names and `REGISTER` settings.

use std::time::{Duration, Instant};

use nu_ansi_term::Style;
use reedline::{Completer, CompletionResult, Highlighter, Span, StyledText, Suggestion};
use serde_json::Value;
use walrus_client::protocol::Verb;
use walrus_client::{Client, ClientConfig};

use crate::shell::BUILTINS;

/// The settings of `REGISTER`, with their help texts.
pub(crate) const SETTINGS: [(&str, &str); 11] = [
    ("partitions=", "number of partitions"),
    ("rotate=always", "change the leader with every segment"),
    ("rotate=balance", "change the leader only to balance load"),
    ("replicas=", "replication factor"),
    ("durability=page-cache", "acknowledge once written to the page cache"),
    ("durability=synced", "acknowledge after fsync"),
    ("acks=all", "wait for all replicas, not just a majority"),
    ("segment_entries=", "records per segment"),
    ("segment_bytes=", "bytes per segment"),
    ("retention_bytes=", "delete the oldest segments above this size"),
    ("retention_ms=", "delete segments older than this"),
];

/// How long the list of topics is cached.
const TOPICS_CACHE_TTL: Duration = Duration::from_secs(2);

/// Kept short, so that a slow broker does not block typing.
const TOPICS_TIMEOUT: Duration = Duration::from_millis(300);

/// Completes the word before the cursor.
pub(crate) struct ShellCompleter {
    config: ClientConfig,
    topics: Vec<String>,
    fetched_at: Option<Instant>,
}

impl ShellCompleter {
    pub(crate) fn new(config: &ClientConfig) -> Self {
        let config =
            ClientConfig { connect_timeout: TOPICS_TIMEOUT, request_timeout: TOPICS_TIMEOUT, ..config.clone() };
        ShellCompleter { config, topics: Vec::new(), fetched_at: None }
    }

    /// Returns the candidates for the word at `position` (0 is the verb), with their help texts.
    fn candidates(&mut self, verb: &str, position: usize) -> Vec<(String, String)> {
        let pairs = |pairs: &[(&str, &str)]| {
            pairs.iter().map(|(value, help)| ((*value).to_owned(), (*help).to_owned())).collect()
        };
        let verb = Verb::from_name(&verb.to_ascii_uppercase());
        match (position, verb) {
            (0, _) => {
                let verbs = Verb::ALL.iter().map(|verb| (verb.name().to_owned(), verb.help().to_owned()));
                verbs.chain(BUILTINS.map(|(name, help)| (name.to_owned(), help.to_owned()))).collect()
            }
            (1, None) => Verb::ALL.iter().map(|verb| (verb.name().to_owned(), verb.help().to_owned())).collect(),
            (1, Some(Verb::Metrics | Verb::Topics | Verb::Leave | Verb::Ping)) => Vec::new(),
            (1, Some(Verb::Cluster)) => pairs(&[("status", "show the feature level"), ("upgrade", "raise it")]),
            (1, Some(_)) => self.topics().iter().map(|topic| (topic.clone(), String::new())).collect(),
            (_, Some(Verb::Register)) => pairs(&SETTINGS),
            (3, Some(Verb::Seek)) => pairs(&[("first", "the oldest record"), ("last", "after the newest record")]),
            (_, Some(Verb::Fetch)) => pairs(&[("--follow", "print records as they arrive")]),
            _ => Vec::new(),
        }
    }

    /// Returns the topic names, falling back to the cached list if the broker does not respond in time.
    fn topics(&mut self) -> &[String] {
        if self.fetched_at.is_none_or(|at| at.elapsed() > TOPICS_CACHE_TTL) {
            self.fetched_at = Some(Instant::now());
            let names =
                Client::with_config(self.config.clone()).and_then(|mut client| client.topics().map(topic_names));
            self.topics = names.unwrap_or_else(|_| std::mem::take(&mut self.topics));
        }
        &self.topics
    }
}

/// Extracts the topic names from a `TOPICS` reply.
fn topic_names(json: &str) -> Vec<String> {
    let name = |value: &Value| value.get("topic").or(value.get("name")).unwrap_or(value).as_str().map(String::from);
    match serde_json::from_str(json) {
        Ok(Value::Array(topics)) => topics.iter().filter_map(name).collect(),
        Ok(Value::Object(topics)) => topics.into_iter().map(|(name, _)| name).collect(),
        _ => Vec::new(),
    }
}

impl Completer for ShellCompleter {
    fn complete(&mut self, line: &str, pos: usize) -> CompletionResult {
        let before = &line[..pos];
        let start = before.trim_end_matches(|char: char| !char.is_whitespace()).len();
        let word = &before[start..];
        let position = before[..start].split_whitespace().count();
        let verb = before.split_whitespace().next().unwrap_or("").to_owned();
        let suggestions: Vec<Suggestion> = self
            .candidates(&verb, position)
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

/// Shows the verb in bold, and in red if it is not a prefix of any known verb.
pub(crate) struct VerbHighlighter;

impl Highlighter for VerbHighlighter {
    fn highlight(&self, line: &str, _cursor: usize) -> StyledText {
        let end = line.find(char::is_whitespace).unwrap_or(line.len());
        let (verb, rest) = line.split_at(end);
        let is_prefix = |name: &str| starts_with_ignoring_case(name, verb);
        let known = Verb::ALL.iter().map(|verb| verb.name()).chain(BUILTINS.map(|(name, _)| name)).any(is_prefix);
        let color = if known { nu_ansi_term::Color::Cyan } else { nu_ansi_term::Color::Red };
        let mut text = StyledText::new();
        text.push((color.bold(), verb.to_owned()));
        text.push((Style::new(), rest.to_owned()));
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(line: &str) -> Vec<String> {
        // Nothing listens on this port, so the completer uses its cached topics.
        let mut completer = ShellCompleter::new(&ClientConfig::new("127.0.0.1:1"));
        completer.topics = vec!["logs".into(), "metrics".into()];
        let result = completer.complete(line, line.len());
        result.suggestions().iter().map(|suggestion| suggestion.value.clone()).collect()
    }

    #[test]
    fn verbs_topics_and_settings_are_completed() {
        assert_eq!(values("pu"), ["PUT"]);
        assert_eq!(values("GET lo"), ["logs"]);
        assert_eq!(values("get "), ["logs", "metrics"]);
        assert_eq!(values("REGISTER new du"), ["durability=page-cache", "durability=synced"]);
        assert_eq!(values("SEEK logs g f"), ["first"]);
        assert!(values("PING ").is_empty());
        assert!(values("PUT logs l").is_empty(), "payloads are not completed");
        assert!(values("help st").contains(&"STATE".to_owned()));
    }

    #[test]
    fn topic_names_are_found_in_lists_and_maps() {
        assert_eq!(topic_names(r#"[{"topic":"a","tail":3},{"name":"b"}]"#), ["a", "b"]);
        assert_eq!(topic_names(r#"{"a":{},"b":{}}"#), ["a", "b"]);
        assert!(topic_names("nonsense").is_empty());
    }
}
