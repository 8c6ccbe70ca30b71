//! `walrus-cli` reads and restores a topic from the bucket of a cluster that has stopped.

use super::Tiered;
use crate::read_committed::cli::{command, json, run};
use crate::support::TestBroker;

/// Stops the broker, and returns the flag that names its bucket.
fn stop(tiered: &mut Tiered) -> String {
    tiered.broker.stop();
    format!("--remote file://{}", tiered.bucket.path().display())
}

#[test]
fn a_broker_without_a_bucket_gets_the_offloaded_records_once() {
    let mut tiered = Tiered::start();
    tiered.set("remote.storage.enable=true local.retention.ms=100 retention.ms=9000000000000");
    tiered.produce(0..35);
    tiered.await_eviction(30);
    let remote = stop(&mut tiered);
    let target = TestBroker::start();
    let lines: String = (0..30).map(|offset| format!("{offset}\n")).collect();
    assert_eq!(run(&target, &format!("consume t {remote}")).0, lines);
    assert_eq!(json(&target, &format!("topic restore t {remote} --check"))["records"], 30);

    let restore = format!("topic restore t {remote} --skip-offsets 100");
    assert_eq!(json(&target, &restore)["records"], 30);
    assert_eq!(json(&target, &restore)["records"], 0);
    assert_eq!(run(&target, "consume t").0, lines);
    let state = target.client().json("STATE t");
    assert_eq!(state["next_offset"], 130);
    assert_eq!(state["settings"]["retention_ms"], 9_000_000_000_000_u64);
}

#[test]
fn a_restore_that_exceeds_the_retention_needs_a_choice() {
    let mut tiered = Tiered::start();
    // One batch exceeds this limit. It ends its segment, and retention keeps it because nothing else would be left.
    tiered.set("remote.storage.enable=true local.retention.ms=100 retention.bytes=100");
    tiered.produce(0..1);
    tiered.await_eviction(1);
    let restore = format!("topic restore t {}", stop(&mut tiered));
    let target = TestBroker::start();
    let refused = command(&target, &restore).output().expect("walrus-cli runs");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("has retention.bytes=100"), "{refused:?}");
    assert_eq!(json(&target, &format!("{restore} --retention unlimited"))["records"], 1);
    assert!(target.client().json("STATE t")["settings"]["retention_bytes"].is_null());
}
