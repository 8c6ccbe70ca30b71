//! `CreateTopics`, `DeleteTopics`, topic ids, and requests that span several partitions.

use kafka_protocol::messages::create_partitions_request::{CreatePartitionsAssignment, CreatePartitionsTopic};
use kafka_protocol::messages::create_topics_request::{
    CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig,
};
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::fetch_request::FetchPartition;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::produce_request::PartitionProduceData;
use kafka_protocol::messages::{
    CreatePartitionsRequest, CreateTopicsRequest, DeleteTopicsRequest, DescribeConfigsRequest, FetchRequest,
    MetadataRequest,
};
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records::Compression;
use walrus_testkit::frames::{batch, name, produce_request};
use walrus_testkit::process::Broker;
use walrus_testkit::text::RawClient;

use super::client::{Client, fetch_request, records};
use crate::support::TestBroker;

fn creation(topic: &str, partitions: i32) -> CreateTopicsRequest {
    let retention = CreatableTopicConfig::default()
        .with_name(StrBytes::from_static_str("retention.ms"))
        .with_value(Some(StrBytes::from_static_str("3153600000000")));
    let topic = CreatableTopic::default()
        .with_name(name(topic))
        .with_num_partitions(partitions)
        .with_replication_factor(-1)
        .with_configs(vec![retention]);
    CreateTopicsRequest::default().with_topics(vec![topic]).with_timeout_ms(1000)
}

fn create(client: &mut Client, topic: &str, partitions: i32) -> i16 {
    client.call(&creation(topic, partitions), 4).topics[0].error_code
}

#[test]
fn a_partitioned_topic_is_created_written_read_and_deleted() {
    let broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    assert_eq!(create(&mut client, "t", 3), 0);
    assert_eq!(create(&mut client, "t", 3), 36, "TOPIC_ALREADY_EXISTS");
    assert_eq!(create(&mut client, "u", 0), 37, "INVALID_PARTITIONS");
    assert_eq!(create(&mut client, "t/1", 1), 17, "INVALID_TOPIC_EXCEPTION");
    assert_eq!(broker.client().json("STATE t")["settings"]["retention_ms"], 3_153_600_000_000_u64);
    let topic = MetadataRequestTopic::default().with_name(Some(name("t")));
    let found = client.call(&MetadataRequest::default().with_topics(Some(vec![topic])), 8);
    assert_eq!(
        found.topics[0].partitions.iter().map(|partition| partition.partition_index).collect::<Vec<_>>(),
        [0, 1, 2]
    );
    // One request covers all three partitions and one that does not exist.
    let mut produce = produce_request("t", batch(&["0"], Compression::None), -1);
    for index in 1..4 {
        let batch = batch(&[index.to_string().as_str()], Compression::None);
        let partition = PartitionProduceData::default().with_index(index).with_records(Some(batch));
        produce.topic_data[0].partition_data.push(partition);
    }
    let produced = client.call(&produce, 8);
    let codes: Vec<i16> = produced.responses[0].partition_responses.iter().map(|found| found.error_code).collect();
    assert_eq!(codes, [0, 0, 0, 3]);
    let mut fetch = fetch_request("t", 0, 0);
    for index in 1..4 {
        let partition = FetchPartition::default().with_partition(index).with_partition_max_bytes(1 << 20);
        fetch.topics[0].partitions.push(partition);
    }
    let fetched = client.call(&fetch, 11);
    for (index, partition) in fetched.responses[0].partitions[..3].iter().enumerate() {
        assert_eq!(records(partition)[0].value.as_deref(), Some(index.to_string().as_bytes()));
    }
    assert_eq!(fetched.responses[0].partitions[3].error_code, 3);
    let delete = DeleteTopicsRequest::default().with_topic_names(vec![name("t"), name("u")]);
    let codes: Vec<i16> = client.call(&delete, 3).responses.iter().map(|deleted| deleted.error_code).collect();
    assert_eq!(codes, [0, 3]);
    assert_eq!(client.fetch("t", 0, 0).error_code, 3);
}

#[test]
fn create_topics_v5_and_later_returns_the_topic_configs() {
    let broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    for version in 5..=7 {
        let topic = format!("t{version}");
        let creation = creation(&topic, 2);
        let checked = client.call(&creation.clone().with_validate_only(true), version);
        let created = client.call(&creation, version);
        let created = &created.topics[0];
        assert_eq!(&checked.topics[0].clone().with_topic_id(created.topic_id), created, "version {version}");
        let made = (created.error_code, created.num_partitions, created.replication_factor);
        assert_eq!(made, (0, 2, 1), "there is one node");
        let resource = DescribeConfigsResource::default()
            .with_resource_type(2)
            .with_resource_name(StrBytes::from_string(topic))
            .with_configuration_keys(None);
        let described = client.call(&DescribeConfigsRequest::default().with_resources(vec![resource]), 2);
        let described = described.results[0].configs.iter();
        let described: Vec<_> =
            described.map(|it| (it.name.as_str(), it.value.as_deref(), it.read_only, it.config_source)).collect();
        let reported = created.configs.iter().flatten();
        let reported: Vec<_> =
            reported.map(|it| (it.name.as_str(), it.value.as_deref(), it.read_only, it.config_source)).collect();
        assert_eq!(reported, described, "version {version}");
        assert!(reported.contains(&("retention.ms", Some("3153600000000"), false, 1)), "{reported:?}");
        let again = &client.call(&creation, version).topics[0];
        assert_eq!((again.error_code, again.num_partitions), (36, -1), "TOPIC_ALREADY_EXISTS");
    }
}

#[test]
fn a_topic_id_never_refers_to_a_later_topic_of_the_same_name() {
    let mut broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    let first = client.call(&creation("t", 2), 7).topics[0].topic_id;
    let describe = |client: &mut Client, id| {
        let topic = MetadataRequestTopic::default().with_name(None).with_topic_id(id);
        let found = client.call(&MetadataRequest::default().with_topics(Some(vec![topic])), 12).topics.remove(0);
        (found.error_code, found.name, found.partitions.len())
    };
    let delete = |client: &mut Client, id| {
        let topic = DeleteTopicState::default().with_topic_id(id);
        client.call(&DeleteTopicsRequest::default().with_topics(vec![topic]), 6).responses[0].error_code
    };
    let fetch = |id, wait_ms| {
        let mut request = fetch_request("", 0, wait_ms);
        request.topics[0].topic_id = id;
        request
    };
    assert_eq!(describe(&mut client, first), (0, Some(name("t")), 2));
    let of_partition_1 = first.as_u128() + 1;
    let of_another_cluster = first.as_u128() ^ (1 << 100);
    for wrong in [of_partition_1, of_another_cluster] {
        let wrong = format!("{wrong:032x}").parse().expect("a UUID");
        assert_eq!(describe(&mut client, wrong), (100, None, 0), "UNKNOWN_TOPIC_ID");
    }

    // This fetch waits while the topic is replaced.
    let mut consumer = Client::connect(&broker);
    consumer.call(&fetch(first, 0), 13);
    consumer.send(&fetch(first, 20_000), 13);
    assert_eq!(delete(&mut client, first), 0);
    let second = client.call(&creation("t", 1), 7).topics[0].topic_id;
    client.produce("t", batch(&["new"], Compression::None));
    assert_eq!(consumer.receive::<FetchRequest>(13).responses[0].partitions[0].error_code, 100);
    assert_eq!(consumer.call(&fetch(first, 0), 13).responses[0].partitions[0].error_code, 100);
    assert_eq!((describe(&mut client, first), delete(&mut client, first)), ((100, None, 0), 100));
    broker.restart();
    let fetched = Client::connect(&broker).call(&fetch(second, 20_000), 13);
    assert_eq!(records(&fetched.responses[0].partitions[0]).len(), 1, "the id survives a restart");
}

/// Asks for the topic `t` with this replication factor, or with replica lists of these lengths. Returns the error code.
fn create_replicated(broker: &Broker, factor: i16, lists: &[i32]) -> i16 {
    let list = |(index, length): (i32, &i32)| {
        let nodes = (1..=*length).map(Into::into).collect();
        CreatableReplicaAssignment::default().with_partition_index(index).with_broker_ids(nodes)
    };
    let mut request = creation("t", if lists.is_empty() { 1 } else { -1 });
    request.topics[0].replication_factor = factor;
    request.topics[0].assignments = (0..).zip(lists).map(list).collect();
    Client::over(RawClient::connect(broker.address)).call(&request, 4).topics[0].error_code
}

#[test]
fn a_replication_factor_above_the_number_of_nodes_is_rejected() {
    let broker = Broker::start();
    assert_eq!(create_replicated(&broker, 2, &[]), 38, "INVALID_REPLICATION_FACTOR");
    assert_eq!(create_replicated(&broker, 1, &[]), 0);
    assert_eq!(create_replicated(&broker, 2, &[]), 36, "TOPIC_ALREADY_EXISTS comes first");
    let dev = TestBroker::start_with(|config| config.any_replication_factor = true);
    let mut request = creation("t", 1);
    request.topics[0].replication_factor = 3;
    assert_eq!(Client::connect(&dev).call(&request, 4).topics[0].error_code, 0);
}

#[test]
fn the_length_of_replica_lists_is_the_replication_factor() {
    let broker = Broker::start();
    for (factor, lists) in [(-1, &[2, 2][..]), (-1, &[1, 2]), (-1, &[0])] {
        assert_eq!(create_replicated(&broker, factor, lists), 39, "INVALID_REPLICA_ASSIGNMENT: {lists:?}");
    }
    assert_eq!(create_replicated(&broker, 1, &[1]), 42, "INVALID_REQUEST");
    assert_eq!(create_replicated(&broker, -1, &[1, 1]), 0);
    assert_eq!(RawClient::connect(broker.address).json("STATE t/1")["settings"]["replicas"], 1);
    let grow = |lists: &[i32]| {
        let list = |length: &i32| {
            CreatePartitionsAssignment::default().with_broker_ids((1..=*length).map(Into::into).collect())
        };
        let topic = CreatePartitionsTopic::default().with_name(name("t")).with_count(3);
        let topic = topic.with_assignments(Some(lists.iter().map(list).collect()));
        let request = CreatePartitionsRequest::default().with_topics(vec![topic]);
        Client::over(RawClient::connect(broker.address)).call(&request, 1).results[0].error_code
    };
    assert_eq!([grow(&[2]), grow(&[1, 1]), grow(&[1])], [39, 39, 0]);
}

#[test]
fn replica_lists_are_numbered_from_0_and_name_no_node_twice() {
    let broker = TestBroker::start_with(|config| config.any_replication_factor = true);
    let create = |lists: &[(i32, [i32; 2])]| {
        let list = |(index, nodes): &(i32, [i32; 2])| {
            CreatableReplicaAssignment::default()
                .with_partition_index(*index)
                .with_broker_ids(nodes.map(Into::into).into())
        };
        let mut request = creation("t", -1);
        request.topics[0].assignments = lists.iter().map(list).collect();
        Client::connect(&broker).call(&request, 4).topics[0].error_code
    };
    assert_eq!([create(&[(1, [1, 2])]), create(&[(0, [1, 2]), (0, [1, 2])]), create(&[(0, [1, 1])])], [39; 3]);
    assert_eq!(create(&[(1, [1, 2]), (0, [2, 1])]), 0);
}

#[test]
fn a_replica_list_names_only_nodes_that_exist() {
    use kafka_protocol::messages::create_partitions_request::CreatePartitionsAssignment;

    let broker = TestBroker::start();
    let client = &mut Client::connect(&broker);
    let created = [0, -1, 1, 0].map(|node: i32| {
        let mut request = creation("t", -1);
        request.topics[0].assignments = vec![CreatableReplicaAssignment::default().with_broker_ids(vec![node.into()])];
        client.call(&request, 4).topics[0].error_code
    });
    assert_eq!(created, [39, 39, 0, 36], "INVALID_REPLICA_ASSIGNMENT, TOPIC_ALREADY_EXISTS");
    let grown = [None, Some(2), Some(1)].map(|node: Option<i32>| {
        let lists =
            Vec::from_iter(node.map(|id| CreatePartitionsAssignment::default().with_broker_ids(vec![id.into()])));
        let topic = CreatePartitionsTopic::default().with_name(name("t")).with_count(2).with_assignments(Some(lists));
        client.call(&CreatePartitionsRequest::default().with_topics(vec![topic]), 1).results[0].error_code
    });
    assert_eq!(grown, [39, 39, 0]);
}

#[test]
fn only_one_of_several_concurrent_creators_succeeds() {
    let broker = TestBroker::start();
    for round in 0..20 {
        let start = std::sync::Barrier::new(4);
        let mut codes = std::thread::scope(|scope| {
            let creator = |mut client| {
                start.wait();
                create(&mut client, &format!("t{round}"), 1)
            };
            let threads = [(); 4].map(|()| Client::connect(&broker)).map(|client| scope.spawn(move || creator(client)));
            threads.map(|thread| thread.join().unwrap())
        });
        codes.sort_unstable();
        assert_eq!(codes, [0, 36, 36, 36], "TOPIC_ALREADY_EXISTS");
    }
}

#[test]
fn an_entry_that_a_request_repeats_is_not_carried_out() {
    use kafka_protocol::messages::alter_configs_request::{AlterConfigsRequest, AlterConfigsResource};
    use kafka_protocol::messages::{IncrementalAlterConfigsRequest, incremental_alter_configs_request as incremental};

    let broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    let topics = ["t", "u", "u"].into_iter().flat_map(|topic| creation(topic, 1).topics).collect();
    let created = client.call(&CreateTopicsRequest::default().with_topics(topics), 4).topics;
    assert_eq!(created.iter().map(|topic| topic.error_code).collect::<Vec<_>>(), [0, 42, 42], "INVALID_REQUEST");
    assert_eq!(create(&mut client, "u", 1), 0);

    let grown = CreatePartitionsTopic::default().with_name(name("t")).with_count(2).with_assignments(None);
    let altered = AlterConfigsResource::default().with_resource_type(2).with_resource_name("t".into());
    let changed = incremental::AlterConfigsResource::default().with_resource_type(2).with_resource_name("t".into());
    let codes = [
        client.call(&IncrementalAlterConfigsRequest::default().with_resources(vec![changed; 2]), 1).responses[0]
            .error_code,
        client.call(&CreatePartitionsRequest::default().with_topics(vec![grown; 2]), 1).results[0].error_code,
        client.call(&AlterConfigsRequest::default().with_resources(vec![altered; 2]), 1).responses[0].error_code,
        client.call(&DeleteTopicsRequest::default().with_topic_names(vec![name("t"); 2]), 3).responses[0].error_code,
    ];
    assert_eq!(codes, [42; 4]);
    assert_eq!(create(&mut client, "t", 1), 36, "the topic still exists");
}

#[test]
fn names_that_kafka_rejects_are_rejected_in_both_protocols() {
    let broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    let codes = ["a.b", "a.b", "a_b", "__cluster_metadata"].map(|topic| create(&mut client, topic, 1));
    assert_eq!(codes, [0, 36, 17, 42]);
    let reserved = client.call(&creation("__cluster_metadata", 1), 4).topics.remove(0);
    let text = "Creation of internal topic __cluster_metadata is prohibited.";
    assert_eq!(reserved.error_message.as_deref(), Some(text));
    assert_eq!(client.call(&creation("a_b", 1).with_validate_only(true), 4).topics[0].error_code, 17);
    assert!(broker.client().call("REGISTER a_b").contains("collides with the topic a.b"));
}

#[test]
fn the_partitions_of_a_request_can_be_limited() {
    let broker = TestBroker::start_with(|config| config.max_partitions_per_request = Some(3));
    let mut client = Client::connect(&broker);
    let mut both = creation("a", 2);
    both.topics.extend(creation("b", 2).topics);
    assert!(client.call(&both, 4).topics.iter().all(|topic| topic.error_code == 44));
    assert_eq!(create(&mut client, "a", 3), 0);

    let grow = |count| {
        let topic = CreatePartitionsTopic::default().with_name(name("a")).with_count(count).with_assignments(None);
        client.call(&CreatePartitionsRequest::default().with_topics(vec![topic]), 1).results[0].error_code
    };
    assert_eq!([7, 6].map(grow), [44, 0]);
}
