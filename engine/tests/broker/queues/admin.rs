//! Membership, settings, resets and deletions.

use kafka_protocol::messages::alter_share_group_offsets_request::{
    AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use kafka_protocol::messages::delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestTopic;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::{
    AlterShareGroupOffsetsRequest, ConsumerGroupHeartbeatRequest, DeleteGroupsRequest, DeleteShareGroupOffsetsRequest,
    DescribeConfigsRequest, ListGroupsRequest, OffsetCommitRequest, ShareGroupDescribeRequest,
};
use walrus_testkit::eventually;
use walrus_testkit::frames::{alter_request, name};

use super::{ACCEPT, START, acquired, configure, group, join, start, start_offset};
use crate::kafka::client::Client;

fn reset(client: &mut Client, offset: i64) -> i16 {
    let partition = AlterShareGroupOffsetsRequestPartition::default().with_start_offset(offset);
    let topic =
        AlterShareGroupOffsetsRequestTopic::default().with_topic_name(name("t")).with_partitions(vec![partition]);
    let done =
        client.call(&AlterShareGroupOffsetsRequest::default().with_group_id(group()).with_topics(vec![topic]), 0);
    done.responses.first().map_or(done.error_code, |topic| topic.partitions[0].error_code)
}

fn delete_offsets(client: &mut Client) -> i16 {
    let topic = DeleteShareGroupOffsetsRequestTopic::default().with_topic_name(name("t"));
    let done =
        client.call(&DeleteShareGroupOffsetsRequest::default().with_group_id(group()).with_topics(vec![topic]), 0);
    done.responses.first().map_or(done.error_code, |topic| topic.error_code)
}

fn delete(client: &mut Client) -> i16 {
    client.call(&DeleteGroupsRequest::default().with_groups_names(vec![group()]), 2).results[0].error_code
}

#[test]
fn resets_and_deletions_need_an_empty_group() {
    let (broker, mut client) = start(3);
    let client = &mut client;
    let mut member = join(&broker, "a");
    member.take(2);
    assert_eq!([reset(client, 1), delete_offsets(client), delete(client)], [68; 3]);
    member.heartbeat(-1);
    assert_eq!((acquired(&member.fetch(9, 0)), member.ack(1, &[ACCEPT])), (vec![], 0), "it only keeps its locks");
    assert_eq!([reset(client, -1), reset(client, 1)], [42, 0]);
    member.subscribe();
    assert_eq!(member.take(9), [(1, 1), (2, 1)]);
    member.heartbeat(-1);
    assert_eq!([delete_offsets(client), delete_offsets(client)], [0, 3]);
    assert_eq!((start_offset(client), delete(client), delete(client)), (None, 0, 69));
}

#[test]
fn a_member_gets_its_assignment_when_it_may_have_changed_and_is_evicted_without_heartbeats() {
    let (broker, mut client) = start(0);
    let mut member = join(&broker, "a");
    let epoch = member.heartbeat(0).member_epoch;
    assert_eq!(epoch, 3, "as in Kafka: 1 for the group, 2 for its member, and 3 for its partitions");
    assert_eq!((member.heartbeat(epoch).assignment, member.heartbeat(epoch + 1).error_code), (None, 110));
    join(&broker, "b");
    assert!(member.heartbeat(epoch).assignment.is_some());
    let request =
        ShareGroupDescribeRequest::default().with_group_ids(vec![group()]).with_include_authorized_operations(true);
    let described = client.call(&request, 1).groups.remove(0);
    assert_eq!(
        (&*described.group_id, &*described.group_state, described.group_epoch),
        (&*group(), "Stable", epoch + 1)
    );
    assert!(described.assignment_epoch == described.group_epoch && described.authorized_operations > 0);
    assert_eq!(described.members[1].assignment.topic_partitions[0].partitions, [0]);
    configure(&mut client, "share.heartbeat.interval.ms", "100");
    configure(&mut client, "share.session.timeout.ms", "1000");
    eventually("the members are evicted", || &*client.call(&request, 1).groups[0].group_state == "Empty");
    assert_eq!(member.heartbeat(epoch).error_code, 25);
}

#[test]
fn a_name_belongs_to_one_kind_of_group() {
    let (_broker, mut client) = start(0);
    let client = &mut client;
    let topic = OffsetCommitRequestTopic::default()
        .with_name(name("t"))
        .with_partitions(vec![OffsetCommitRequestPartition::default()]);
    let commit = OffsetCommitRequest::default().with_group_id(group()).with_topics(vec![topic]);
    let commit = |client: &mut Client| client.call(&commit, 9).topics[0].partitions[0].error_code;
    let join = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group())
        .with_rebalance_timeout_ms(1000)
        .with_subscribed_topic_names(Some(vec![name("t")]));
    assert_eq!([commit(client), client.call(&join, 0).error_code], [69, 69]);
    assert_eq!(reset(client, 0), 0);
    assert_eq!(&*client.call(&ListGroupsRequest::default(), 5).groups[0].group_type, "share");
    assert_eq!([delete(client), commit(client)], [0, 69], "the settings still have the name");

    let mut restore_default = alter_request("q", START, None);
    restore_default.resources[0].resource_type = 32;
    assert_eq!(client.call(&restore_default, 1).responses[0].error_code, 0);
    assert_eq!([commit(client), reset(client, 0), configure(client, START, "latest")], [0, 69, 40]);
}

#[test]
fn an_invalid_setting_changes_nothing_and_every_setting_is_documented() {
    let (_broker, mut client) = start(0);
    for (setting, value) in [
        (START, "sideways"),
        ("share.record.lock.duration.ms", "999"),
        ("share.session.timeout.ms", "5000"),
        ("consumer.session.timeout.ms", "50000"),
    ] {
        assert_eq!(configure(&mut client, setting, value), 40, "{setting}");
    }
    let resource = DescribeConfigsResource::default().with_resource_type(32).with_resource_name("q".into());
    let configs =
        client.call(&DescribeConfigsRequest::default().with_resources(vec![resource]), 4).results.remove(0).configs;
    let own: Vec<_> = configs.iter().filter(|it| it.config_source == 8).map(|it| it.value.as_deref()).collect();
    assert_eq!(own, [Some("earliest")]);
    for config in configs {
        assert!(include_str!("../../../../docs/queues.md").contains(&format!("| `{}` |", config.name)), "{config:?}");
    }
}

#[test]
fn settings_neither_create_a_group_nor_go_with_it() {
    let (broker, mut client) = start(1);
    let listed = |client: &mut Client| client.call(&ListGroupsRequest::default(), 5).groups.len();
    assert_eq!((listed(&mut client), delete(&mut client)), (0, 69));
    assert_eq!((reset(&mut client, 1), listed(&mut client)), (0, 1));
    assert_eq!((delete(&mut client), listed(&mut client)), (0, 0));
    assert_eq!(join(&broker, "a").take(1), [(0, 1)], "the group still starts at the earliest offset");
}
