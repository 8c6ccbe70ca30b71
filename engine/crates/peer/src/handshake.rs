//! The handshake that begins every connection between nodes.
//!
//! ```text
//! hello   ┌──────────┬─────────┬─────────┬────────────┬────────────┬──────┬─────┬─────┬────────┬─────────┬────────┐
//!         │ WALRPEER │ version │ purpose │ cluster id │ generation │ from │ run │ to  │ length │ address │ levels │
//!         │          │ u32     │ u32     │ u128       │ u64        │ u64  │ u64 │ u64 │ u32    │ of from │        │
//!         └──────────┴─────────┴─────────┴────────────┴────────────┴──────┴─────┴─────┴────────┴─────────┴────────┘
//! reply   ┌──────────┬─────────┬─────────┬────────────┬────────────┬──────┬─────┬────────┐
//!         │ WALRPEER │ version │ verdict │ cluster id │ generation │ node │ run │ levels │
//!         └──────────┴─────────┴─────────┴────────────┴────────────┴──────┴─────┴────────┘
//! levels  │ lowest supported, u32 │ highest supported, u32 │ applied, u32 │
//! ```
//! Integers are little-endian. `run` is the sender's incarnation id. A `cluster id` of 0 means that the sender has no
//! cluster yet, and a `to` of 0 addresses any node. `generation` identifies the sender's data directory and increases
//! when a lost disk is replaced. `address` is where the sender listens, which may change at a restart. `levels` are its
//! [feature levels](walrus_common::level).
//!
//! A caller that has not presented the cluster id gets only its [`fingerprint`] in the reply.

use std::io;

use tokio::io::AsyncReadExt;
use walrus_common::level::{Level, Levels};
use walrus_common::types::NodeId;
use walrus_security::Stream;

use crate::compatibility::PeerLevels;

const MAGIC: &[u8; 8] = b"WALRPEER";
/// Version of the handshake. It must not change again: feature levels govern everything that follows the handshake.
const VERSION: u32 = 10;
const HELLO_BYTES: usize = 68;
const REPLY_BYTES: usize = 56;
const ADDRESS_BYTES_MAX: usize = 300;
/// The first bytes of a TLS alert and of a TLS handshake.
const TLS_RECORD_TYPES: [u8; 2] = [21, 22];

/// What a connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Raft messages, leases and proposals.
    Control = 1,
    /// Records.
    Data = 2,
    /// A join request from a node that has no cluster id yet.
    Join = 3,
}

/// The cluster and generation of a data directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Membership {
    /// 0 if the node has not joined a cluster yet.
    pub cluster_id: u128,
    /// Number of times the node id has rejoined with an empty directory.
    pub generation: u64,
}

/// The first message, sent by the connecting node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    pub purpose: Purpose,
    pub membership: Membership,
    pub from: NodeId,
    pub incarnation_id: u64,
    pub(crate) to: NodeId,
    pub address: String,
    pub(crate) levels: PeerLevels,
}

/// The listening node's decision about a hello.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The connection is accepted.
    Welcome = 0,
    /// The cluster ids differ.
    OtherCluster = 1,
    /// The hello is addressed to another node id.
    OtherNode = 2,
    /// The caller's node id belongs to a newer data directory, or a new cluster has replaced the caller's.
    Replaced = 3,
    /// The two nodes have no feature level in common.
    Incompatible = 4,
}

/// The reply to a hello.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HelloReply {
    pub(crate) verdict: Verdict,
    pub membership: Membership,
    pub node_id: NodeId,
    pub incarnation_id: u64,
    pub(crate) levels: PeerLevels,
}

/// Keeps enough of a cluster id to tell clusters apart, but too little to pass for a member: its first 32 bits. The
/// fingerprint of a fingerprint is the same, and only that of 0 is 0.
pub fn fingerprint(cluster_id: u128) -> u128 {
    (cluster_id >> 96 << 96) | u128::from(cluster_id != 0)
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, what)
}

/// Reads the fixed part of a message.
async fn read_begin<const BYTES: usize>(stream: &mut Stream) -> io::Result<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    let read = stream.read(&mut bytes).await?;
    if !stream.is_tls() && TLS_RECORD_TYPES.contains(&bytes[0]) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the other side uses TLS, but this node does not"));
    }
    stream.read_exact(&mut bytes[read..]).await?;
    Ok(bytes)
}

fn begin(purpose_or_verdict: u32, membership: Membership) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    bytes.extend_from_slice(&VERSION.to_le_bytes());
    bytes.extend_from_slice(&purpose_or_verdict.to_le_bytes());
    bytes.extend_from_slice(&membership.cluster_id.to_le_bytes());
    bytes.extend_from_slice(&membership.generation.to_le_bytes());
    bytes
}

/// Checks the magic and version. Returns the purpose or verdict, and the sender's membership.
fn parse_begin(bytes: &[u8]) -> io::Result<(u32, Membership)> {
    if bytes[..8] != *MAGIC {
        return Err(invalid(
            "not the Walrus peer protocol; check that a client's port and the peer port are not mixed up",
        ));
    }
    if u32_at(bytes, 8) != VERSION {
        return Err(invalid("unknown peer protocol version"));
    }
    let mut cluster_id = [0; 16];
    cluster_id.copy_from_slice(&bytes[16..32]);
    let membership = Membership { cluster_id: u128::from_le_bytes(cluster_id), generation: u64_at(bytes, 32) };
    Ok((u32_at(bytes, 12), membership))
}

fn end(mut bytes: Vec<u8>, PeerLevels { supported, applied }: PeerLevels) -> Vec<u8> {
    bytes.extend([supported.min, supported.max, applied].iter().flat_map(|level| level.0.to_le_bytes()));
    bytes
}

/// Reads the levels that end a message.
async fn read_end(stream: &mut Stream) -> io::Result<PeerLevels> {
    let mut bytes = [0; 12];
    stream.read_exact(&mut bytes).await?;
    let [min, max, applied] = [0, 4, 8].map(|at| Level(u32_at(&bytes, at)));
    Ok(PeerLevels { supported: Levels { min, max }, applied })
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from(u32_at(bytes, at)) | u64::from(u32_at(bytes, at + 4)) << 32
}

impl Hello {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = begin(self.purpose as u32, self.membership);
        for number in [self.from.0, self.incarnation_id, self.to.0] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        bytes.extend_from_slice(&(self.address.len() as u32).to_le_bytes());
        bytes.extend_from_slice(self.address.as_bytes());
        end(bytes, self.levels)
    }

    async fn read(stream: &mut Stream) -> io::Result<Self> {
        let bytes = read_begin::<HELLO_BYTES>(stream).await?;
        let (purpose, membership) = parse_begin(&bytes)?;
        let purpose = [Purpose::Control, Purpose::Data, Purpose::Join]
            .into_iter()
            .find(|known| *known as u32 == purpose)
            .ok_or_else(|| invalid("unknown purpose"))?;

        let length = u32_at(&bytes, 64) as usize;
        if length > ADDRESS_BYTES_MAX {
            return Err(invalid("address too long"));
        }
        let mut address = vec![0; length];
        stream.read_exact(&mut address).await?;
        // The address appears in logs and errors.
        let address = String::from_utf8(address).ok().filter(|address| !address.contains(char::is_control));
        let address = address.ok_or_else(|| invalid("address is not printable"))?;

        let from = NodeId(u64_at(&bytes, 40));
        let incarnation_id = u64_at(&bytes, 48);
        let to = NodeId(u64_at(&bytes, 56));
        Ok(Hello { purpose, membership, from, incarnation_id, to, address, levels: read_end(stream).await? })
    }
}

impl HelloReply {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = begin(self.verdict as u32, self.membership);
        bytes.extend_from_slice(&self.node_id.0.to_le_bytes());
        bytes.extend_from_slice(&self.incarnation_id.to_le_bytes());
        end(bytes, self.levels)
    }

    async fn read(stream: &mut Stream) -> io::Result<Self> {
        let bytes = read_begin::<REPLY_BYTES>(stream).await?;
        let (verdict, membership) = parse_begin(&bytes)?;
        let verdict =
            [Verdict::Welcome, Verdict::OtherCluster, Verdict::OtherNode, Verdict::Replaced, Verdict::Incompatible]
                .into_iter()
                .find(|known| *known as u32 == verdict)
                .ok_or_else(|| invalid("unknown verdict"))?;
        let node_id = NodeId(u64_at(&bytes, 40));
        let incarnation_id = u64_at(&bytes, 48);
        Ok(HelloReply { verdict, membership, node_id, incarnation_id, levels: read_end(stream).await? })
    }
}

/// Sends the hello on a new connection and waits for the reply. Only a TLS failure has the kind `InvalidData`.
pub(crate) async fn greet(stream: &mut Stream, hello: &Hello) -> io::Result<HelloReply> {
    stream.set_nodelay(true)?;
    // If the other side has closed the connection, the read fails too, and may first find a TLS alert with the reason.
    let _ = stream.send(&hello.encode()).await;
    HelloReply::read(stream).await
}

/// Waits for the hello on an accepted connection. Only a TLS failure has the kind `InvalidData`.
pub(crate) async fn receive(stream: &mut Stream) -> io::Result<Hello> {
    stream.set_nodelay(true)?;
    let hello = Hello::read(stream).await;
    if !stream.is_tls() && hello.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidData) {
        // Best effort: bytes that are not TLS tell the other node what is wrong, and a closed connection does not.
        let _ = stream.send(MAGIC).await;
    }
    hello
}

/// Sends the reply to a hello.
pub(crate) async fn answer(stream: &mut Stream, answer: &HelloReply) -> io::Result<()> {
    stream.send(&answer.encode()).await
}

#[cfg(test)]
mod tests {
    use walrus_common::golden;

    use super::*;

    #[test]
    fn the_handshake_never_changes() {
        let membership = Membership { cluster_id: 2, generation: 3 };
        let levels = PeerLevels { supported: Levels { min: Level(7), max: Level(9) }, applied: Level(8) };
        let (from, incarnation_id, to, address) = (NodeId(4), 5, NodeId(6), "a:1".into());
        let hello = Hello { purpose: Purpose::Data, membership, from, incarnation_id, to, address, levels };
        let reply = HelloReply { verdict: Verdict::Incompatible, membership, node_id: from, incarnation_id, levels };
        golden::check_bytes(golden::fixture!("golden/handshake.hex"), [hello.encode(), reply.encode()]);
    }
}
