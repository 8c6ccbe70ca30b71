//! Runs the examples of the `walrus-client` crate against a real broker.
#![expect(dead_code, reason = "the test calls each example's `run` instead of its `main`")]

#[path = "../../crates/client/examples/produce.rs"]
mod produce;
#[path = "../../crates/client/examples/tail.rs"]
mod tail;

use walrus_testkit::process::Broker;

#[test]
fn tail_prints_what_produce_appended() {
    let broker = Broker::start();
    let (addr, mut out) = (broker.address.to_string(), Vec::new());
    let count = produce::run(&addr, "events").expect("the records are appended");
    tail::run(&addr, "events", 5, count, &mut out).expect("the records are read");
    let expected: String = (5..count).map(|number| format!("{number}: event {number}\n")).collect();
    assert!(out == expected.as_bytes(), "{} bytes instead of {}", out.len(), expected.len());
    assert!(tail::run(&addr, "missing", 0, 1, &mut out).is_err(), "an unknown topic is not retried");
}
