//! Converts the settings table of a run into broker, JVM and client settings.
//!
//! | key | meaning | default |
//! |---|---|---|
//! | `broker.*` | line of `server.properties` | Kafka's |
//! | `producer.*`, `consumer.*`, `client.*` | librdkafka's own name, `client.*` for both (`kafka-java`: `producer.*` by the Java client's names) | the client's |
//! | `member.*` | the same for the members of a consumer group, which do not use `consumer.*` | the client's |
//! | `heap_mb` | heap of the broker, fixed (`-Xms` = `-Xmx`) | 1024, Kafka's default |
//! | `g1_region_mb` | size of the heap's regions: a power of two up to 32 | the JVM's choice: 1 with such heaps |
//! | `jvm` | JVM flags that replace Kafka's defaults | see [`SHIPPED_JVM_FLAGS`] |
//! | `instances` | librdkafka producers that share the work; 0: one for each producer | 0 |
//! | `client_heap_mb`, `client_warmup_s` | `kafka-java` only: heap of the client's JVM, and how long it writes to a scratch topic before the clock starts | 512, 4 |
//!
//! The light client reads `producer.linger.ms`, `producer.batch.size`, `producer.batch.num.messages` and
//! `consumer.fetch.message.max.bytes`, with librdkafka's defaults. In a share group it also reads
//! `consumer.share.acquire.mode`, and gives the group `consumer.share.partition.max.record.locks`, with Kafka's
//! defaults. It has no equivalent of the other client settings.
//!
//! Dots may be written as nested tables: `broker.num.io.threads = 4` and
//! `"broker.num.io.threads" = 4` are the same.

use std::collections::BTreeMap;
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::config::RDKafkaLogLevel;

use super::tls::Tls;
use super::{kafka_error, light};
use crate::{Client, Codec, DriverError, Guarantees, Setup};

/// Size limit for broker and clients. Records of 1 MiB exceed Kafka's default of 1,048,588 bytes per batch.
const MESSAGE_BYTES_MAX: u32 = 16 * 1024 * 1024;

/// The flags of Kafka's own start script (`kafka-run-class.sh`).
const SHIPPED_JVM_FLAGS: [&str; 5] = [
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:+ExplicitGCInvokesConcurrent",
    "-XX:MaxInlineLevel=15",
];

/// Numeric settings that the driver itself reads.
const OWN_KEYS: [&str; 5] = ["heap_mb", "g1_region_mb", "instances", "client_heap_mb", "client_warmup_s"];

/// The settings of one run, flattened and checked.
#[derive(Debug, Clone)]
pub(super) struct Settings {
    values: BTreeMap<String, String>,
    jvm: Vec<String>,
    replicas: u32,
    /// Replication factor of the internal topics.
    internal_replicas: u32,
    codec: Option<Codec>,
    idempotent: bool,
    is_light: bool,
    /// Set with one record in flight, where lingering only adds latency. The `vanilla` variant keeps the default.
    no_linger: bool,
    pub(super) tls: Option<Tls>,
}

impl Settings {
    /// Reads the setup's settings. Fails on an unknown key, so that a typo cannot silently change a measurement.
    pub(super) fn new(setup: &Setup) -> Result<Settings, DriverError> {
        let mut values = BTreeMap::new();
        let mut jvm: Vec<String> = SHIPPED_JVM_FLAGS.map(String::from).to_vec();
        let mut table = setup.settings.clone();
        if let Some(flags) = table.remove("jvm") {
            jvm = flags.try_into().map_err(|_| bad_setting("jvm", "a list of strings"))?;
        }
        flatten("", &table, &mut values);
        let prefixes = ["broker.", "producer.", "consumer.", "member.", "client."];
        for key in values.keys() {
            if !OWN_KEYS.contains(&key.as_str()) && !prefixes.iter().any(|p| key.starts_with(p)) {
                let known = format!("one of jvm, {}, {}*", OWN_KEYS.join(", "), prefixes.join("*, "));
                return Err(bad_setting(key, &known));
            }
        }
        values.extend(setup.client_rack.clone().map(|rack| ("client.client.rack".to_owned(), rack)));
        let has_word = |word: &str| setup.variant.iter().any(|w| w == word);
        Ok(Settings {
            values,
            jvm,
            replicas: setup.replicas,
            // Brokers that share a machine would only compete for it with further replicas.
            internal_replicas: if setup.ssh_hosts().is_empty() { 1 } else { setup.nodes.min(3) },
            codec: setup.codec,
            idempotent: has_word("idempotent"),
            is_light: Client::of_kafka(&setup.variant) == Client::Light,
            no_linger: setup.one_in_flight && !has_word("vanilla"),
            tls: Tls::of(setup)?,
        })
    }

    /// Returns the heap and garbage collector flags of the broker's JVM.
    pub(super) fn jvm_flags(&self) -> Result<Vec<String>, DriverError> {
        let heap_mb = self.number("heap_mb", 1024)?;
        let mut flags = vec![format!("-Xms{heap_mb}m"), format!("-Xmx{heap_mb}m")];
        flags.extend(self.jvm.iter().cloned());
        let region_mb = self.number("g1_region_mb", 0)?;
        flags.extend((region_mb > 0).then(|| format!("-XX:G1HeapRegionSize={region_mb}m")));
        Ok(flags)
    }

    /// Returns the names of the settings for `server.properties`.
    pub(super) fn broker_names(&self) -> impl Iterator<Item = &str> {
        self.with_prefix("broker.").map(|(name, _)| name)
    }

    /// Fails if librdkafka rejects a setting of the producers or the consumers.
    pub(super) fn check_clients(&self) -> Result<(), DriverError> {
        let check = |config: ClientConfig| config.create_native_config().map(drop);
        check(self.producer("")).and(check(self.consumer(""))).map_err(|error| kafka_error("librdkafka", &error))
    }

    /// Returns the heap size of the Java client, in MiB.
    pub(super) fn client_heap_mb(&self) -> Result<u64, DriverError> {
        self.number("client_heap_mb", 512)
    }

    /// Returns the number of librdkafka instances. The setting 0 means one per producer.
    pub(super) fn instances(&self, producers: u32) -> Result<usize, DriverError> {
        let asked = self.number("instances", 0)? as usize;
        let each = producers.max(1) as usize;
        Ok(if asked == 0 { each } else { asked.min(each) })
    }

    /// Renders `server.properties`. The `fixed` entries (ports, directories) override the settings.
    pub(super) fn server_properties(&self, fixed: &[(&str, String)]) -> String {
        let mut lines: BTreeMap<String, String> = BTreeMap::new();
        for internal in ["offsets.topic", "transaction.state.log", "share.coordinator.state.topic"] {
            lines.insert(format!("{internal}.replication.factor"), self.internal_replicas.to_string());
        }
        for internal in ["transaction.state.log", "share.coordinator.state.topic"] {
            lines.insert(format!("{internal}.min.isr"), (self.internal_replicas / 2 + 1).to_string());
        }
        // A mistyped topic name must fail instead of creating a topic.
        lines.insert("auto.create.topics.enable".into(), "false".into());
        // Deleted topics leave the disk before the next run, not a minute later.
        lines.insert("log.segment.delete.delay.ms".into(), "250".into());
        // Otherwise nothing is deleted in the first 30 s, and the warm-up's topics are deleted in the middle of a run.
        lines.insert("log.initial.task.delay.ms".into(), "1000".into());
        // By default retention runs every five minutes, and a new consumer group waits 3 s for more members.
        lines.insert("log.retention.check.interval.ms".into(), "1000".into());
        lines.insert("group.initial.rebalance.delay.ms".into(), "0".into());
        lines.insert("message.max.bytes".into(), MESSAGE_BYTES_MAX.to_string());
        if self.replicas > 1 {
            // `acks=all` waits for all in-sync replicas, and fails if fewer than two are in sync.
            lines.insert("min.insync.replicas".into(), "2".into());
        }
        lines.extend(self.with_prefix("broker.").map(|(k, v)| (k.into(), v.into())));
        lines.extend(fixed.iter().map(|(k, v)| ((*k).to_string(), v.clone())));
        lines.iter().map(|(key, value)| format!("{key}={value}\n")).collect()
    }

    /// Returns the settings of the light client, if the variant selects it.
    pub(super) fn light(&self) -> Result<Option<light::Config>, DriverError> {
        if !self.is_light {
            return Ok(None);
        }
        if self.values.get("producer.enable.idempotence").is_some_and(|value| value != "true") {
            return Err(bad_setting("producer.enable.idempotence", "true for the light client"));
        }
        let linger_ms = if self.no_linger { 0 } else { self.number("producer.linger.ms", 5)? };
        let fetch_bytes = self.number("consumer.fetch.message.max.bytes", 1 << 20)?;
        Ok(Some(light::Config {
            linger: Duration::from_millis(linger_ms),
            batch_bytes: self.number("producer.batch.size", 1_000_000)? as usize,
            batch_records: self.number("producer.batch.num.messages", 10_000)? as usize,
            fetch_bytes: i32::try_from(fetch_bytes).unwrap_or(i32::MAX),
        }))
    }

    /// Returns true if a share consumer's acquire mode is `record_limit`.
    pub(super) fn has_record_limit(&self) -> Result<bool, DriverError> {
        let key = "consumer.share.acquire.mode";
        match self.values.get(key).map(String::as_str) {
            None | Some("batch_optimized") => Ok(false),
            Some("record_limit") => Ok(true),
            Some(_) => Err(bad_setting(key, "batch_optimized or record_limit")),
        }
    }

    /// Returns the most records that a share group may hold in a partition.
    pub(super) fn record_locks(&self) -> Result<u64, DriverError> {
        self.number("consumer.share.partition.max.record.locks", 2000)
    }

    /// Returns the configuration of a producer instance.
    pub(super) fn producer(&self, endpoint: &str) -> ClientConfig {
        let mut config = self.client(endpoint);
        config.set("message.max.bytes", MESSAGE_BYTES_MAX.to_string());
        config.set("compression.type", self.codec.map_or("none", Codec::name));
        config.extend(self.with_prefix("producer.").map(|(k, v)| (k.into(), v.into())));
        if self.idempotent {
            config.set("enable.idempotence", "true");
            // Sequence numbers keep the order, so that the pipeline may be as deep as Kafka allows.
            config.set("max.in.flight.requests.per.connection", "5");
        }
        if self.no_linger {
            config.set("linger.ms", "0");
        }
        config
    }

    /// Returns what librdkafka's producer promises, or the light client's if the variant selects it.
    pub(super) fn guarantees(&self) -> Result<Guarantees, DriverError> {
        if self.is_light {
            return Ok(Guarantees::IDEMPOTENT);
        }
        // librdkafka itself knows the defaults and the other spellings of its settings.
        let failed = |error| kafka_error("the profile's client settings", &error);
        let config = self.producer("").create_native_config().map_err(failed)?;
        let is_idempotent = config.get("enable.idempotence").map_err(failed)? == "true";
        let has_one_request = config.get("max.in.flight.requests.per.connection").map_err(failed)? == "1";
        Ok(Guarantees { is_ordered: is_idempotent || has_one_request, is_idempotent, is_transactional: false })
    }

    /// Returns what the Java client's producer promises. It is idempotent by default, unless a setting rules that out.
    pub(super) fn java_guarantees(&self) -> Result<Guarantees, DriverError> {
        let requests = self.number("producer.max.in.flight.requests.per.connection", 5)?;
        let waits_for_all = self.values.get("producer.acks").is_none_or(|acks| acks == "all" || acks == "-1");
        let by_default = waits_for_all && requests <= 5 && self.number("producer.retries", 1)? > 0;
        let asked = self.values.get("producer.enable.idempotence").map(|value| value == "true");
        let is_idempotent = self.idempotent || asked.unwrap_or(by_default);
        Ok(Guarantees { is_ordered: is_idempotent || requests == 1, is_idempotent, is_transactional: false })
    }

    /// Returns the configuration of a consumer, which always checks CRCs.
    pub(super) fn consumer(&self, endpoint: &str) -> ClientConfig {
        let mut config = self.client(endpoint);
        config.set("receive.message.max.bytes", "200000000");
        config.extend(self.with_prefix("consumer.").map(|(k, v)| (k.into(), v.into())));
        config.set("check.crcs", "true");
        config
    }

    /// Returns the configuration that all clients share.
    pub(super) fn client(&self, endpoint: &str) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", endpoint);
        // Reconnect quickly to a broker that is starting, instead of after librdkafka's default of 10 s.
        config.set("reconnect.backoff.max.ms", "200");
        config.extend(self.with_prefix("client.").map(|(k, v)| (k.into(), v.into())));
        config.extend(self.tls.iter().flat_map(Tls::client_settings).map(|(k, v)| (k.into(), v)));
        config.set_log_level(RDKafkaLogLevel::Emerg);
        config
    }

    pub(super) fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.values.iter().filter_map(move |(k, v)| Some((k.strip_prefix(prefix)?, v.as_str())))
    }

    fn number(&self, key: &str, default: u64) -> Result<u64, DriverError> {
        self.values.get(key).map_or(Ok(default), |text| text.parse().map_err(|_| bad_setting(key, "a whole number")))
    }
}

/// Flattens nested tables into dotted keys with string values, the form that broker and clients expect.
fn flatten(prefix: &str, table: &toml::Table, into: &mut BTreeMap<String, String>) {
    for (name, value) in table {
        let key = format!("{prefix}{name}");
        match value {
            toml::Value::Table(inner) => flatten(&format!("{key}."), inner, into),
            toml::Value::String(text) => _ = into.insert(key, text.clone()),
            other => _ = into.insert(key, other.to_string()),
        }
    }
}

fn bad_setting(key: &str, expected: &str) -> DriverError {
    DriverError::Unavailable {
        cause: format!("the Kafka profile's setting `{key}` is invalid"),
        remedy: format!("it must be {expected}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::session::tests::setup;

    fn settings(text: &str) -> Result<Settings, DriverError> {
        let mut setup = setup(std::path::Path::new("/nowhere"));
        setup.settings = text.parse().unwrap();
        Settings::new(&setup)
    }

    #[test]
    fn dotted_and_quoted_keys_are_the_same() {
        let text = "broker.num.io.threads = 4\n\"broker.num.network.threads\" = 2";
        let properties = settings(text).unwrap().server_properties(&[]);
        assert!(properties.contains("num.io.threads=4\n"), "{properties}");
        assert!(properties.contains("num.network.threads=2\n"), "{properties}");
    }

    #[test]
    fn heap_and_region_size_come_from_the_settings() {
        let flags = |text| settings(text).unwrap().jvm_flags().unwrap();
        let ours = flags("heap_mb = 2048\ng1_region_mb = 16");
        assert!(ours.contains(&"-Xmx2048m".into()) && ours.contains(&"-XX:G1HeapRegionSize=16m".into()), "{ours:?}");
        assert!(!flags("").iter().any(|flag| flag.contains("RegionSize")), "the JVM chooses by default");
    }

    #[test]
    fn a_mistyped_key_is_rejected() {
        let error = settings("heap = 3").unwrap_err().to_string();
        assert!(error.contains("`heap`"), "{error}");
        assert!(settings("heap_mb = \"much\"").unwrap().jvm_flags().is_err());
    }

    #[test]
    fn consumers_check_crcs_even_if_the_settings_disable_it() {
        let config = settings("consumer.check.crcs = false").unwrap();
        assert_eq!(config.consumer("127.0.0.1:1").get("check.crcs"), Some("true"));
    }
}
