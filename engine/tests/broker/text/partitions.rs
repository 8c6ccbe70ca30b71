//! Topics with several partitions, as seen through the text protocol.

use std::collections::BTreeSet;

use crate::support::TestBroker;

#[test]
fn each_connection_writes_to_one_partition_and_a_group_reads_all() {
    let mut broker = TestBroker::start();
    let mut client = broker.client();
    assert_eq!(client.call("REGISTER t partitions=4"), "OK");
    assert_eq!(client.call("REGISTER t partitions=4"), "OK");
    assert!(client.call("REGISTER t partitions=5").starts_with("ERR TopicExists"));
    for writer in 0..8 {
        let mut client = broker.client();
        (0..5).for_each(|n| assert_eq!(client.call(format!("PUT t {writer}.{n}")), "OK"));
    }
    broker.restart();
    let mut client = broker.client();
    for partition in 0..4 {
        let records = client.fetch_all(&format!("t/{partition}"), 0);
        let records: Vec<String> = records.into_iter().map(|(_, record)| String::from_utf8(record).unwrap()).collect();
        assert_eq!(records.len(), 10, "two writers each");
        let writers: BTreeSet<&str> = records.iter().filter_map(|record| record.split('.').next()).collect();
        for writer in writers {
            let own = records.iter().filter(|record| record.starts_with(writer));
            assert!(own.is_sorted(), "in the order in which they were written");
        }
    }
    let mut read = BTreeSet::new();
    while let Some(record) = client.call("GET t readers").strip_prefix("OK ") {
        assert!(read.insert(record.to_owned()), "{record} came twice");
    }
    assert_eq!(read.len(), 40);
    assert_eq!(client.call("SEEK t readers first"), "OK");
    assert!(client.call("GET t readers").starts_with("OK "));
    assert!(client.call("SEEK t readers 3").starts_with("ERR BadRequest offsets are per partition"));
    assert_eq!(client.call("SEEK t/3 readers 3"), "OK");
}

#[test]
fn partitions_are_addressable_and_are_deleted_with_their_topic() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t partitions=3");
    assert_eq!(client.call("PUT t/2 here"), "OK");
    assert_eq!(client.call("GET t/1"), "EMPTY");
    assert_eq!(client.call("GET t/2"), "OK here");
    assert!(client.call("PUT t/3 nowhere").starts_with("ERR UnknownTopic"));
    assert!(client.call("REGISTER t/3").starts_with("ERR BadRequest"));
    assert!(client.call("DELETE t/2").starts_with("ERR BadRequest"));
    assert_eq!(client.json("STATE t")["partition_leaders"], serde_json::json!([1, 1, 1]));
    let metrics = client.json("METRICS");
    assert_eq!((&metrics["walrus"]["topics"], &metrics["walrus"]["partitions"]), (&1.into(), &3.into()));
    assert_eq!(client.call("DELETE t"), "OK");
    assert!(client.call("GET t/2").starts_with("ERR UnknownTopic"));
}

#[test]
fn a_connection_stays_with_its_partition_through_rollovers() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t partitions=2 segment_entries=10");
    let record = b"\x01\0\0\0x";
    for number in 0..500 {
        let appended = client.call([b"APPEND t\n".as_slice(), record].concat());
        assert_eq!(appended, format!("OK {number} 1"), "offsets are consecutive only within one partition");
        if number % 100 == 0 {
            assert!(client.call("PUT nowhere x").starts_with("ERR UnknownTopic"));
        }
    }
}

#[test]
fn a_group_is_deleted_from_all_partitions() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t partitions=3");
    assert_eq!((client.call("PUT t/2 x"), client.call("GET t g")), ("OK".to_owned(), "OK x".to_owned()));
    assert_eq!(client.call("DELETE-GROUP t g"), "OK");
    assert!(client.call("DELETE-GROUP t g").starts_with("ERR BadRequest"), "the group is already deleted");
    assert_eq!(client.call("GET t g"), "OK x", "the group starts over");
}

#[test]
fn pipelined_writes_keep_their_order_under_both_names_of_a_partition() {
    let broker = TestBroker::start_with(|config| config.auto_create = true);
    let mut client = broker.client();
    client.call("REGISTER known");
    for topic in ["known", "created", "created-by-line"] {
        let names = ["/0", "", "", "/0", "", "/0"];
        let puts: Vec<_> = (0..).zip(names).map(|(number, name)| format!("PUT {topic}{name} {number}")).collect();
        if topic.ends_with("line") {
            assert_eq!(super::lines::pipe(&broker, puts.join("\n") + "\n"), "OK\n".repeat(6));
        } else {
            client.send_without_reading(&puts.iter().map(String::as_str).collect::<Vec<_>>());
            (0..6).for_each(|_| assert_eq!(client.receive_text(), "OK"));
        }
        assert_eq!(client.get_all(topic, 6), ["0", "1", "2", "3", "4", "5"], "{topic}");
    }
}
