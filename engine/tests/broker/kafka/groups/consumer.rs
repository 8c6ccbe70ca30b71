//! Consumer groups of KIP-848.

use std::io::Read;
use std::time::{Duration, Instant};

use kafka_protocol::messages::consumer_group_describe_response::DescribedGroup;
use kafka_protocol::messages::consumer_group_heartbeat_request::TopicPartitions;
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::{ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest};

use super::*;

const COORDINATOR_LOAD_IN_PROGRESS: i16 = 14;
const UNKNOWN_MEMBER_ID: i16 = 25;
const UNSUPPORTED: i16 = 35;
const STALE_MEMBER_EPOCH: i16 = 113;

/// The client side of a member.
struct Consumer {
    client: Client,
    /// The next heartbeat, without the owned partitions.
    request: ConsumerGroupHeartbeatRequest,
    assignment: Vec<TopicPartitions>,
    owned: Vec<TopicPartitions>,
}

fn connect(broker: &TestBroker) -> Client {
    Member::new(broker, None).client
}

/// Starts a broker that has the topic `t` with two partitions.
fn start(change: impl FnOnce(&mut walrus_config::Config)) -> TestBroker {
    let broker = TestBroker::start_with(change);
    assert_eq!(broker.client().call("REGISTER t partitions=2"), "OK");
    broker
}

impl Consumer {
    fn new(broker: &TestBroker, id: &str) -> Self {
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(group())
            .with_member_id(text(id))
            .with_rebalance_timeout_ms(60_000)
            .with_subscribed_topic_names(Some(vec![name("t")]));
        Consumer { client: connect(broker), request, assignment: Vec::new(), owned: Vec::new() }
    }

    fn next_request(&self) -> ConsumerGroupHeartbeatRequest {
        self.request.clone().with_topic_partitions(Some(self.owned.clone()))
    }

    /// Sends a heartbeat and returns its error code. The member does not act on the assignment yet.
    fn heartbeat(&mut self) -> i16 {
        let response = self.client.call(&self.next_request(), 1);
        if response.error_code == 0 {
            self.request.member_epoch = response.member_epoch;
        }
        if let Some(assignment) = response.assignment {
            let topics = assignment.topic_partitions.into_iter();
            let convert = |id, partitions| TopicPartitions::default().with_topic_id(id).with_partitions(partitions);
            self.assignment = topics.map(|topic| convert(topic.topic_id, topic.partitions)).collect();
        }
        response.error_code
    }

    fn partitions(&self) -> Vec<i32> {
        self.assignment.iter().flat_map(|topic| topic.partitions.clone()).collect()
    }

    /// Follows the assignments until one has this many partitions. That one is not acknowledged yet.
    fn wait_for(&mut self, count: usize) {
        eventually(&format!("the member has {count} partitions"), || {
            self.owned = self.assignment.clone();
            assert_eq!(self.heartbeat(), 0);
            self.partitions().len() == count
        });
    }

    fn acknowledge(&mut self) {
        self.owned = self.assignment.clone();
        assert_eq!(self.heartbeat(), 0);
    }

    fn leave(&mut self, epoch: i32) {
        self.request.member_epoch = epoch;
        assert_eq!((self.heartbeat(), self.request.member_epoch), (0, epoch));
    }

    fn commit(&mut self, epoch: i32, partition: i32, version: i16) -> i16 {
        let partition = OffsetCommitRequestPartition::default().with_partition_index(partition);
        let topic = OffsetCommitRequestTopic::default().with_name(name("t")).with_partitions(vec![partition]);
        let request = OffsetCommitRequest::default()
            .with_group_id(group())
            .with_member_id(self.request.member_id.clone())
            .with_generation_id_or_member_epoch(epoch)
            .with_topics(vec![topic]);
        self.client.call(&request, version).topics[0].partitions[0].error_code
    }

    fn describe(&mut self) -> DescribedGroup {
        self.client.call(&ConsumerGroupDescribeRequest::default().with_group_ids(vec![group()]), 1).groups.remove(0)
    }
}

/// Returns two members. The first has been told to revoke one of its two partitions, and has not done so.
fn revoking(broker: &TestBroker, rebalance_ms: i32) -> (Consumer, Consumer) {
    let (mut a, mut b) = (Consumer::new(broker, "a"), Consumer::new(broker, "b"));
    a.request.rebalance_timeout_ms = rebalance_ms;
    a.wait_for(2);
    assert_eq!((a.request.member_epoch, b.heartbeat()), (2, 0));
    a.wait_for(1);
    (a, b)
}

#[test]
fn a_partition_moves_only_after_its_revocation_even_across_a_restart() {
    let mut broker = start(|_| {});
    let (mut a, mut b) = revoking(&broker, 60_000);
    assert_eq!((a.heartbeat(), a.request.member_epoch, b.heartbeat(), b.partitions()), (0, 2, 0, vec![]));
    broker.restart();
    b.client = connect(&broker);
    assert_eq!((b.heartbeat(), b.partitions(), b.describe().group_state.as_str()), (0, vec![], "Reconciling"));
    a.client = connect(&broker);
    a.acknowledge();
    b.wait_for(1);
    assert_eq!((a.partitions(), b.partitions()), (vec![0], vec![1]));
    let group = a.describe();
    assert_eq!((group.group_state.as_str(), group.assignor_name.as_str(), group.group_epoch), ("Stable", "uniform", 3));
    assert_eq!(group.members[1].assignment.topic_partitions[0].topic_name, name("t"));
    b.leave(-1);
    a.wait_for(2);
}

#[test]
fn a_delayed_heartbeat_does_not_acknowledge_a_revocation() {
    let broker = start(|_| {});
    let mut abandoned = connect(&broker);
    let (a, mut b) = revoking(&broker, 60_000);
    abandoned.send(&a.request.clone().with_topic_partitions(Some(Vec::new())), 1);
    assert_eq!(abandoned.raw.stream.read(&mut [0]).unwrap_or(0), 0, "the connection is closed");
    assert_eq!((b.heartbeat(), b.partitions()), (0, vec![]));
}

#[test]
fn an_older_epoch_may_commit_only_what_the_member_has_owned_since() {
    let broker = start(|_| {});
    let (mut a, mut b) = revoking(&broker, 60_000);
    assert_eq!(a.commit(2, 1, 9), 0, "the member commits before it revokes");
    a.acknowledge();
    b.wait_for(1);
    assert_eq!([a.commit(2, 0, 9), a.commit(2, 1, 9), a.commit(2, 1, 8)], [0, STALE_MEMBER_EPOCH, UNSUPPORTED]);
    assert_eq!(a.commit(3, 0, 8), UNSUPPORTED, "only version 9 has member epochs");
    assert_eq!([b.commit(2, 1, 9), b.commit(3, 1, 9), b.commit(4, 1, 9)], [STALE_MEMBER_EPOCH, 0, STALE_MEMBER_EPOCH]);
    for (id, epoch, code) in [(Some("a"), 3, 0), (Some("a"), 2, 113), (Some("c"), 3, 25), (None, -1, 0)] {
        let asked = OffsetFetchRequestGroup::default().with_group_id(group()).with_member_id(id.map(text));
        let request = OffsetFetchRequest::default().with_groups(vec![asked.with_member_epoch(epoch)]);
        assert_eq!(a.client.call(&request, 9).groups[0].error_code, code);
    }
    // The previous epoch stands for a lost response, unless the member owns what it should not.
    a.request.member_epoch = 2;
    assert_eq!((a.heartbeat(), a.request.member_epoch), (0, 3));
    (a.request.member_epoch, a.owned) = (2, b.assignment.clone());
    assert_eq!(a.heartbeat(), 110);
}

#[test]
fn a_consumer_with_a_member_id_but_no_epoch_commits_only_while_the_group_has_no_members() {
    let broker = start(|_| {});
    let (mut manual, mut member) = (Consumer::new(&broker, "manual"), Consumer::new(&broker, "member"));
    assert_eq!(manual.commit(1, 0, 9), UNKNOWN_MEMBER_ID);
    assert_eq!([manual.commit(-1, 0, 9), manual.commit(-1, 1, 9)], [0, 0], "the first commit creates the group");
    member.wait_for(2);
    assert_eq!(manual.commit(1, 0, 8), UNKNOWN_MEMBER_ID);
    assert_eq!([manual.commit(-1, 0, 9), member.commit(-1, 0, 9)], [UNKNOWN_MEMBER_ID, STALE_MEMBER_EPOCH]);
    member.leave(-1);
    assert_eq!(manual.commit(-1, 0, 9), 0);
}

#[test]
fn a_member_that_does_not_revoke_in_time_is_evicted_despite_its_heartbeats() {
    let broker = start(|_| {});
    let (mut a, mut b) = revoking(&broker, 200);
    eventually("the member is evicted", || a.heartbeat() == UNKNOWN_MEMBER_ID);
    b.wait_for(2);
}

#[test]
fn a_silent_member_is_evicted_and_its_empty_group_deleted() {
    let broker = start(|config| config.groups.consumer_session_timeout_ms = 1000);
    let mut a = Consumer::new(&broker, "a");
    a.wait_for(2);
    eventually("the group is gone", || a.describe().error_code == 69);
    assert_eq!(a.heartbeat(), UNKNOWN_MEMBER_ID, "this error makes a client join again");
}

#[test]
fn the_successor_of_a_static_member_inherits_its_partitions() {
    let broker = start(|_| {});
    let [mut old, mut new] = ["old", "new"].map(|id| Consumer::new(&broker, id));
    (old.request.instance_id, new.request.instance_id) = (Some(text("i")), Some(text("i")));
    old.wait_for(2);
    assert_eq!(new.heartbeat(), 111);
    old.leave(-2);
    assert_eq!((new.heartbeat(), new.request.member_epoch, new.partitions()), (0, 2, vec![0, 1]));
    old.request.member_epoch = 2;
    assert_eq!(old.heartbeat(), 82);
    let removed = MemberIdentity::default().with_group_instance_id(Some(text("i")));
    let left = old.client.call(&LeaveGroupRequest::default().with_group_id(group()).with_members(vec![removed]), 4);
    assert_eq!((left.members[0].error_code, new.heartbeat()), (0, UNKNOWN_MEMBER_ID));
}

#[test]
fn a_pattern_follows_new_growing_and_deleted_topics() {
    let broker = start(|_| {});
    let (mut a, mut admin) = (Consumer::new(&broker, "a"), broker.client());
    (a.request.subscribed_topic_names, a.request.subscribed_topic_regex) = (None, Some(text("t|u.*")));
    a.wait_for(2);
    a.request.subscribed_topic_regex = None;
    assert_eq!([admin.call("REGISTER tt"), admin.call("REGISTER u1")], ["OK", "OK"]);
    a.wait_for(3);
    let grown = CreatePartitionsTopic::default().with_name(name("t")).with_count(4).with_assignments(None);
    assert_eq!(a.client.call(&CreatePartitionsRequest::default().with_topics(vec![grown]), 1).results[0].error_code, 0);
    a.wait_for(5);
    assert_eq!(admin.call("DELETE t"), "OK");
    a.wait_for(1);
    a.request.subscribed_topic_regex = Some(text(""));
    a.wait_for(0);
}

/// Returns three members that subscribe to the topics `u…` with two patterns, and have one partition of `u0` each.
fn with_patterns(broker: &TestBroker) -> [Consumer; 3] {
    assert_eq!(broker.client().call("REGISTER u0 partitions=3"), "OK");
    let mut members = [("a", "u.*"), ("b", "u.*"), ("c", "u[0-9]")].map(|(id, pattern)| {
        let mut member = Consumer::new(broker, id);
        member.request.subscribed_topic_names = None;
        member.request.subscribed_topic_regex = Some(text(pattern));
        member
    });
    eventually("the group is stable", || {
        members.iter_mut().for_each(Consumer::acknowledge);
        members[0].describe().group_state.as_str() == "Stable"
    });
    members
}

/// Sends heartbeats of one member until `topic` is in the targets. Returns the number of its partitions in each target.
fn shares_of(topic: &str, member: &mut Consumer) -> Vec<usize> {
    let mut shares = Vec::new();
    eventually("the topic is assigned", || {
        member.acknowledge();
        let targets = member.describe().members.into_iter().map(|member| member.target_assignment.topic_partitions);
        let share = targets.map(|all| all.into_iter().find(|it| it.topic_name == name(topic)));
        shares = share.map(|found| found.map_or(0, |it| it.partitions.len())).collect();
        shares.iter().any(|share| *share > 0)
    });
    shares
}

#[test]
fn one_heartbeat_matches_a_new_topic_for_all_members() {
    let broker = start(|_| {});
    let [mut a, ..] = with_patterns(&broker);
    assert_eq!(broker.client().call("REGISTER u1 partitions=3"), "OK");
    assert_eq!(shares_of("u1", &mut a), [1, 1, 1]);
    assert_eq!(shares_of("u0", &mut a), [1, 1, 1]);
    assert_eq!(broker.client().call("REGISTER ux partitions=2"), "OK");
    assert_eq!(shares_of("ux", &mut a), [1, 1, 0], "each member keeps its own pattern");
}

#[test]
fn a_new_coordinator_matches_a_new_topic_once_it_has_heard_from_all_members() {
    let mut broker = start(|_| {});
    let mut members = with_patterns(&broker);
    broker.restart();
    assert_eq!(broker.client().call("REGISTER u1 partitions=3"), "OK");
    let epoch = members[0].request.member_epoch;
    for member in &mut members {
        member.client = connect(&broker);
        assert_eq!(member.describe().group_epoch, epoch);
        member.acknowledge();
    }
    assert_eq!(shares_of("u1", &mut members[0]), [1, 1, 1]);
}

#[test]
fn a_member_need_not_revoke_a_deleted_topic_that_it_never_reported() {
    let broker = start(|_| {});
    let (mut a, mut admin) = (Consumer::new(&broker, "a"), broker.client());
    assert_eq!((a.heartbeat(), a.partitions()), (0, vec![0, 1]));
    assert_eq!([admin.call("DELETE t"), admin.call("REGISTER t partitions=3")], ["OK", "OK"]);
    eventually("the member gets the new topic", || {
        let assignment = a.client.call(&a.request, 1).assignment;
        assignment.is_some_and(|it| it.topic_partitions.iter().any(|topic| topic.partitions.len() == 3))
    });
}

#[test]
fn an_impossible_topic_name_does_not_block_a_subscription() {
    let broker = start(|_| {});
    let mut a = Consumer::new(&broker, "a");
    a.request.subscribed_topic_names = Some(vec![name("t/1"), name("t")]);
    a.wait_for(2);
}

#[test]
fn a_consumer_with_the_other_protocol_waits_until_the_members_have_left() {
    let broker = start(|_| {});
    let mut admin = connect(&broker);
    let mut notice = || {
        let mut described = admin.call(&DescribeGroupsRequest::default().with_groups(vec![group()]), 6);
        assert_eq!(described.groups[0].error_code, 0);
        described.groups.remove(0).error_message.map(|message| message.to_string())
    };
    let mut old = Member::new(&broker, None);
    old.join_and_sync();
    assert_eq!(notice(), None);
    let mut new = Consumer::new(&broker, "new");
    let sent = Instant::now();
    assert_eq!(new.heartbeat(), COORDINATOR_LOAD_IN_PROGRESS);
    assert!(sent.elapsed() >= Duration::from_millis(400), "the coordinator paces the retries");
    assert_eq!(old.heartbeat(), 0, "a consumer that waits causes no rebalance");
    assert!(notice().is_some_and(|notice| notice.contains("group.protocol=consumer")));
    let leave = LeaveGroupRequest::default().with_group_id(group()).with_member_id(text(&old.id));
    assert_eq!(old.client.call(&leave, 1).error_code, 0);
    new.wait_for(2);

    let mut reverted = Member::new(&broker, None);
    assert_eq!(reverted.try_join(10_000).error_code, COORDINATOR_LOAD_IN_PROGRESS);
    new.leave(-1);
    reverted.join_and_sync();
    assert_eq!(notice(), None);
}

#[test]
fn a_consumer_and_another_kind_of_member_do_not_wait_for_each_other() {
    let broker = start(|_| {});
    let worker = JoinGroupRequest::default()
        .with_group_id(group())
        .with_session_timeout_ms(60_000)
        .with_protocol_type(text("connect"))
        .with_protocols(vec![JoinGroupRequestProtocol::default().with_name(text("default"))]);
    let mut consumer = Consumer::new(&broker, "a");
    consumer.wait_for(2);
    assert_eq!(consumer.client.call(&worker, 3).error_code, 23, "INCONSISTENT_GROUP_PROTOCOL");
    consumer.leave(-1);
    assert_eq!(consumer.client.call(&worker, 3).error_code, 0);
    assert_eq!(Consumer::new(&broker, "b").heartbeat(), 69, "GROUP_ID_NOT_FOUND");
}

#[test]
fn a_group_changes_its_protocol_only_while_it_is_empty_and_keeps_its_offsets() {
    let mut broker = start(|_| {});
    let (mut a, mut classic) = (Consumer::new(&broker, "a"), Member::new(&broker, None));
    classic.join_and_sync();
    assert_eq!(a.describe().error_code, 69);
    let leave = LeaveGroupRequest::default().with_group_id(group()).with_member_id(text(&classic.id));
    assert_eq!(classic.client.call(&leave, 1).error_code, 0);
    a.wait_for(2);
    assert_eq!(a.commit(2, 0, 9), 0);
    eventually("the group is listed", || {
        let listed = a.client.call(&ListGroupsRequest::default().with_types_filter(vec![text("Consumer")]), 5);
        listed.groups.len() == 1
    });
    let described = a.client.call(&DescribeGroupsRequest::default().with_groups(vec![group()]), 6);
    assert_eq!(described.groups[0].error_code, 69, "only classic groups are described");
    let deleted = a.client.call(&DeleteGroupsRequest::default().with_groups_names(vec![group()]), 2);
    let partitions = vec![OffsetDeleteRequestPartition::default()];
    let topic = OffsetDeleteRequestTopic::default().with_name(name("t")).with_partitions(partitions);
    let offsets = a.client.call(&OffsetDeleteRequest::default().with_group_id(group()).with_topics(vec![topic]), 0);
    assert_eq!((deleted.results[0].error_code, offsets.topics[0].partitions[0].error_code), (68, 86));
    a.leave(-1);
    let mut classic = Member::new(&broker, None);
    classic.join_and_sync();
    broker.restart();
    classic.client = connect(&broker);
    assert_eq!(classic.heartbeat(), 0);
    let fetched = classic.client.call(&OffsetFetchRequest::default().with_group_id(group()).with_topics(None), 7);
    assert_eq!(fetched.topics[0].partitions[0].committed_offset, 0);
}

#[test]
fn invalid_heartbeats_get_the_errors_of_kafka() {
    let broker = start(|_| {});
    let Consumer { mut client, request, .. } = Consumer::new(&broker, "a");
    for (request, code) in [
        (request.clone().with_member_id(text("")), 42),
        (request.clone().with_rebalance_timeout_ms(-1), 42),
        (request.clone().with_subscribed_topic_names(None), 42),
        (request.clone().with_member_epoch(-2), 42),
        (request.clone().with_member_epoch(-3), 42),
        (request.clone().with_server_assignor(Some(text("sticky"))), 112),
        (request.clone().with_subscribed_topic_regex(Some(text("(?=a)"))), 128),
    ] {
        let response = client.call(&request, 1);
        assert_eq!((response.error_code, response.error_message.is_some()), (code, true), "{request:?}");
    }
    let joined = client.call(&request.with_member_id(text("")), 0);
    assert!(joined.member_id.is_some_and(|id| !id.is_empty()), "version 0 gets its id from the coordinator");
}

#[test]
fn without_an_assignment_interval_the_next_heartbeat_brings_a_change() {
    let broker = start(|config| {
        config.groups.consumer_heartbeat_interval_ms = 70;
        config.groups.consumer_assignment_interval_ms = 0;
    });
    let [mut a, mut b] = ["a", "b"].map(|id| Consumer::new(&broker, id));
    a.request.subscribed_topic_regex = Some(text("u.*"));
    a.wait_for(2);
    b.acknowledge();
    a.acknowledge();
    assert_eq!(a.partitions().len(), 1);

    a.acknowledge();
    b.leave(-1);
    assert_eq!(broker.client().call("REGISTER u"), "OK");
    a.acknowledge();
    assert_eq!(a.partitions().len(), 3);
    assert_eq!(a.client.call(&a.next_request(), 1).heartbeat_interval_ms, 70);
}

#[test]
fn with_kafkas_rules_an_empty_group_stays_until_it_is_deleted() {
    let broker = start(|config| {
        config.monitor_check_ms = 10;
        config.groups.empty_retention_ms = 600_000;
    });
    let mut a = Consumer::new(&broker, "a");
    a.wait_for(2);
    a.leave(-1);

    let share = kafka_protocol::messages::ShareGroupHeartbeatRequest::default()
        .with_group_id(group())
        .with_member_id(text("b"))
        .with_subscribed_topic_names(Some(vec![name("t")]));
    assert_eq!(a.client.call(&share, 1).error_code, 69, "the name is not free");
    assert_eq!(&*a.describe().group_state, "Empty");
    let deleted = a.client.call(&DeleteGroupsRequest::default().with_groups_names(vec![group()]), 2);
    assert_eq!(deleted.results[0].error_code, 0);
    a.request.member_epoch = 2;
    assert_eq!([a.heartbeat(), a.commit(2, 0, 9)], [69, 69]);
}
