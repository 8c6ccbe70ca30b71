//! Translates a workload file of OpenMessaging Benchmark, which is a flat YAML map, to the keys of ours.
//!
//! **Invariant:** every key of the file is translated, named among the differences, or refused. That tool ignores the
//! keys that it does not know. The meanings are those of its class `Workload` at commit 8559989.

use std::collections::BTreeMap;
use std::str::FromStr;

use saphyr_parser::{Event, Parser};
use serde_json::{Value, json};
use walrus_drivers::KEY_BYTES;

use super::Entry;
use crate::results::case::COMPRESSIBLE_PCT_MAX;

/// Its files use a rate from this one up to mean "as fast as possible".
const UNLIMITED_PER_S: u64 = 10_000_000;
/// The number of keys of `KEY_ROUND_ROBIN`.
const ROUND_ROBIN_KEYS: u32 = 10_000;

/// Keys that change nothing in the translation, with what the benchmark does instead.
const WITHOUT_EFFECT: [(&str, &str); 5] = [
    (
        "testDurationMinutes",
        "the systems take turns in short rounds, which give an interval; SET=round_s=5min makes each longer",
    ),
    ("warmupDurationMinutes", "Kafka is warmed up until its JIT compiler is quiet, however long that takes here"),
    ("randomizedPayloadPoolSize", "each producer has a pool of up to 8 MiB"),
    (
        "payloadFile",
        "the file is not read, because one repeated value could not be verified; with a codec, set compressible_pct",
    ),
    ("backlogDrainRatio", "the whole backlog is read"),
];

/// Returns the entries of the equivalent case, and a text that shows them and what differs.
pub(super) fn translate(file: &str, text: &str) -> Result<(Vec<Entry>, String), String> {
    let mut translation = Translation { file, left: read(file, text)?, ..Translation::default() };
    if let Some(name) = translation.take::<String>("name", "a text")? {
        translation.set("title", json!(name));
    }
    translation.records()?;
    translation.clients()?;

    for (key, instead) in WITHOUT_EFFECT {
        if translation.left.remove(key).is_some() {
            translation.differences.push(format!("{key}: {instead}."));
        }
    }
    if let Some((key, (_, place))) = translation.left.first_key_value() {
        return Err(format!("{place}: `{key}` is no key of an OpenMessaging workload; correct or remove it"));
    }

    translation.differences.push(
        "Replicas, acknowledgements, linger and compression are in that tool's driver files. Here the client is \
         librdkafka with acks=all, on one node unless you add, for example, SET=\"nodes=3 replicas=3 linger_ms=1\"."
            .to_owned(),
    );
    let lines: String =
        translation.entries.iter().map(|Entry { key, value, .. }| format!("  {key} = {value}\n")).collect();
    let differences: String = translation.differences.iter().map(|difference| format!("  - {difference}\n")).collect();
    let shown = format!("{file} translates to:\n{lines}What differs:\n{differences}");
    Ok((translation.entries, shown))
}

/// Returns the value and the place of each key that has a value.
fn read(file: &str, text: &str) -> Result<BTreeMap<String, (String, String)>, String> {
    let mut found = BTreeMap::new();
    let mut key: Option<(String, String)> = None;
    let mut has_map = false;
    for event in Parser::new_from_str(text) {
        let (event, span) =
            event.map_err(|error| format!("{file}:{}: invalid YAML: {}", error.marker().line(), error.info()))?;
        let place = format!("{file}:{}", span.start.line());
        match (event, key.take()) {
            (Event::MappingStart(..), None) if !has_map => has_map = true,
            (Event::Scalar(name, ..), None) if has_map => key = Some((name.into_owned(), place)),
            (Event::Scalar(value, ..), Some(_)) if ["", "~", "null"].contains(&&*value) => {}
            (_, Some((name, place))) if found.contains_key(&name) => {
                return Err(format!("{place}: `{name}` appears twice; remove one"));
            }
            (Event::Scalar(value, ..), Some((name, place))) => _ = found.insert(name, (value.into_owned(), place)),
            (_, Some((name, place))) => return Err(format!("{place}: `{name}` must have a single value")),
            (Event::MappingStart(..) | Event::SequenceStart(..) | Event::Scalar(..) | Event::Alias(_), None) => {
                return Err(format!("{place}: an OpenMessaging workload is one map of keys and values"));
            }
            _ => {}
        }
    }
    Ok(found)
}

#[derive(Default)]
struct Translation<'a> {
    file: &'a str,
    /// The keys that have not been translated yet.
    left: BTreeMap<String, (String, String)>,
    /// The place of the key that was taken last.
    place: String,
    entries: Vec<Entry>,
    differences: Vec<String>,
}

impl Translation<'_> {
    fn take<T: FromStr>(&mut self, key: &str, expected: &str) -> Result<Option<T>, String> {
        self.place = self.file.to_owned();
        let Some((text, place)) = self.left.remove(key) else { return Ok(None) };
        let value = text.parse().map_err(|_| format!("{place}: `{key}` cannot be {text}: expected {expected}"))?;
        self.place = place;
        Ok(Some(value))
    }

    fn count(&mut self, key: &str, default: u64) -> Result<u64, String> {
        Ok(self.take::<u32>(key, "a whole number")?.map_or(default, u64::from))
    }

    /// Adds an entry at the place of the key that was taken last.
    fn set(&mut self, key: &str, value: Value) {
        self.entries.push(Entry { key: key.to_owned(), value, place: self.place.clone() });
    }

    fn records(&mut self) -> Result<(), String> {
        let distributors = "NO_KEY, KEY_ROUND_ROBIN or RANDOM_NANO";
        let keys = match self.take::<String>("keyDistributor", distributors)?.as_deref() {
            None | Some("NO_KEY") => None,
            Some("KEY_ROUND_ROBIN") => Some(json!(ROUND_ROBIN_KEYS)),
            Some("RANDOM_NANO") => Some(json!("unique")),
            Some(other) => {
                return Err(format!("{}: `keyDistributor` cannot be {other}: expected {distributors}", self.place));
            }
        };
        let key_bytes = if let Some(keys) = keys {
            self.set("keys", keys);
            self.differences
                .push(format!("A key has the {KEY_BYTES} bytes that verification needs; record_bytes includes them."));
            KEY_BYTES as u64
        } else {
            self.differences.push(format!(
                "Verification uses the first {KEY_BYTES} bytes of each value. A producer writes to the partitions in turn."
            ));
            0
        };

        let missing = format!("{}: `messageSize` is missing; add the size of a value in bytes", self.file);
        let value_bytes: u32 = self.take("messageSize", "a number of bytes")?.ok_or(missing)?;
        self.set("record_bytes", json!(u64::from(value_bytes) + key_bytes));

        let is_randomized = self.take("useRandomizedPayloads", "true or false")?.unwrap_or(false);
        let random_share: Option<f64> = self.take("randomBytesRatio", "a number from 0 to 1")?;
        if random_share.is_some_and(|share| !(0.0..=1.0).contains(&share)) {
            return Err(format!("{}: `randomBytesRatio` must be from 0 to 1", self.place));
        }
        if is_randomized {
            let zeros_pct = (100.0 * (1.0 - random_share.unwrap_or(0.0))).round() as u32;
            self.set("compressible_pct", json!(zeros_pct.min(COMPRESSIBLE_PCT_MAX)));
            if zeros_pct > COMPRESSIBLE_PCT_MAX {
                self.differences
                    .push(format!("randomBytesRatio: at most {COMPRESSIBLE_PCT_MAX}% of a value are zeros."));
            }
        } else if random_share.is_some() {
            self.differences
                .push("randomBytesRatio: it has no effect without useRandomizedPayloads, as in that tool.".into());
        }
        Ok(())
    }

    fn clients(&mut self) -> Result<(), String> {
        let topics = self.count("topics", 1)?;
        self.set("topics", json!(topics));
        let partitions = self.count("partitionsPerTopic", 1)?;
        self.set("partitions", json!(partitions));
        let producers = self.count("producersPerTopic", 1)?;
        self.set("producers", json!(topics * producers));

        let groups = self.count("subscriptionsPerTopic", 1)?;
        self.set("groups", json!(groups));
        let consumers = self.count("consumerPerSubscription", 1)?;
        if groups > 0 {
            self.set("members", json!(topics * consumers.min(partitions)));
            if consumers > partitions {
                self.differences
                    .push("consumerPerSubscription: those that would get no partition are left out.".into());
            }
            if topics > 1 {
                self.set("assignor", json!("round-robin"));
                self.differences
                    .push("subscriptionsPerTopic: each group reads all topics, with as many members in all.".into());
            }
        }
        self.pace(groups)
    }

    fn pace(&mut self, groups: u64) -> Result<(), String> {
        let rate = self.count("producerRate", 0)?;
        let is_unlimited = rate == 0 || rate >= UNLIMITED_PER_S;
        if is_unlimited {
            self.set("kind", json!("timed"));
            self.differences.push(format!(
                "producerRate: {rate} becomes full speed, as far as the consumers keep up. For the highest rate under a \
                 p99, sweep it: SET=\"kind=tail rate_per_s=10k,20k,50k,100k\"."
            ));
        } else {
            self.set("rate_per_s", json!(rate));
            self.differences
                .push("Latency counts from a record's scheduled send time to its arrival at a consumer.".into());
            if groups == 0 {
                self.differences.push("subscriptionsPerTopic: for that, one consumer follows each partition.".into());
            }
        }

        if self.count("consumerBacklogSizeGB", 0)? == 0 {
            return Ok(());
        }
        if is_unlimited {
            return Err(format!("{}: `consumerBacklogSizeGB` needs a fixed producerRate; set one", self.place));
        }
        self.set("kind", json!("backlog"));
        self.differences.push(
            "consumerBacklogSizeGB: the backlog is a second topic of twice the profile's burst. It is evicted from the \
             page cache, and read by further consumers beside the load."
                .into(),
        );
        Ok(())
    }
}
