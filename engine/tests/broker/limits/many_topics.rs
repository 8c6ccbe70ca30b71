//! A thousand topics are created, written and recovered in batches.

use walrus_testkit::text::frame;

use crate::support::TestBroker;

#[test]
#[ignore = "slow"]
fn a_thousand_topics_recover_with_few_raft_entries() {
    let mut broker = TestBroker::start();
    std::thread::scope(|scope| {
        for part in 0..10 {
            let mut client = broker.client();
            scope.spawn(move || {
                let stream: Vec<u8> =
                    (0..100).flat_map(|n| frame(format!("REGISTER t{}", part * 100 + n).as_bytes())).collect();
                client.send_bytes(&stream);
                (0..100).for_each(|_| assert_eq!(client.receive_text(), "OK"));
            });
        }
    });
    let mut client = broker.client();
    // Half of them have records.
    let stream: Vec<u8> = (0..500).flat_map(|n| frame(format!("PUT t{n} record of {n}").as_bytes())).collect();
    client.send_bytes(&stream);
    (0..500).for_each(|_| assert_eq!(client.receive_text(), "OK"));
    let before = client.json("METRICS")["last_log_index"].as_u64().expect("a number");
    broker.restart();
    let mut client = broker.client();
    let after = client.json("METRICS")["last_log_index"].as_u64().expect("a number");
    // The number of batches depends on the load of the machine, but stays far below one per topic.
    assert!(after - before < 50, "recovery took {} commands", after - before);
    for n in [0, 250, 499] {
        assert_eq!(client.call(format!("GET t{n}")), format!("OK record of {n}"));
    }
    assert_eq!(client.call("GET t500"), "EMPTY");
    assert_eq!(client.json("TOPICS").as_array().map(Vec::len), Some(1000));
}
