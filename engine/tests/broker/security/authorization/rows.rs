//! Every request with the ACLs that it needs. The topics `t` and `empty` exist and `new` does not. `g` is a Kafka group
//! and `c` a cursor.

use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::offset_delete_request::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic};
use kafka_protocol::messages::offset_fetch_request::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchRequestTopics,
};
use kafka_protocol::messages::{
    self as m, GroupId, alter_configs_request, describe_quorum_request, elect_leaders_request,
    incremental_alter_configs_request,
};
use kafka_protocol::records::Compression;
use walrus_cli::mirror_messages::{
    AppendToMirrorRequest, CreateMirrorRequest, DescribeMirrorRequest, ExportAccessRequest, FsyncRecordsRequest,
    ImportAccessRequest, ListShareGroupsRequest, PartitionCopies, PromoteMirrorRequest,
};
use walrus_security::acl::Operation::{
    All, Alter, AlterConfigs, Create, Delete, Describe, DescribeConfigs, IdempotentWrite, Read, Write,
};
use walrus_security::acl::Resource::{Cluster, Group, Topic, TransactionalId};
use walrus_security::acl::{AclFilter, Permission, Resource};
use walrus_testkit::frames::{alter_request, batch, name, produce_request};

use super::table::Row;
use super::{commit_request, creation, deletion, text as string, upsertion};
use crate::kafka::client::fetch_request;
use crate::security::manage::entity_quota;

const T: Resource<'static> = Topic("t");
const NEW: Resource<'static> = Topic("new");
const G: Resource<'static> = Group("g");
const C: Resource<'static> = Group("c");
/// The resource types of config requests.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;

pub fn text() -> Vec<Row> {
    vec![
        Row::text(&[], "PING").part_of_login(),
        Row::text(&[(Create, NEW)], "REGISTER new").or((Create, Cluster)),
        Row::text(&[(Write, T)], "PUT t x"),
        Row::text(&[(Write, T)], "PUT t/0 x"),
        Row::text(&[(Write, NEW), (Create, NEW)], "PUT new x").or((Create, Cluster)),
        Row::text(&[(Write, T)], "APPEND t\n\x01\0\0\0x"),
        Row::text(&[(Write, NEW), (Create, NEW)], "APPEND new\n\x01\0\0\0x").or((Create, Cluster)),
        Row::text(&[(Read, Topic("empty"))], "FETCH empty/0 0 1"),
        Row::text(&[(Read, T), (Read, Group("shared"))], "GET t"),
        Row::text(&[(Read, T), (Read, C)], "GET t c"),
        Row::text(&[(Read, T), (Read, C)], "SEEK t c last"),
        Row::text(&[(Read, T), (Delete, C)], "DELETE-GROUP t c"),
        Row::text(&[(Read, T), (Read, Group("workers"))], "TAKE t workers 1"),
        Row::text(&[(Read, T), (Read, Group("workers"))], "ACK t/0 workers accept 99").fails_with("InvalidRecordState"),
        Row::text(&[(Describe, Group("workers"))], "SHARE-GROUP workers"),
        Row::text(&[(Describe, T)], "STATE t"),
        Row::text(&[(Describe, T)], "GROUPS t"),
        Row::text(&[(Describe, T)], "TOPICS").shows("\"t\""),
        Row::text(&[(Delete, T)], "DELETE t"),
        Row::text(&[(Describe, Cluster)], "METRICS"),
        Row::text(&[(Describe, Cluster)], "CLUSTER status"),
        Row::text(&[(Alter, Cluster)], "CLUSTER upgrade"),
        Row::text(&[(Alter, Cluster)], "CLUSTER accept-loss"),
        Row::text(&[(Alter, Cluster), (Describe, T)], "CLUSTER repair t 0 accept-loss").fails_with("NotReady"),
        Row::text(&[(Alter, Cluster)], "CLUSTER accept-transaction-loss"),
        Row::text(&[(Alter, Cluster)], "LEAVE 9").fails_with("BadRequest"),
    ]
}

pub fn kafka() -> Vec<Row> {
    [records(), topics(), mirrors(), configs(), groups(), offsets(), coordinator(), cluster(), security()]
        .into_iter()
        .flatten()
        .chain(super::share_groups::rows())
        .collect()
}

fn group() -> GroupId {
    string("g").into()
}

/// `t` is not a mirror, which is a `POLICY_VIOLATION`.
fn mirrors() -> Vec<Row> {
    let create = CreateMirrorRequest { topic: "new".into(), source: "s".into(), ..Default::default() };
    let append =
        AppendToMirrorRequest { topic: "t".into(), source: "s".into(), partitions: vec![PartitionCopies::default()] };
    let promote = PromoteMirrorRequest { topic: "t".into(), source: "s".into(), ends: Vec::new() };
    vec![
        Row::kafka(&[(Alter, NEW), (Create, NEW)], move |_| create.clone()).or((Create, Cluster)),
        Row::kafka(&[(Describe, T)], |_| DescribeMirrorRequest { topic: "t".into() }),
        Row::kafka(&[(Write, T), (Alter, T)], move |_| append.clone()).fails_with("44"),
        Row::kafka(&[(Alter, T)], move |_| promote.clone()).fails_with("44"),
        Row::kafka(&[(Write, T)], |_| FsyncRecordsRequest { topic: "t".into(), ..Default::default() }),
    ]
}

fn records() -> Vec<Row> {
    let produce = || produce_request("t", batch(&["x"], Compression::None), -1);
    let transaction = || Some(string("x").into());
    vec![
        Row::kafka(&[(Write, T)], move |_| produce()),
        Row::kafka(&[(Write, TransactionalId("x")), (Write, T)], move |_| {
            produce().with_transactional_id(transaction())
        }),
        Row::kafka(&[(IdempotentWrite, Cluster)], |_| m::InitProducerIdRequest::default().with_transactional_id(None))
            .or((Write, Topic("*"))),
        Row::kafka(&[(Read, T)], |at| {
            let mut request = fetch_request("t", 0, 0);
            request.topics[0].topic_id = at.topic.topic_id;
            request
        }),
        Row::kafka(&[(Describe, T)], |_| {
            let partition = ListOffsetsPartition::default().with_timestamp(-1);
            let topic = ListOffsetsTopic::default().with_name(name("t")).with_partitions(vec![partition]);
            m::ListOffsetsRequest::default().with_topics(vec![topic])
        }),
        Row::kafka(&[(Describe, T)], |_| {
            use m::offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic};
            let topic = OffsetForLeaderTopic::default().with_partitions(vec![OffsetForLeaderPartition::default()]);
            m::OffsetForLeaderEpochRequest::default().with_topics(vec![topic.with_topic(name("t"))])
        }),
        Row::kafka(&[(Delete, T)], |_| {
            let partition = DeleteRecordsPartition::default().with_offset(-1);
            let topic = DeleteRecordsTopic::default().with_name(name("t")).with_partitions(vec![partition]);
            m::DeleteRecordsRequest::default().with_topics(vec![topic])
        }),
        Row::kafka(&[(Read, T)], |_| {
            let topic = m::describe_producers_request::TopicRequest::default().with_partition_indexes(vec![0]);
            m::DescribeProducersRequest::default().with_topics(vec![topic.with_name(name("t"))])
        }),
        // The producer has no open transaction.
        Row::kafka(&[(Alter, Cluster)], |_| {
            use m::write_txn_markers_request::{WritableTxnMarker, WritableTxnMarkerTopic};
            let topic = WritableTxnMarkerTopic::default().with_name(name("t")).with_partition_indexes(vec![0]);
            m::WriteTxnMarkersRequest::default()
                .with_markers(vec![WritableTxnMarker::default().with_topics(vec![topic])])
        })
        .fails_with("48"),
    ]
}

fn topics() -> Vec<Row> {
    let metadata = |topic| m::MetadataRequest::default().with_topics(Some(vec![topic]));
    let named = |topic| MetadataRequestTopic::default().with_name(Some(name(topic)));
    let delete = |topic| m::DeleteTopicsRequest::default().with_topics(vec![topic]);
    vec![
        Row::kafka(&[(Describe, T)], move |_| metadata(named("t"))),
        Row::kafka(&[(Describe, T)], move |at| metadata(at.topic.clone())).since(12),
        Row::kafka(&[(Describe, T)], |_| m::MetadataRequest::default().with_topics(None)).since(1).shows("\"t\""),
        Row::kafka(&[(Describe, T)], |_| {
            let topic = m::describe_topic_partitions_request::TopicRequest::default().with_name(name("t"));
            m::DescribeTopicPartitionsRequest::default().with_topics(vec![topic])
        }),
        Row::kafka(&[(Describe, T)], |_| m::DescribeTopicPartitionsRequest::default()).shows("\"t\""),
        Row::kafka(&[(Describe, NEW), (Create, NEW)], move |_| metadata(named("new"))).or((Create, Cluster)),
        Row::kafka(&[(Create, NEW)], |_| {
            let topic =
                CreatableTopic::default().with_name(name("new")).with_num_partitions(1).with_replication_factor(1);
            m::CreateTopicsRequest::default().with_topics(vec![topic])
        })
        .or((Create, Cluster)),
        Row::kafka(&[(Delete, T)], move |at| match at.version {
            ..6 => m::DeleteTopicsRequest::default().with_topic_names(vec![name("t")]),
            _ => delete(DeleteTopicState::default().with_name(Some(name("t")))),
        }),
        Row::kafka(&[(Delete, T)], move |at| {
            delete(DeleteTopicState::default().with_name(None).with_topic_id(at.topic.topic_id))
        })
        .since(6),
        Row::kafka(&[(Alter, T)], |at| {
            let topic = CreatePartitionsTopic::default()
                .with_assignments(None)
                .with_name(name("t"))
                .with_count(2 + i32::from(at.version));
            m::CreatePartitionsRequest::default().with_topics(vec![topic])
        }),
    ]
}

fn configs() -> Vec<Row> {
    let describe = |kind, name| {
        let resource = DescribeConfigsResource::default().with_resource_type(kind).with_resource_name(string(name));
        m::DescribeConfigsRequest::default().with_resources(vec![resource])
    };
    let alter = |kind, name| {
        let resource = alter_configs_request::AlterConfigsResource::default().with_resource_type(kind);
        m::AlterConfigsRequest::default().with_resources(vec![resource.with_resource_name(string(name))])
    };
    vec![
        Row::kafka(&[(DescribeConfigs, T)], move |_| describe(TOPIC, "t")),
        Row::kafka(&[(DescribeConfigs, Cluster)], move |_| describe(BROKER, "1")),
        Row::kafka(&[(AlterConfigs, T)], move |_| alter(TOPIC, "t")),
        Row::kafka(&[(AlterConfigs, Cluster)], move |_| alter(BROKER, "1")),
        Row::kafka(&[(AlterConfigs, T)], |_| alter_request("t", "retention.ms", Some("-1"))),
        Row::kafka(&[(AlterConfigs, Cluster)], |_| {
            let resource =
                incremental_alter_configs_request::AlterConfigsResource::default().with_resource_type(BROKER);
            m::IncrementalAlterConfigsRequest::default().with_resources(vec![resource])
        }),
    ]
}

/// The transactional id `x` exists, and has another producer id than these requests.
fn coordinator() -> Vec<Row> {
    const X: Resource<'static> = TransactionalId("x");
    let id = || m::TransactionalId::from(string("x"));
    vec![
        Row::kafka(&[(Write, X)], move |_| {
            m::InitProducerIdRequest::default().with_transactional_id(Some(id())).with_transaction_timeout_ms(1000)
        }),
        Row::kafka(&[(Write, X), (Write, T)], move |_| {
            let topic = AddPartitionsToTxnTopic::default().with_name(name("t")).with_partitions(vec![0]);
            m::AddPartitionsToTxnRequest::default()
                .with_v3_and_below_transactional_id(id())
                .with_v3_and_below_topics(vec![topic])
        })
        .fails_with("49"),
        Row::kafka(&[(Write, X), (Read, G)], move |_| {
            m::AddOffsetsToTxnRequest::default().with_transactional_id(id()).with_group_id(group())
        })
        .fails_with("49"),
        Row::kafka(&[(Write, X)], move |_| m::EndTxnRequest::default().with_transactional_id(id())).fails_with("49"),
        Row::kafka(&[(Describe, X)], move |_| {
            m::DescribeTransactionsRequest::default().with_transactional_ids(vec![id()])
        }),
        Row::kafka(&[(Describe, X)], |_| m::ListTransactionsRequest::default()).shows("\"x\""),
    ]
}

fn groups() -> Vec<Row> {
    let find = |version, key| match version {
        ..4 => m::FindCoordinatorRequest::default().with_key(string(key)),
        _ => m::FindCoordinatorRequest::default().with_coordinator_keys(vec![string(key)]),
    };
    vec![
        Row::kafka(&[(Describe, G)], move |at| find(at.version, "g")),
        Row::kafka(&[(Describe, TransactionalId("x"))], move |at| find(at.version, "x").with_key_type(1)).since(1),
        // The session timeout of 0 is invalid, which saves the wait for a rebalance.
        Row::kafka(&[(Read, G)], |_| {
            let protocols = vec![JoinGroupRequestProtocol::default().with_name(string("range"))];
            m::JoinGroupRequest::default()
                .with_group_id(group())
                .with_protocol_type(string("consumer"))
                .with_protocols(protocols)
        })
        .fails_with("26"),
        Row::kafka(&[(Read, G)], |_| m::SyncGroupRequest::default().with_group_id(group())).fails_with("25"),
        Row::kafka(&[(Read, G)], |_| m::HeartbeatRequest::default().with_group_id(group())).fails_with("25"),
        Row::kafka(&[(Read, G)], |at| {
            let members = if at.version < 3 { Vec::new() } else { vec![MemberIdentity::default()] };
            m::LeaveGroupRequest::default().with_group_id(group()).with_members(members)
        })
        .fails_with("25"),
        Row::kafka(&[(Read, G), (Describe, T)], |_| {
            let topics = Some(vec![name("t")]);
            m::ConsumerGroupHeartbeatRequest::default().with_group_id(group()).with_subscribed_topic_names(topics)
        })
        .fails_with("42"),
        Row::kafka(&[(Describe, G)], |_| m::ConsumerGroupDescribeRequest::default().with_group_ids(vec![group()]))
            .fails_with("69"),
        Row::kafka(&[(Describe, G)], |_| m::ListGroupsRequest::default()).or((Describe, Cluster)).shows("\"g\""),
        Row::kafka(&[(Describe, G)], |_| m::DescribeGroupsRequest::default().with_groups(vec![group()])),
        Row::kafka(&[(Delete, G)], |_| m::DeleteGroupsRequest::default().with_groups_names(vec![group()])),
    ]
}

fn offsets() -> Vec<Row> {
    let fetch = |version, is_for_all: bool| {
        if version < 8 {
            let topic = OffsetFetchRequestTopic::default().with_name(name("t")).with_partition_indexes(vec![0]);
            return m::OffsetFetchRequest::default()
                .with_group_id(group())
                .with_topics((!is_for_all).then(|| vec![topic]));
        }
        let topic = OffsetFetchRequestTopics::default().with_name(name("t")).with_partition_indexes(vec![0]);
        let group = OffsetFetchRequestGroup::default().with_group_id(group());
        m::OffsetFetchRequest::default().with_groups(vec![group.with_topics((!is_for_all).then(|| vec![topic]))])
    };
    vec![
        Row::kafka(&[(Read, G), (Read, T)], |_| commit_request("g", "t")),
        Row::kafka(&[(Write, TransactionalId("x")), (Read, G), (Read, T)], |_| {
            let partition = m::txn_offset_commit_request::TxnOffsetCommitRequestPartition::default();
            let topic = m::txn_offset_commit_request::TxnOffsetCommitRequestTopic::default().with_name(name("t"));
            m::TxnOffsetCommitRequest::default()
                .with_transactional_id(string("x").into())
                .with_group_id(group())
                .with_topics(vec![topic.with_partitions(vec![partition])])
        })
        .fails_with("49"),
        Row::kafka(&[(Describe, G), (Describe, T)], move |at| fetch(at.version, false)),
        Row::kafka(&[(Describe, G), (Describe, T)], move |at| fetch(at.version, true)).since(2).shows("\"t\""),
        Row::kafka(&[(Delete, G), (Read, T)], |_| {
            let partitions = vec![OffsetDeleteRequestPartition::default()];
            let topic = OffsetDeleteRequestTopic::default().with_name(name("t")).with_partitions(partitions);
            m::OffsetDeleteRequest::default().with_group_id(group()).with_topics(vec![topic])
        }),
    ]
}

fn cluster() -> Vec<Row> {
    vec![
        Row::kafka(&[], |_| m::ApiVersionsRequest::default()).part_of_login(),
        Row::kafka(&[], |_| m::DescribeClusterRequest::default()),
        Row::kafka(&[(Describe, Cluster)], |_| m::DescribeLogDirsRequest::default()).shows("log_dir"),
        Row::kafka(&[(Alter, Cluster)], |_| {
            use m::alter_replica_log_dirs_request::{AlterReplicaLogDir, AlterReplicaLogDirTopic};
            let topic = AlterReplicaLogDirTopic::default().with_name(name("t")).with_partitions(vec![0]);
            let dir = AlterReplicaLogDir::default().with_path("/other".into()).with_topics(vec![topic]);
            m::AlterReplicaLogDirsRequest::default().with_dirs(vec![dir])
        })
        .fails_with("57"),
        Row::kafka(&[], |_| m::CreateDelegationTokenRequest::default()).fails_with("61"),
        Row::kafka(&[], |_| m::RenewDelegationTokenRequest::default()).fails_with("61"),
        Row::kafka(&[], |_| m::ExpireDelegationTokenRequest::default()).fails_with("61"),
        Row::kafka(&[], |_| m::DescribeDelegationTokenRequest::default()).fails_with("61"),
        Row::kafka(&[(Describe, Cluster)], |_| {
            let topic = describe_quorum_request::TopicData::default()
                .with_topic_name(name("__cluster_metadata"))
                .with_partitions(vec![describe_quorum_request::PartitionData::default()]);
            m::DescribeQuorumRequest::default().with_topics(vec![topic])
        }),
        Row::kafka(&[(Describe, Cluster)], |_| m::ListPartitionReassignmentsRequest::default()),
        Row::kafka(&[(Alter, Cluster)], |_| {
            let partition = ReassignablePartition::default().with_replicas(Some(vec![1.into()]));
            let topic = ReassignableTopic::default().with_name(name("t")).with_partitions(vec![partition]);
            m::AlterPartitionReassignmentsRequest::default().with_topics(vec![topic])
        }),
        Row::kafka(&[(Alter, Cluster)], |_| {
            let topic =
                elect_leaders_request::TopicPartitions::default().with_topic(name("t")).with_partitions(vec![0]);
            m::ElectLeadersRequest::default().with_topic_partitions(Some(vec![topic]))
        })
        .fails_with("84"),
        Row::kafka(&[(Alter, Cluster)], |_| m::UpdateFeaturesRequest::default()),
    ]
}

fn security() -> Vec<Row> {
    vec![
        Row::kafka(&[], |_| m::SaslHandshakeRequest::default()).part_of_login().fails_with("34"),
        Row::kafka(&[], |_| m::SaslAuthenticateRequest::default()).part_of_login().fails_with("34"),
        Row::kafka(&[(Describe, Cluster)], |_| {
            m::DescribeAclsRequest::default()
                .with_resource_type_filter(AclFilter::ANY)
                .with_operation(AclFilter::ANY)
                .with_permission_type(AclFilter::ANY)
        }),
        Row::kafka(&[(Alter, Cluster)], |_| {
            m::CreateAclsRequest::default().with_creations(vec![creation("bob", (Read, T), Permission::Allow)])
        }),
        Row::kafka(&[(Alter, Cluster)], |_| deletion("bob")),
        Row::kafka(&[(Describe, Cluster)], |_| m::DescribeUserScramCredentialsRequest::default().with_users(None)),
        Row::kafka(&[(Alter, Cluster)], |_| upsertion("bob")),
        Row::kafka(&[(All, Cluster)], |_| ExportAccessRequest {}),
        Row::kafka(&[(All, Cluster)], |_| ImportAccessRequest { changes: "[]".into() }),
        Row::kafka(&[], |_| ListShareGroupsRequest {}),
        Row::kafka(&[(DescribeConfigs, Cluster)], |_| m::DescribeClientQuotasRequest::default()),
        Row::kafka(&[(AlterConfigs, Cluster)], |_| {
            entity_quota(&[("user", Some("bob"))], "producer_byte_rate", Some(1000.0))
        }),
        Row::kafka(&[(AlterConfigs, Cluster)], |_| {
            entity_quota(&[("user", Some("bob")), ("client-id", None)], "request_percentage", Some(50.0))
        }),
        Row::kafka(&[(AlterConfigs, Cluster)], |_| {
            entity_quota(&[("client-id", Some("other"))], "controller_mutation_rate", Some(5.0))
        }),
        Row::kafka(&[(AlterConfigs, Cluster)], |_| {
            entity_quota(&[("ip", Some("10.0.0.1"))], "connection_creation_rate", Some(5.0))
        }),
    ]
}
