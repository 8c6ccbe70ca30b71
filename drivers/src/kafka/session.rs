//! The client side of one run: topics, and the clients of producers and consumers.

use std::ffi::CString;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, AlterConfig, NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::client::{Client, DefaultClientContext};
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::metadata::MetadataTopic;
use rdkafka::types::RDKafkaType;
use walrus_common::types::Rotation;

use super::consumer::{KafkaConsumer, KafkaGroupMember, watermarks};
use super::light::{self, LightConsumer, LightProducer, ShareConsumer, ShareFetch};
use super::offsets::CommittingProducer;
use super::producer::{Instance, KafkaProducer};
use super::settings::Settings;
use super::transactions::TransactionalProducer;
use super::{ADMIN_TIMEOUT, kafka_error};
use crate::{
    Assignor, Codec, Consumer, DriverError, Durability, GroupMember, Polls, Producer, QueueWorker, Session, Setup,
    Usage,
};

/// The topic settings that start compaction. Replaced segments are deleted at once, which shows when it has ended.
const COMPACTED_TOPIC: [(&str, &str); 2] = [("cleanup.policy", "compact"), ("file.delete.delay.ms", "0")];

/// The topic settings that move all records to the bucket. Both brokers end an idle segment because of its local
/// retention, so the open segment is offloaded too.
const TIERED_TOPIC: [(&str, &str); 2] = [("remote.storage.enable", "true"), ("local.retention.ms", "1000")];

/// A member of a consumer group, likewise for every broker.
const GROUP_MEMBER: [(&str, &str); 5] = [
    // With the default of 5 s, most rounds would contain no commit.
    ("auto.commit.interval.ms", "1000"),
    ("auto.offset.reset", "earliest"),
    ("check.crcs", "true"),
    // A member learns of a rebalance from a heartbeat, and the run starts only when the group is stable.
    ("heartbeat.interval.ms", "300"),
    // By default a consumer whose queue was full pauses for a second.
    ("fetch.queue.backoff.ms", "10"),
];

/// The fetch of [`Polls::Large`].
const LARGE_SHARE_FETCH: ShareFetch = ShareFetch { records: 5000, bytes: 1 << 20, has_record_limit: false };

/// An open connection to a broker, shared by the threads of one worker.
pub(crate) struct KafkaSession {
    endpoint: String,
    settings: Settings,
    topics: Vec<String>,
    /// Partitions per topic.
    partitions: usize,
    /// Settings of new topics, by Kafka's names.
    topic_config: Vec<(&'static str, String)>,
    producers: u32,
    has_keys: bool,
    assignor: Option<Assignor>,
    commits_each_poll: bool,
    usage: Usage,
    replicas: i32,
    /// The replica sets that partitions use in turn, leader first. Empty if the broker chooses.
    replica_sets: Vec<Vec<i32>>,
    /// Creates the topics instead, if they need a setting that Kafka's protocol lacks.
    topic_creator: Option<Box<dyn Session>>,
    /// librdkafka producer instances, created on first use. Producer `i` uses instance `i % len`.
    instances: Mutex<Vec<Option<Arc<Instance>>>>,
}

impl KafkaSession {
    /// Reads the setup; connects to nothing yet.
    pub(crate) fn open(setup: &Setup) -> Result<KafkaSession, DriverError> {
        let endpoint = setup
            .endpoint
            .clone()
            .ok_or_else(|| DriverError::System("no address of a Kafka broker in the setup".into()))?;
        let settings = Settings::new(setup)?;
        let needs_librdkafka = setup.is_partitioned()
            || setup.has_keys
            || setup.codec.is_some()
            || !matches!(setup.usage, Usage::Plain | Usage::Queue(_));
        if needs_librdkafka && settings.light()?.is_some() {
            return Err(DriverError::Unavailable {
                cause: "the light client has no keys, compression, transactions or several partitions".into(),
                remedy: "remove `light` from the row".into(),
            });
        }
        let instances = settings.instances(setup.producers)?;
        let limits = [("retention.bytes", setup.retention_bytes), ("segment.bytes", setup.segment_bytes)];
        Ok(KafkaSession {
            endpoint,
            settings,
            topics: setup.topics.clone(),
            partitions: setup.partitions as usize,
            topic_config: limits.into_iter().filter_map(|(name, bytes)| Some((name, bytes?.to_string()))).collect(),
            producers: setup.producers,
            has_keys: setup.has_keys,
            assignor: setup.assignor,
            commits_each_poll: setup.commits_each_poll,
            usage: setup.usage,
            replicas: setup.replicas.cast_signed(),
            replica_sets: replica_sets(setup),
            topic_creator: None,
            instances: Mutex::new(vec![None; instances]),
        })
    }

    /// Sets the rack in which the leaders of the session's topics belong, which only Walrus accepts.
    pub(super) fn with_leader_rack(mut self, rack: Option<String>) -> KafkaSession {
        self.topic_config.extend(rack.map(|rack| ("walrus.leader.racks", rack)));
        self
    }

    /// Sets the rotation of the session's topics, which only Walrus accepts.
    pub(super) fn with_rotation(mut self, rotation: Option<Rotation>) -> KafkaSession {
        self.topic_config.extend(rotation.map(|rotation| ("walrus.rotation", rotation.to_string())));
        self
    }

    /// Makes a write to the session's topics need every replica.
    pub(super) fn with_all_replicas_in_sync(mut self) -> KafkaSession {
        self.topic_config.push(("min.insync.replicas", self.replicas.to_string()));
        self
    }

    /// Makes Kafka fsync each batch of the session's topics, if the durability asks for that.
    pub(super) fn with_flushes(mut self, durability: Durability) -> KafkaSession {
        if durability == Durability::Synced {
            self.topic_config.push(("flush.messages", "1".to_owned()));
        }
        self
    }

    pub(super) fn with_topic_creator(self, creator: Box<dyn Session>) -> KafkaSession {
        KafkaSession { topic_creator: Some(creator), ..self }
    }

    /// Returns the topic and the partition with this index.
    fn partition(&self, index: usize) -> (&str, i32) {
        (&self.topics[index / self.partitions], (index % self.partitions) as i32)
    }

    /// Returns the settings that all clients share, plus `fixed`.
    fn config(&self, fixed: &[(&str, &str)]) -> ClientConfig {
        let mut config = self.settings.client(&self.endpoint);
        config.extend(fixed.iter().map(|&(name, value)| (name.into(), value.into())));
        config
    }

    /// Waits until every topic of the setup has a leader.
    fn await_leaders(&self, client: &Client<DefaultClientContext>) -> Result<(), DriverError> {
        let deadline = Instant::now() + ADMIN_TIMEOUT;
        loop {
            let metadata = client
                .fetch_metadata(None, ADMIN_TIMEOUT)
                .map_err(|error| kafka_error("fetching topic metadata", &error))?;
            let led: std::collections::HashSet<&str> = metadata
                .topics()
                .iter()
                .filter(|topic| topic.partitions().first().is_some_and(|p| p.leader() >= 0))
                .map(MetadataTopic::name)
                .collect();
            if self.topics.iter().all(|topic| led.contains(topic.as_str())) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(DriverError::System(format!("topics without a leader after {ADMIN_TIMEOUT:?}")));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn admin(&self) -> Result<AdminClient<DefaultClientContext>, DriverError> {
        let config = self.settings.client(&self.endpoint);
        config.create().map_err(|error| kafka_error("creating the admin client", &error))
    }

    /// Adds settings to the topics of the setup. `what` describes that in an error.
    fn alter_topics(&self, what: &str, added: &[(&'static str, &'static str)]) -> Result<(), DriverError> {
        // The request resets every setting that it does not name.
        let kept = self.topic_config.iter().map(|(name, value)| (*name, value.as_str()));
        let settings = kept.chain(added.iter().copied());
        let changes: Vec<AlterConfig<'_>> = (self.topics.iter())
            .map(|name| AlterConfig { specifier: ResourceSpecifier::Topic(name), entries: settings.clone().collect() })
            .collect();
        let results = block_on(self.admin()?.alter_configs(&changes, &AdminOptions::new()))
            .map_err(|error| kafka_error(what, &error))?;
        match results.into_iter().find_map(Result::err) {
            Some((topic, code)) => Err(DriverError::System(format!("{what} for {topic:?}: {code}"))),
            None => Ok(()),
        }
    }

    fn instance(&self, id: u32) -> Result<Arc<Instance>, DriverError> {
        let mut instances = self.instances.lock().unwrap_or_else(PoisonError::into_inner);
        let slot = id as usize % instances.len();
        if let Some(instance) = &instances[slot] {
            return Ok(Arc::clone(instance));
        }
        let config = self.settings.producer(&self.endpoint);
        let made = Arc::new(Instance::new(&config, self.producers)?);
        instances[slot] = Some(Arc::clone(&made));
        Ok(made)
    }

    fn kafka_producer(&self, instance: Arc<Instance>, id: u32) -> KafkaProducer<'_> {
        KafkaProducer::new(instance, id, &self.topics, self.partitions, self.has_keys)
    }

    /// Creates producer `id` with `ids` transactional ids. They start with the topic's name, which is the run's own.
    fn transactional_producer(&self, id: u32, ids: u32) -> Result<TransactionalProducer<'_>, DriverError> {
        let client = |turn| {
            let mut config = self.settings.producer(&self.endpoint);
            // With the default of 100 ms, the waits before retries would hide the broker.
            config.set("retry.backoff.ms", "1");
            config.set("transactional.id", format!("{}-{id}-{turn}", self.topics[0]));
            Ok(self.kafka_producer(Arc::new(Instance::new(&config, self.producers)?), id))
        };
        TransactionalProducer::new((0..ids).map(client).collect::<Result<_, DriverError>>()?)
    }
}

/// Returns the setup's replica sets, or else one that starts at each node. That spreads leaders evenly, which Kafka's
/// random assignment does not do for a handful of topics.
fn replica_sets(setup: &Setup) -> Vec<Vec<i32>> {
    let mut sets = setup.replica_sets.clone();
    if sets.is_empty() && setup.nodes > 1 {
        let starting_at = |first| (0..setup.replicas).map(|next| (first + next) % setup.nodes + 1).collect();
        sets = (0..setup.nodes).map(starting_at).collect();
    }
    let first = (setup.first_partition as usize).checked_rem(sets.len());
    sets.rotate_left(first.unwrap_or(0));
    sets.into_iter().map(|set| set.into_iter().map(u32::cast_signed).collect()).collect()
}

impl Session for KafkaSession {
    fn create_topics(&self) -> Result<(), DriverError> {
        if let Some(creator) = &self.topic_creator {
            creator.create_topics()?;
        }

        let admin = self.admin()?;
        let count = self.topics.len() * self.partitions;
        let assignments: Vec<&[i32]> = self.replica_sets.iter().map(Vec::as_slice).cycle().take(count).collect();
        let wanted: Vec<NewTopic<'_>> = (self.topics.iter().enumerate())
            .map(|(index, name)| {
                let own = assignments.chunks(self.partitions).nth(index);
                let replication = own.map_or(TopicReplication::Fixed(self.replicas), TopicReplication::Variable);
                let topic = NewTopic::new(name, self.partitions as i32, replication);
                self.topic_config.iter().fold(topic, |topic, (name, value)| topic.set(name, value))
            })
            .collect();
        let options = AdminOptions::new().operation_timeout(Some(ADMIN_TIMEOUT));
        let results =
            block_on(admin.create_topics(&wanted, &options)).map_err(|error| kafka_error("creating topics", &error))?;
        for result in results {
            match result {
                Ok(_) | Err((_, RDKafkaErrorCode::TopicAlreadyExists)) => {}
                Err((topic, code)) => {
                    return Err(DriverError::System(format!("creating topic {topic}: {code}")));
                }
            }
        }
        self.await_leaders(admin.inner())?;
        if matches!(self.usage, Usage::Queue(_)) {
            light::configure_share_group(&self.endpoint, &self.topics[0], self.settings.record_locks()?)?;
        }
        // Metadata names a leader shortly before it has opened the partition. A batch sent in between is rejected and
        // retried after later ones, which reorders records.
        (0..count).try_for_each(|index| watermarks(admin.inner(), self.partition(index)).map(drop))
    }

    fn producer(&self, id: u32) -> Result<Box<dyn Producer + '_>, DriverError> {
        if let Some(light) = self.settings.light()? {
            return Ok(Box::new(LightProducer::new(&self.endpoint, &self.topics, light)?));
        }
        if let Usage::Transactions { ids } = self.usage {
            return Ok(Box::new(self.transactional_producer(id, ids)?));
        }
        let producer = self.kafka_producer(self.instance(id)?, id);
        if self.usage == Usage::OffsetCommits {
            let group = format!("{}-{id}", self.topics[0]);
            let config =
                self.config(&[("group.id", &group), ("enable.auto.commit", "false"), ("socket.nagle.disable", "true")]);
            return Ok(Box::new(CommittingProducer::new(
                producer,
                &config,
                &self.topics[id as usize % self.topics.len()],
            )?));
        }
        Ok(Box::new(producer))
    }

    fn start_compaction(&self) -> Result<(), DriverError> {
        self.alter_topics("turning compaction on", &COMPACTED_TOPIC)
    }

    fn move_to_bucket(&self, timeout: Duration) -> Result<(), DriverError> {
        self.alter_topics("turning tiering on", &TIERED_TOPIC)?;
        let deadline = Instant::now() + timeout;
        let client = client(&self.config(&[]), RDKafkaType::RD_KAFKA_CONSUMER, 0)?;
        for index in 0..self.topics.len() * self.partitions {
            let (topic, partition) = self.partition(index);
            let (_, end) = watermarks(&client, (topic, partition))?;
            while light::earliest_local(&self.endpoint, topic, partition)? < end {
                if Instant::now() >= deadline {
                    let problem =
                        format!("{topic}/{partition} still has records on the broker's disk after {timeout:?}");
                    return Err(DriverError::System(problem));
                }
                std::thread::sleep(Duration::from_millis(100));
            }
        }
        Ok(())
    }

    fn remove_topics(&self) -> Result<bool, DriverError> {
        let admin = self.admin()?;
        let names: Vec<&str> = self.topics.iter().map(String::as_str).collect();
        let options = AdminOptions::new().operation_timeout(Some(ADMIN_TIMEOUT));
        let results =
            block_on(admin.delete_topics(&names, &options)).map_err(|error| kafka_error("deleting topics", &error))?;
        for result in results {
            match result {
                Ok(_) | Err((_, RDKafkaErrorCode::UnknownTopicOrPartition)) => {}
                Err((topic, code)) => {
                    return Err(DriverError::System(format!("deleting topic {topic}: {code}")));
                }
            }
        }
        Ok(true)
    }

    fn consumer(&self, topic: usize, at_end: bool) -> Result<Box<dyn Consumer + '_>, DriverError> {
        if let Some(light) = self.settings.light()? {
            return Ok(Box::new(LightConsumer::new(&self.endpoint, &self.topics[topic], light, at_end)?));
        }
        let mut config = self.settings.consumer(&self.endpoint);
        // Fail instead of skipping to the end if retention overtakes the consumer.
        config.set("auto.offset.reset", "error");
        config.set("isolation.level", "read_committed");
        Ok(Box::new(KafkaConsumer::new(&config, self.partition(topic), at_end)?))
    }

    fn start_offset(&self, topic: usize) -> Result<u64, DriverError> {
        let client = client(&self.config(&[]), RDKafkaType::RD_KAFKA_CONSUMER, 0)?;
        Ok(watermarks(&client, self.partition(topic))?.0 as u64)
    }

    fn count_compressed(&self, topic: usize, codec: Codec) -> Result<u64, DriverError> {
        light::count_compressed(&self.endpoint, &self.topics[topic], codec)
    }

    fn join_queue(&self, polls: Polls) -> Result<Box<dyn QueueWorker + '_>, DriverError> {
        let light = self.settings.light()?.ok_or_else(crate::needs_light_client)?;
        let fetch = match self.usage {
            Usage::Queue(queue) if polls == Polls::Measured => ShareFetch {
                records: queue.poll_records,
                bytes: light.fetch_bytes,
                has_record_limit: self.settings.has_record_limit()?,
            },
            _ => LARGE_SHARE_FETCH,
        };
        Ok(Box::new(ShareConsumer::join(&self.endpoint, &self.topics[0], fetch)?))
    }

    fn join(&self, group: &str) -> Result<Box<dyn GroupMember + '_>, DriverError> {
        let mut config = self.config(&GROUP_MEMBER);
        config.extend(self.settings.with_prefix("member.").map(|(name, value)| (name.into(), value.into())));
        if config.get("group.protocol") == Some("consumer") {
            // The broker decides these in KIP-848, and librdkafka refuses them.
            config.remove("heartbeat.interval.ms").remove("session.timeout.ms");
        }
        config.set("group.id", group);
        if let Some(assignor) = self.assignor {
            let name = match assignor {
                Assignor::Range => "range",
                Assignor::RoundRobin => "roundrobin",
            };
            config.set("partition.assignment.strategy", name);
        }
        if self.commits_each_poll {
            config.set("enable.auto.commit", "false");
        }
        Ok(Box::new(KafkaGroupMember::new(&config, &self.topics, self.partitions, self.commits_each_poll)?))
    }
}

/// Creates a librdkafka client that delivers `events` through its queue instead of callbacks.
pub(super) fn client(
    config: &ClientConfig,
    kind: RDKafkaType,
    events: i32,
) -> Result<Client<DefaultClientContext>, DriverError> {
    let native = config.create_native_config().map_err(|error| kafka_error("the profile's client settings", &error))?;
    // SAFETY: the configuration is alive; librdkafka copies the number.
    unsafe { rdkafka::bindings::rd_kafka_conf_set_events(native.ptr(), events) };
    Client::new(config, native, kind, DefaultClientContext)
        .map_err(|error| kafka_error("creating a Kafka client", &error))
}

/// Converts a topic name to a C string.
pub(super) fn c_name(topic: &str) -> Result<CString, DriverError> {
    CString::new(topic).map_err(|_| DriverError::System(format!("topic name {topic:?} holds a zero byte")))
}

/// Runs a future to completion on this thread. Only the admin client is asynchronous.
pub(super) fn block_on<F: Future>(future: F) -> F::Output {
    struct Unpark(std::thread::Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut context = Context::from_waker(&waker);
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
            return output;
        }
        std::thread::park();
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn leaders_are_spread_over_all_brokers() {
        let sets = |nodes| replica_sets(&Setup { nodes, replicas: nodes, ..Setup::default() });
        assert_eq!(sets(3), [vec![1, 2, 3], vec![2, 3, 1], vec![3, 1, 2]]);
        assert!(sets(1).is_empty());

        let of_later_worker = replica_sets(&Setup { nodes: 3, first_partition: 4, ..Setup::default() });
        assert_eq!(of_later_worker, [[2], [3], [1]]);
    }

    /// Returns a setup with one producer, one topic, page-cache durability and no settings.
    pub(crate) fn setup(data_dir: &Path) -> Setup {
        Setup {
            data_dir: data_dir.to_owned(),
            topics: vec!["events".into()],
            variant: vec!["tuned".into()],
            ..Setup::default()
        }
    }
}
