//! Consumer groups: rebalancing, static membership and committed offsets.

mod consumer;
mod rejected;

use std::thread;

use bytes::Bytes;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::offset_delete_request::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    CreatePartitionsRequest, DeleteGroupsRequest, DescribeGroupsRequest, FindCoordinatorRequest, GroupId,
    HeartbeatRequest, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest, ListGroupsRequest, OffsetCommitRequest,
    OffsetDeleteRequest, OffsetFetchRequest, SyncGroupRequest,
};
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records::Compression;
use walrus_common::platform::clock::now_ms;
use walrus_testkit::eventually;
use walrus_testkit::frames::{batch, name};

use super::client::{Client, fetch_request, records};
use super::leaders::commit_and_fetch;
use crate::support::TestBroker;

fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

fn group() -> GroupId {
    GroupId(text("g"))
}

/// The client side of a group member.
struct Member {
    client: Client,
    id: String,
    instance: Option<String>,
    generation: i32,
    /// The subscription sent in `JoinGroup`.
    metadata: Bytes,
    rebalance_ms: i32,
}

impl Member {
    fn new(broker: &TestBroker, instance: Option<&str>) -> Self {
        let mut client = Client::connect(broker);
        let find = FindCoordinatorRequest::default().with_key(text("g"));
        eventually("there is a coordinator", || client.call(&find, 2).error_code == 0);
        let (id, instance, metadata) = (String::new(), instance.map(str::to_owned), Bytes::from("topics"));
        Member { client, id, instance, generation: -1, metadata, rebalance_ms: 10_000 }
    }

    fn try_join(&mut self, session_ms: i32) -> JoinGroupResponse {
        let protocol =
            JoinGroupRequestProtocol::default().with_name(text("range")).with_metadata(self.metadata.clone());
        let request = JoinGroupRequest::default()
            .with_group_id(group())
            .with_session_timeout_ms(session_ms)
            .with_rebalance_timeout_ms(self.rebalance_ms)
            .with_member_id(text(&self.id))
            .with_group_instance_id(self.instance.as_deref().map(text))
            .with_protocol_type(text("consumer"))
            .with_protocols(vec![protocol]);
        let joined = self.client.call(&request, 5);
        if !joined.member_id.is_empty() {
            self.id = joined.member_id.to_string();
        }
        self.generation = joined.generation_id;
        joined
    }

    /// Joins the group, retrying with the assigned id after `MEMBER_ID_REQUIRED`.
    fn join(&mut self) -> JoinGroupResponse {
        let mut joined = self.try_join(10_000);
        if joined.error_code == 79 {
            joined = self.try_join(10_000);
        }
        assert_eq!(joined.error_code, 0);
        joined
    }

    fn sync(&mut self, joined: &JoinGroupResponse) -> (i16, Bytes) {
        let given = |member: &kafka_protocol::messages::join_group_response::JoinGroupResponseMember| {
            let reads = Bytes::from(format!("for {}", member.member_id.as_str()));
            SyncGroupRequestAssignment::default().with_member_id(member.member_id.clone()).with_assignment(reads)
        };
        let request = SyncGroupRequest::default()
            .with_group_id(group())
            .with_generation_id(self.generation)
            .with_member_id(text(&self.id))
            .with_group_instance_id(self.instance.as_deref().map(text))
            .with_assignments(joined.members.iter().map(given).collect());
        let shared = self.client.call(&request, 3);
        (shared.error_code, shared.assignment)
    }

    fn join_and_sync(&mut self) {
        let joined = self.join();
        assert_eq!(self.sync(&joined), (0, Bytes::from(format!("for {}", self.id))));
    }

    fn heartbeat(&mut self) -> i16 {
        let request = HeartbeatRequest::default()
            .with_group_id(group())
            .with_generation_id(self.generation)
            .with_member_id(text(&self.id))
            .with_group_instance_id(self.instance.as_deref().map(text));
        self.client.call(&request, 3).error_code
    }

    fn leave(&mut self) -> i16 {
        let member = MemberIdentity::default().with_member_id(text(&self.id));
        let request = LeaveGroupRequest::default().with_group_id(group()).with_members(vec![member]);
        self.client.call(&request, 3).members[0].error_code
    }

    fn commit(&mut self, offset: i64) -> i16 {
        let partition = OffsetCommitRequestPartition::default()
            .with_committed_offset(offset)
            .with_committed_metadata(Some(text("a note")));
        let topic = OffsetCommitRequestTopic::default().with_name(name("t")).with_partitions(vec![partition]);
        let request = OffsetCommitRequest::default()
            .with_group_id(group())
            .with_generation_id_or_member_epoch(self.generation)
            .with_member_id(text(&self.id))
            .with_topics(vec![topic]);
        self.client.call(&request, 6).topics[0].partitions[0].error_code
    }
}

/// Returns the group's committed offset for topic `t`, or -1 if there is none.
fn committed_offset(broker: &TestBroker) -> i64 {
    let mut client = Client::connect(broker);
    let topic = OffsetFetchRequestTopic::default().with_name(name("t")).with_partition_indexes(vec![0]);
    let request = OffsetFetchRequest::default().with_group_id(group()).with_topics(Some(vec![topic]));
    let mut offset = -1;
    eventually("the coordinator answers", || {
        let found = client.call(&request, 5);
        offset = found.topics.first().map_or(-1, |topic| topic.partitions[0].committed_offset);
        found.error_code == 0
    });
    offset
}

#[test]
fn the_group_rebalances_when_a_member_joins_or_leaves() {
    let broker = TestBroker::start();
    let mut first = Member::new(&broker, None);
    assert_eq!(first.try_join(10_000).error_code, 79, "MEMBER_ID_REQUIRED");
    first.join_and_sync();
    assert_eq!((first.generation, first.heartbeat()), (1, 0));
    let mut second = Member::new(&broker, None);
    let joining = thread::spawn(move || {
        second.join_and_sync();
        second
    });
    eventually("the first member is asked to rejoin", || first.heartbeat() == 27);
    first.join_and_sync();
    let mut second = joining.join().expect("no panic");
    assert_eq!((first.generation, second.generation), (2, 2));
    assert_eq!((first.heartbeat(), second.heartbeat()), (0, 0));
    assert_eq!((second.leave(), second.leave()), (0, 25), "UNKNOWN_MEMBER_ID");
    assert_eq!(first.heartbeat(), 27, "REBALANCE_IN_PROGRESS");
    first.join_and_sync();
    first.generation = 2;
    assert_eq!(first.heartbeat(), 22, "ILLEGAL_GENERATION");
}

#[test]
fn a_member_is_evicted_after_its_session_timeout() {
    let broker = TestBroker::start_with(|config| config.groups.min_session_timeout_ms = 1000);
    let mut unresponsive = Member::new(&broker, None);
    unresponsive.try_join(1000);
    unresponsive.try_join(1000);
    let client = &mut Client::connect(&broker);
    let describe = DescribeGroupsRequest::default().with_groups(vec![group()]);
    eventually("the group is empty", || client.call(&describe, 4).groups[0].members.is_empty());
    assert_eq!(unresponsive.heartbeat(), 25, "UNKNOWN_MEMBER_ID");
}

#[test]
fn a_static_member_rejoins_without_a_rebalance() {
    let mut broker = TestBroker::start();
    let mut member = Member::new(&broker, Some("one"));
    let joined = member.join();
    let (_, reads) = member.sync(&joined);
    let mut again = Member::new(&broker, Some("one"));
    let joined = again.join();
    assert_eq!((again.generation, joined.members.len()), (1, 1), "the leader still receives the subscriptions");
    assert_eq!(again.sync(&joined), (0, reads));
    assert_eq!(member.heartbeat(), 82, "FENCED_INSTANCE_ID");
    assert_eq!(again.heartbeat(), 0);
    // Another join by the leader, as after it has found new partitions, does trigger a rebalance.
    again.join_and_sync();
    assert_eq!(again.generation, 2);
    broker.restart();
    let (id, generation) = (again.id, again.generation);
    let mut again = Member { id, generation, ..Member::new(&broker, Some("one")) };
    eventually("the coordinator recognizes the static member", || again.heartbeat() == 0);
}

#[test]
fn a_static_member_can_rejoin_before_the_assignment() {
    let broker = TestBroker::start();
    let mut leader = Member::new(&broker, Some("one"));
    assert_eq!(leader.join().leader.as_str(), leader.id);
    let mut again = Member::new(&broker, Some("one"));
    again.join_and_sync();
    assert_eq!((again.heartbeat(), leader.heartbeat()), (0, 82));
}

/// Groups are mapped to sixteen partitions, so the topic must have that many.
#[test]
fn a_client_cannot_configure_or_delete_the_internal_topic() {
    let broker = TestBroker::start();
    assert_eq!(broker.client().call("REGISTER __consumer_offsets partitions=1"), "OK");
    let mut client = Client::connect(&broker);
    assert!(
        broker.client().call("DELETE __consumer_offsets").starts_with("ERR BadRequest"),
        "deleting the internal topic would lose committed offsets"
    );
    assert_eq!(client.produce("__consumer_offsets", batch(&["x"], Compression::None)).error_code, 17, "INVALID_TOPIC");
    for group in ["a", "b", "c", "d", "e"] {
        let find = FindCoordinatorRequest::default().with_key(text(group));
        eventually("each group has a coordinator", || client.call(&find, 2).error_code == 0);
    }
}

#[test]
#[cfg(target_os = "linux")]
fn a_group_joins_and_commits_on_a_full_disk_while_the_reserve_lasts() {
    const DISK_BYTES: u64 = 96 << 20;
    let mount_point = tempfile::tempdir().expect("temp dir");
    let mounted = walrus_faults::SmallDisk::mount(mount_point.path(), DISK_BYTES, 10_000);
    let Some(disk) = walrus_faults::or_skip(mounted) else { return };
    let broker = TestBroker::start_with(|config| config.data_dir = mount_point.path().join("data"));
    let mut producer = broker.client();
    producer.call("REGISTER t");
    let mut member = Member::new(&broker, None);

    // Producers take everything but the reserve of 4.8 MiB, and another program takes a part of that.
    let record = [b"PUT t ".as_slice(), &vec![b'x'; 500_000]].concat();
    let mut is_full = || producer.call(&record).starts_with("ERR DiskFull ");
    assert!((0..1000).any(|_| is_full()), "the disk never fills");
    disk.fill(1 << 20).expect("the disk is filled");

    member.join_and_sync();
    assert_eq!((member.commit(5), committed_offset(&broker)), (0, 5));
    assert!(is_full(), "producers do not get the reserve");
}

#[test]
fn committed_offsets_and_members_survive_a_coordinator_restart() {
    let mut broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let mut member = Member::new(&broker, None);
    assert_eq!(committed_offset(&broker), -1);
    member.join_and_sync();
    assert_eq!((member.commit(5), committed_offset(&broker)), (0, 5));
    assert_eq!((member.commit(7), committed_offset(&broker)), (0, 7));
    broker.restart();
    assert_eq!(committed_offset(&broker), 7);
    let (id, generation) = (member.id, member.generation);
    let mut member = Member { id, generation, ..Member::new(&broker, None) };
    eventually("the coordinator answers", || member.heartbeat() == 0);
    assert_eq!((member.generation, member.commit(9), committed_offset(&broker)), (1, 0, 9));
    member.generation = 0;
    assert_eq!(member.commit(1), 22, "ILLEGAL_GENERATION");
    // Deleting a topic deletes its committed offsets.
    broker.client().call("DELETE t");
    broker.client().call("REGISTER t");
    assert_eq!(committed_offset(&broker), -1);
}

#[test]
fn groups_are_listed_described_and_deleted() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let mut member = Member::new(&broker, None);
    member.join_and_sync();
    member.commit(3);
    let client = &mut Client::connect(&broker);
    let listed = client.call(&ListGroupsRequest::default(), 2).groups;
    assert_eq!((listed.len(), listed[0].group_id.as_str()), (1, "g"));
    let describe = DescribeGroupsRequest::default().with_groups(vec![group(), GroupId(text("unknown"))]);
    let described = client.call(&describe, 4).groups;
    assert_eq!((described[0].group_state.as_str(), described[0].members.len()), ("Stable", 1));
    assert_eq!(described[0].members[0].client_host.as_str(), "/127.0.0.1");
    assert_eq!((described[1].group_state.as_str(), described[1].error_code), ("Dead", 0));
    let delete = DeleteGroupsRequest::default().with_groups_names(vec![group()]);
    assert_eq!(client.call(&delete, 1).results[0].error_code, 68, "NON_EMPTY_GROUP");
    let partition = OffsetDeleteRequestPartition::default();
    let topic = OffsetDeleteRequestTopic::default().with_name(name("t")).with_partitions(vec![partition]);
    let delete_offsets = OffsetDeleteRequest::default().with_group_id(group()).with_topics(vec![topic]);
    assert_eq!(
        (client.call(&delete_offsets, 0).topics[0].partitions[0].error_code, committed_offset(&broker)),
        (86, 3),
        "a member whose subscription cannot be decoded may read the topic"
    );
    member.leave();
    assert_eq!((client.call(&delete_offsets, 0).error_code, committed_offset(&broker)), (0, -1));
    eventually("a group without members or offsets is removed", || {
        client.call(&ListGroupsRequest::default(), 2).groups.is_empty()
    });
    let mut member = Member::new(&broker, None);
    member.join_and_sync();
    member.commit(3);
    member.leave();
    assert_eq!(client.call(&delete, 1).results[0].error_code, 0);
    assert_eq!(committed_offset(&broker), -1);
}

#[test]
fn only_offsets_of_unsubscribed_topics_can_be_deleted() {
    let broker = TestBroker::start();
    for topic in ["t", "u"] {
        broker.client().call(format!("REGISTER {topic}"));
    }
    let mut member = Member::new(&broker, None);
    // A version 0 subscription to topic `u`, without user data.
    member.metadata = Bytes::from_static(b"\0\0\0\0\0\x01\0\x01u\xff\xff\xff\xff");
    member.join_and_sync();
    assert_eq!(member.commit(3), 0);
    let partition = || vec![OffsetDeleteRequestPartition::default()];
    let topic = |topic| OffsetDeleteRequestTopic::default().with_name(name(topic)).with_partitions(partition());
    let delete_offsets =
        OffsetDeleteRequest::default().with_group_id(group()).with_topics(vec![topic("t"), topic("u"), topic("typo")]);
    let deleted = Client::connect(&broker).call(&delete_offsets, 0);
    let codes: Vec<i16> = deleted.topics.iter().map(|topic| topic.partitions[0].error_code).collect();
    assert_eq!(
        (deleted.error_code, codes, committed_offset(&broker)),
        (0, vec![0, 86, 3], -1),
        "GROUP_SUBSCRIBED_TO_TOPIC and UNKNOWN_TOPIC_OR_PARTITION"
    );
}

#[test]
fn the_text_protocol_shows_group_lag_and_seeks_only_empty_groups() {
    let mut broker = TestBroker::start();
    let text = &mut broker.client();
    text.call("REGISTER t");
    (0..5).for_each(|n| assert_eq!(text.call(format!("PUT t {n}")), "OK"));
    let mut member = Member::new(&broker, None);
    member.join_and_sync();
    assert_eq!(member.commit(3), 0);
    let row = &text.json("GROUPS t")[0];
    assert_eq!(
        (&row["group"], &row["offset"], &row["lag"], &row["members"]),
        (&"g".into(), &3.into(), &2.into(), &1.into())
    );
    assert_eq!(text.json("METRICS")["walrus"]["consumers"][0]["lag"], 2);
    assert!(text.call("SEEK t g first").starts_with("ERR BadRequest"), "a group with members cannot be moved");
    assert_eq!((member.leave(), committed_offset(&broker)), (0, 3));
    for (to, offset) in [("first", 0), ("4", 4), ("time=0", 0), ("time=99999999999999", 5), ("last", 5)] {
        assert_eq!((text.call(format!("SEEK t g {to}")).as_str(), committed_offset(&broker)), ("OK", offset), "{to}");
    }
    assert!(text.call("SEEK t g 6").starts_with("ERR OffsetOutOfRange"));
    assert_eq!(text.json("GROUPS t").as_array().map(Vec::len), Some(1), "SEEK must not create a cursor");
    assert_eq!((text.call("SEEK t other time=0").as_str(), text.call("GET t other").as_str()), ("OK", "OK 0"));
    // On another topic, the same name refers to an independent cursor.
    text.call("REGISTER u");
    (0..3).for_each(|n| assert_eq!(text.call(format!("PUT u {n}")), "OK"));
    assert_eq!((text.call("GET u g"), text.call("GET u g")), ("OK 0".to_owned(), "OK 1".to_owned()));
    assert_eq!((text.call("SEEK u g first"), text.call("GET u g")), ("OK".to_owned(), "OK 0".to_owned()));
    assert_eq!(committed_offset(&broker), 5);
    // After a restart, lag is reported even for a group that no client has asked about.
    broker.restart();
    let text = &mut broker.client();
    eventually("the group's lag is reported again", || text.json("METRICS")["walrus"]["consumers"][0]["group"] == "g");
}

/// Each member may send 1 MB of metadata, so the limit must apply across all groups.
#[test]
fn member_metadata_has_a_global_limit_and_existing_members_can_rejoin() {
    const MEMBERS: usize = 80;
    const TOO_MANY: i16 = 81;
    let broker = TestBroker::start_with(|config| config.budgets.group_member_bytes = 64 << 20);
    Member::new(&broker, None);
    let join = |number: usize, id: &str| {
        let metadata = Bytes::from(vec![0; 1_000_000]);
        let protocol = JoinGroupRequestProtocol::default().with_name(text("range")).with_metadata(metadata);
        let request = JoinGroupRequest::default()
            .with_group_id(GroupId(text(&format!("group {number}"))))
            .with_member_id(text(id))
            .with_session_timeout_ms(60_000)
            .with_rebalance_timeout_ms(10_000)
            .with_protocol_type(text("consumer"))
            .with_protocols(vec![protocol]);
        let joined = Client::connect(&broker).call(&request, 3);
        (number, joined.error_code, joined.member_id.to_string())
    };
    let answers: Vec<_> = thread::scope(|scope| {
        let joining: Vec<_> = (0..MEMBERS).map(|number| scope.spawn(move || join(number, ""))).collect();
        joining.into_iter().map(|member| member.join().expect("is answered")).collect()
    });
    let (members, rejected): (Vec<_>, Vec<_>) = answers.iter().partition(|(_, code, _)| *code == 0);
    assert!((10..20).contains(&rejected.len()), "{answers:?}");
    assert!(rejected.iter().all(|(_, code, _)| *code == TOO_MANY), "{answers:?}");
    for (number, _, id) in members {
        assert_eq!(join(*number, id).1, 0, "a member joins again");
    }
}

#[test]
fn clients_cannot_write_to_or_resize_the_internal_topic() {
    let broker = TestBroker::start();
    let mut text_client = broker.client();
    assert_eq!(text_client.call("REGISTER __consumer_offsets"), "OK");
    assert_eq!(text_client.call("REGISTER logs"), "OK");
    for name in ["__consumer_offsets", "__consumer_offsets/0", "__consumer_offsets/3"] {
        for request in [format!("PUT {name} x"), format!("APPEND {name}\n\x01\0\0\0x")] {
            let reply = text_client.call(&request);
            assert!(reply.starts_with("ERR BadRequest") && reply.contains("internal topic"), "{request}: {reply}");
        }
    }
    assert_eq!(text_client.call("PUT logs x"), "OK", "the connection stays usable");

    let topic =
        CreatePartitionsTopic::default().with_assignments(None).with_name(name("__consumer_offsets")).with_count(32);
    let request = CreatePartitionsRequest::default().with_topics(vec![topic.with_assignments(None)]);
    assert_ne!(Client::connect(&broker).call(&request, 1).results[0].error_code, 0);
}

#[test]
fn a_leader_that_heartbeats_but_never_syncs_is_evicted() {
    let broker = TestBroker::start();
    let mut leader = Member { rebalance_ms: 500, ..Member::new(&broker, None) };
    leader.join();
    eventually("its heartbeat gets UNKNOWN_MEMBER_ID", || leader.heartbeat() == 25);
    Member::new(&broker, None).join_and_sync();
}

#[test]
fn session_timeouts_have_the_bounds_of_kafka() {
    let broker = TestBroker::start();
    // 26 is INVALID_SESSION_TIMEOUT, 79 is MEMBER_ID_REQUIRED.
    for (session_ms, code) in [(-1, 26), (5_999, 26), (6_000, 79), (1_800_000, 79), (1_800_001, 26)] {
        assert_eq!(Member::new(&broker, None).try_join(session_ms).error_code, code, "{session_ms} ms");
    }
}

#[test]
fn an_abandoned_group_expires_and_leaves_tombstones_for_readers_of_the_internal_topic() {
    let mut broker = TestBroker::start_with(|config| config.group_retention_ms = Some(50));
    broker.client().call("REGISTER t");
    let mut member = Member::new(&broker, None);
    member.join_and_sync();
    assert_eq!((member.commit(5), member.leave()), (0, 0));
    eventually("the group is gone", || member.client.call(&ListGroupsRequest::default(), 4).groups.is_empty());
    broker.restart();
    assert_eq!(committed_offset(&broker), -1);
    let mut request = fetch_request("__consumer_offsets", 0, 0);
    request.topics[0].partitions[0].partition = (crc_fast::crc32_iscsi(b"g") % 16) as i32;
    // The second byte of a key is 1 for an offset and 2 for a group.
    let mut kinds = Vec::new();
    eventually("the group's tombstone is read", || {
        request.topics[0].partitions[0].fetch_offset = kinds.len() as i64;
        let stored = records(&Client::connect(&broker).call(&request, 11).responses[0].partitions[0]);
        kinds.extend(stored.iter().map(|record| (record.key.as_ref().map(|key| key[1]), record.value.is_some())));
        kinds.last() == Some(&(Some(2), false))
    });
    // The periodic maintenance may have recorded the departure too.
    kinds.dedup();
    assert_eq!(kinds, [(Some(2), true), (Some(1), true), (Some(2), true), (Some(1), false), (Some(2), false)]);
}

#[test]
fn a_member_does_not_resume_from_a_leader_epoch() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    assert_eq!(commit_and_fetch(&broker, Some(77)), 77);
    let committed_ms = now_ms();
    eventually("the clock has advanced", || now_ms() > committed_ms);
    Member::new(&broker, None).join_and_sync();
    assert_eq!((commit_and_fetch(&broker, None), committed_offset(&broker)), (-1, 0));
}
