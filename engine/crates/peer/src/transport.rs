//! Decides whether a connection between nodes uses TLS.
//!
//! A half-open node takes both TLS and plaintext. It tries TLS first, and falls back only if the other side answers in
//! plaintext. The choice does not depend on the metadata: a node that has gone back to open mode could not record that
//! until the Raft leader reached it.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use walrus_common::platform::net::{self, TcpStream};
use walrus_security::Stream;
use walrus_security::login_slots::LoginSlot;
use walrus_security::tls::{HANDSHAKE_BYTE, NotTls, Tls};

/// Maximum number of hosts that are remembered as nodes. Only years of changing addresses reach it.
const HOSTS_MAX: usize = 1024;

pub(crate) struct Transport {
    /// `None` in open mode.
    tls: Option<Tls>,
    is_half_open: AtomicBool,
    /// The hosts that have presented a node certificate. Unlike the addresses in the metadata, they need no lookup, and
    /// are also right behind NAT.
    node_hosts: Mutex<BTreeSet<IpAddr>>,
}

impl Transport {
    pub(crate) fn new(tls: Option<Tls>) -> Self {
        Transport { tls, is_half_open: AtomicBool::new(false), node_hosts: Mutex::default() }
    }

    pub(crate) fn set_half_open(&self, is_half_open: bool) {
        self.is_half_open.store(is_half_open, Ordering::Relaxed);
    }

    fn is_half_open(&self) -> bool {
        self.is_half_open.load(Ordering::Relaxed)
    }

    /// Returns true if a node has been at `host`. That gives it priority, and no trust.
    pub(crate) fn is_node_host(&self, host: IpAddr) -> bool {
        self.node_hosts.lock().contains(&host.to_canonical())
    }

    /// Secures a new connection to `address`, or replaces it with a plaintext one within `connect_timeout`.
    pub(crate) async fn open(&self, socket: TcpStream, address: &str, connect_timeout: Duration) -> io::Result<Stream> {
        let Some(tls) = &self.tls else { return Ok(socket.into()) };
        match tls.connect_peer(socket).await {
            // A rejected certificate stays an error, so that the operator learns of it while nodes can still go back.
            Err(error) if self.is_half_open() && is_from_open_node(&error) => {
                net::connect(address, connect_timeout).await.map(Stream::from)
            }
            secured => secured.inspect(|stream| self.remember(stream)),
        }
    }

    /// Secures a connection that was just accepted, within the pace of its slot.
    pub(crate) async fn accept(&self, socket: TcpStream, slot: &LoginSlot) -> io::Result<Stream> {
        let Some(tls) = &self.tls else { return Ok(socket.into()) };
        let first = net::peek_byte(&socket).await.ok_or(io::ErrorKind::UnexpectedEof)?;
        if first != HANDSHAKE_BYTE && self.is_half_open() {
            return Ok(socket.into());
        }
        slot.wait_for_turn(|| net::has_peer_closed(&socket)).await.ok_or(io::ErrorKind::UnexpectedEof)?;
        let stream = tls.accept_peer(socket).await?;
        slot.refund();
        self.remember(&stream);
        Ok(stream)
    }

    fn remember(&self, stream: &Stream) {
        let Ok(address) = stream.peer_addr() else { return };
        let mut hosts = self.node_hosts.lock();
        if hosts.len() >= HOSTS_MAX {
            hosts.clear();
        }
        hosts.insert(address.ip().to_canonical());
    }
}

fn is_from_open_node(error: &io::Error) -> bool {
    // Such a node closes the connection with unread input, and the reset may overtake its answer.
    error.kind() == io::ErrorKind::ConnectionReset || matches!(error.get_ref(), Some(cause) if cause.is::<NotTls>())
}
