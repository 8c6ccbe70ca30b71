//! A cluster with its bucket, and topics whose every record is known.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::ResponseError::OffsetOutOfRange;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::{AddPartitionsToTxnRequest, EndTxnRequest, FetchRequest, InitProducerIdRequest};
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records::Compression;
use serde_json::Value;
use walrus_bucket::{Manifest, ObjectName};
use walrus_client::ClientError;
use walrus_common::platform::clock::now_ms;
use walrus_common::types::split_partition;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::frames::name;
use walrus_testkit::keyed::{keyed_batch, read_rows};
use walrus_testkit::route::{Route, Target};
use walrus_testkit::timing::FAILOVER;
use walrus_testkit::{WAIT_TIMEOUT, eventually};

use crate::support::environment::{Blocking, block_on};
use crate::support::kafka_client::KafkaClient;
use crate::support::seaweed::Seaweed;

/// The value of `--remote-storage`.
pub const URL: &str = "s3://walrus/tests";
/// The keys of all objects begin with this.
pub const PREFIX: &str = "tests";
/// Number of records at which a segment rolls over.
pub const SEGMENT_RECORDS: u64 = 100;
/// Number of records in a batch.
const BATCH_RECORDS: usize = 10;

/// Three nodes and their S3 server.
pub struct Tiered {
    // Declared first, so that the server has stopped when the next test gets its turn.
    pub store: Seaweed,
    pub cluster: Cluster,
}

/// What `walrus-cli` has printed.
#[derive(Debug)]
pub struct Ran {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl Ran {
    /// Asserts the exit code, and that the messages contain `text`.
    #[track_caller]
    pub fn expect(self, code: i32, text: &str) -> Self {
        assert!(self.code == code && self.stderr.contains(text), "exit code {}: {}", self.code, self.stderr);
        self
    }

    /// Returns the lines of `--json`.
    pub fn json(&self) -> Vec<Value> {
        self.stdout.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    }

    /// Returns the offsets and values that `consume --json` has printed.
    pub fn rows(&self) -> Vec<(u64, String)> {
        let row = |record: &Value| Some((record["offset"].as_u64()?, record["value"].as_str()?.to_owned()));
        self.json().iter().map(|record| row(record).expect("a record")).collect()
    }
}

impl Tiered {
    /// Starts the server with its bucket, and the nodes. Returns `None` if the server is not installed.
    pub fn start(flags: &[&str]) -> Option<Self> {
        let mut tiered = Self::prepare(flags)?;
        tiered.store.create_bucket();
        tiered.cluster.start_all_fresh();
        Some(tiered)
    }

    /// Starts only the server, which has no bucket.
    pub fn prepare(flags: &[&str]) -> Option<Self> {
        let flags = [&[FAILOVER, "--remote-storage", URL, "--monitor-check-ms", "200"], flags].concat();
        let mut cluster = Cluster::prepare_here(3, &flags);
        cluster.set_secure(false);
        let store = Seaweed::start(&cluster.node(1).host)?;
        cluster.ids().into_iter().for_each(|id| cluster.node_mut(id).variables = store.variables());
        Some(Tiered { store, cluster })
    }

    /// Runs `walrus-cli` with the words of `line`.
    pub fn cli(&self, line: &str) -> Ran {
        self.cli_with(line, &[])
    }

    /// Like [`Tiered::cli`], with further variables.
    pub fn cli_with(&self, line: &str, variables: &[(&str, &str)]) -> Ran {
        let addresses: Vec<String> = self.cluster.addresses().into_iter().map(|(_, address)| address).collect();
        let mut command = Command::new(env!("CARGO_BIN_EXE_walrus-cli"));
        command.env("WALRUS_ADDR", addresses.join(",")).envs(self.store.variables()).envs(variables.iter().copied());
        let output = command.args(line.split_whitespace()).stdin(Stdio::null()).output().expect("walrus-cli runs");
        let text = |bytes| String::from_utf8(bytes).expect("text");
        Ran { code: output.status.code().expect("it exits"), stdout: text(output.stdout), stderr: text(output.stderr) }
    }

    /// Creates a topic whose segments are offloaded, but not evicted. `settings` are those of `REGISTER`.
    pub fn create(&self, topic: &str, settings: &[&str]) -> Written {
        let entries = format!("segment_entries={SEGMENT_RECORDS}");
        // A size of its own keeps the segments from shrinking with the local retention.
        let size =
            (!settings.iter().any(|pair| pair.starts_with("segment_bytes="))).then_some("segment_bytes=64000000");
        self.cluster.register(topic, &[&["rotate=load", &entries], size.as_slice(), settings].concat());
        self.set(topic, "remote.storage.enable=true");
        Written {
            topic: topic.to_owned(),
            client: KafkaClient::new(self.cluster.addresses(), topic),
            values: Vec::new(),
        }
    }

    pub fn set(&self, topic: &str, setting: &str) {
        self.cli(&format!("topic alter {topic} --config {setting}")).expect(0, "");
    }

    /// Makes the topic keep no sealed segment on disk, and waits until it has none.
    pub fn evict(&self, topic: &str) {
        self.set(topic, "local.retention.bytes=0");
        self.wait_evicted(topic);
    }

    /// Waits until every node knows that the partition's records before its open segment are only in the bucket.
    pub fn wait_evicted(&self, partition: &str) {
        for id in self.cluster.running() {
            eventually(&format!("node {id} has evicted {partition}"), || {
                let state = self.cluster.state(id, partition);
                let number = |value: &Value| value.as_u64().unwrap_or(0);
                // A full segment may have yet to be sealed.
                let local = number(&state["next_offset"]) - number(&state["remote"]["first_local_offset"]);
                state["sealed_segments"].as_object().is_some_and(serde_json::Map::is_empty) && local < SEGMENT_RECORDS
            });
        }
    }

    /// Waits until the partition has offloaded the records before `end`, and returns its current manifest.
    pub fn wait_offloaded(&self, partition: &str, end: u64) -> Manifest {
        let id = self.cluster.running()[0];
        eventually(&format!("{partition} is offloaded up to {end}"), || {
            self.cluster.state(id, partition)["remote"]["next_offset"].as_u64() >= Some(end)
        });
        eventually("the manifest is read", || self.manifest(partition))
    }

    /// Returns the newest intact manifest of a partition of the running cluster.
    pub fn manifest(&self, partition: &str) -> Option<Manifest> {
        let (topic, index) = split_partition(partition);
        let keys = self.store.keys(&self.folder()).into_iter().filter(|key| key.ends_with(".manifest"));
        let mut manifests = keys.rev().filter_map(|key| Some(Manifest::decode(&self.store.get(&key)?).ok()?.0));
        manifests.find(|manifest| manifest.topic == topic && manifest.index == index)
    }

    /// Returns the key of the cluster's folder.
    pub fn folder(&self) -> String {
        format!("{PREFIX}/{:032x}", self.cluster.node(1).cluster_id())
    }

    pub fn folder_of(&self, manifest: &Manifest) -> String {
        format!("{}/{:016x}", self.folder(), manifest.partition_id.0)
    }

    pub fn manifest_key(&self, manifest: &Manifest) -> String {
        format!("{}/{}", self.folder_of(manifest), ObjectName::Manifest(manifest.attempt))
    }

    pub fn segment_key(&self, manifest: &Manifest, position: usize) -> String {
        format!("{}/{}", self.folder_of(manifest), manifest.segments[position].name())
    }

    /// Waits until the health check of a node, which stays ready, warns of a problem with `text`. Returns the warning.
    pub fn wait_problem(&self, id: u64, text: &str) -> String {
        eventually(&format!("node {id} reports `{text}`"), || self.health(id).filter(|body| body.contains(text)))
    }

    /// Waits until no health check has a warning.
    pub fn wait_no_problem(&self) {
        for id in self.cluster.running() {
            eventually(&format!("node {id} has no problem"), || self.health(id).as_deref() == Some("ready\n"));
        }
    }

    fn health(&self, id: u64) -> Option<String> {
        self.cluster.node(id).admin_get("/readyz").filter(|(status, _)| *status == 200).map(|(_, body)| body)
    }
}

/// Writes to partition 0 of a topic, and knows the value at each offset.
pub struct Written {
    topic: String,
    client: KafkaClient,
    values: Vec<String>,
}

impl Written {
    /// Writes as many records of about `value_bytes` as fill `count` segments.
    pub fn write_segments(&mut self, count: u64, value_bytes: usize) {
        let end = (self.end() / SEGMENT_RECORDS + count) * SEGMENT_RECORDS;
        while self.end() < end {
            let first = self.values.len();
            let values: Vec<String> =
                (first..first + BATCH_RECORDS).map(|number| format!("{number:06} ").repeat(value_bytes / 7)).collect();
            let pairs: Vec<_> = values.iter().map(|value| (Some("key"), Some(value.as_str()))).collect();
            let batch = keyed_batch(&pairs, Compression::None, None, now_ms() as i64);
            let offset = eventually("the batch is stored", || self.client.produce(batch.clone()));
            assert!(offset >= self.end(), "offset {offset} was given out twice");
            // An attempt that has failed may have been stored too.
            while self.end() <= offset {
                self.values.extend_from_slice(&values);
            }
        }
    }

    pub fn end(&self) -> u64 {
        self.values.len() as u64
    }

    /// Returns the offsets and values of the records before `end`.
    pub fn rows(&self, end: u64) -> Vec<(u64, String)> {
        (0..end).zip(self.values.iter().cloned()).collect()
    }

    /// Asserts that a Kafka consumer, and a text client of each node, get every record at its offset.
    pub fn verify(&mut self, cluster: &Cluster) {
        let rows = read_rows(0, |offset| {
            eventually(&format!("offset {offset} of {} is fetched", self.topic), || {
                let fetched = self.client.fetch_within(offset, 100)?;
                let has_records = fetched.records.as_ref().is_some_and(|records| !records.is_empty());
                (has_records || offset >= fetched.high_watermark).then_some(fetched)
            })
        });
        let rows: Vec<_> = rows.into_iter().map(|(offset, _, value)| (offset as u64, value.expect("exists"))).collect();
        assert!(rows == self.rows(self.end()), "a Kafka consumer of {} got other records", self.topic);
        for id in cluster.running() {
            let mut offset = 0;
            while offset < self.end() {
                let what = format!("node {id} returns offset {offset} of {}", self.topic);
                offset = eventually(&what, || self.read(cluster, id, offset).ok().filter(|next| *next > offset));
            }
        }
        assert_eq!(cluster.reported_loss(&self.topic), None);
    }

    /// Makes one text fetch, checks its records, and returns the offset after them.
    pub fn read(&self, cluster: &Cluster, id: u64, offset: u64) -> Result<u64, ClientError> {
        let mut client = cluster.client(id);
        let fetched = client.fetch(&self.topic, offset, 10_000, 4 << 20, Duration::ZERO)?;
        assert_eq!(fetched.first_offset(), offset, "node {id} has skipped records of {}", self.topic);
        let expected = self.values[offset as usize..fetched.next_offset as usize].iter().map(String::as_bytes);
        assert!(fetched.records.iter().eq(expected), "node {id} has other records from offset {offset}");
        Ok(fetched.next_offset)
    }

    /// Asserts that a Kafka consumer at `offset` gets neither records nor a reason to move.
    pub fn assert_consumer_stays(&self, cluster: &Cluster, offset: u64) {
        let partition = FetchPartition::default().with_fetch_offset(offset as i64).with_partition_max_bytes(1 << 20);
        let topic = FetchTopic::default().with_topic(name(&self.topic)).with_partitions(vec![partition]);
        let request = FetchRequest::default().with_max_wait_ms(1000).with_min_bytes(1).with_topics(vec![topic]);
        let mut route = route(cluster, Target::Leader(self.topic.clone()));
        // The first fetch only starts the request to the bucket.
        for _ in 0..2 {
            let response = eventually("the fetch is answered", || block_on(route.send(&request, 11)));
            let fetched = &response.responses[0].partitions[0];
            assert!(fetched.records.as_ref().is_none_or(Bytes::is_empty), "got records at offset {offset}");
            assert!(fetched.error_code != OffsetOutOfRange.code() && fetched.log_start_offset <= 0, "{fetched:?}");
        }
    }
}

fn route(cluster: &Cluster, target: Target) -> Route<Blocking> {
    Route::new(Blocking::new(cluster.addresses(), WAIT_TIMEOUT, Arc::default()), target)
}

/// One transaction in partition 0 of a topic, by a producer of its own.
pub struct Transaction {
    coordinator: Route<Blocking>,
    client: KafkaClient,
    init: InitProducerIdRequest,
    end: EndTxnRequest,
    sequence: i32,
}

impl Transaction {
    pub fn begin(cluster: &Cluster, topic: &str, id: &'static str) -> Self {
        let id = StrBytes::from_static_str(id);
        let mut coordinator = route(cluster, Target::TransactionCoordinator(id.clone()));
        let init = InitProducerIdRequest::default()
            .with_transactional_id(Some(id.clone().into()))
            .with_transaction_timeout_ms(600_000);
        let producer =
            eventually("the producer has an id", || block_on(coordinator.try_call(&init, 2, |it| it.error_code)));
        let topics = vec![AddPartitionsToTxnTopic::default().with_name(name(topic)).with_partitions(vec![0])];
        let add = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(id.clone().into())
            .with_v3_and_below_producer_id(producer.producer_id)
            .with_v3_and_below_producer_epoch(producer.producer_epoch)
            .with_v3_and_below_topics(topics);
        eventually("the partition is added", || {
            block_on(coordinator.try_call(&add, 2, |it| {
                it.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
            }))
        });
        let end = EndTxnRequest::default()
            .with_transactional_id(id.into())
            .with_producer_id(producer.producer_id)
            .with_producer_epoch(producer.producer_epoch);
        Transaction { coordinator, client: KafkaClient::new(cluster.addresses(), topic), init, end, sequence: 0 }
    }

    /// Writes a batch of `count` records, and returns their offsets and values.
    pub fn write(&mut self, count: usize) -> Vec<(u64, String)> {
        let id = self.end.transactional_id.clone();
        let values: Vec<String> = (0..count).map(|at| format!("{} {} {at}", id.as_str(), self.sequence)).collect();
        let pairs: Vec<_> = values.iter().map(|value| (None, Some(value.as_str()))).collect();
        let producer = Some((self.end.producer_id.0, self.sequence));
        let mut batch = keyed_batch(&pairs, Compression::Gzip, producer, now_ms() as i64).to_vec();
        // Set the attribute "transactional" and the epoch, and then the checksum.
        batch[22] |= 1 << 4;
        batch[51..53].copy_from_slice(&self.end.producer_epoch.to_be_bytes());
        let checksum = crc_fast::crc32_iscsi(&batch[21..]);
        batch[17..21].copy_from_slice(&checksum.to_be_bytes());
        let offset =
            eventually("the batch is stored", || self.client.produce_in(Some(id.clone()), batch.clone().into()));
        self.sequence += count as i32;
        (offset..).zip(values).collect()
    }

    /// Commits or aborts, and waits until the marker is written.
    pub fn end(mut self, commits: bool) {
        let request = self.end.with_committed(commits);
        eventually("the transaction ends", || block_on(self.coordinator.try_call(&request, 2, |it| it.error_code)));
        eventually("the next one may begin", || block_on(self.coordinator.try_call(&self.init, 2, |it| it.error_code)));
    }
}
