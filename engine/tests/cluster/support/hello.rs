//! A hand-written hello of the handshake between nodes.

use std::io::{self, Read, Write};

use bytes::{Buf, BufMut};
use walrus_common::level::{Level, Levels};

/// Purposes of a connection.
pub const CONTROL: u32 = 1;
pub const DATA: u32 = 2;
pub const JOIN: u32 = 3;
/// The verdict that accepts a connection.
pub const WELCOME: u32 = 0;

#[derive(Clone, Copy)]
pub struct Hello<'a> {
    pub purpose: u32,
    pub cluster_id: u128,
    pub from: u64,
    pub incarnation: u64,
    pub to: u64,
    pub address: &'a str,
    pub applied: Level,
}

impl Default for Hello<'_> {
    /// Returns a hello to any node, from a node id that no test cluster uses.
    fn default() -> Self {
        Hello { purpose: CONTROL, cluster_id: 0, from: 99, incarnation: 1, to: 0, address: "", applied: Level::FIRST }
    }
}

impl Hello<'_> {
    /// Performs the handshake, and returns the verdict and the cluster id in the reply.
    pub fn send(&self, stream: &mut (impl Read + Write)) -> io::Result<(u32, u128)> {
        let (version, generation) = (10, 0);
        let mut hello = b"WALRPEER".to_vec();
        hello.put_u32_le(version);
        hello.put_u32_le(self.purpose);
        hello.put_u128_le(self.cluster_id);
        [generation, self.from, self.incarnation, self.to].into_iter().for_each(|number| hello.put_u64_le(number));
        hello.put_u32_le(self.address.len() as u32);
        hello.put_slice(self.address.as_bytes());
        let levels = [Levels::SUPPORTED.min, Levels::SUPPORTED.max.max(self.applied), self.applied];
        levels.into_iter().for_each(|level| hello.put_u32_le(level.0));
        stream.write_all(&hello)?;
        let mut reply = [0; 68];
        stream.read_exact(&mut reply)?;
        Ok(((&reply[12..]).get_u32_le(), (&reply[16..]).get_u128_le()))
    }
}
