//! Counts the bytes of this machine's TCP connections by peer, through `sock_diag(7)`. That needs neither root nor `ss`.
//!
//! The kernel forgets a connection when it is closed, so what it carried after the last call is not counted.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, Read};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Mutex;

use socket2::{Domain, Socket, Type};

use super::machine::Traffic;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// The attribute that holds a `tcp_info`.
const INET_DIAG_INFO: u16 = 2;
/// The sizes of `nlmsghdr`, `inet_diag_req_v2` and `inet_diag_msg`.
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: usize = 56;
const MESSAGE_BYTES: usize = 72;

/// Returns the bytes that were acknowledged by each peer and received from it, over all connections seen so far.
pub(super) fn traffic_by_peer() -> io::Result<HashMap<Ipv4Addr, Traffic>> {
    /// The last counters of each connection, by its peer and the kernel's unique number for it.
    static SEEN: Mutex<BTreeMap<(Ipv4Addr, u64), Traffic>> = Mutex::new(BTreeMap::new());
    let mut seen = SEEN.lock().expect("no reading panics");
    // Java uses IPv6 sockets also for IPv4.
    for family in [libc::AF_INET, libc::AF_INET6] {
        dump(family as u8, |message| seen.extend(parse(message)))?;
    }

    let mut totals: HashMap<Ipv4Addr, Traffic> = HashMap::new();
    for ((peer, _), traffic) in seen.iter() {
        let total = totals.entry(*peer).or_default();
        total.sent += traffic.sent;
        total.received += traffic.received;
    }
    Ok(totals)
}

/// Calls `visit` with the `inet_diag_msg` of each TCP socket, followed by its attributes.
fn dump(family: u8, mut visit: impl FnMut(&[u8])) -> io::Result<()> {
    let mut request = [0; HEADER_BYTES + REQUEST_BYTES];
    request[..4].copy_from_slice(&((HEADER_BYTES + REQUEST_BYTES) as u32).to_ne_bytes());
    request[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request[6..8].copy_from_slice(&((libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16).to_ne_bytes());
    // The family, the protocol, the wanted attributes, padding, and all states.
    let wanted = [family, libc::IPPROTO_TCP as u8, 1 << (INET_DIAG_INFO - 1), 0, 0xff, 0xff, 0xff, 0xff];
    request[HEADER_BYTES..][..wanted.len()].copy_from_slice(&wanted);

    let mut socket = Socket::new(Domain::from(libc::AF_NETLINK), Type::DGRAM, Some(libc::NETLINK_SOCK_DIAG.into()))?;
    socket.send(&request)?;
    let mut buffer = vec![0; 1 << 16];
    loop {
        let count = socket.read(&mut buffer)?;
        let mut rest = &buffer[..count];
        while let Some((length, kind)) = bytes_at(rest, 0).zip(bytes_at(rest, 4)) {
            let length = u32::from_ne_bytes(length) as usize;
            match (u16::from_ne_bytes(kind), rest.get(HEADER_BYTES..length)) {
                (SOCK_DIAG_BY_FAMILY, Some(message)) => visit(message),
                // The end has a status, which is an error if the kernel lacks the module `tcp_diag`.
                (kind, Some([0, 0, 0, 0, ..])) if i32::from(kind) == libc::NLMSG_DONE => return Ok(()),
                _ => return Err(io::ErrorKind::Unsupported.into()),
            }
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

fn parse(message: &[u8]) -> Option<((Ipv4Addr, u64), Traffic)> {
    let peer = if i32::from(*message.first()?) == libc::AF_INET {
        Ipv4Addr::from(bytes_at::<4>(message, 24)?)
    } else {
        Ipv6Addr::from(bytes_at::<16>(message, 24)?).to_ipv4_mapped()?
    };
    let cookie = u64::from_ne_bytes(bytes_at(message, 44)?);

    // An attribute starts with its length and its type.
    let mut attribute = message.get(MESSAGE_BYTES..)?;
    while u16::from_ne_bytes(bytes_at(attribute, 2)?) != INET_DIAG_INFO {
        let length = usize::from(u16::from_ne_bytes(bytes_at(attribute, 0)?));
        attribute = attribute.get(length.max(4).next_multiple_of(4)..)?;
    }
    // `tcpi_bytes_acked` and `tcpi_bytes_received`.
    let counter = |offset: usize| bytes_at(attribute, 4 + offset).map(u64::from_ne_bytes);
    Some(((peer, cookie), Traffic { sent: counter(120)?, received: counter(128)? }))
}

fn bytes_at<const COUNT: usize>(bytes: &[u8], offset: usize) -> Option<[u8; COUNT]> {
    bytes.get(offset..)?.first_chunk().copied()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_bytes_of_a_connection_stay_counted_after_its_end() {
        let peer = Ipv4Addr::new(127, 63, 0, 1);
        let listener = TcpListener::bind((peer, 0)).unwrap();
        let received = || traffic_by_peer().unwrap().get(&peer).map_or(0, |traffic| traffic.received);
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let before = received();

        let (mut server, _) = listener.accept().unwrap();
        server.write_all(&[7; 5000]).unwrap();
        client.read_exact(&mut [0; 5000]).unwrap();
        assert_eq!(received() - before, 5000);
        drop((client, server));
        assert!(received() - before >= 5000);
    }
}
