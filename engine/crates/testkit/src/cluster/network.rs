//! A network that can be partitioned, made of a [`ThrottledLink`] without a limit for each node. Requires root.
//!
//! A cut drops packets silently and leaves connections open, as a broken cable does. Clients still reach every node.

use walrus_faults::{ThrottledLink, Zones, or_skip};

/// The nodes' links, which are removed on drop.
pub struct Network {
    links: Vec<ThrottledLink>,
}

impl Network {
    /// Builds a network for `nodes` nodes. Without root, reports the test as skipped and returns `None`.
    ///
    /// Only the calling thread, and the threads and processes that it starts afterwards, can reach the nodes.
    pub fn build(nodes: u64) -> Option<Self> {
        let links: Result<Vec<_>, _> = (1..=nodes).map(|node| ThrottledLink::connect(node as u8)).collect();
        Some(Network { links: or_skip(links)? })
    }

    pub(super) fn link(&self, node: u64) -> &ThrottledLink {
        &self.links[node as usize - 1]
    }

    /// Puts node `n` into zone `n % count`, and the clients into zone 0. Without TAP devices, reports the test as skipped
    /// and returns `None`.
    pub fn split_into_zones(&self, count: u8) -> Option<Zones> {
        let mut zones = or_skip(Zones::create(count, 0))?;
        for (node, link) in (1..).zip(&self.links) {
            zones.place(link, node % count).expect("the link can be moved");
        }
        Some(zones)
    }

    /// Returns the address at which the nodes reach the test process.
    pub fn own_host(&self) -> String {
        self.link(1).clients_address().to_string()
    }

    /// Returns the bytes that all nodes have sent, with the headers of their packets.
    pub fn sent_bytes(&self) -> u64 {
        self.links.iter().map(|link| link.traffic().expect("the link has counters").0).sum()
    }

    /// Drops all packets from `from` to `to`.
    pub fn cut(&self, from: u64, to: u64) {
        self.link(from).drop_packets_to(self.link(to)).expect("the link can be cut");
    }

    /// Drops all packets between `node` and its peers, in both directions.
    pub fn isolate(&self, node: u64) {
        self.mute(node);
        self.peers_of(node).for_each(|peer| self.cut(peer, node));
    }

    /// Drops all packets from `node` to its peers, but not those to `node`.
    pub fn mute(&self, node: u64) {
        self.peers_of(node).for_each(|peer| self.cut(node, peer));
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.links.iter().for_each(|link| link.heal().expect("the link can be restored"));
    }

    fn peers_of(&self, node: u64) -> impl Iterator<Item = u64> {
        (1..=self.links.len() as u64).filter(move |peer| *peer != node)
    }
}
