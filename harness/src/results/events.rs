//! The events of a case: what happens to the cluster, and when.
//!
//! They are one text, such as `"5 s: freeze leader; 8 s: resume"`, so that they fit a column of `summary.csv`, and a list
//! of them is a sweep like any other.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::parameters::parse_speed;
use super::units::speed;
use super::zones::Zone;

const GRAMMAR: &str = "expected events such as \"10 s: kill leader; 20 s: add 3 nodes\". The actions are add N nodes, \
    kill NODE, freeze NODE, resume, slow disk N to SPEED, cut zone Z, and restore zone Z, where NODE is leader, \
    controller or node N";

/// Events in the order of their times.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Events(Vec<Event>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Event {
    /// The time since the load began, including its warm-up.
    pub at: Duration,
    pub action: Action,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Action {
    /// Starts this many further nodes.
    Add(u32),
    Kill(Target),
    Freeze(Target),
    /// Resumes all frozen nodes.
    Resume,
    SlowDisk {
        node: u32,
        bytes_per_s: u64,
    },
    /// Drops all packets between this zone and the others.
    Cut(Zone),
    Restore(Zone),
}

/// The node that an action concerns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Target {
    /// A partition's leader, if possible one that is not the controller.
    Leader,
    /// The Raft leader.
    Controller,
    Node(u32),
}

impl Events {
    pub fn as_slice(&self) -> &[Event] {
        &self.0
    }
}

impl TryFrom<String> for Events {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Events, Self::Error> {
        let parts = text.split([';', '\n']).filter(|part| !part.trim().is_empty());
        let events: Option<Vec<Event>> = parts.map(parse_event).collect();
        let mut events = events.filter(|events| !events.is_empty()).ok_or(GRAMMAR)?;
        events.sort_by_key(|event| event.at);
        Ok(Events(events))
    }
}

fn parse_event(text: &str) -> Option<Event> {
    let (time, action) = text.split_once(':')?;
    let positive = |word: &str| word.parse::<u8>().ok().filter(|number| *number > 0).map(u32::from);
    let target = |words: &[&str]| match words {
        ["leader"] => Some(Target::Leader),
        ["controller"] => Some(Target::Controller),
        ["node", number] => positive(number).map(Target::Node),
        _ => None,
    };

    // `make` splits `SET=` at spaces, so hyphens may take their place.
    let words: Vec<&str> = action.split_whitespace().flat_map(|word| word.split('-')).collect();
    let action = match words.as_slice() {
        ["add", count, "node" | "nodes"] => Action::Add(positive(count)?),
        ["kill", node @ ..] => Action::Kill(target(node)?),
        ["freeze", node @ ..] => Action::Freeze(target(node)?),
        ["resume"] => Action::Resume,
        ["cut", "zone", zone] => Action::Cut(Zone::parse(zone)?),
        ["restore", "zone", zone] => Action::Restore(Zone::parse(zone)?),
        ["slow", "disk", node, "to", speed @ ..] if !speed.contains(&"") => {
            Action::SlowDisk { node: positive(node)?, bytes_per_s: parse_speed(&speed.join(" "))? }
        }
        _ => return None,
    };
    Some(Event { at: humantime::parse_duration(time.trim()).ok()?, action })
}

impl From<Events> for String {
    fn from(events: Events) -> String {
        let text = |event: &Event| format!("{}: {}", humantime::format_duration(event.at), event.action);
        events.0.iter().map(text).collect::<Vec<_>>().join("; ")
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Action::Add(count) => write!(f, "add {}", super::labels::count(count, "node")),
            Action::Kill(target) => write!(f, "kill {target}"),
            Action::Freeze(target) => write!(f, "freeze {target}"),
            Action::Resume => f.write_str("resume"),
            Action::Cut(zone) => write!(f, "cut zone {zone}"),
            Action::Restore(zone) => write!(f, "restore zone {zone}"),
            Action::SlowDisk { node, bytes_per_s } => write!(f, "slow disk {node} to {}", speed(bytes_per_s)),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Leader => f.write_str("leader"),
            Target::Controller => f.write_str("controller"),
            Target::Node(node) => write!(f, "node {node}"),
        }
    }
}

/// A row of `events.csv`: something that really happened in a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventRow {
    pub run_id: String,
    /// Milliseconds since the first send.
    pub t_ms: u64,
    pub what: Happened,
    pub node: Option<u32>,
}

/// An action of the harness, or the cluster's reaction to one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Happened {
    Added,
    Killed,
    Frozen,
    Resumed,
    Slowed,
    Cut,
    Restored,
    /// The added nodes serve as members.
    Joined,
    /// Kafka has moved a share of the partitions to them.
    Reassigned,
    /// Other nodes lead the topics of a node that is still frozen.
    Replaced,
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<String, &'static str> {
        Events::try_from(text.to_owned()).map(String::from)
    }

    #[test]
    fn events_are_sorted_and_read_back_as_they_are_written() {
        let text =
            "90 s: add 3 nodes\n1.5s:freeze-node-2; 4 s: resume; 0 s: slow disk 6 to 1 MiB/s; 5s: kill controller;";
        let expected = "0s: slow disk 6 to 1.048576 MB/s; 1s 500ms: freeze node 2; 4s: resume; 5s: kill controller; \
            1m 30s: add 3 nodes";
        assert_eq!(parsed(text).unwrap(), expected);
        assert_eq!(parsed(expected).unwrap(), expected);
    }

    #[test]
    fn anything_else_is_refused() {
        for text in ["", "kill leader", "1s: kill", "1s: kill node 0", "1s: add -1 nodes", "1s: slow disk 1 to -5 MB/s"]
        {
            assert_eq!(parsed(text), Err(GRAMMAR), "{text}");
        }
    }
}
