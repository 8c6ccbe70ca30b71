//! Admin APIs: `CreatePartitions`, `DeleteRecords` and `DescribeLogDirs`.

use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
use kafka_protocol::messages::{CreatePartitionsRequest, DeleteRecordsRequest, DescribeLogDirsRequest};
use walrus_testkit::eventually;
use walrus_testkit::frames::{idempotent_batch, name};

use super::client::Client;
use crate::support::TestBroker;

#[test]
fn partitions_are_added() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let client = &mut Client::connect(&broker);
    let mut add = |count| {
        let topic = CreatePartitionsTopic::default().with_name(name("t")).with_count(count).with_assignments(None);
        client.call(&CreatePartitionsRequest::default().with_topics(vec![topic]), 1).results[0].error_code
    };
    assert_eq!((add(3), add(3), add(2)), (0, 37, 37), "INVALID_PARTITIONS");
    assert_eq!(broker.client().call("PUT t/2 x"), "OK");
    for request in ["FETCH t 0 1", "FETCH t last"] {
        let reply = broker.client().call(request);
        assert!(reply.starts_with("ERR BadRequest") && reply.contains("t/0 to t/2"), "{request}: {reply}");
    }
    assert_eq!(broker.client().call("FETCH t/0 0 1"), "OK 0 0\n");
    assert_eq!(broker.client().call("REGISTER t partitions=3"), "OK");
}

#[test]
fn a_cursor_does_not_deliver_deleted_records_that_it_has_read_ahead() {
    let broker = TestBroker::start();
    let (mut text, mut kafka) = (broker.client(), Client::connect(&broker));
    text.call("REGISTER t");
    let values = [vec!["deleted"; 2000], vec!["kept"; 2000]].concat();
    kafka.produce("t", idempotent_batch(&values, (7, 0, 0)));
    let partition = DeleteRecordsPartition::default().with_offset(2000);
    let topic = DeleteRecordsTopic::default().with_name(name("t")).with_partitions(vec![partition]);
    std::thread::scope(|scope| {
        assert_eq!(text.call("GET t"), "OK deleted");
        let deleting = scope.spawn(|| kafka.call(&DeleteRecordsRequest::default().with_topics(vec![topic]), 1));
        // An idle cursor would drop what it has read ahead.
        while !deleting.is_finished() {
            text.call("GET t");
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        assert_ne!(text.call("GET t"), "OK deleted");
    });
}

#[test]
fn records_are_deleted_up_to_an_offset() {
    let mut broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let client = &mut Client::connect(&broker);
    client.produce("t", idempotent_batch(&["a", "b", "c", "d"], (7, 0, 0)));
    let delete = |client: &mut Client, offset| {
        let partition = DeleteRecordsPartition::default().with_partition_index(0).with_offset(offset);
        let topic = DeleteRecordsTopic::default().with_name(name("t")).with_partitions(vec![partition]);
        let deleted = client.call(&DeleteRecordsRequest::default().with_topics(vec![topic]), 1);
        let partition = &deleted.topics[0].partitions[0];
        (partition.error_code, partition.low_watermark)
    };
    assert_eq!(delete(client, 3), (0, 3));
    assert_eq!(delete(client, 9), (1, -1), "OFFSET_OUT_OF_RANGE");
    assert_eq!(client.fetch("t", 2, 0).error_code, 1);
    broker.restart();
    assert!(broker.client().call("FETCH t 2 1").starts_with("ERR OffsetOutOfRange 3 "));
    assert_eq!(broker.client().call("GET t"), "OK d");
    let client = &mut Client::connect(&broker);
    let more = client.produce("t", idempotent_batch(&["e"], (7, 0, 4)));
    assert_eq!((more.error_code, more.base_offset), (0, 4), "producer state is rebuilt from the remaining records");
    assert_eq!(delete(client, -1), (0, 5), "-1 deletes all records");

    let large = "x".repeat(1 << 20);
    (0..17).for_each(|_| assert_eq!(broker.client().call(format!("PUT t {large}")), "OK"));
    assert_eq!(delete(client, -1), (0, 22));
    eventually("the disk space is released", || broker.client().json("STATE t")["bytes"].as_u64() < Some(1 << 20));
}

#[test]
fn describe_log_dirs_reports_partition_sizes() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    broker.client().call("PUT t x");
    let found = Client::connect(&broker).call(&DescribeLogDirsRequest::default().with_topics(None), 4);
    let directory = &found.results[0];
    assert!(directory.topics[0].partitions[0].partition_size > 0);
    assert!((1..=directory.total_bytes).contains(&directory.usable_bytes));
}
