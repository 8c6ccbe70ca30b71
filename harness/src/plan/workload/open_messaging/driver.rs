//! Translates a driver file for Kafka, which has the replication factor and the settings of topics and Java clients.
//!
//! Where it is silent, the producers get the defaults of Kafka 3's Java client, and not those of librdkafka.
//! **Invariant:** the value of a setting that is not translated is never shown, because it may be a password.

use serde_json::json;

use super::Translation;
use super::keys::Keys;

/// The drivers that run Kafka's Java client without transactions.
const CLASSES: [&str; 2] = ["kafka.KafkaBenchmarkDriver", "redpanda.RedpandaBenchmarkDriver"];
/// Defaults of the Java client.
const BATCH_BYTES: u64 = 16 << 10;
const REQUESTS_IN_FLIGHT: u64 = 5;
const COMMIT_INTERVAL_MS: u64 = 5000;

/// The settings of a Java consumer that librdkafka has too, with its names for them.
const OF_FETCHES: [(&str, &str); 4] = [
    ("max.partition.fetch.bytes", "consumer.fetch.message.max.bytes"),
    ("fetch.max.bytes", "consumer.fetch.max.bytes"),
    ("fetch.min.bytes", "consumer.fetch.min.bytes"),
    ("fetch.max.wait.ms", "consumer.fetch.wait.max.ms"),
];

impl Translation {
    pub(super) fn driver(&mut self, mut driver: Keys) -> Result<(), String> {
        let class: String = driver.take("driverClass", "the name of a class")?.unwrap_or_default();
        let class = class.trim_start_matches("io.openmessaging.benchmark.driver.");
        if !CLASSES.contains(&class) {
            return Err(format!(
                "{}: the driver {class} is not supported; give a file for {}, or none",
                driver.place,
                CLASSES.join(" or ")
            ));
        }

        let replicas = driver.count("replicationFactor", 1)?;
        self.set(&driver, "nodes", json!(replicas));
        self.set(&driver, "replicas", json!(replicas));
        self.topic(driver.properties("topicConfig")?, replicas)?;

        let common = driver.properties("commonConfig")?;
        let mut producer = driver.properties("producerConfig")?.or(&common);
        self.producer(&mut producer)?;
        let mut consumer = driver.properties("consumerConfig")?.or(&common);
        if self.number("groups") > Some(0) {
            self.consumer(&mut consumer)?;
        }

        self.name_unused("producers", &producer);
        self.name_unused("consumers", &consumer);
        self.name_unused("driver", &driver);
        self.differences.push("The client is librdkafka, and all nodes share this machine.".into());
        Ok(())
    }

    fn topic(&mut self, mut topic: Keys, replicas: u64) -> Result<(), String> {
        let mut is_synced = false;
        for (key, every_time) in [("flush.messages", 1), ("flush.ms", 0)] {
            match topic.take::<i64>(key, "a whole number")? {
                None | Some(i64::MAX) => {}
                Some(value) if value == every_time => is_synced = true,
                Some(_) if is_synced => {}
                Some(_) => return Err(format!("{}: `{key}` is supported only as {every_time}", topic.place)),
            }
        }
        if is_synced {
            self.set(&topic, "durability", json!("synced"));
        }

        for (theirs, ours) in [("segment.bytes", "segment_bytes"), ("retention.bytes", "retention_bytes")] {
            if let Some(bytes) = topic.take::<i64>(theirs, "a number of bytes")?.filter(|bytes| *bytes >= 0) {
                self.set(&topic, ours, json!(bytes));
            }
        }
        let in_sync = replicas.min(2);
        if topic.count("min.insync.replicas", in_sync)? != in_sync {
            self.differences.push(format!("min.insync.replicas: it is {in_sync}."));
        }
        self.name_unused("topics", &topic);
        Ok(())
    }

    fn producer(&mut self, producer: &mut Keys) -> Result<(), String> {
        producer.refuse(&["partitioner.class", "partitioner.ignore.keys", "transactional.id"], "remove it")?;
        self.set(producer, "system_producer", json!(false));
        self.set(producer, "no_delay", json!(true));

        let linger_ms = producer.count("linger.ms", 0)?;
        self.set(producer, "linger_ms", json!(linger_ms));
        let batch_bytes = producer.count("batch.size", BATCH_BYTES)?.max(1);
        self.set(producer, "batch_bytes", json!(batch_bytes));
        if let Some(codec) = producer.take::<String>("compression.type", "a codec")? {
            self.set(producer, "codec", json!(codec));
        }

        let acks = producer.take::<String>("acks", "1 or all")?.filter(|acks| acks != "all" && acks != "-1");
        if let Some(acks) = &acks {
            self.set(producer, "producer.acks", json!(acks));
        }
        let requests = producer.count("max.in.flight.requests.per.connection", REQUESTS_IN_FLIGHT)?;
        self.set(producer, "requests_in_flight", json!(requests));
        let retries: Option<u32> = producer.take("retries", "a whole number")?;
        if let Some(retries) = retries {
            self.set(producer, "producer.retries", json!(retries));
        }

        let by_default = acks.is_none() && requests <= REQUESTS_IN_FLIGHT && retries != Some(0);
        let is_idempotent = producer.flag("enable.idempotence")?.unwrap_or(by_default);
        self.set(producer, "idempotent", json!(is_idempotent));
        Ok(())
    }

    fn consumer(&mut self, consumer: &mut Keys) -> Result<(), String> {
        if consumer.flag("enable.auto.commit")? == Some(true) {
            let interval_ms = consumer.count("auto.commit.interval.ms", COMMIT_INTERVAL_MS)?;
            self.set(consumer, "consumer.auto.commit.interval.ms", json!(interval_ms));
        } else {
            self.set(consumer, "commit_each_poll", json!(true));
        }

        for (theirs, ours) in OF_FETCHES {
            if let Some(value) = consumer.take::<u32>(theirs, "a whole number")? {
                self.set(consumer, ours, json!(value));
            }
        }
        Ok(())
    }

    fn name_unused(&mut self, owner: &str, settings: &Keys) {
        let names: Vec<&str> = settings.left().map(|(name, _)| name).collect();
        if !names.is_empty() {
            self.differences.push(format!("These settings of the {owner} have no effect: {}.", names.join(", ")));
        }
    }
}
