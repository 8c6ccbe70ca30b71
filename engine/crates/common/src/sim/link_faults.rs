//! Faults that turmoil's network lacks, because they affect some connections of a machine and not others.
//!
//! They apply only between nodes: a connection is affected if one of its ends is the peer port.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::bandwidth::Flow;

/// The port on which every simulated node listens for the others.
pub const PEER_PORT: u16 = 6000;

/// What a firewall does with an attempt to connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    Refuse,
    Drop,
}

/// The faults of one machine. The default has none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkFaults {
    /// Applies to new connections to the machine.
    pub inbound: Option<Rule>,
    /// Applies to new connections from the machine.
    pub outbound: Option<Rule>,
    /// The connections that were opened before this time are reset when they are next written to.
    pub reset_before: Duration,
    /// A larger write never arrives, nor does anything after it, as on a path that drops large packets.
    pub packet_bytes_max: Option<usize>,
}

#[derive(Default)]
struct Machine {
    faults: LinkFaults,
    /// Bytes sent and received since the last call of [`take_bytes`].
    bytes: usize,
}

thread_local! {
    static MACHINES: RefCell<BTreeMap<IpAddr, Machine>> = RefCell::default();
}

/// Replaces the faults of the machine at `address`.
pub fn set(address: IpAddr, faults: LinkFaults) {
    MACHINES.with_borrow_mut(|machines| machines.entry(address).or_default().faults = faults);
}

/// Returns how many bytes the machine has exchanged with other nodes since the last call.
pub fn take_bytes(address: IpAddr) -> usize {
    MACHINES.with_borrow_mut(|machines| std::mem::take(&mut machines.entry(address).or_default().bytes))
}

fn faults_of(address: IpAddr) -> LinkFaults {
    MACHINES.with_borrow(|machines| machines.get(&address).map_or_default(|machine| machine.faults))
}

/// Returns the rule that stops a new connection, if any.
pub(super) fn rule_for(from: SocketAddr, to: SocketAddr) -> Option<Rule> {
    faults_of(from.ip()).outbound.or(faults_of(to.ip()).inbound).filter(|_| to.port() == PEER_PORT)
}

/// The sending direction of one connection.
#[derive(Debug)]
pub(super) struct Path {
    /// `None` unless it connects two nodes.
    ends: Option<[IpAddr; 2]>,
    opened_at: Duration,
    is_blocked: bool,
    pub(super) flow: Flow,
}

impl Path {
    pub(super) fn new(ends: Option<[SocketAddr; 2]>) -> Self {
        let ends = ends.filter(|ends| ends.iter().any(|end| end.port() == PEER_PORT));
        let ends = ends.map(|ends| ends.map(|end| end.ip()));
        Path { ends, opened_at: super::elapsed(), is_blocked: false, flow: Flow::new(ends) }
    }

    /// Returns false if a write of this size is lost, and an error if the connection was reset.
    pub(super) fn carries(&mut self, bytes: usize) -> io::Result<bool> {
        self.flow.charge(bytes);
        MACHINES.with_borrow_mut(|machines| {
            for end in self.ends.into_iter().flatten() {
                let Some(machine) = machines.get_mut(&end) else { continue };
                if self.opened_at < machine.faults.reset_before {
                    return Err(io::ErrorKind::ConnectionReset.into());
                }
                self.is_blocked |= machine.faults.packet_bytes_max.is_some_and(|max| bytes > max);
                machine.bytes += bytes;
            }
            Ok(!self.is_blocked)
        })
    }
}
