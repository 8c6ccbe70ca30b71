//! The permissions of share groups, including those that are checked after a request has begun or ended.

use kafka_protocol::messages as m;
use walrus_security::acl::Operation::{AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write};
use walrus_security::acl::Resource::{self, Group, Topic};
use walrus_testkit::eventually;
use walrus_testkit::frames::{alter_request, name};

use super::table::Row;
use super::{start, text};
use crate::queues::{
    ACCEPT, DEAD_LETTER_TOPIC, Member, REJECT, acquired, configure, configure_topic, start_at_earliest, start_offset,
};

const T: Resource<'static> = Topic("t");
const Q: Resource<'static> = Group("q");

/// The group `reset` never has members.
pub fn rows() -> Vec<Row> {
    let group = |name| m::GroupId(text(name));
    vec![
        Row::kafka(&[(Read, Q), (Describe, T)], move |_| {
            m::ShareGroupHeartbeatRequest::default()
                .with_group_id(group("q"))
                .with_member_id(text("a"))
                .with_subscribed_topic_names(Some(vec![name("t")]))
        }),
        Row::kafka(&[(Describe, Group("g"))], move |_| {
            m::ShareGroupDescribeRequest::default().with_group_ids(vec![group("g")])
        })
        .fails_with("69"),
        Row::kafka(&[(Read, Q), (Read, T)], move |context| {
            use m::share_fetch_request::{FetchPartition, FetchTopic};
            let topic = FetchTopic::default()
                .with_topic_id(context.topic.topic_id)
                .with_partitions(vec![FetchPartition::default()]);
            m::ShareFetchRequest::default()
                .with_group_id(Some(group("q")))
                .with_member_id(Some(text("a")))
                .with_topics(vec![topic])
        }),
        Row::kafka(&[(Read, Q)], move |_| {
            m::ShareAcknowledgeRequest::default()
                .with_group_id(Some(group("q")))
                .with_member_id(Some(text("b")))
                .with_share_session_epoch(1)
        })
        .fails_with("122"),
        Row::kafka(&[(Describe, Q), (Describe, T)], move |_| {
            use m::describe_share_group_offsets_request::{
                DescribeShareGroupOffsetsRequestGroup, DescribeShareGroupOffsetsRequestTopic,
            };
            let topic =
                DescribeShareGroupOffsetsRequestTopic::default().with_topic_name(name("t")).with_partitions(vec![0]);
            let asked = DescribeShareGroupOffsetsRequestGroup::default()
                .with_group_id(group("q"))
                .with_topics(Some(vec![topic]));
            m::DescribeShareGroupOffsetsRequest::default().with_groups(vec![asked])
        }),
        Row::kafka(&[(Read, Group("reset")), (Read, T)], move |_| {
            use m::alter_share_group_offsets_request::{
                AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
            };
            let topic = AlterShareGroupOffsetsRequestTopic::default()
                .with_topic_name(name("t"))
                .with_partitions(vec![AlterShareGroupOffsetsRequestPartition::default()]);
            m::AlterShareGroupOffsetsRequest::default().with_group_id(group("reset")).with_topics(vec![topic])
        }),
        Row::kafka(&[(Delete, Group("reset")), (Read, T)], move |_| {
            let topic = m::delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestTopic::default()
                .with_topic_name(name("t"));
            m::DeleteShareGroupOffsetsRequest::default().with_group_id(group("reset")).with_topics(vec![topic])
        })
        .fails_with("3"),
        Row::kafka(&[(DescribeConfigs, Q)], |_| {
            let resource = m::describe_configs_request::DescribeConfigsResource::default().with_resource_type(32);
            m::DescribeConfigsRequest::default().with_resources(vec![resource.with_resource_name(text("q"))])
        }),
        Row::kafka(&[(AlterConfigs, Q)], |_| {
            let mut request = alter_request("q", "share.delivery.count.limit", Some("3"));
            request.resources[0].resource_type = 32;
            request
        }),
    ]
}

#[test]
fn a_member_whose_permission_is_revoked_during_a_wait_gets_and_acknowledges_nothing() {
    let (_node, mut admin) = start();
    admin.run(&["REGISTER t", "PUT t allowed"]);
    start_at_earliest(&mut admin.kafka);
    admin.set_acls(&[(Read, Q), (Read, T)], &[]);
    let mut member = Member::join(admin.kafka_user(), "a");
    member.take(1);
    member.send_fetch(1, 20_000);
    admin.deny((Read, T));
    admin.run(&["PUT t secret"]);
    assert_eq!((acquired(&member.receive()), member.ack(0, &[ACCEPT])), (vec![], 29));
    assert_eq!(Member::join(admin.kafka, "b").take(9), [(1, 1)]);
}

#[test]
fn a_dead_letter_needs_the_permissions_of_the_user_who_named_its_topic() {
    let (_node, mut admin) = start();
    admin.run(&["REGISTER t", "REGISTER letters", "PUT t secret"]);
    configure_topic(&mut admin.kafka, "letters", "errors.deadletterqueue.group.enable", "true");
    let grants = [(AlterConfigs, Q), (Write, Topic("letters")), (Read, T)];
    for (count, code) in [(1, 29), (2, 0)] {
        admin.set_acls(&grants[..count], &[]);
        assert_eq!(configure(&mut admin.kafka_user(), DEAD_LETTER_TOPIC, "letters"), code);
    }
    start_at_earliest(&mut admin.kafka);
    let mut member = Member::join(super::kafka_as(admin.address, "admin", super::ADMIN_PASSWORD), "a");
    member.take(1);
    member.ack(0, &[REJECT]);
    assert_eq!(admin.text.call("FETCH letters 0 1 1000 500"), "OK 0 0\n");
    admin.set_acls(&grants, &[]);
    eventually("the letter is written", || start_offset(&mut admin.kafka) == Some(1));
}
