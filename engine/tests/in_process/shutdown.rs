//! A node that stops gracefully leaves no forwarded request with an unknown outcome. The sender could not retry such a
//! request, so its client would get an error during a rolling restart.

use std::pin::pin;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tokio::runtime::Runtime;
use tokio::time::{Instant, timeout};
use walrus_broker::forward::ForwardError;
use walrus_broker::forward::messages::BrokerRequest;
use walrus_broker::{BrokerResponse, Origin, RequestOptions};
use walrus_common::platform::Platform;
use walrus_common::types::{NodeId, TopicSettings};
use walrus_config::Config;
use walrus_engine::node::Node;
use walrus_metadata::state::Command;
use walrus_partitions::partition::{AppendState, Route};
use walrus_partitions::rollover;
use walrus_store::disk::faulty::FaultDisk;
use walrus_testkit::WAIT_TIMEOUT;

use crate::nodes::{Running, config_in, eventually};

/// The node that stops.
const LEAVER: NodeId = NodeId(2);
/// How long a test watches for something that must not happen yet.
const WATCH: Duration = Duration::from_millis(100);

/// The sender keeps reconnecting until it has applied the change of leader.
#[test]
fn a_write_on_a_new_connection_can_be_retried() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("temp dir"));
    let [sender, leaver] = &Running::start_cluster(&[dirs[0].path(), dirs[1].path()])[..] else { unreachable!() };
    sender.runtime.block_on(async {
        let connect = || sender.context().peers.connect_data(LEAVER);
        // Keeps the node in its last stage for as long as possible.
        let _idle = connect().await.expect("connects");
        leaver.context().shutdown.stop_all();
        for _ in 0..20 {
            assert_eq!(sender.broker().forwards.write(LEAVER, &[]).await.err(), Some(ForwardError::NotSent));
        }
        assert!(connect().await.is_err());
    });
}

#[test]
fn a_write_that_waits_for_newer_metadata_can_be_retried() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("temp dir"));
    let nodes = Running::start_cluster(&dirs.each_ref().map(tempfile::TempDir::path));
    let [sender, leaver, _] = &nodes[..] else { unreachable!() };
    let _stall = leaver.stall_metadata();
    sender.runtime.block_on(async {
        let no_change = Command::SealAndOpen { closings: Vec::new(), at_ms: 0 };
        sender.context().metadata.propose(no_change).await.expect("is committed");
        let mut write = pin!(sender.broker().forwards.write(LEAVER, &[]));
        assert!(timeout(WATCH, &mut write).await.is_err(), "the write must wait");
        leaver.context().shutdown.stop_all();
        assert_eq!(write.await.err(), Some(ForwardError::NotSent));
    });
}

/// This happens if the handover has failed. `Next` moves a cursor, so it cannot be retried blindly either.
#[test]
fn a_read_that_waits_for_a_leader_can_be_retried() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = Running::start(1, dir.path(), &[]);
    node.client().register("t", TopicSettings::default()).expect("is registered");
    node.log().partitions().get("t").expect("exists").set_append_state(AppendState::RollingOver);
    let options = RequestOptions { origin: Origin::Node, reply_bytes_max: 1, leader_deadline: None, zero_copy: false };
    node.runtime.block_on(async {
        let mut read = pin!(node.broker().handle(BrokerRequest::Next { topic: "t", group: "g" }, options));
        assert!(timeout(WATCH, &mut read).await.is_err(), "the read must wait");
        node.context().shutdown.stop();
        assert!(matches!(read.await, Ok(BrokerResponse::NotLeader)));
    });
}

#[test]
fn a_write_to_a_segment_that_is_already_rolling_over_is_acknowledged() {
    let (dirs, disk) = ([(); 2].map(|()| tempfile::tempdir().expect("temp dir")), Arc::new(FaultDisk::default()));
    let platform = Platform { disk: Arc::clone(&disk) as _, ..Platform::default() };
    let sender = Running::launch(config_in(dirs[0].path()), platform, None);
    let config = Config { node_id: LEAVER, join: vec![sender.node.peer_address().into()], ..config_in(dirs[1].path()) };
    let runtime = Runtime::new().expect("a runtime");
    let leaver = runtime.block_on(Node::start(config)).expect("the node starts");
    let log = Arc::clone(&leaver.broker().log);

    let mut client = sender.client();
    client.register("t", TopicSettings { replicas: Some(2), ..TopicSettings::default() }).expect("is registered");
    let partition = eventually("the node that will stop leads", || {
        let at_sender = sender.log().partitions().get("t")?;
        sender.runtime.block_on(rollover::hand_over_to(sender.log(), vec![(at_sender, LEAVER)]));
        log.partitions().get("t").filter(|partition| partition.is_led_here())
    });
    client.put("t", b"opens both replicas").expect("is stored");
    let segment = partition.chain().last().segment.clone().expect("is open");

    let stall = disk.hang();
    let write = thread::spawn(move || client.put("t", b"waits for the follower"));
    eventually("the record is in flight", || (segment.next_index() == 2).then_some(()));
    runtime.block_on(async {
        rollover::start(&log, &partition, &segment, None);
        let stop = tokio::spawn(leaver.stop());
        let _ = timeout(WATCH, log.context().shutdown.stopped()).await;
        drop(stall);
        stop.await.expect("the node stops");
    });
    write.join().expect("no panic").expect("is acknowledged");
    assert_eq!(partition.route(), Route::Node(NodeId(1)));
}

#[test]
fn the_handover_waits_only_for_its_own_rollovers_of_topics_that_still_exist() {
    let dir = tempfile::tempdir().expect("temp dir");
    let node = Running::start(1, dir.path(), &[]);
    for (topic, since) in [("recovered-elsewhere", None), ("own", Some(Instant::now()))] {
        node.client().register(topic, TopicSettings::default()).expect("is registered");
        node.log().partitions().get(topic).expect("exists").change(|chain| {
            (chain.writing, chain.rollover_since) = (AppendState::RollingOver, since);
        });
    }
    node.runtime.block_on(async {
        let mut handover = pin!(rollover::hand_over_all(node.log()));
        assert!(timeout(WATCH, &mut handover).await.is_err(), "the handover must wait");
        node.client().delete("own").expect("is deleted");
        timeout(WAIT_TIMEOUT, handover).await.expect("the wait ends");
    });
}
