//! While the store is unusable, writes go on, nothing is evicted, and the health checks say why.

use std::net::TcpListener;
use std::time::Duration;

use walrus_testkit::eventually;

use super::support::{Tiered, URL};

fn sealed_segments(tiered: &Tiered, topic: &str) -> usize {
    tiered.cluster.state(1, topic)["sealed_segments"].as_object().expect("segments").len()
}

#[test]
fn a_paused_store_holds_up_only_eviction_and_the_readers_of_evicted_records() {
    let Some(tiered) = Tiered::start(&[]) else { return };
    let mut written = tiered.create("t", &[]);
    written.write_segments(2, 100);
    tiered.evict("t");
    let evicted_end = written.end();

    tiered.store.pause();
    written.write_segments(3, 100);
    written.assert_consumer_stays(&tiered.cluster, 0);
    let error = written.read(&tiered.cluster, 1, 0).expect_err("only the bucket has the record");
    assert!(error.to_string().contains("remote storage"), "{error}");
    (1..=3).for_each(|id| _ = tiered.wait_problem(id, "it does not respond"));
    let status = tiered.cli("cluster status").expect(4, "");
    assert!(status.stdout.contains("cannot use remote storage"), "{status:?}");
    assert!(sealed_segments(&tiered, "t") >= 3);
    assert!(written.read(&tiered.cluster, 1, evicted_end).expect("the disks have the record") > evicted_end);

    tiered.store.resume();
    tiered.wait_no_problem();
    tiered.wait_evicted("t");
    written.verify(&tiered.cluster);
}

#[test]
#[ignore = "long"]
fn a_paused_store_uses_up_no_delivery_of_a_share_group() {
    let Some(tiered) = Tiered::start(&[]) else { return };
    tiered.create("t", &[]).write_segments(1, 100);
    tiered.evict("t");
    tiered.cli("group alter g -c share.record.lock.duration.ms=1000").expect(0, "");
    let take = |id| tiered.cluster.client(id).take("t", "g", 1, Duration::ZERO);

    tiered.store.pause();
    // Each worker's request would expire the locks of the one before it.
    std::thread::scope(|scope| {
        for id in 1..=3 {
            scope.spawn(move || (0..2).for_each(|_| _ = take(id).expect_err("only the bucket has the record")));
        }
    });
    tiered.store.resume();
    let first = eventually("a record arrives", || take(1).ok()?.pop());
    assert_eq!((first.offset, first.delivery_count), (0, 1));
}

#[test]
#[ignore = "long"]
fn a_missing_bucket_wrong_credentials_and_a_wrong_endpoint_are_named() {
    let Some(mut tiered) = Tiered::prepare(&[]) else { return };
    tiered.cluster.start_all_fresh();
    let consume = format!("consume t --remote {URL}");
    let mut written = tiered.create("t", &[]);
    tiered.set("t", "local.retention.bytes=0");
    written.write_segments(2, 100);
    (1..=3).for_each(|id| _ = tiered.wait_problem(id, "check that the bucket exists"));
    tiered.cli(&consume).expect(1, "check that the bucket exists");
    // This server creates a bucket at the first write to it.
    assert!(!tiered.store.has_bucket() && sealed_segments(&tiered, "t") > 0);

    tiered.store.create_bucket();
    tiered.wait_no_problem();
    tiered.wait_evicted("t");

    let closed = TcpListener::bind((tiered.cluster.node(2).host.as_str(), 0)).unwrap().local_addr().unwrap();
    let closed = format!("http://{closed}");
    let mistakes = [
        (2, ("AWS_SECRET_ACCESS_KEY", "wrong"), "SignatureDoesNotMatch"),
        (3, ("AWS_ENDPOINT", closed.as_str()), "Connection refused"),
    ];
    for (id, (name, value), cause) in mistakes {
        tiered.cli_with(&consume, &[(name, value)]).expect(1, cause).expect(1, "AWS_*");
        tiered.cluster.node_mut(id).kill();
        tiered.cluster.node_mut(id).variables.push((name.to_owned(), value.to_owned()));
        tiered.cluster.start_node(id);
        assert!(tiered.wait_problem(id, cause).contains("AWS_*"));
        written.read(&tiered.cluster, id, 0).expect_err("only the bucket has the record");
        written.write_segments(1, 100);
        tiered.cluster.node_mut(id).kill();
        tiered.cluster.node_mut(id).variables.pop();
        tiered.cluster.start_node(id);
        tiered.cluster.wait_healthy();
    }
    tiered.wait_no_problem();
    tiered.wait_evicted("t");
    written.verify(&tiered.cluster);
}
