//! Translates a workload file of OpenMessaging Benchmark, and a driver file if there is one, to the keys of ours.
//!
//! **Invariant:** every key of the files is translated, named among the differences, or refused. That tool ignores the
//! keys that it does not know. The meanings are those of its class `Workload` at commit 8559989, and of the forks of
//! Redpanda, Confluent and AutoMQ.

mod driver;
mod keys;

use std::path::Path;

use serde_json::{Value, json};
use walrus_drivers::KEY_BYTES;

use self::keys::Keys;
use super::Entry;
use crate::results::case::COMPRESSIBLE_PCT_MAX;

/// Its files use a rate from this one up to mean "as fast as possible".
const UNLIMITED_PER_S: u64 = 10_000_000;
/// The rate at which it starts to search.
const FIRST_PER_S: u64 = 10_000;
/// Its search allows hardly any backlog. Ours allows this p99 beyond the linger.
const SEARCH_P99_MS: u64 = 100;
/// The number of keys of `KEY_ROUND_ROBIN`.
const ROUND_ROBIN_KEYS: u32 = 10_000;
/// The smaller of the two batch sizes that are usual in its driver files.
const STICKY_BYTES: u64 = 128 << 10;

/// Keys that change nothing in the translation, with what the benchmark does instead.
const WITHOUT_EFFECT: [(&str, &str); 8] = [
    (
        "testDurationMinutes",
        "the systems take turns in short rounds, which give an interval; SET=round_s=5min makes each longer, except with a backlog",
    ),
    ("warmupDurationMinutes", "Kafka is warmed up until its JIT compiler is quiet, however long that takes here"),
    ("randomizedPayloadPoolSize", "each producer has a pool of up to 8 MiB"),
    (
        "payloadFile",
        "the file is not read, because one repeated value could not be verified; with a codec, set compressible_pct",
    ),
    ("backlogDrainRatio", "the whole backlog is read"),
    ("sampleRateMillis", "it has no effect; throughput.csv has at least two samples per second"),
    ("logIntervalMillis", "it has no effect; the results are printed after each case"),
    ("randomTopicNames", "it has no effect; every round has new topics"),
];
/// Keys, mostly of forks, for loads that vary by topic or over time, or that use topics which exist already.
const UNSUPPORTED: [&str; 8] = [
    "topicGroups",
    "producerRateList",
    "partitionsPerTopicList",
    "producersPerTopicList",
    "messageSizeDistribution",
    "existingTopicList",
    "existingProduceTopicList",
    "existingConsumeTopicList",
];

/// Returns true for a driver file of any system.
pub(super) fn is_driver(file: &str, text: &str) -> bool {
    Keys::of_yaml(file, text).is_ok_and(|mut keys| keys.discard("driverClass"))
}

/// Returns the entries of the equivalent case, and a text that shows them and what differs. `driver` is the path and
/// the text of a driver file.
pub(super) fn translate(path: &str, text: &str, driver: Option<(&str, &str)>) -> Result<(Vec<Entry>, String), String> {
    let file = &mut Keys::of_yaml(path, text)?;
    file.refuse(&UNSUPPORTED, "remove it, and use the key for a single value or a sweep with SET=")?;
    if file.flag("consumerOnly")? == Some(true) {
        return Err(format!("{}: `consumerOnly` is not supported; for reads alone, use WORKLOAD=read", file.place));
    }

    let mut translation = Translation::default();
    let stem = |path: &str| Path::new(path).file_stem().unwrap_or_default().to_string_lossy().into_owned();
    let name = file.take("name", "a text")?.unwrap_or_else(|| stem(path));
    let title = driver.map_or_else(|| name.clone(), |(driver, _)| format!("{name}, {}", stem(driver)));
    translation.set(file, "title", json!(title));
    translation.records(file)?;
    translation.clients(file)?;

    match driver {
        Some((path, text)) => translation.driver(Keys::of_yaml(path, text)?)?,
        None => translation.differences.push(format!(
            "Without a driver file, there is one node, and librdkafka has the benchmark's settings. Add one for \
             replicas, linger, compression and commits: WORKLOAD={path},DRIVER.yaml."
        )),
    }
    if translation.value("keys").is_none() {
        // Java's producer stays with a partition for the size of a batch, however early the linger sends it.
        translation.set(file, "sticky_bytes", json!(translation.number("batch_bytes").unwrap_or(STICKY_BYTES)));
    }
    translation.pace(file)?;

    for (key, instead) in WITHOUT_EFFECT {
        if file.discard(key) {
            translation.differences.push(format!("{key}: {instead}."));
        }
    }
    if let Some((key, place)) = file.left().next() {
        return Err(format!("{place}: `{key}` is no key of an OpenMessaging workload; correct or remove it"));
    }

    let lines: String =
        translation.entries.iter().map(|Entry { key, value, .. }| format!("  {key} = {value}\n")).collect();
    let differences: String = translation.differences.iter().map(|difference| format!("  - {difference}\n")).collect();
    let with = driver.map_or_default(|(driver, _)| format!(" with {driver}"));
    Ok((translation.entries, format!("{path}{with} translates to:\n{lines}What differs:\n{differences}")))
}

#[derive(Default)]
struct Translation {
    entries: Vec<Entry>,
    differences: Vec<String>,
}

impl Translation {
    /// Adds an entry at the place of the key that was taken last from `source`.
    fn set(&mut self, source: &Keys, key: &str, value: Value) {
        self.entries.push(Entry { key: key.to_owned(), value, place: source.place.clone() });
    }

    fn value(&self, key: &str) -> Option<&Value> {
        self.entries.iter().find(|entry| entry.key == key).map(|entry| &entry.value)
    }

    fn number(&self, key: &str) -> Option<u64> {
        self.value(key)?.as_u64()
    }

    fn records(&mut self, file: &mut Keys) -> Result<(), String> {
        let distributors = "NO_KEY, KEY_ROUND_ROBIN or RANDOM_NANO";
        let keys = match file.take::<String>("keyDistributor", distributors)?.as_deref() {
            None | Some("NO_KEY") => None,
            Some("KEY_ROUND_ROBIN") => Some(json!(ROUND_ROBIN_KEYS)),
            Some("RANDOM_NANO") => Some(json!("unique")),
            Some(other) => {
                return Err(format!("{}: `keyDistributor` cannot be {other}: expected {distributors}", file.place));
            }
        };
        let key_bytes = if let Some(keys) = keys {
            self.set(file, "keys", keys);
            self.differences
                .push(format!("A key has the {KEY_BYTES} bytes that verification needs; record_bytes includes them."));
            KEY_BYTES as u64
        } else {
            self.differences.push(format!("Verification uses the first {KEY_BYTES} bytes of each value."));
            0
        };

        let Some(value_bytes) = file.take::<u32>("messageSize", "a number of bytes")? else {
            return Err(format!("{}: `messageSize` is missing; add the size of a value in bytes", file.place));
        };
        self.set(file, "record_bytes", json!(u64::from(value_bytes) + key_bytes));

        let is_randomized = file.flag("useRandomizedPayloads")?.unwrap_or(false);
        let random_share: Option<f64> = file.take("randomBytesRatio", "a number from 0 to 1")?;
        if random_share.is_some_and(|share| !(0.0..=1.0).contains(&share)) {
            return Err(format!("{}: `randomBytesRatio` must be from 0 to 1", file.place));
        }
        if is_randomized {
            let zeros_pct = (100.0 * (1.0 - random_share.unwrap_or(0.0))).round() as u32;
            self.set(file, "compressible_pct", json!(zeros_pct.min(COMPRESSIBLE_PCT_MAX)));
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

    fn clients(&mut self, file: &mut Keys) -> Result<(), String> {
        let topics = file.count("topics", 1)?;
        self.set(file, "topics", json!(topics));
        let partitions = file.count("partitionsPerTopic", 1)?;
        self.set(file, "partitions", json!(partitions));
        let producers = file.count("producersPerTopic", 1)?;
        self.set(file, "producers", json!(topics * producers));

        let consumers = file.count("consumerPerSubscription", 1)?;
        let subscriptions = file.count("subscriptionsPerTopic", 0)?;
        if consumers == 0 || subscriptions == 0 {
            self.set(file, "groups", json!(0));
            self.differences.push("The load has no consumers. The records are verified afterwards.".into());
            return Ok(());
        }

        self.set(file, "groups", json!(subscriptions));
        self.set(file, "members", json!(topics * consumers.min(partitions)));
        if consumers > partitions {
            self.differences.push("consumerPerSubscription: those that would get no partition are left out.".into());
        }
        if topics > 1 {
            self.set(file, "assignor", json!("round-robin"));
            self.differences
                .push("subscriptionsPerTopic: each group reads all topics, with as many members in all.".into());
        }
        Ok(())
    }

    fn pace(&mut self, file: &mut Keys) -> Result<(), String> {
        let groups = self.number("groups").unwrap_or(0);
        let backlog_gib = file.count("consumerBacklogSizeGB", 0)?;
        let backlog_place = file.place.clone();
        if backlog_gib > 0 {
            // That tool adds up the backlogs of all subscriptions, and counts only the values.
            let lag_bytes = (backlog_gib << 30).checked_div(groups).ok_or_else(|| {
                format!("{backlog_place}: `consumerBacklogSizeGB` needs subscriptions with consumers; add them")
            })?;
            let record_bytes = self.number("record_bytes").unwrap_or(0) as f64;
            let key_bytes = if self.value("keys").is_some() { KEY_BYTES as f64 } else { 0.0 };
            let with_keys = lag_bytes as f64 * record_bytes / (record_bytes - key_bytes).max(1.0);
            self.set(file, "lag_bytes", json!(with_keys as u64));
        }

        let rate = file.count("producerRate", 0)?;
        if backlog_gib > 0 && !(1..UNLIMITED_PER_S).contains(&rate) {
            return Err(format!("{backlog_place}: `consumerBacklogSizeGB` needs a fixed producerRate; set one"));
        }
        if rate >= UNLIMITED_PER_S {
            self.set(file, "kind", json!("timed"));
            self.differences.push(format!("producerRate: {rate} becomes full speed, as far as any consumers keep up."));
            return Ok(());
        }

        let (kind, end) = match (backlog_gib, groups) {
            (0, 0) => ("ack", "acknowledgement"),
            (0, _) => ("tail", "arrival at a consumer"),
            _ => ("catch-up", "acknowledgement. A round ends when the consumers have caught up"),
        };
        self.set(file, "kind", json!(kind));
        self.set(file, "rate_per_s", json!(if rate == 0 { FIRST_PER_S } else { rate }));
        self.differences.push(format!("Latency counts from a record's scheduled send time to its {end}."));

        if rate == 0 {
            self.set(file, "search_rate", json!(true));
            self.set(file, "p99_max_ms", json!(SEARCH_P99_MS + self.number("linger_ms").unwrap_or(0)));
            self.differences.push(
                "producerRate: the search for the highest rate measures each step in rounds of its own. A rate is held \
                 if the p99 is under p99_max_ms."
                    .into(),
            );
        }
        Ok(())
    }
}
