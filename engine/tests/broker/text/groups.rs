//! Cursor groups can be listed and deleted, expire when unused, and are not created by an empty `GET`.

use std::time::{Duration, Instant};

use serde_json::json;
use walrus_testkit::eventually;
use walrus_testkit::text::RawClient;

use crate::support::TestBroker;

fn names(client: &mut RawClient) -> Vec<String> {
    let groups = client.json("GROUPS t");
    groups.as_array().expect("a list").iter().map(|group| group["group"].as_str().expect("a name").to_owned()).collect()
}

#[test]
fn groups_are_listed_with_their_lag_and_a_deleted_group_starts_over() {
    let mut broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t");
    (0..5).for_each(|n| assert_eq!(client.call(format!("PUT t {n}")), "OK"));
    (0..3).for_each(|n| assert_eq!(client.call("GET t a"), format!("OK {n}")));
    assert_eq!(client.call("GET t b"), "OK 0");
    eventually("both groups are listed", || names(&mut client) == ["a", "b"]);
    let first = &client.json("GROUPS t")[0];
    assert_eq!((&first["offset"], &first["lag"]), (&json!(3), &json!(2)));
    assert_eq!(client.call("DELETE-GROUP t a"), "OK");
    assert_eq!(names(&mut client), ["b"]);
    assert!(client.call("DELETE-GROUP t a").starts_with("ERR BadRequest"));
    assert_eq!(client.call("GET t a"), "OK 0");
    assert_eq!(client.call("GET t b"), "OK 1", "other groups are unaffected");
    broker.restart();
    let mut client = broker.client();
    assert_eq!((client.call("GET t a"), client.call("GET t b")), ("OK 1".into(), "OK 2".into()));
}

#[test]
fn an_empty_get_creates_no_group() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t");
    for first in (0..10_500).step_by(500) {
        (first..first + 500).for_each(|n| client.send(format!("GET t pod-{n}")));
        (0..500).for_each(|_| assert_eq!(client.receive_text(), "EMPTY"));
    }
    assert!(names(&mut client).is_empty());
    assert_eq!(client.call("PUT t x"), "OK");
    assert_eq!(client.call("GET t pod-1"), "OK x");
}

#[test]
fn unused_groups_expire_and_an_empty_get_counts_as_use() {
    const RETENTION: Duration = Duration::from_millis(400);
    let broker = TestBroker::start_with(|config| config.group_retention_ms = Some(RETENTION.as_millis() as u64));
    let mut client = broker.client();
    client.call("REGISTER t");
    client.call("PUT t x");
    assert_eq!(client.call("GET t leaves"), "OK x");
    assert_eq!(client.call("GET t stays"), "OK x");
    let started = Instant::now();
    let mut asked = started;
    eventually("the unused group expires", || {
        let before = std::mem::replace(&mut asked, Instant::now());
        let reply = client.call("GET t stays");
        // On a busy machine, the test itself may pause for longer than the retention.
        assert!(reply == "EMPTY" || before.elapsed() > RETENTION, "{reply}: the group expired while in use");
        started.elapsed() > 3 * RETENTION && !names(&mut client).contains(&"leaves".to_owned())
    });
    assert_eq!(client.call("GET t leaves"), "OK x");
}
