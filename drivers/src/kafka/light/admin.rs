//! The requests with which the harness watches and reassigns a Kafka cluster. librdkafka lacks most of them.

use kafka_protocol::messages::alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
use kafka_protocol::messages::describe_quorum_request::{PartitionData, TopicData};
use kafka_protocol::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, ApiKey, BrokerId, DescribeQuorumRequest,
    DescribeQuorumResponse, ElectLeadersRequest, ElectLeadersResponse, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse, ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
    MetadataRequest, MetadataResponse,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion};

use super::link::{METADATA, metadata_request, request_once};
use super::membership::{INCREMENTAL_ALTER_CONFIGS, SET};
use super::untimed::{only, text, topic_name};
use super::wire::{Api, Failure, check};
use crate::protocol::socket::Socket;
use crate::{DriverError, Setup};

const DESCRIBE_QUORUM: Api = Api { key: ApiKey::DescribeQuorum, version: 0 };
const ALTER_REASSIGNMENTS: Api = Api { key: ApiKey::AlterPartitionReassignments, version: 0 };
const LIST_REASSIGNMENTS: Api = Api { key: ApiKey::ListPartitionReassignments, version: 0 };
const ELECT_LEADERS: Api = Api { key: ApiKey::ElectLeaders, version: 2 };

/// Resource types in `IncrementalAlterConfigs`.
const TOPIC_RESOURCE: i8 = 2;
const BROKER_RESOURCE: i8 = 4;

/// A connection to one broker, which forwards to the controller what it cannot answer. Requests are not retried.
pub(in crate::kafka) struct Admin(Socket);

impl Admin {
    pub(in crate::kafka) fn connect(endpoint: &str) -> Result<Admin, DriverError> {
        Socket::connect(endpoint).map(Admin)
    }

    /// Returns the ids of the brokers that are not fenced.
    pub(in crate::kafka) fn brokers(&mut self) -> Result<Vec<u32>, DriverError> {
        let request = MetadataRequest::default().with_topics(Some(Vec::new()));
        self.request(METADATA, &request, |response: MetadataResponse| {
            response.brokers.iter().map(|broker| node_id(broker.node_id)).collect()
        })
    }

    /// Returns the leader and the replicas of a topic's first partition.
    pub(in crate::kafka) fn first_partition(&mut self, topic: &str) -> Result<(u32, Vec<u32>), DriverError> {
        self.request(METADATA, &metadata_request(topic), |response: MetadataResponse| {
            let first = only(&response.topics)?.partitions.iter().find(|partition| partition.partition_index == 0);
            let first = first.ok_or(Failure::Invalid("the broker does not know the topic"))?;
            let replicas = first.replica_nodes.iter().copied().map(node_id).collect::<Result<_, _>>()?;
            Ok((node_id(first.leader_id)?, replicas))
        })
    }

    /// Returns the leader and the high watermark of the metadata's log.
    pub(in crate::kafka) fn quorum(&mut self) -> Result<(u32, u64), DriverError> {
        let log = TopicData::default()
            .with_topic_name(topic_name("__cluster_metadata"))
            .with_partitions(vec![PartitionData::default()]);
        let request = DescribeQuorumRequest::default().with_topics(vec![log]);

        self.request(DESCRIBE_QUORUM, &request, |response: DescribeQuorumResponse| {
            check(response.error_code)?;
            let log = only(&only(&response.topics)?.partitions)?;
            check(log.error_code)?;
            let end = u64::try_from(log.high_watermark).map_err(|_| Failure::Invalid("the controller is not ready"))?;
            Ok((node_id(log.leader_id)?, end))
        })
    }

    /// Limits how fast each broker fetches those replicas of `topics` that are not in sync (KIP-73).
    ///
    /// The leaders get no limit. The traffic of in-sync followers counts towards theirs, so a busy leader would have
    /// nothing left for the move.
    pub(in crate::kafka) fn throttle(&mut self, topics: &[String], bytes_per_s: u64) -> Result<(), DriverError> {
        let set = |kind, resource: &str, name, value: &str| {
            let setting = AlterableConfig::default().with_name(text(name)).with_value(Some(text(value)));
            AlterConfigsResource::default()
                .with_resource_type(kind)
                .with_resource_name(text(resource))
                .with_configs(vec![setting.with_config_operation(SET)])
        };
        let of_topics = topics.iter().map(|it| set(TOPIC_RESOURCE, it, "follower.replication.throttled.replicas", "*"));
        // The empty name sets the default of all brokers.
        let rate = set(BROKER_RESOURCE, "", "follower.replication.throttled.rate", &bytes_per_s.to_string());
        let request = IncrementalAlterConfigsRequest::default().with_resources(of_topics.chain([rate]).collect());

        self.request(INCREMENTAL_ALTER_CONFIGS, &request, |response: IncrementalAlterConfigsResponse| {
            response.responses.iter().try_for_each(|resource| check(resource.error_code))
        })
    }

    /// Begins to move the setup's partitions to its `replica_sets` (KIP-455).
    pub(in crate::kafka) fn reassign(&mut self, setup: &Setup) -> Result<(), DriverError> {
        let partition = |(index, set): (i32, &Vec<u32>)| {
            let replicas = set.iter().map(|node| BrokerId(node.cast_signed())).collect();
            ReassignablePartition::default().with_partition_index(index).with_replicas(Some(replicas))
        };
        let topic = |(name, sets): (&String, &[Vec<u32>])| {
            let partitions = (0..).zip(sets).map(partition).collect();
            ReassignableTopic::default().with_name(topic_name(name)).with_partitions(partitions)
        };
        let topics = setup.topics.iter().zip(setup.replica_sets.chunks(setup.partitions as usize)).map(topic);
        let request = AlterPartitionReassignmentsRequest::default().with_topics(topics.collect());

        self.request(ALTER_REASSIGNMENTS, &request, |response: AlterPartitionReassignmentsResponse| {
            check(response.error_code)?;
            let mut partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
            partitions.try_for_each(|partition| check(partition.error_code))
        })
    }

    pub(in crate::kafka) fn is_reassigning(&mut self) -> Result<bool, DriverError> {
        let request = ListPartitionReassignmentsRequest::default().with_topics(None);
        self.request(LIST_REASSIGNMENTS, &request, |response: ListPartitionReassignmentsResponse| {
            check(response.error_code).map(|()| !response.topics.is_empty())
        })
    }

    /// A reassignment keeps a leader that remains a replica, and Kafka corrects that only after five minutes.
    pub(in crate::kafka) fn elect_preferred_leaders(&mut self) -> Result<(), DriverError> {
        let request = ElectLeadersRequest::default().with_topic_partitions(None);
        self.request(ELECT_LEADERS, &request, |response: ElectLeadersResponse| {
            check(response.error_code)?;
            let mut partitions = response.replica_election_results.iter().flat_map(|topic| &topic.partition_result);
            partitions.try_for_each(|partition| check(partition.error_code))
        })
    }

    fn request<R: Decodable + HeaderVersion, T>(
        &mut self,
        api: Api,
        request: &(impl Encodable + HeaderVersion),
        interpret: impl FnOnce(R) -> Result<T, Failure>,
    ) -> Result<T, DriverError> {
        let answer = request_once(&mut self.0, api, request).and_then(interpret);
        answer.map_err(|failure| DriverError::System(format!("{:?} failed: {failure}", api.key)))
    }
}

fn node_id(id: BrokerId) -> Result<u32, Failure> {
    u32::try_from(id.0).map_err(|_| Failure::Invalid("there is no leader"))
}
