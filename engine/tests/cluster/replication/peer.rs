//! A fake peer that lets tests send late or stale messages of the node-to-node protocol.

use std::io::{Read, Write};

use bytes::{Buf, BufMut, BytesMut};
use serde_json::Value;
use walrus_broker::forward::messages::put_group;
use walrus_common::types::{Epoch, PartitionId, SegmentUid};
use walrus_metadata::state::SegmentAt;
use walrus_partitions::replication::messages::{Message, next_message};
use walrus_peer::service::Purpose;
use walrus_security::tls::ClientStream;
use walrus_store::SplitPolicy;
use walrus_testkit::cluster::Cluster;

use crate::support::hello::{DATA, Hello, WELCOME};

const WRITE: u8 = 1;
/// Status codes in the reply to a write.
const NOTHING_LEFT: u8 = 0;
const MOVED: u8 = 1;

/// A data connection to a node.
pub struct Peer {
    stream: ClientStream,
    input: BytesMut,
}

/// The outcome of a forwarded write.
#[derive(Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    Stored,
    Moved,
}

impl Peer {
    /// Connects to `node` as the given incarnation of the fake peer.
    pub fn connect(cluster: &Cluster, node: u64, incarnation: u64, purpose: Purpose) -> Self {
        // A node that is starting binds its client port first.
        let mut stream = walrus_testkit::eventually("the peer port is open", || cluster.node(node).connect_peer().ok());
        let hello =
            Hello { purpose: DATA, cluster_id: cluster.node(node).cluster_id(), incarnation, ..Hello::default() };
        assert_eq!(hello.send(&mut stream).unwrap().0, WELCOME);
        let mut peer = Peer { stream, input: BytesMut::new() };
        peer.stream.write_all(&[purpose as u8]).unwrap();
        peer
    }

    /// Forwards one record.
    pub fn write(&mut self, generation: u64, topic: &str, at: SegmentAt, record: &[u8]) -> WriteOutcome {
        let mut body = vec![WRITE];
        // No metadata index to wait for.
        body.put_u64_le(0);
        body.put_u64_le(generation);
        put_group(&mut body, topic, at, SplitPolicy::UpToLimit, &[record]);
        self.stream.write_all(&(body.len() as u32).to_le_bytes()).unwrap();
        self.stream.write_all(&body).unwrap();
        let mut length = [0; 4];
        self.stream.read_exact(&mut length).unwrap();
        let mut reply = vec![0; u32::from_le_bytes(length) as usize];
        self.stream.read_exact(&mut reply).unwrap();
        let mut reply = &reply[1 + 8..];
        match (reply.get_u32_le(), reply.get_u8()) {
            (1, NOTHING_LEFT) => WriteOutcome::Stored,
            (0, MOVED) => WriteOutcome::Moved,
            other => panic!("unexpected outcome: {other:?}"),
        }
    }

    /// Sends a replication message.
    pub fn send(&mut self, message: &Message) {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        self.stream.write_all(&bytes).unwrap();
    }

    /// Reads the next replication message.
    pub fn receive(&mut self) -> Message {
        loop {
            if let Some(message) = next_message(&mut self.input).unwrap() {
                return message;
            }
            let mut piece = [0; 4096];
            let bytes = self.stream.read(&mut piece).unwrap();
            assert!(bytes > 0, "the node has closed the stream");
            self.input.extend_from_slice(&piece[..bytes]);
        }
    }
}

/// Returns the last segment of `topic` and its epoch, as `node` sees them.
pub fn last_at(cluster: &Cluster, node: u64, topic: &str) -> SegmentAt {
    let state: Value = cluster.state(node, topic);
    let number = |name: &str| state[name].as_u64().unwrap();
    let uid = SegmentUid { partition_id: PartitionId(number("partition_id")), number: number("current_segment") };
    SegmentAt { uid, epoch: Epoch(number("epoch")) }
}
