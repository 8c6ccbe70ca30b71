//! The device falls behind the producers.

use std::sync::Arc;

use walrus_common::platform::Platform;
use walrus_store::disk::faulty::FaultDisk;
use walrus_testkit::eventually;

use crate::support::TestBroker;

const LIMIT_BYTES: u64 = 1 << 20;

#[test]
fn a_heavy_producer_waits_for_writeback_and_a_quiet_one_does_not() {
    let disk = Arc::new(FaultDisk::default());
    let platform = Platform { disk: Arc::clone(&disk) as _, ..Platform::default() };
    let broker = TestBroker::start_as(|config| config.writeback_backlog_bytes = Some(LIMIT_BYTES), platform);
    let (mut heavy, mut quiet) = (broker.client(), broker.client());
    for topic in ["heavy", "quiet"] {
        assert_eq!(quiet.call(format!("REGISTER {topic} durability=page-cache")), "OK");
    }
    let mut observer = broker.client();
    let mut backlog_bytes =
        || observer.json("METRICS")["walrus"]["writeback_backlog_bytes"].as_u64().expect("a number");
    let put = [b"PUT heavy ".as_slice(), &vec![b'x'; 64 << 10]].concat();
    std::thread::scope(|scope| {
        let _stall = disk.hang_writeback();
        scope.spawn(|| (0..100).for_each(|_| assert_eq!(heavy.call(&put), "OK")));
        eventually("the backlog is past its limit", || backlog_bytes() > LIMIT_BYTES * 17 / 16);
        (0..300).for_each(|n| assert_eq!(quiet.call(format!("PUT quiet {n}")), "OK"));
        assert!(backlog_bytes() < 2 * LIMIT_BYTES, "the heavy producer must wait");
    });
    eventually("the backlog is written", || backlog_bytes() == 0);
    assert_eq!(quiet.fetch_all("heavy", 0).len(), 100);
}
