//! What the table cannot express: pipelines, waiting requests, filtered lists, internal topics and the log.

use std::fmt::Debug;

use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::{
    ApiVersionsRequest, ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest, CreatePartitionsRequest,
    CreateTopicsRequest, DeleteRecordsRequest, DeleteTopicsRequest, DescribeConfigsRequest, DescribeGroupsRequest,
    FetchRequest, MetadataRequest, ProduceRequest,
};
use kafka_protocol::records::Compression;
use walrus_security::acl::Operation::{self, Create, Describe, DescribeConfigs, Read, Write};
use walrus_security::acl::Resource::{Cluster, Group, Topic};
use walrus_testkit::eventually;
use walrus_testkit::frames::{alter_request, batch, name, produce_request};
use walrus_testkit::process::Broker;
use walrus_testkit::secure::SecurityFiles;
use walrus_testkit::text::{RawClient, append_body, frame};

use super::{Admin, LISTENER, error_codes, start, start_node, text};
use crate::kafka::client::{Client, fetch_request, records};
use crate::kafka::fetch_sessions::Followers;
use crate::kafka::leaders::{leader, produce_hint};
use crate::support::TestBroker;

fn codes(response: &impl Debug) -> Vec<i16> {
    error_codes(&format!("{response:?}"))
}

fn produce(topic: &str, value: &str, acks: i16) -> ProduceRequest {
    produce_request(topic, batch(&[value], Compression::None), acks)
}

/// Sends all requests in one write, and returns the first two words of each reply.
fn pipeline(client: &mut RawClient, requests: &[&str]) -> Vec<String> {
    client.send_bytes(&requests.iter().flat_map(|request| frame(request.as_bytes())).collect::<Vec<_>>());
    requests.iter().map(|_| client.receive_text().split(' ').take(2).collect::<Vec<_>>().join(" ")).collect()
}

/// Returns a Kafka and a text client that each wait for a record in `t`.
fn start_long_polls(admin: &Admin) -> (Client, RawClient) {
    let (mut kafka, mut text) = (admin.kafka_user(), admin.text_user());
    kafka.send(&ApiVersionsRequest::default(), 0);
    kafka.send(&fetch_request("t", 0, 60_000), 11);
    kafka.receive_earlier::<ApiVersionsRequest>(0, 1);
    text.send_bytes(&[frame(b"PING"), frame(b"FETCH t 0 1 1000 60000")].concat());
    assert_eq!(text.receive_text(), "OK");
    (kafka, text)
}

#[test]
fn a_denied_write_keeps_its_place_in_the_pipeline() {
    let (_node, mut admin) = start();
    admin.run(&["REGISTER t", "REGISTER secret"]);
    admin.set_acls(&[(Write, Topic("t"))], &[]);
    let replies = pipeline(&mut admin.text_user(), &["PUT t a", "PUT secret x", "PUT t b", "PUT secret/0 x"]);
    assert_eq!(replies, ["OK", "ERR Forbidden", "OK", "ERR Forbidden"]);

    let mut kafka = admin.kafka_user();
    let mut both = produce("secret", "x", -1);
    both.topic_data.extend(produce("t", "d", -1).topic_data);
    for request in [produce("t", "c", -1), produce("secret", "x", -1), both] {
        kafka.send(&request, 7);
    }
    let responses = [2, 1, 0].map(|back| kafka.receive_earlier::<ProduceRequest>(7, back).responses);
    let found: Vec<i16> = responses.iter().flatten().map(|topic| topic.partition_responses[0].error_code).collect();
    assert_eq!(found, [0, 29, 29, 0]);

    kafka.send(&produce("secret", "x", 0), 7);
    kafka.expect_closed();
    let stored: Vec<u8> = admin.text.fetch_all("t", 0).into_iter().flat_map(|(_, record)| record).collect();
    assert_eq!((&stored[..], admin.text.fetch_all("secret", 0).len()), (&b"abcd"[..], 0));
}

#[test]
fn writes_behind_a_forwarded_one_are_checked_too() {
    let files = SecurityFiles::generate();
    let first = start_node(&files, 1, None);
    // The first node leads these topics, because it is still alone.
    Admin::connect(first.address()).run(&["REGISTER t replicas=1", "REGISTER secret replicas=1"]);
    let second = start_node(&files, 2, Some(&first));
    let mut admin = Admin::connect(second.address());
    eventually("the second node serves requests", || admin.text.call("REGISTER t") == "OK");
    assert_eq!(admin.text.json("STATE t")["leader_node"], 1);
    admin.set_acls(&[(Write, Topic("t")), (Write, Topic("new"))], &[]);
    let replies = pipeline(&mut admin.text_user(), &["PUT t a", "PUT secret x", "PUT new x", "PUT t b"]);
    assert_eq!(replies, ["OK", "ERR Forbidden", "ERR Forbidden", "OK"]);
    assert_eq!(admin.text.fetch_all("secret", 0), []);
    assert!(admin.text.call("STATE new").starts_with("ERR UnknownTopic"));
}

#[test]
fn a_long_poll_returns_no_records_after_its_acl_is_deleted() {
    let (_node, mut admin) = start();
    admin.run(&["REGISTER t"]);
    admin.set_acls(&[(Read, Topic("t"))], &[]);
    let (mut kafka, mut text) = start_long_polls(&admin);
    admin.set_acls(&[], &[]);
    admin.run(&["PUT t secret"]);
    let fetched = &kafka.receive::<FetchRequest>(11).responses[0].partitions[0];
    assert_eq!((fetched.error_code, fetched.high_watermark, records(fetched).len()), (29, -1, 0));
    assert!(text.receive_text().starts_with("ERR Forbidden"));
}

#[test]
fn a_waiting_take_neither_gets_nor_keeps_a_record_after_its_acl_is_deleted() {
    let (_node, mut admin) = start();
    admin.run(&["REGISTER t"]);
    admin.set_acls(&[(Read, Topic("t")), (Read, Group("workers"))], &[]);
    let mut user = admin.text_user();
    user.send_bytes(&[frame(b"TAKE t workers 1"), frame(b"TAKE t workers 1 60000")].concat());
    assert_eq!(user.receive_text(), "OK 0\n");
    admin.set_acls(&[(Read, Topic("t"))], &[]);
    admin.run(&["PUT t secret"]);
    assert!(user.receive_text().starts_with("ERR Forbidden"));
    assert!(admin.text.call("TAKE t workers 1 20000").ends_with("0 0 1 secret"));
}

#[test]
fn a_share_group_shows_only_the_topics_and_settings_that_the_user_may_describe() {
    let (_node, mut admin) = start();
    admin.run(&["REGISTER secret"]);
    assert_eq!(admin.text.call("TAKE secret workers 1"), "OK 0\n");
    let grants = [(Describe, Group("workers")), (Describe, Topic("secret")), (DescribeConfigs, Group("workers"))];
    for count in 1..=grants.len() {
        admin.set_acls(&grants[..count], &[]);
        let group = admin.text_user().json("SHARE-GROUP workers").to_string();
        assert_eq!([group.contains("secret"), group.contains("share.delivery")], [count > 1, count > 2], "{group}");
    }
}

#[test]
fn the_partitions_that_a_connection_keeps_follow_the_acls() {
    let (_node, mut admin) = start();
    admin.run(&["REGISTER t"]);
    let mut followers = Followers::new(|| admin.kafka_user(), 1, 0);
    for (acls, code) in [(&[(Read, Topic("t"))][..], 0), (&[], 29), (&[(Read, Topic("t"))], 0)] {
        admin.set_acls(acls, &[]);
        assert_eq!(followers.check(|| admin.kafka_user())[0].error_code, code);
    }
}

#[test]
fn deleting_a_user_closes_its_connections_even_if_it_is_created_again() {
    let (_node, mut admin) = start();
    admin.run(&["REGISTER t"]);
    admin.set_acls(&[(Read, Topic("t"))], &[]);
    let (kafka, text) = start_long_polls(&admin);
    let connections = [kafka.raw, text, admin.kafka_user().raw, admin.text_user()];
    admin.delete_user();
    admin.create_user();
    for mut connection in connections {
        connection.expect_closed();
    }
    assert!(admin.text_user().call("FETCH t 0 1").starts_with("ERR Forbidden"), "its ACLs were deleted with it");
}

#[test]
fn a_new_password_closes_the_connections_to_another_node() {
    let ((first, files), mut admin) = start();
    let second = start_node(&files, 2, Some(&first));
    let elsewhere = Admin::connect(second.address());
    let connections = [elsewhere.kafka_user().raw, elsewhere.text_user()];
    admin.create_user();
    for mut connection in connections {
        connection.expect_closed();
    }
}

#[test]
fn descriptions_omit_the_topics_and_groups_that_the_user_may_not_describe() {
    let (_node, mut admin) = start();
    admin.start_coordinators();
    admin.run(&[
        "REGISTER t partitions=2",
        "REGISTER secret-topic",
        "SEEK t visible first",
        "SEEK t secret-cursor first",
    ]);
    for (group, topic) in [("visible-kafka", "t"), ("visible-kafka", "secret-topic"), ("secret-group", "t")] {
        admin.commit(group, topic);
    }
    let visible = [Cluster, Topic("t"), Group("visible"), Group("visible-kafka")];
    admin.set_acls(&visible.map(|resource| (Describe, resource)), &[]);
    let mut user = admin.text_user();
    for request in ["STATE t", "STATE t/1", "GROUPS t", "TOPICS", "METRICS"] {
        eventually(&format!("admin sees everything in {request}"), || admin.text.call(request).contains("secret"));
        let reply = user.call(request);
        assert!(reply.contains("visible") && !reply.contains("secret"), "{request}: {reply}");
    }
}

#[test]
fn describe_reveals_whether_a_topic_exists_but_changes_nothing() {
    let (_node, mut admin) = start();
    admin.run(&["REGISTER t"]);
    admin.set_acls(&[(Describe, Topic("*"))], &[]);
    assert_eq!(pipeline(&mut admin.text_user(), &["REGISTER t", "REGISTER new"]), ["OK", "ERR Forbidden"]);
    let deleted =
        admin.kafka_user().call(&DeleteTopicsRequest::default().with_topic_names(vec![name("t"), name("new")]), 5);
    assert_eq!(deleted.responses.iter().map(|topic| topic.error_code).collect::<Vec<_>>(), [29, 3]);
}

#[test]
fn responses_show_the_authorized_operations_and_only_permitted_settings() {
    let (_node, mut admin) = start();
    admin.start_coordinators();
    admin.set_acls(&[(Create, Cluster), (DescribeConfigs, Topic("t")), (Write, Topic("t")), (Read, Group("g"))], &[]);
    let mut user = admin.kafka_user();
    let topic =
        |topic| CreatableTopic::default().with_name(name(topic)).with_num_partitions(1).with_replication_factor(1);
    let created = user.call(&CreateTopicsRequest::default().with_topics(vec![topic("t"), topic("u")]), 7).topics;
    let found: Vec<_> =
        created.iter().map(|it| (it.error_code, it.topic_config_error_code, it.num_partitions)).collect();
    assert_eq!(found, [(0, 0, 1), (0, 29, -1)]);
    assert_eq!(created[1].configs, Some(Vec::new()));

    let bits = |operations: &[Operation]| operations.iter().map(|operation| 1 << operation.code()).sum::<i32>();
    let request = MetadataRequest::default().with_topics(None).with_include_topic_authorized_operations(true);
    let metadata = user.call(&request.with_include_cluster_authorized_operations(true), 10);
    assert_eq!(metadata.topics[0].topic_authorized_operations, bits(&[Write, Describe, DescribeConfigs]));
    assert_eq!(metadata.cluster_authorized_operations, 0, "the user may not describe the cluster");
    let request = DescribeGroupsRequest::default().with_groups(vec![text("g").into()]);
    let described = user.call(&request.with_include_authorized_operations(true), 5);
    assert_eq!(described.groups[0].authorized_operations, bits(&[Read, Describe]));
}

/// Returns the error codes of the Kafka requests that write to, alter, trim and delete a topic.
fn change(client: &mut Client, topic: &str) -> [Vec<i16>; 5] {
    let trim =
        DeleteRecordsTopic::default().with_name(name(topic)).with_partitions(vec![DeleteRecordsPartition::default()]);
    let grow = CreatePartitionsTopic::default().with_assignments(None).with_name(name(topic)).with_count(99);
    [
        codes(&client.call(&produce(topic, "x", -1), 7)),
        codes(&client.call(&alter_request(topic, "retention.ms", Some("1")), 1)),
        codes(&client.call(&DeleteRecordsRequest::default().with_topics(vec![trim]), 2)),
        codes(&client.call(&CreatePartitionsRequest::default().with_topics(vec![grow]).with_validate_only(true), 3)),
        codes(&client.call(&DeleteTopicsRequest::default().with_topic_names(vec![name(topic)]), 5)),
    ]
}

#[test]
fn not_even_admin_can_change_an_internal_topic() {
    let (_node, mut admin) = start();
    admin.start_coordinators();
    for topic in ["__consumer_offsets", "__transaction_state"] {
        assert_eq!(change(&mut admin.kafka, topic), [[17], [42], [42], [42], [42]], "{topic}");
        let puts = [format!("PUT {topic} x"), format!("PUT {topic}/1 x"), format!("DELETE {topic}")];
        for request in puts.map(String::into_bytes).into_iter().chain([append_body(topic, &[b"x"])]) {
            assert!(admin.text.call(request).contains("is an internal topic"), "{topic}");
        }
    }
    assert!(admin.text.call("REGISTER __transaction_state").contains("is an internal topic"));
}

#[test]
fn a_kafka_topic_name_cannot_address_a_partition() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t partitions=2");
    let mut client = Client::connect(&broker);
    for topic in ["t/0", "t/1"] {
        assert_eq!(change(&mut client, topic), [[3]; 5], "{topic}");
        let resource = DescribeConfigsResource::default().with_resource_type(2).with_resource_name(text(topic));
        assert_eq!(codes(&client.call(&DescribeConfigsRequest::default().with_resources(vec![resource]), 4)), [3]);
        assert_eq!(client.fetch(topic, 0, 0).error_code, 3);
    }
}

#[test]
fn the_log_names_the_missing_acl_and_who_changed_a_topic() {
    let files = SecurityFiles::generate();
    let broker = Broker::start_secure(&files, &["--listener", LISTENER]);
    let mut admin = Admin::connect(broker.address);
    admin.run(&["REGISTER t"]);
    let line = broker.logged("created a topic");
    assert!(line.contains("user=\"admin\"") && line.contains("subject=\"t\""), "{line}");
    admin.text_user().call("PUT t/0 x");
    broker.logged("`walrus-cli acl add --user alice --operation Write --topic t`");
    admin.kafka_user().call(&DescribeGroupsRequest::default().with_groups(vec![text("$(id)\n*").into()]), 5);
    let line = broker.logged("--operation Describe --group NAME`");
    assert!(line.contains("$(id)\\n*"), "the name is escaped, and is not part of the command: {line}");
}

#[test]
fn a_pattern_matches_only_the_topics_that_the_member_may_describe() {
    let (_node, mut admin) = start();
    admin.run(&["REGISTER t", "REGISTER secret"]);
    admin.start_coordinators();
    admin.set_acls(&[(Read, Group("g")), (Read, Topic("t"))], &[]);
    let mut request = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(text("g").into())
        .with_member_id(text("a"))
        .with_rebalance_timeout_ms(60_000)
        .with_subscribed_topic_regex(Some(text(".*")))
        .with_topic_partitions(Some(Vec::new()));
    let mut kafka = admin.kafka_user();
    let mut assigned_topics = || {
        let response = kafka.call(&request, 1);
        request.member_epoch = response.member_epoch;
        response.assignment.expect("a full heartbeat gets the assignment").topic_partitions.len()
    };
    assert_eq!(assigned_topics(), 1);
    admin.set_acls(&[(Read, Group("g")), (Read, Topic("t")), (Read, Topic("secret"))], &[]);
    eventually("the other topic is assigned", || assigned_topics() == 2);
    admin.set_acls(&[(Read, Group("g"))], &[]);
    let describe = ConsumerGroupDescribeRequest::default().with_group_ids(vec![text("g").into()]);
    let described = admin.kafka_user().call(&describe, 1).groups.remove(0);
    assert_eq!((described.error_code, described.members.len()), (29, 0), "TOPIC_AUTHORIZATION_FAILED");
    eventually("both topics are revoked", || assigned_topics() == 0);
}

#[test]
fn the_heartbeat_of_one_member_matches_the_pattern_of_another_by_the_acls_of_that_one() {
    let (_node, mut admin) = start();
    admin.run(&["REGISTER t"]);
    admin.start_coordinators();
    admin.set_acls(&[(Read, Group("g")), (Read, Topic("t"))], &[]);
    let join = |id: &str| {
        ConsumerGroupHeartbeatRequest::default()
            .with_group_id(text("g").into())
            .with_member_id(text(id))
            .with_rebalance_timeout_ms(60_000)
            .with_subscribed_topic_regex(Some(text("t|secret")))
    };
    assert_eq!(admin.kafka_user().call(&join("user"), 1).error_code, 0);
    let mut heartbeat = join("admin");
    // Only the administrator sends heartbeats. Returns the number of partitions of `secret` in each target.
    let mut shares = |admin: &mut Admin| -> Vec<usize> {
        heartbeat.member_epoch = admin.kafka.call(&heartbeat, 1).member_epoch;
        let describe = ConsumerGroupDescribeRequest::default().with_group_ids(vec![text("g").into()]);
        let members = admin.kafka.call(&describe, 1).groups.remove(0).members;
        let shares = members.iter().map(|member| {
            let mut topics = member.target_assignment.topic_partitions.iter();
            topics.find(|it| it.topic_name == name("secret")).map_or(0, |it| it.partitions.len())
        });
        shares.collect()
    };
    assert_eq!(shares(&mut admin), [0, 0]);
    admin.run(&["REGISTER secret partitions=5"]);
    eventually("the administrator gets the whole topic", || shares(&mut admin) == [5, 0]);
    admin.set_acls(&[(Read, Group("g")), (Read, Topic("t")), (Read, Topic("secret"))], &[]);
    eventually("the user gets a share", || shares(&mut admin) == [3, 2]);
}

#[test]
fn a_member_that_continues_as_another_user_loses_the_topics_that_this_user_may_not_describe() {
    let (_node, mut admin) = start();
    admin.run(&["REGISTER secret"]);
    admin.start_coordinators();
    admin.set_acls(&[(Read, Group("g"))], &[]);
    let mut request = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(text("g").into())
        .with_member_id(text("a"))
        .with_rebalance_timeout_ms(60_000)
        .with_subscribed_topic_regex(Some(text("secret")))
        .with_topic_partitions(Some(Vec::new()));
    let mut assigned_topics = |kafka: &mut Client| {
        let response = kafka.call(&request, 1);
        request.member_epoch = response.member_epoch;
        response.assignment.expect("a full heartbeat gets the assignment").topic_partitions.len()
    };
    assert_eq!(assigned_topics(&mut admin.kafka), 1);
    let mut user = admin.kafka_user();
    eventually("the topic is revoked", || assigned_topics(&mut user) == 0);
}

#[test]
fn only_a_client_that_may_describe_a_topic_is_told_its_leader() {
    let ((first, files), mut admin) = start();
    admin.run(&["REGISTER t replicas=1 rotate=load"]);
    let second = start_node(&files, 2, Some(&first));
    let mut admin = Admin::connect(second.address());
    let (_, epoch) = leader(&mut admin.kafka, 12);
    admin.set_acls(&[(Write, Topic("t"))], &[]);
    let expected = (1, epoch, vec![format!("1={}", first.address())]);
    eventually("the leader is named", || produce_hint(&mut admin.kafka_user()) == expected);
    admin.set_acls(&[(Write, Topic("t"))], &[(Describe, Topic("t"))]);
    assert_eq!(produce_hint(&mut admin.kafka_user()), (-1, -1, Vec::new()));
}
