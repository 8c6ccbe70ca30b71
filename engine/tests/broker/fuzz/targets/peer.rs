//! Targets for the peer port, which anyone can reach in open mode.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::BytesMut;
use walrus_broker::forward::messages::{take_group, take_response, take_written};
use walrus_common::level::{LevelTracker, Levels};
use walrus_common::platform::net;
use walrus_common::types::NodeId;
use walrus_partitions::replication::messages::next_message;
use walrus_partitions::rpc::messages::{ReplicaRequest, ReplicaResponse};
use walrus_peer::backoff::Backoff;
use walrus_peer::frame::{FRAME_BYTES_MAX, next_frame};
use walrus_peer::handshake::Membership;
use walrus_peer::service::decode;
use walrus_peer::{Acceptor, Local, NodeRecord, Peers};

use super::allocation::within;
use super::{Target, exchange, runtime};

const CLUSTER_ID: u128 = 7;
const NODE_ID: NodeId = NodeId(1);

/// Sends a hello and control frames to an acceptor that echoes every request.
pub fn handshake(timeout: Duration) -> Target {
    let level = Arc::new(LevelTracker::new(Levels::SUPPORTED));
    let local = Local {
        node_id: NODE_ID,
        incarnation_id: 1,
        address: String::new(),
        membership: OnceLock::from(Membership { cluster_id: CLUSTER_ID, generation: 0 }),
        former_clusters: OnceLock::new(),
        level: Arc::clone(&level),
        tls: None,
    };
    let peers = Peers::new(Arc::new(local), Arc::new(|_| NodeRecord::default()), Backoff::default());
    let runtime = runtime();
    let address = runtime.block_on(async {
        let listener = net::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address");
        let (acceptor, mut requests, ..) = Acceptor::new(peers, Vec::new());
        tokio::spawn(acceptor.run(listener));
        tokio::spawn(async move {
            while let Some(request) = requests.recv().await {
                let _ = request.reply.send(request.body);
            }
        });
        address
    });
    Box::new(move |input| {
        let _running = &runtime;
        let names_cluster = |id: u128| input.get(16..32) == Some(&id.to_le_bytes());
        let may_join = names_cluster(0) && input[12] == 3;
        // The node would connect to the address in such a hello, and a fuzzer must not contact other machines.
        if input.get(56..64) == Some(&NODE_ID.0.to_le_bytes()) && !names_cluster(CLUSTER_ID) && !names_cluster(0) {
            return false;
        }
        let is_welcome = exchange(address, input, timeout).get(12..16) == Some(&[0; 4]);
        assert!(!is_welcome || names_cluster(CLUSTER_ID) || may_join, "a node of another cluster is welcome");
        assert_eq!(level.refusal(), None, "a hello has stopped the node");
        is_welcome
    })
}

/// Decodes a frame of a data connection as every kind of message.
pub fn frames(input: &[u8]) -> bool {
    let next = || next_frame(&mut BytesMut::from(input));
    let Ok(Some((kind, body))) = within(FRAME_BYTES_MAX + 4096, next) else { return false };
    let message = within(4096 + 64 * input.len(), || {
        let _ = decode::<ReplicaRequest>((kind, body.clone()));
        let _ = decode::<ReplicaResponse>((kind, body.clone()));
        let _ = (take_group(&mut &body[..]), take_written(body.clone()), take_response(body.clone()));
        next_message(&mut BytesMut::from(input))
    });
    let Ok(Some(message)) = message else { return false };
    let mut frame = Vec::new();
    message.encode(&mut frame);
    assert_eq!(next_message(&mut BytesMut::from(&frame[..])), Ok(Some(message)), "a message must survive a round trip");
    true
}
