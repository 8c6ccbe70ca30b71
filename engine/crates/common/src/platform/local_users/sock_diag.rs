//! Asks Linux who owns one TCP socket of this network namespace (`sock_diag(7)`). The kernel finds the socket in its
//! hash table, and answers within the call that asks, so a lookup neither waits nor depends on the number of sockets.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use socket2::{Domain, Protocol, SockRef, Socket, Type};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// The index of `lo` in every network namespace. Naming it also finds a socket that is bound to that interface.
const LOOPBACK_INTERFACE: u32 = 1;
/// The size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// Ends the probe where a firewall drops its connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

// Positions in a reply: `nlmsghdr`, and then an error number or `inet_diag_msg`.
const TYPE_AT: usize = 4;
const SEQUENCE_AT: usize = 8;
const ERROR_AT: usize = 16;
const STATE_AT: usize = 17;
const UID_AT: usize = 80;
const INODE_AT: usize = 84;

// The states of TCP, as Linux numbers them.
const ESTABLISHED: u8 = 1;
const FIN_WAIT_1: u8 = 4;
const FIN_WAIT_2: u8 = 5;
const LISTEN: u8 = 10;

/// A netlink socket. It stays open, so that a lookup works while the process is out of file descriptors.
#[derive(Debug)]
pub(super) struct SockDiag {
    socket: Socket,
    sequence: u32,
    /// True if the kernel names the owner of a closed socket until its FIN is acknowledged. Older kernels report the
    /// user 0 for all of them.
    names_closed_sockets: bool,
}

impl SockDiag {
    pub(super) fn open() -> io::Result<Self> {
        let protocol = Protocol::from(libc::NETLINK_SOCK_DIAG);
        let socket = Socket::new(Domain::from(libc::AF_NETLINK), Type::DGRAM, Some(protocol))?;
        socket.set_nonblocking(true)?;
        Ok(SockDiag { socket, sequence: 0, names_closed_sockets: false })
    }

    /// Finds out whether the user 0 of a closed socket means root, by closing one of another user on `host`.
    /// `uid` is the user of this process.
    pub(super) fn probe_closed_sockets(&mut self, host: IpAddr, uid: u32) -> io::Result<()> {
        let listener = TcpListener::bind((host, 0))?;
        SockRef::from(&listener).set_recv_buffer_size(1)?;
        let server = listener.local_addr()?;
        let mut socket = TcpStream::connect_timeout(&server, PROBE_TIMEOUT)?;
        let client = socket.local_addr()?;
        let owner = uid.max(1);
        if owner != uid {
            std::os::unix::fs::fchown(&socket, Some(owner), None)?;
        }

        // Behind unread bytes, the FIN is not sent, so the socket stays in its state.
        SockRef::from(&socket).set_send_buffer_size(1)?;
        socket.set_nonblocking(true)?;
        while socket.write_all(&[0; 4096]).is_ok() {}
        drop(socket);
        self.names_closed_sockets = self.owner(client, server, &[FIN_WAIT_1])? == Some(owner);
        Ok(())
    }

    /// Returns the owner of the socket that listens at `address`.
    pub(super) fn owner_of_listener(&mut self, address: SocketAddr) -> io::Result<Option<u32>> {
        self.owner(address, SocketAddr::new(address.ip(), 0), &[LISTEN])
    }

    /// Returns the owner of the socket at `client` that is connected to `server`, or `None` if it has lost its owner.
    pub(super) fn owner_of_client(&mut self, client: SocketAddr, server: SocketAddr) -> io::Result<Option<u32>> {
        // In any other state it is another user's socket that has taken the port since: one that is still connecting,
        // or a listener, which the kernel returns if no connection matches.
        self.owner(client, server, &[ESTABLISHED, FIN_WAIT_1, FIN_WAIT_2])
    }

    fn owner(&mut self, local: SocketAddr, remote: SocketAddr, states: &[u8]) -> io::Result<Option<u32>> {
        self.sequence = self.sequence.wrapping_add(1);
        self.socket.send(&request(self.sequence, local, remote))?;

        let mut buffer = [0; 1024];
        let length = loop {
            let length = self.socket.read(&mut buffer)?;
            // Skip the reply to an earlier request whose read has failed.
            if u32::from_ne_bytes(field(&buffer[..length], SEQUENCE_AT)?) == self.sequence {
                break length;
            }
        };
        let reply = &buffer[..length];

        if u16::from_ne_bytes(field(reply, TYPE_AT)?) != SOCK_DIAG_BY_FAMILY {
            let code = i32::from_ne_bytes(field(reply, ERROR_AT)?).saturating_neg();
            return if code == libc::ENOENT { Ok(None) } else { Err(io::Error::from_raw_os_error(code)) };
        }
        let [state] = field(reply, STATE_AT)?;
        let uid = u32::from_ne_bytes(field(reply, UID_AT)?);
        let inode = u32::from_ne_bytes(field(reply, INODE_AT)?);
        // A closed socket lingers without an inode. Once its FIN is acknowledged, every kernel reports the user 0.
        let has_owner = inode != 0 || uid != 0 || (self.names_closed_sockets && state == FIN_WAIT_1);
        Ok((has_owner && states.contains(&state)).then_some(uid))
    }
}

fn field<const N: usize>(reply: &[u8], at: usize) -> io::Result<[u8; N]> {
    let bytes = reply.get(at..).and_then(|rest| rest.first_chunk().copied());
    bytes.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the kernel's reply is too short"))
}

/// Encodes the request for one socket. An IPv6 socket with mapped addresses is found by its IPv4 addresses.
fn request(sequence: u32, local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
    let family = if local.ip().to_canonical().is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let all_states = u32::MAX.to_ne_bytes();
    let any_cookie = [u8::MAX; 8];
    let fields: [&[u8]; 13] = [
        &REQUEST_BYTES.to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &u16::try_from(libc::NLM_F_REQUEST).expect("is a flag of the header").to_ne_bytes(),
        &sequence.to_ne_bytes(),
        &[0; 4],
        &[family, libc::IPPROTO_TCP, 0, 0].map(|code| u8::try_from(code).expect("is a small number")),
        &all_states,
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &octets(local.ip()),
        &octets(remote.ip()),
        &LOOPBACK_INTERFACE.to_ne_bytes(),
        &any_cookie,
    ];
    fields.concat()
}

fn octets(address: IpAddr) -> [u8; 16] {
    match address.to_canonical() {
        IpAddr::V4(address) => (u128::from(address.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(address) => address.octets(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Shutdown;

    use super::*;

    fn owner(client: SocketAddr, accepted: &TcpStream) -> Option<u32> {
        SockDiag::open().unwrap().owner_of_client(client, accepted.local_addr().unwrap()).unwrap()
    }

    #[test]
    fn the_owner_is_found_in_each_address_family_and_after_a_half_close() {
        let own = Some(rustix::process::geteuid().as_raw());
        let (v4, mapped) = ("127.0.0.1", "[::ffff:127.0.0.1]");
        for (bound, dialled) in [(v4, v4), ("127.8.9.1", "127.8.9.1"), ("[::1]", "[::1]"), (v4, mapped), (mapped, v4)] {
            let port_of = |listener: &TcpListener| listener.local_addr().unwrap().port();
            let connected = TcpListener::bind(format!("{bound}:0"))
                .and_then(|listener| Ok((TcpStream::connect(format!("{dialled}:{}", port_of(&listener)))?, listener)));
            let Ok((client, listener)) = connected else {
                println!("SKIPPED: this machine cannot connect from {dialled} to {bound}");
                continue;
            };
            assert_eq!(SockDiag::open().unwrap().owner_of_listener(listener.local_addr().unwrap()).unwrap(), own);
            let (accepted, from) = listener.accept().unwrap();
            assert_eq!(owner(from, &accepted), own, "{dialled} to {bound}");
            client.shutdown(Shutdown::Write).unwrap();
            assert_eq!(owner(from, &accepted), own, "{dialled} to {bound}");
        }
    }

    #[test]
    fn a_closed_socket_does_not_belong_to_root() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        drop(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        let (mut accepted, from) = listener.accept().unwrap();
        assert_eq!(accepted.read(&mut [0]).unwrap(), 0);
        assert_ne!(owner(from, &accepted), Some(0));
    }

    #[test]
    fn a_listener_at_the_port_of_a_former_client_is_not_that_client() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        SockRef::from(&client).set_linger(Some(Duration::ZERO)).unwrap();
        drop(client);
        let successor = TcpListener::bind("127.0.0.1:0").unwrap();
        assert_eq!(owner(successor.local_addr().unwrap(), &accepted), None);
    }
}
