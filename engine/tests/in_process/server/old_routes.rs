//! The quick test of a former leader that forwards Kafka batches. `tests/cluster` has those with faults.

use std::io::Write;
use std::net::TcpStream;

use kafka_protocol::messages::ProduceRequest;
use kafka_protocol::records::Compression;
use tempfile::{TempDir, tempdir};
use walrus_testkit::frames::{batch, frame, idempotent_batch, produce_request, response};

use crate::nodes::{Running, eventually};

const VERSION: i16 = 9;

#[test]
fn batches_that_are_pipelined_to_a_former_leader_are_stored_once_and_in_order() {
    let dirs: Vec<TempDir> = (0..3).map(|_| tempdir().expect("a directory")).collect();
    let nodes = Running::start_cluster(&dirs.iter().map(TempDir::path).collect::<Vec<_>>());
    nodes[0].client().call_raw(b"REGISTER t replicas=3 segment_entries=10 rotate=always").expect("is registered");
    let leads = |node: &&Running| node.log().partitions().get("t").is_some_and(|partition| partition.is_led_here());
    let first_leader = eventually("a node leads", || nodes.iter().find(leads));
    let mut stream = TcpStream::connect(first_leader.node.client_address()).expect("connects");

    // The partition moves after every ten records. The last batch is a retry.
    let numbered = |sequence| idempotent_batch(&["x"], (7, 0, sequence));
    let batches = (0..24).map(|n| if n % 2 == 0 { numbered(n / 2) } else { batch(&["x"], Compression::None) });
    for batch in batches.chain([numbered(11)]) {
        stream.write_all(&frame(&produce_request("t", batch, -1), VERSION, 1)).expect("is sent");
    }

    for offset in (0..24).chain([22]) {
        let topics = response::<ProduceRequest>(&mut stream, VERSION).expect("is answered").responses;
        let result = &topics[0].partition_responses[0];
        assert_eq!((result.error_code, result.base_offset), (0, offset));
    }
}
