//! Cursors of the text protocol: the default group, named groups, `SEEK` and persistence.

use walrus_testkit::eventually;

use crate::support::TestBroker;

#[test]
fn named_groups_are_independent_and_connections_share_the_default_group() {
    let broker = TestBroker::start();
    let (mut first, mut second) = (broker.client(), broker.client());
    first.call("REGISTER t");
    (0..4).for_each(|n| assert_eq!(first.call(format!("PUT t {n}")), "OK"));
    assert_eq!(first.call("GET t"), "OK 0");
    assert_eq!(second.call("GET t"), "OK 1");
    assert_eq!(second.call("GET t mine"), "OK 0");
    assert_eq!(first.call("GET t"), "OK 2");
    assert_eq!(first.call("GET t mine"), "OK 1");
    assert_eq!(second.call("GET t"), "OK 3");
    assert_eq!(first.call("GET t"), "EMPTY");
}

#[test]
fn a_record_put_after_empty_is_delivered() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t");
    assert_eq!(client.call("GET t"), "EMPTY");
    client.call("PUT t late");
    assert_eq!(client.call("GET t"), "OK late");
}

#[test]
fn cursors_survive_a_restart() {
    let mut broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t");
    (0..20).for_each(|n| assert_eq!(client.call(format!("PUT t {n}")), "OK"));
    (0..7).for_each(|n| assert_eq!(client.call("GET t"), format!("OK {n}")));
    (0..3).for_each(|n| assert_eq!(client.call("GET t mine"), format!("OK {n}")));
    broker.restart();
    let mut client = broker.client();
    assert_eq!(client.call("GET t"), "OK 7");
    assert_eq!(client.call("GET t mine"), "OK 3");
}

#[test]
fn seek_accepts_any_offset_in_the_log_and_is_durable() {
    let mut broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t");
    (0..10).for_each(|n| assert_eq!(client.call(format!("PUT t {n}")), "OK"));
    assert_eq!(client.call("SEEK t g 6"), "OK");
    assert_eq!(client.call("GET t g"), "OK 6");
    assert_eq!(client.call("SEEK t g first"), "OK");
    assert_eq!(client.call("GET t g"), "OK 0");
    assert_eq!(client.call("SEEK t g last"), "OK");
    assert_eq!(client.call("GET t g"), "EMPTY");
    assert!(client.call("SEEK t g 11").starts_with("ERR OffsetOutOfRange 0 "));
    assert_eq!(client.call("SEEK t g 4"), "OK");
    broker.restart();
    assert_eq!(broker.client().call("GET t g"), "OK 4");
}

#[test]
fn delivery_continues_across_checkpoints_and_rollovers() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t segment_entries=10");
    let started = std::time::Instant::now();
    let mut n = 0;
    // Run for more than two commit intervals, so that checkpoints happen while the cursor is moving.
    while started.elapsed() < std::time::Duration::from_millis(500) {
        assert_eq!(client.call(format!("PUT t {n}")), "OK");
        assert_eq!(client.call("GET t"), format!("OK {n}"));
        n += 1;
    }
}

/// The cursors do not fit into a single metadata command.
#[test]
#[ignore = "slow"]
fn thousands_of_cursors_with_long_names_are_checkpointed() {
    const GROUPS: usize = 9_900;
    let mut broker = TestBroker::start();
    broker.client().call("REGISTER t");
    (0..3).for_each(|n| assert_eq!(broker.client().call(format!("PUT t {n}")), "OK"));
    let all_get = |broker: &TestBroker, reply: &str| {
        let mut client = broker.client();
        for first in (0..GROUPS).step_by(100) {
            (first..first + 100).for_each(|n| client.send(format!("GET t {n:0>249}")));
            (0..100).for_each(|_| assert_eq!(client.receive_text(), reply));
        }
    };
    all_get(&broker, "OK 0");
    // A cursor stops delivering if its checkpoint is overdue, so this shows that checkpoints succeed.
    all_get(&broker, "OK 1");
    broker.restart();
    all_get(&broker, "OK 2");
    // The limit is 10,000 groups. The default group is exempt.
    let mut client = broker.client();
    (GROUPS..10_000).for_each(|n| assert_eq!(client.call(format!("GET t {n}")), "OK 0"));
    assert!(client.call("GET t one-more").starts_with("ERR Overloaded"));
    assert_eq!(client.call("GET t"), "OK 0");
    (GROUPS..GROUPS + 2).for_each(|n| assert_eq!(client.call(format!("DELETE-GROUP t {n}")), "OK"));
    // A deleted group counts against the limit until no checkpoint in flight refers to it.
    eventually("a new group is accepted again", || client.call("GET t one-more") == "OK 0");
}

/// Regression test. Cursors and segments have separate locks, and a reader that took one of them twice deadlocked with
/// a rollover in between.
#[test]
#[ignore = "slow"]
fn readers_and_rollovers_do_not_deadlock() {
    const RECORDS: usize = 500;
    const READERS: usize = 4;
    // On a busy machine, a request can meet one rollover after another for longer than the default timeout.
    let broker = TestBroker::start_with(|config| config.request_timeout_ms = 50_000);
    broker.client().call("REGISTER t segment_entries=1");
    std::thread::scope(|scope| {
        for reader in 0..READERS {
            let mut client = broker.client();
            scope.spawn(move || {
                let mut next = 0;
                while next < RECORDS {
                    match client.call(format!("GET t g{reader}")).as_str() {
                        "EMPTY" => {}
                        reply => {
                            assert_eq!(reply, format!("OK {next}"));
                            next += 1;
                        }
                    }
                }
            });
        }
        let mut client = broker.client();
        (0..RECORDS).for_each(|n| assert_eq!(client.call(format!("PUT t {n}")), "OK"));
    });
}
