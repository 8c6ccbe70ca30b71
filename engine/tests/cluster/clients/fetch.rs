//! Edge cases of `FETCH`: at the high watermark during rollovers, and below the log start offset.

use std::thread;
use std::time::Duration;

use walrus_client::Client;
use walrus_client::protocol::ErrorCode;
use walrus_testkit::cluster::Cluster;
use walrus_testkit::eventually;

const RECORDS: u64 = 1_000;
/// Forces frequent rollovers.
const SEGMENT: &str = "segment_entries=10";

#[test]
fn tailing_readers_see_no_error_during_rollovers() {
    let cluster = Cluster::start(3);
    cluster.register("t", &[SEGMENT]);
    thread::scope(|scope| {
        for id in cluster.ids() {
            // One reader polls, and the other long-polls.
            for wait in [Duration::ZERO, Duration::from_secs(5)] {
                let client = cluster.client(id);
                scope.spawn(move || follow(client, wait));
            }
        }
        let mut client = cluster.client(1);
        (0..RECORDS).for_each(|n| client.put("t", n.to_string().as_bytes()).expect("PUT"));
    });
}

/// Follows the log until it has read all records. Every fetch must succeed.
fn follow(mut client: Client, wait: Duration) {
    let mut next = 0;
    while next < RECORDS {
        let fetched = client.fetch("t", next, RECORDS, 1 << 20, wait);
        let fetched = fetched.unwrap_or_else(|error| panic!("at {next}: {error}"));
        for (offset, record) in (next..).zip(fetched.records.iter()) {
            assert_eq!(record, offset.to_string().as_bytes(), "at {offset}");
        }
        next = fetched.next_offset;
    }
}

#[test]
fn every_node_rejects_a_fetch_below_the_log_start_offset() {
    let cluster = Cluster::start_with(3, &["--monitor-check-ms", "100"]);
    cluster.register("t", &[SEGMENT, "retention_bytes=20000"]);
    let mut client = cluster.client(1);
    (0..100).for_each(|_| client.put("t", &[b'x'; 1000]).expect("PUT"));
    for id in cluster.ids() {
        eventually("old segments are removed", || (cluster.state(id, "t")["first_offset"].as_u64()? > 0).then_some(()));
        let rejection = cluster
            .client(id)
            .fetch("t", 0, 1, 1 << 20, Duration::ZERO)
            .expect_err("the offset is below the log start offset");
        assert_eq!(rejection.code(), Some(ErrorCode::OffsetOutOfRange), "node {id}: {rejection}");
    }
}
