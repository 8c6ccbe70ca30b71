//! The connection of a synchronous client, with or without TLS.

use std::fmt;
use std::io::{self, IoSlice, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use walrus_common::platform::net;

use super::files::{KeyPairFiles, PemFile};
use super::{KeyPairPaths, Stream};
use crate::SecurityError;
use crate::crypto::{self, ClientConfig, Session};

/// The CAs that a client trusts, and its own certificate if it has one. Cheap to clone.
#[derive(Clone)]
pub struct ClientTls(ClientConfig);

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientTls").finish_non_exhaustive()
    }
}

impl ClientTls {
    /// Reads the PEM files of the trusted CAs and of the client's own certificate.
    pub fn load(ca: &Path, own: Option<&KeyPairPaths>) -> Result<Self, SecurityError> {
        crypto::check_available()?;
        let own = own.map(KeyPairFiles::read).transpose()?;
        ClientConfig::new(&PemFile::read(ca)?, own.as_ref()).map(ClientTls)
    }

    /// Like [`ClientTls::connect`], for the host of `addr`, which is `host:port`. Sets the socket's timeouts.
    pub fn connect_to(&self, addr: &str, socket: TcpStream, timeout: Duration) -> io::Result<ClientStream> {
        socket.set_read_timeout(Some(timeout))?;
        socket.set_write_timeout(Some(timeout))?;
        self.connect(addr.rsplit_once(':').map_or(addr, |(host, _)| host).trim_matches(['[', ']']), socket)
    }

    /// Like [`ClientTls::connect`], for a node that is the client of another service. It has no timeout.
    pub async fn connect_async(&self, host: &str, socket: net::TcpStream) -> io::Result<Stream> {
        let session = Box::new(Mutex::new(self.0.session(host)?));
        socket.set_nodelay(true)?;
        super::stream::handshake(&socket, &session).await?;
        Ok(Stream::secure(socket, session))
    }

    /// Completes the handshake on a blocking socket, whose timeouts apply. The server's certificate must include
    /// `host`, which is a DNS name or an IP address without brackets.
    pub fn connect(&self, host: &str, mut socket: TcpStream) -> io::Result<ClientStream> {
        let mut session = self.0.session(host)?;
        socket.set_nodelay(true)?;
        session.flush(&mut socket)?;
        while session.is_handshaking() {
            let read = session.read_handshake(|space| Ok((socket.read(space)?, false)));
            // After an error, this sends the alert that tells the server what is wrong.
            let flushed = session.flush(&mut socket);
            match read.and(flushed) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let text = "the TLS handshake timed out; check that the listener uses TLS";
                    return Err(io::Error::new(io::ErrorKind::TimedOut, text));
                }
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
        Ok(ClientStream { socket, session: Some(Arc::new(Mutex::new(session))) })
    }
}

/// A client's TCP connection that may be encrypted. `ClientStream::from(socket)` is a plain one. Reads and writes block
/// if the socket does.
///
/// On a non-blocking socket, wait for input only after a read has failed with `WouldBlock`, and call `flush` after
/// writing until it no longer fails with `WouldBlock`.
pub struct ClientStream {
    socket: TcpStream,
    session: Option<Arc<Mutex<Session>>>,
}

impl From<TcpStream> for ClientStream {
    fn from(socket: TcpStream) -> Self {
        ClientStream { socket, session: None }
    }
}

impl fmt::Debug for ClientStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientStream").field("socket", &self.socket).finish_non_exhaustive()
    }
}

impl ClientStream {
    pub fn is_tls(&self) -> bool {
        self.session.is_some()
    }

    /// Returns true if the connection may carry secrets: it is encrypted, or it does not leave this machine.
    pub fn is_confidential(&self) -> io::Result<bool> {
        Ok(self.is_tls() || self.socket.peer_addr()?.ip().to_canonical().is_loopback())
    }

    /// Waits as a read does for data or for the end of the input, and consumes neither.
    pub fn peek(&self) -> io::Result<()> {
        let Some(session) = &self.session else { return self.socket.peek(&mut [0]).map(drop) };
        let mut session = session.lock();
        // The socket may hold only a message of TLS itself, such as a session ticket.
        while !session.is_readable() {
            session.read_handshake(|space| Ok(((&self.socket).read(space)?, false)))?;
        }
        Ok(())
    }

    /// Returns the socket, for its options, to wait for it and to shut it down.
    pub fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// Returns a second handle to the connection. With TLS, a call that blocks also blocks the other handle, so two
    /// threads need a non-blocking socket.
    pub fn try_clone(&self) -> io::Result<Self> {
        Ok(ClientStream { socket: self.socket.try_clone()?, session: self.session.clone() })
    }

    /// Returns true if a read has a result even though the socket may be empty.
    pub fn has_input(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.lock().is_readable())
    }

    /// Returns true if written bytes have not reached the socket yet.
    pub fn has_unsent(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.lock().has_unsent())
    }
}

impl Read for ClientStream {
    fn read(&mut self, mut buffer: &mut [u8]) -> io::Result<usize> {
        let Some(session) = &self.session else { return self.socket.read(buffer) };
        session.lock().read(&mut buffer, |space| Ok((self.socket.read(space)?, false))).map(|(bytes, _)| bytes)
    }
}

impl Write for ClientStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.is_tls() { self.write_vectored(&[IoSlice::new(bytes)]) } else { self.socket.write(bytes) }
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match &self.session {
            None => self.socket.write_vectored(slices),
            Some(session) => session.lock().write(slices, &mut self.socket),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.session.as_ref().map_or(Ok(()), |session| session.lock().flush(&mut self.socket))
    }
}
