//! The requests of a share group's member to its coordinator. The group has the name of its topic.

use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use kafka_protocol::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
use kafka_protocol::messages::share_group_heartbeat_response::TopicPartitions;
use kafka_protocol::messages::{
    ApiKey, FindCoordinatorRequest, FindCoordinatorResponse, GroupId, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse, ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse,
};

use super::link::Link;
use super::untimed::{only, text, topic_name};
use super::wire::{Api, check};
use crate::DriverError;

const FIND_COORDINATOR: Api = Api { key: ApiKey::FindCoordinator, version: 0 };
pub(super) const INCREMENTAL_ALTER_CONFIGS: Api = Api { key: ApiKey::IncrementalAlterConfigs, version: 0 };
const SHARE_GROUP_HEARTBEAT: Api = Api { key: ApiKey::ShareGroupHeartbeat, version: 1 };

/// The resource type of a group, and the operation that sets a value, in `IncrementalAlterConfigs`.
const GROUP_RESOURCE: i8 = 32;
pub(super) const SET: i8 = 0;
/// The epoch with which a member joins its group, or opens its share session.
pub(super) const INITIAL_EPOCH: i32 = 0;
/// The epoch with which a member leaves its group, or closes its share session.
pub(super) const FINAL_EPOCH: i32 = -1;

const ASSIGNMENT_TIMEOUT: Duration = Duration::from_mins(1);
/// The heartbeat interval until the member has its assignment. The broker's interval would delay each run by 5 s.
const JOINING_INTERVAL: Duration = Duration::from_millis(100);

/// Makes the topic's share group start at the log start offset, and hold at most `locks` records at a time.
pub(in crate::kafka) fn configure_share_group(bootstrap: &str, topic: &str, locks: u64) -> Result<(), DriverError> {
    let set = |name, value: &str| {
        AlterableConfig::default().with_name(text(name)).with_config_operation(SET).with_value(Some(text(value)))
    };
    let settings =
        vec![set("share.auto.offset.reset", "earliest"), set("share.partition.max.record.locks", &locks.to_string())];
    let group = AlterConfigsResource::default()
        .with_resource_type(GROUP_RESOURCE)
        .with_resource_name(text(topic))
        .with_configs(settings);
    let request = IncrementalAlterConfigsRequest::default().with_resources(vec![group]);

    let outcome = |response: &IncrementalAlterConfigsResponse| check(only(&response.responses)?.error_code);
    coordinator(bootstrap, topic)?.request(INCREMENTAL_ALTER_CONFIGS, &request, outcome)
}

/// Connects to the group's coordinator. That is the only broker, but it creates its internal topic when it is asked.
fn coordinator<'a>(bootstrap: &'a str, topic: &'a str) -> Result<Link<'a>, DriverError> {
    let request = FindCoordinatorRequest::default().with_key(text(topic));
    let mut link = Link::new(bootstrap, topic);
    link.request(FIND_COORDINATOR, &request, |response: &FindCoordinatorResponse| check(response.error_code))?;
    Ok(link)
}

pub(super) struct Membership<'a> {
    coordinator: Link<'a>,
    pub(super) member_id: String,
    epoch: i32,
    heartbeat_at: Instant,
    /// Has no partitions until the coordinator has assigned the topic.
    pub(super) assignment: TopicPartitions,
}

impl<'a> Membership<'a> {
    /// Joins the group, and waits until the partition is assigned.
    pub(super) fn join(bootstrap: &'a str, topic: &'a str) -> Result<Self, DriverError> {
        let mut membership = Membership {
            coordinator: coordinator(bootstrap, topic)?,
            // It has the form of a UUID in base64, as the ids of Kafka's clients do.
            member_id: format!("light{:016x}A", RandomState::new().hash_one(topic)),
            epoch: INITIAL_EPOCH,
            heartbeat_at: Instant::now(),
            assignment: TopicPartitions::default(),
        };

        let deadline = Instant::now() + ASSIGNMENT_TIMEOUT;
        membership.heartbeat()?;
        while membership.assignment.partitions.is_empty() {
            if Instant::now() >= deadline {
                return Err(DriverError::System(format!("{topic} was not assigned within {ASSIGNMENT_TIMEOUT:?}")));
            }
            std::thread::sleep(JOINING_INTERVAL);
            membership.heartbeat()?;
        }
        Ok(membership)
    }

    pub(super) fn heartbeat_if_due(&mut self) -> Result<(), DriverError> {
        if Instant::now() >= self.heartbeat_at { self.heartbeat() } else { Ok(()) }
    }

    pub(super) fn leave(&mut self) -> Result<(), DriverError> {
        self.epoch = FINAL_EPOCH;
        self.heartbeat()
    }

    fn heartbeat(&mut self) -> Result<(), DriverError> {
        let topic = self.coordinator.topic;
        // Null keeps the subscription.
        let subscription = (self.epoch == INITIAL_EPOCH).then(|| vec![topic_name(topic)]);
        let request = ShareGroupHeartbeatRequest::default()
            .with_group_id(GroupId(text(topic)))
            .with_member_id(text(&self.member_id))
            .with_member_epoch(self.epoch)
            .with_subscribed_topic_names(subscription);

        self.coordinator.request(SHARE_GROUP_HEARTBEAT, &request, |response: &ShareGroupHeartbeatResponse| {
            check(response.error_code)?;
            self.epoch = response.member_epoch;
            self.heartbeat_at = Instant::now() + Duration::from_millis(response.heartbeat_interval_ms as u64);
            if let Some(assigned) = response.assignment.as_ref().and_then(|all| all.topic_partitions.first()) {
                self.assignment = assigned.clone();
            }
            Ok(())
        })
    }
}
