//! Fetching from a follower (KIP-392) without faults. `tests/cluster/clients/racks.rs` has the other cases.

use kafka_protocol::records::Compression;
use walrus_common::types::NodeId;
use walrus_testkit::eventually;
use walrus_testkit::frames::batch;

use super::client::{Client, fetch_request, records};
use super::leaders::{NOT_LEADER_OR_FOLLOWER, leader};
use crate::metrics::{scrape, value};
use crate::support::TestBroker;

fn start(node_id: u64, join: Option<&TestBroker>) -> TestBroker {
    TestBroker::start_with(|config| {
        config.node_id = NodeId(node_id);
        config.rack = Some(node_id.to_string());
        config.join = join.iter().map(|broker| broker.peer_address()).collect();
        config.admin_port = Some(0);
    })
}

/// Returns the error code, the preferred replica and the number of records.
fn fetch(client: &mut Client, rack: i32, offset: i64) -> (i16, i32, usize) {
    let response = client.call(&fetch_request("t", offset, 0).with_rack_id(rack.to_string().into()), 11);
    let found = &response.responses[0].partitions[0];
    (found.error_code, *found.preferred_read_replica, records(found).len())
}

#[test]
fn a_consumer_is_referred_once_to_the_follower_in_its_rack_which_serves_a_known_client_only_in_that_rack() {
    let first = start(1, None);
    let second = start(2, Some(&first));
    assert_eq!(first.client().call("REGISTER t replicas=2"), "OK");
    let leader_id = eventually("there is a leader", || {
        Some(leader(&mut Client::connect(&first), 12).0).filter(|node_id| *node_id > 0)
    });
    let follower_id = 3 - leader_id;
    let [leader, follower] = if leader_id == 1 { [&first, &second] } else { [&second, &first] };
    let at_leader = &mut Client::connect(leader);
    eventually("the record is stored", || at_leader.produce("t", batch(&["x"], Compression::None)).error_code == 0);

    let served = (0, -1, 1);
    eventually("the follower is named", || fetch(at_leader, follower_id, 0) == (0, follower_id, 0));
    assert_eq!(fetch(at_leader, follower_id, 0), served, "the consumer has come back without progress");
    assert_eq!(fetch(&mut Client::connect(leader), 9, 0), served, "no node is in that rack");

    let at_follower = &mut Client::connect(follower);
    eventually("the follower serves", || fetch(at_follower, follower_id, 0) == served);
    eventually("the consumer may wait at the end", || fetch(at_follower, follower_id, 1) == (0, -1, 0));
    assert_eq!(fetch(at_follower, follower_id, 2).0, NOT_LEADER_OR_FOLLOWER, "only the leader rejects an offset");
    assert_eq!(fetch(&mut Client::connect_as_known(follower), leader_id, 0).0, NOT_LEADER_OR_FOLLOWER);

    let has_served = |broker| {
        let page = scrape(broker);
        ["same", "other"].map(|rack| value(&page, &format!("fetch_bytes_total{{hop=client,rack={rack}}}")) > Some(0.0))
    };
    assert_eq!([leader, follower].map(has_served), [[false, true], [true, false]]);

    assert_eq!(fetch(at_follower, leader_id, 0), served, "any other client is served, as in Kafka");
}
