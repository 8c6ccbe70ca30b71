//! The memory of a pass goes back to the operating system, so that passes on different threads do not add up.

use walrus_common::records::kafka::{BatchBuilder, RecordView};
use walrus_testkit::process::Broker;
use walrus_testkit::text::RawClient;
use walrus_testkit::{WAIT_TIMEOUT, poll_for};

use super::{compact, produce};
use crate::kafka::client::Client;

const KEYS: u64 = 2_000_000;
const BATCH_KEYS: u64 = 10_000;

fn anonymous_mib(broker: &Broker) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", broker.process.pid())).expect("is readable");
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB")?.parse().ok());
    kib.map(|kib: u64| kib >> 10).expect("the status has the size")
}

#[test]
#[ignore = "slow"]
fn the_keys_of_a_pass_take_no_memory_after_it() {
    let broker = Broker::start_with(&["--monitor-check-ms", "100"]);
    let mut text = RawClient::connect(broker.address);
    let mut client = Client::over(RawClient::connect(broker.address));
    assert_eq!(text.call("REGISTER t"), "OK");
    for first in (0..KEYS).step_by(BATCH_KEYS as usize) {
        let mut batch = BatchBuilder::default();
        for key in first..first + BATCH_KEYS {
            batch.push(&RecordView { key: Some(&key.to_be_bytes()), value: Some(b""), ..RecordView::default() });
        }
        produce(&mut client, &batch.finish(7, 0, first).into());
    }
    let before_mib = anonymous_mib(&broker);
    compact(&mut client);
    // An unoptimised pass takes longer than `eventually` waits.
    poll_for(5 * WAIT_TIMEOUT, || text.json("TOPICS")[0]["compacted_offset"] == KEYS).expect("the pass ends");
    let added_mib = anonymous_mib(&broker).saturating_sub(before_mib);
    assert!(added_mib < 32, "{added_mib} MiB remain");
}
