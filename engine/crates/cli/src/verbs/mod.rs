//! The commands that mirror the verbs of the text protocol, such as `put` and `get`.

mod args;
mod bulk;
mod fetch;
mod queue;

use std::io::{self, Write};
use std::path::Path;
use std::time::Instant;

use serde_json::{Value, json};
use walrus_client::protocol::{SeekTo, TopicSettings};
use walrus_common::collections::SortCold;

pub(crate) use self::args::VerbCommand;
pub(crate) use self::bulk::BulkError;
use self::bulk::Verb;
use crate::admin;
use crate::failure::Failure;
use crate::foreign;
use crate::output::table::Table;
use crate::output::{Output, count, per_second, thousands};
use crate::session::Session;

impl Session {
    /// Runs one verb.
    pub(crate) fn run_verb(&mut self, command: &VerbCommand) -> Result<(), Failure> {
        if matches!(command, VerbCommand::Ping | VerbCommand::Topics) {
            foreign::check_before_short_request(&self.config)?;
        }

        match command {
            VerbCommand::Register { topic, settings } => self.register(topic, settings),
            VerbCommand::Put { topic, file: Some(path), .. } => self.put_file(topic, path),
            VerbCommand::Put { topic, payload, .. } if payload == &["-"] => self.bulk(Verb::Put, topic),
            VerbCommand::Put { topic, payload, .. } => self.put(topic, payload.join(" ").as_bytes()),
            VerbCommand::Get { topic, group } => self.get(topic, group.as_deref()),
            VerbCommand::State { topic } => {
                let state = self.client()?.state(topic)?.to_owned();
                Ok(self.output.document(&state)?)
            }
            VerbCommand::Metrics => {
                let metrics = self.client()?.metrics()?.to_owned();
                Ok(self.output.document(&metrics)?)
            }
            VerbCommand::Balance => {
                let metrics: Value = serde_json::from_str(self.client()?.metrics()?).unwrap_or_default();
                self.list(&metrics["walrus"]["balance"]["nodes"].to_string(), "the node has not joined a cluster yet")
            }
            VerbCommand::Append { topic, records, .. } if records == &["-"] => self.bulk(Verb::Append, topic),
            VerbCommand::Append { topic, records, .. } => self.append(topic, records),
            VerbCommand::Fetch { topic, offset, max_records, follow } => {
                self.fetch(topic, offset, *max_records, *follow)
            }
            VerbCommand::Take { topic, group, max_records, wait_ms } => self.take(topic, group, *max_records, *wait_ms),
            VerbCommand::Ack { topic, group, ack_type, offsets } => self.ack(topic, group, *ack_type, offsets),
            VerbCommand::ShareGroup { group } => {
                let json = self.client()?.share_group(group)?.map(str::to_owned);
                Ok(self.output.document(&json.ok_or_else(|| admin::group::share::not_found(group))?)?)
            }
            VerbCommand::Seek { topic, group, to } => self.seek(topic, group, to),
            VerbCommand::Groups { topic } => {
                let json = self.client()?.groups(topic)?.to_owned();
                self.list(&json, "no consumer group has read this topic yet")
            }
            VerbCommand::DeleteGroup { topic, group } => {
                self.confirm(&format!("Delete the cursor of the group `{group}` in `{topic}`?"))?;
                self.client()?.delete_group(topic, group)?;
                Ok(self.output.done(json!({ "topic": topic, "group": group }), "")?)
            }
            VerbCommand::Topics => self.list_topics(),
            VerbCommand::Delete { topic } => admin::topic::delete(self, topic),
            VerbCommand::Leave { node_id, lost } => {
                admin::cluster::start_removal(self, *node_id, *lost)?;
                Ok(self.output.done(json!({ "node_id": node_id }), "")?)
            }
            VerbCommand::Ping => self.ping(),
        }
    }

    fn put_file(&mut self, topic: &str, path: &Path) -> Result<(), Failure> {
        let file_error = |error| Failure::File { path: path.display().to_string(), error };
        if std::fs::metadata(path).map_err(file_error)?.len() > u64::from(u32::MAX) {
            return Err(Failure::Usage(format!("{}: a record must be smaller than 4 GiB", path.display())));
        }
        let payload = std::fs::read(path).map_err(file_error)?;
        self.put(topic, &payload)
    }

    fn list_topics(&mut self) -> Result<(), Failure> {
        let mut rows: Value = serde_json::from_str(self.client()?.topics()?).unwrap_or_default();
        // These fields do not fit into a table. `state` and `groups` show them.
        for row in rows.as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
            row.retain(|name, _| self.output.is_json() || !matches!(name.as_str(), "cursors" | "possible_loss"));
        }
        self.list(&rows.to_string(), "no topics yet; `register <topic>` creates one")
    }

    fn register(&mut self, topic: &str, pairs: &[String]) -> Result<(), Failure> {
        let mut settings = TopicSettings::default();
        for pair in pairs {
            settings.set(pair).map_err(|error| Failure::Usage(error.to_string()))?;
        }
        self.client()?.register(topic, settings)?;
        Ok(self.output.done(json!({ "topic": topic }), "")?)
    }

    pub(crate) fn put(&mut self, topic: &str, payload: &[u8]) -> Result<(), Failure> {
        self.client()?.put(topic, payload)?;
        Ok(self.output.done(json!({ "topic": topic }), "")?)
    }

    fn get(&mut self, topic: &str, group: Option<&str>) -> Result<(), Failure> {
        let Some(record) = self.client()?.get(topic, group)?.map(<[u8]>::to_vec) else {
            return Err(Failure::NoRecord);
        };
        let mut out = io::stdout().lock();
        let printed = self.output.record(&mut out, None, &record).and_then(|()| out.flush());
        if printed.is_err() {
            self.client()?.abort();
        }
        Ok(printed?)
    }

    pub(crate) fn append(&mut self, topic: &str, records: &[String]) -> Result<(), Failure> {
        let records = records.iter().map(String::as_bytes);
        let appended = self.client()?.append(topic, records)?;
        let last = appended.first_offset + appended.count.saturating_sub(1);
        let fields = json!({ "topic": topic, "first_offset": appended.first_offset, "count": appended.count });
        Ok(self.output.done(fields, &format!("offsets {}..={last}", appended.first_offset))?)
    }

    fn seek(&mut self, topic: &str, group: &str, to: &str) -> Result<(), Failure> {
        let to = parse_offset(to).ok_or_else(|| bad_offset(to))?;
        self.client()?.seek(topic, group, to)?;
        Ok(self.output.done(json!({ "topic": topic, "group": group }), "")?)
    }

    fn ping(&mut self) -> Result<(), Failure> {
        self.client()?;
        let started = Instant::now();
        self.client()?.ping()?;
        let micros = started.elapsed().as_micros() as u64;
        let message = format!("{} answered in {}.{:03} ms", self.config.addr, micros / 1_000, micros % 1_000);
        Ok(self.output.done(json!({ "addr": self.config.addr, "round_trip_us": micros }), &message)?)
    }

    /// Prints a JSON list from the broker as a table, or the message `none` if the list is empty.
    fn list(&mut self, json: &str, none: &str) -> Result<(), Failure> {
        if self.output.is_json() {
            return Ok(self.output.document(json)?);
        }
        match serde_json::from_str(json) {
            Ok(Value::Array(rows)) if rows.is_empty() => {
                self.output.note(none);
                Ok(())
            }
            Ok(Value::Array(rows)) => Ok(table(&rows, &self.output)?),
            _ => Ok(self.output.document(json)?),
        }
    }

    fn bulk(&mut self, verb: Verb, topic: &str) -> Result<(), Failure> {
        let started = Instant::now();
        let stored = bulk::send_lines(&self.config, verb, topic, io::stdin().lock())?;
        let elapsed = started.elapsed();
        let seconds = elapsed.as_secs_f64();
        let rate = per_second(stored, elapsed);
        let message = format!("{} in {seconds:.1} s ({}/s)", count(stored, "record"), thousands(rate));
        let fields = json!({ "topic": topic, "count": stored, "seconds": seconds });
        Ok(self.output.done(fields, &message)?)
    }
}

fn parse_offset(text: &str) -> Option<SeekTo> {
    match text {
        "first" => Some(SeekTo::First),
        "last" => Some(SeekTo::Last),
        other => match other.strip_prefix("time=") {
            Some(ms) => ms.parse().ok().map(SeekTo::Time),
            None => other.parse().ok().map(SeekTo::Offset),
        },
    }
}

fn bad_offset(text: &str) -> Failure {
    Failure::Usage(format!(
        "invalid offset `{text}`; use a number, `first`, `last` or `time=MS` (since the Unix epoch)"
    ))
}

/// Prints one row per object, with a column for every key that the broker sent.
fn table(objects: &[Value], output: &Output) -> io::Result<()> {
    let mut columns: Vec<&String> = Vec::new();
    for column in objects.iter().filter_map(Value::as_object).flat_map(|object| object.keys()) {
        if !columns.contains(&column) {
            columns.push(column);
        }
    }
    // Put the identifying columns first.
    columns.sort_cold_by_key(|column| match column.as_str() {
        "topic" | "group" | "node" | "node_id" => 0,
        "partition" | "rack" | "min_level" => 1,
        "incoming_bytes" | "incoming_segments" => 3,
        _ => 2,
    });
    let mut table = Table::new(&columns.iter().map(|name| name.as_str()).collect::<Vec<_>>());
    for object in objects {
        table.row(&columns.iter().map(|column| cell(object.get(*column))).collect::<Vec<_>>());
    }
    table.print(output)
}

fn cell(value: Option<&Value>) -> String {
    match value {
        None | Some(Value::Null) => "-".into(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    }
}
