//! Configures the share group, follows its start offsets, and reads its dead letters.

use std::time::Duration;

use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::{CreateTopicsRequest, DescribeShareGroupOffsetsRequest, FetchRequest};
use kafka_protocol::protocol::{Request, StrBytes};
use kafka_protocol::records::Record;
use walrus_common::types::split_partition;

use super::{DELIVERY_LIMIT, DeadLetter, Place, Queue, StartOffset, dead_letter_topic};
use crate::environment::Environment;
use crate::frames::{alter_request, list_offsets_request, name};
use crate::history::Nanos;
use crate::route::{Route, Target};
use crate::transactions::records::{decode_all, write_of};

/// How long the workers may take to finish all records after the producers have stopped, and how long a request of
/// this module may keep failing. It is many lock durations and transaction timeouts.
const TIMEOUT: Nanos = Duration::from_secs(40).as_nanos() as Nanos;
const GROUP_RESOURCE: i8 = 32;
const TOPIC_ALREADY_EXISTS: i16 = 36;
/// The timestamp that asks `ListOffsets` for the high watermark.
const LATEST: i64 = -1;

impl<E: Environment> Queue<E> {
    /// Creates the dead-letter topic, and gives the group its settings.
    pub async fn set_up(&self) {
        let mut route = self.route(Target::AnyNode);
        let dead_letters = dead_letter_topic(&self.group);
        // Unless the topic is synced, a power cut may take dead letters with it.
        let configs = [("errors.deadletterqueue.group.enable", "true"), ("flush.messages", "1")]
            .map(|(key, value)| CreatableTopicConfig::default().with_name(key.into()).with_value(Some(value.into())));
        let topic = CreatableTopic::default()
            .with_name(name(&dead_letters))
            .with_num_partitions(1)
            .with_replication_factor(-1)
            .with_configs(configs.into());
        let create = CreateTopicsRequest::default().with_topics(vec![topic]);
        self.retry(&mut route, &create, 4, |it| match it.topics[0].error_code {
            TOPIC_ALREADY_EXISTS => 0,
            code => code,
        })
        .await;

        let lock_ms = self.history().lock_duration.as_millis().to_string();
        let limit = DELIVERY_LIMIT.to_string();
        // Without the extensions, there is no backoff, and a dead letter is empty by default.
        let backoff_or_copies = if self.environment.has_group_extensions() {
            ("share.redelivery.backoff.ms", self.environment.one_of(&["0", "30"]))
        } else {
            ("errors.deadletterqueue.copy.record.enable", "true")
        };
        let settings = [
            ("share.auto.offset.reset", "earliest"),
            ("share.isolation.level", "read_committed"),
            ("share.record.lock.duration.ms", &lock_ms),
            ("share.delivery.count.limit", &limit),
            ("share.partition.max.record.locks", "100"),
            backoff_or_copies,
            ("errors.deadletterqueue.topic.name", &dead_letters),
        ];
        for (setting, value) in settings {
            let mut alter = alter_request(&self.group, setting, Some(value));
            alter.resources[0].resource_type = GROUP_RESOURCE;
            self.retry(&mut route, &alter, 0, |it| it.responses[0].error_code).await;
        }
    }

    /// Waits until the workers have finished all records, closes the queue, and reads the dead letters. Call it after
    /// the producers have stopped, and before their final read, from which the checker learns what had to be delivered.
    pub async fn drain(&self) {
        for partition in &self.partitions {
            let mut leader = self.route(Target::Leader(partition.clone()));
            let request = list_offsets_request(partition, LATEST);
            let listed = self.retry(&mut leader, &request, 5, |it| it.topics[0].partitions[0].error_code).await;
            self.history().ends.push(listed.topics[0].partitions[0].offset as u64);
        }
        let deadline = self.environment.now() + TIMEOUT;
        let mut coordinator = self.coordinator();
        while self.history().unfinished().next().is_some() && self.environment.now() < deadline {
            self.environment.pause(50, 100).await;
            self.read_start_offsets(&mut coordinator).await;
        }
        self.close();
        self.read_dead_letters().await;
    }

    /// Makes one attempt to add the current start offsets to the history.
    pub(super) async fn read_start_offsets(&self, coordinator: &mut Route<E>) {
        let group =
            DescribeShareGroupOffsetsRequestGroup::default().with_group_id(self.group.clone().into()).with_topics(None);
        let request = DescribeShareGroupOffsetsRequest::default().with_groups(vec![group]);
        let Some(response) = coordinator.try_call(&request, 0, |it| it.groups[0].error_code).await else { return };
        // The offsets may have passed a record whose dead letter came too late for the final read.
        if !self.is_open() {
            return;
        }
        let completed_at = self.environment.now();
        for topic in &response.groups[0].topics {
            let answered = topic.partitions.iter().filter(|it| it.error_code == 0);
            let places = answered.filter_map(|it| self.place(&topic.topic_name, it.partition_index, it.start_offset));
            self.history().start_offsets.extend(places.map(|place| StartOffset { place, completed_at }));
        }
    }

    async fn read_dead_letters(&self) {
        let topic = dead_letter_topic(&self.group);
        let mut leader = self.route(Target::Leader(topic.clone()));
        let mut from = 0;
        loop {
            let partition = FetchPartition::default().with_fetch_offset(from).with_partition_max_bytes(1 << 20);
            let wanted = FetchTopic::default().with_topic(name(&topic)).with_partitions(vec![partition]);
            let request = FetchRequest::default().with_topics(vec![wanted]);
            let response = self.retry(&mut leader, &request, 11, |it| it.responses[0].partitions[0].error_code).await;
            let fetched = &response.responses[0].partitions[0];
            for record in decode_all(fetched.records.clone()) {
                from = record.offset + 1;
                self.history().dead_letters.push(self.dead_letter(&record));
            }
            if from >= fetched.high_watermark {
                return;
            }
        }
    }

    /// Returns `None` unless the record has the six headers of KIP-1191.
    fn dead_letter(&self, record: &Record) -> Option<DeadLetter> {
        let header = |key: &str| {
            let value = record.headers.get(&StrBytes::from_string(format!("__dlq.errors.{key}")))?;
            str::from_utf8(value.as_ref()?).ok()
        };
        header("message")?;
        header("group").filter(|group| *group == self.group.as_str())?;
        let place =
            self.place(header("topic")?, header("partition")?.parse().ok()?, header("offset")?.parse().ok()?)?;
        let count = header("delivery.count")?.parse().ok()?;
        let is_bare_tombstone = record.value.is_none() && !self.environment.has_group_extensions();
        let tombstone_key =
            if is_bare_tombstone { str::from_utf8(record.key.as_ref()?).ok()?.parse().ok() } else { None };
        Some(DeadLetter { place, write: write_of(record), tombstone_key, count })
    }

    fn place(&self, topic: &str, index: i32, offset: i64) -> Option<Place> {
        let partition = self.partitions.iter().position(|name| split_partition(name) == (topic, index as u32))?;
        Some(Place { partition, offset: offset.try_into().ok()? })
    }

    /// Repeats a request until its error code is 0.
    async fn retry<R: Request>(
        &self,
        route: &mut Route<E>,
        request: &R,
        version: i16,
        code_of: impl Fn(&R::Response) -> i16,
    ) -> R::Response {
        let deadline = self.environment.now() + TIMEOUT;
        loop {
            let code = match route.send(request, version).await {
                Some(response) if code_of(&response) == 0 => return response,
                response => response.as_ref().map(&code_of),
            };
            assert!(self.environment.now() < deadline, "API {} keeps failing with the code {code:?}", R::KEY);
            route.reroute();
            self.environment.pause(20, 50).await;
        }
    }
}
