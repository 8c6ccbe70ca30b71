//! What share groups do without their extensions, and with Kafka's limits.

use kafka_protocol::records::Compression;
use walrus_config::GroupConfig;
use walrus_testkit::frames::batch;

use super::dead_letters::{ENABLE, headers, letters};
use super::{
    ACCEPT, BATCH_OPTIMIZED, DEAD_LETTER_TOPIC, Member, REJECT, START, acquired, configure, configure_topic, join,
    prepare, start_offset,
};
use crate::kafka::client::Client;
use crate::support::TestBroker;

const INVALID_CONFIG: i16 = 40;
const INVALID_RECORD_STATE: i16 = 121;

fn start(count: usize) -> (TestBroker, Client) {
    let broker = TestBroker::start_with(|config| {
        config.groups = GroupConfig {
            has_extensions: false,
            share_heartbeat_interval_ms: 70,
            share_min_heartbeat_interval_ms: 5_000,
            share_max_heartbeat_interval_ms: 15_000,
            share_min_session_timeout_ms: 45_000,
            share_max_session_timeout_ms: 60_000,
            share_min_record_lock_duration_ms: 15_000,
            share_max_record_lock_duration_ms: 60_000,
            share_max_delivery_count_limit: 10,
            share_max_partition_max_record_locks: 4_000,
            share_max_size: Some(2),
            dead_letter_prefix: Some("dlq.".to_owned()),
            ..GroupConfig::default()
        };
    });
    let client = prepare(&broker, count);
    (broker, client)
}

fn produce(client: &mut Client, count: usize) {
    assert_eq!(client.produce("t", batch(&vec!["job"; count], Compression::None)).error_code, 0);
}

#[test]
fn the_flags_limit_the_settings_and_the_size_of_a_group() {
    let (broker, mut client) = start(0);
    for (setting, min, max) in [
        ("share.heartbeat.interval.ms", 5_000, 15_000),
        ("share.session.timeout.ms", 45_000, 60_000),
        ("share.record.lock.duration.ms", 15_000, 60_000),
        ("share.delivery.count.limit", 2, 10),
        ("share.partition.max.record.locks", 100, 4_000),
    ] {
        let codes = [min - 1, min, max, max + 1].map(|value| configure(&mut client, setting, &value.to_string()));
        assert_eq!(codes, [INVALID_CONFIG, 0, 0, INVALID_CONFIG], "{setting}");
    }
    assert_eq!(configure(&mut client, "share.redelivery.backoff.ms", "0"), INVALID_CONFIG);

    let mut members = ["a", "b"].map(|id| join(&broker, id));
    assert_eq!(members[0].heartbeat(0).error_code, 0, "a member of a full group may join again");
    members[1].request.member_id = Some("c".into());
    assert_eq!(members[1].heartbeat(0).error_code, 81, "GROUP_MAX_SIZE_REACHED");
}

#[test]
fn the_first_fetch_decides_where_a_group_starts_even_in_a_later_topic() {
    let (broker, mut client) = start(0);
    configure(&mut client, START, "latest");
    let mut member = join(&broker, "a");
    produce(&mut client, 2);
    assert_eq!((acquired(&member.fetch(9, 0)), start_offset(&mut client)), (vec![], Some(2)));
    let epoch = member.heartbeat(0).member_epoch;

    assert_eq!(broker.client().call("DELETE t"), "OK");
    assert_eq!(member.heartbeat(epoch).heartbeat_interval_ms, 5000, "it finds the topic as late as in Kafka");
    assert_eq!(broker.client().call("REGISTER t"), "OK");
    let announced = member.heartbeat(epoch);
    assert_eq!(announced.heartbeat_interval_ms, 70);
    assert_eq!(announced.assignment.expect("an assignment").topic_partitions.len(), 1);
    member.subscribe();
    produce(&mut client, 3);
    assert_eq!(acquired(&member.fetch(9, 0)), []);
    produce(&mut client, 1);
    assert_eq!(member.take(9), [(3, 1)]);
}

#[test]
fn a_held_record_stops_its_partition_and_those_behind_it_cannot_be_acknowledged_again() {
    let (broker, mut client) = start(100);
    configure(&mut client, "share.partition.max.record.locks", "100");
    produce(&mut client, 1);
    let mut member = join(&broker, "a");
    assert_eq!(member.take(500).len(), 100);
    assert_eq!([member.ack(1, &[ACCEPT; 99]), member.ack(1, &[ACCEPT])], [0, INVALID_RECORD_STATE]);
    assert_eq!(acquired(&member.fetch(9, 0)), []);
    assert_eq!([member.ack(0, &[ACCEPT]), member.ack(1, &[ACCEPT])], [0, 0]);
    assert_eq!(member.take(9), [(100, 1)]);
}

#[test]
fn a_letter_needs_the_prefix_is_empty_by_default_and_never_has_the_headers() {
    let (broker, mut client) = start(2);
    for (topic, code) in [("letters", INVALID_CONFIG), ("dlq.letters", 0)] {
        assert_eq!(broker.client().call(format!("REGISTER {topic}")), "OK");
        configure_topic(&mut client, topic, ENABLE, "true");
        assert_eq!(configure(&mut client, DEAD_LETTER_TOPIC, topic), code);
    }
    let mut member = join(&broker, "a");
    member.take(2);
    member.ack(0, &[REJECT]);
    assert_eq!(letters(&mut client, "dlq.letters", 1)[0].value, None);

    configure(&mut client, "errors.deadletterqueue.copy.record.enable", "true");
    member.ack(1, &[REJECT]);
    let letter = &letters(&mut client, "dlq.letters", 2)[1];
    assert_eq!((letter.value.as_deref(), headers(letter).len()), (Some(&b"job"[..]), 6));
}

#[test]
fn members_divide_the_partitions() {
    let (broker, _client) = start(0);
    for request in ["DELETE t", "REGISTER t partitions=2"] {
        assert_eq!(broker.client().call(request), "OK");
    }
    let assigned = |mut member: Member| member.heartbeat(0).assignment.expect("an assignment").topic_partitions;
    let members = ["a", "b"].map(|id| join(&broker, id));
    assert_eq!(members.map(|member| assigned(member).remove(0).partitions), [[0], [1]]);
}

#[test]
fn without_a_record_limit_a_fetch_completes_its_last_batch() {
    let (broker, mut client) = start(3);
    for count in [2, 1, 2] {
        produce(&mut client, count);
    }
    let mut member = join(&broker, "a");
    member.request.share_acquire_mode = BATCH_OPTIMIZED;
    let taken = [1, 3, 1].map(|max_records| member.take(max_records));
    assert_eq!(taken, [0..3, 3..6, 6..8].map(|offsets| offsets.map(|it| (it, 1)).collect::<Vec<_>>()));
}
