//! A node's connection, with or without TLS.

use std::fmt;
use std::io::{self, IoSlice, Write};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::BufMut;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use walrus_common::platform::net::{self, TcpStream};

use crate::crypto::Session;

/// A TCP connection that may be encrypted. `Stream::from(socket)` is a plain one, which passes every call on unchanged.
///
/// The methods are those of [`TcpStream`] and [`net`], and likewise take `&self`. Two things differ with TLS:
///
/// - **A write can leave up to 64 KiB unsent.** The output is complete only when [`Stream::try_flush`] has succeeded.
///   `write_all` must be followed by `flush`; [`Stream::send`] does both.
/// - Files cannot be sent with `sendfile`.
pub struct Stream {
    socket: TcpStream,
    session: Option<Box<Mutex<Session>>>,
}

/// A [`Stream`] on its way to another runtime.
pub struct DetachedStream {
    socket: net::DetachedStream,
    session: Option<Box<Mutex<Session>>>,
}

impl DetachedStream {
    /// Registers the stream with the current runtime.
    pub fn attach(self) -> io::Result<Stream> {
        Ok(Stream { socket: net::attach(self.socket)?, session: self.session })
    }
}

impl From<TcpStream> for Stream {
    fn from(socket: TcpStream) -> Self {
        Stream { socket, session: None }
    }
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stream").field("socket", &self.socket).field("is_tls", &self.is_tls()).finish_non_exhaustive()
    }
}

impl fmt::Debug for DetachedStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DetachedStream").field("socket", &self.socket).finish_non_exhaustive()
    }
}

impl Stream {
    pub(super) fn secure(socket: TcpStream, session: Box<Mutex<Session>>) -> Self {
        Stream { socket, session: Some(session) }
    }

    pub fn is_tls(&self) -> bool {
        self.session.is_some()
    }

    /// Returns the socket, for its options. Transfer data through it only if the stream is plain.
    pub fn socket(&self) -> &TcpStream {
        &self.socket
    }

    pub(super) fn into_socket(self) -> TcpStream {
        self.socket
    }

    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.socket.peer_addr()
    }

    pub fn set_nodelay(&self, nodelay: bool) -> io::Result<()> {
        self.socket.set_nodelay(nodelay)
    }

    /// Deregisters the stream from its runtime. It keeps its buffered input and output.
    pub fn detach(self) -> io::Result<DetachedStream> {
        Ok(DetachedStream { socket: net::detach(self.socket)?, session: self.session })
    }

    fn has_input(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.lock().is_readable())
    }

    /// Polls until a read may succeed.
    pub fn poll_read_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.has_input() { Poll::Ready(Ok(())) } else { self.socket.poll_read_ready(cx) }
    }

    /// Waits until a read may succeed.
    pub async fn readable(&self) -> io::Result<()> {
        if self.has_input() { Ok(()) } else { self.socket.readable().await }
    }

    /// Reads available bytes, or fails with `WouldBlock`. Returns their number, which is 0 at the end of the input, and
    /// whether the stream is drained. See [`net::read_into`].
    pub fn read_into(&self, buffer: &mut impl BufMut) -> io::Result<(usize, bool)> {
        match &self.session {
            None => net::read_into(&self.socket, buffer),
            Some(session) => session.lock().read(buffer, |mut space| net::read_into(&self.socket, &mut space)),
        }
    }

    /// Like [`Stream::read_into`], but returns only the number of bytes.
    pub fn try_read(&self, mut buffer: &mut [u8]) -> io::Result<usize> {
        if self.is_tls() { self.read_into(&mut buffer).map(|(bytes, _)| bytes) } else { self.socket.try_read(buffer) }
    }

    /// Returns true if `bytes` can be read without waiting. See [`net::has_received`]. With TLS it may return true a
    /// little early, because the encrypted size is larger.
    pub fn has_received(&self, bytes: usize) -> bool {
        let held = self.session.as_ref().map_or(0, |session| session.lock().held_bytes());
        net::has_received(&self.socket, bytes.saturating_sub(held))
    }

    /// Returns true if the peer has sent something that was not read yet. Unlike [`Stream::has_received`], it does not
    /// count the overhead of the TLS records that were read.
    pub fn has_unread_input(&self) -> bool {
        self.has_input() || net::has_received(&self.socket, 1)
    }

    /// Polls until a write or a flush may succeed.
    pub fn poll_write_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_write_ready(cx)
    }

    /// Waits until a write or a flush may succeed.
    pub async fn writable(&self) -> io::Result<()> {
        self.socket.writable().await
    }

    /// Accepts some of `bytes`, or fails with `WouldBlock`.
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        if self.is_tls() { self.try_write_vectored(&[IoSlice::new(bytes)]) } else { self.socket.try_write(bytes) }
    }

    /// Accepts some of the bytes in `slices`, or fails with `WouldBlock`. Small slices share a TLS record.
    pub fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match &self.session {
            None => self.socket.try_write_vectored(slices),
            Some(session) => session.lock().write(slices, &mut Output(&self.socket)),
        }
    }

    /// Returns true if accepted bytes have not reached the socket yet. Always false without TLS.
    pub fn has_unsent(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.lock().has_unsent())
    }

    /// Passes all accepted bytes to the socket, or fails with `WouldBlock`.
    pub fn try_flush(&self) -> io::Result<()> {
        self.session.as_ref().map_or(Ok(()), |session| session.lock().flush(&mut Output(&self.socket)))
    }

    /// Writes and flushes all of `bytes`.
    pub async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        tokio::io::AsyncWriteExt::write_all(self, bytes).await?;
        tokio::io::AsyncWriteExt::flush(self).await
    }

    /// Queues `close_notify`.
    pub(super) fn close_session(&self) {
        if let Some(session) = &self.session {
            session.lock().close();
        }
    }

    pub(super) fn poll_read_shared(&self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            ready!(self.poll_read_ready(cx))?;
            if unless_blocked(self.read_into(buffer))?.is_some() {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Repeats `write` until it does not fail with `WouldBlock`.
    pub(super) fn poll_output<T>(
        &self,
        cx: &mut Context<'_>,
        write: impl Fn(&Self) -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        loop {
            if let Some(done) = unless_blocked(write(self))? {
                return Poll::Ready(Ok(done));
            }
            ready!(self.poll_write_ready(cx))?;
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.is_tls() { self.poll_read_shared(cx, buffer) } else { Pin::new(&mut self.socket).poll_read(cx, buffer) }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_tls() {
            return self.poll_output(cx, |stream| stream.try_write(bytes));
        }
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.is_tls() {
            return self.poll_output(cx, |stream| stream.try_write_vectored(slices));
        }
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output(cx, Stream::try_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.close_session();
        ready!(self.poll_output(cx, Stream::try_flush))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// Completes the handshake of `session`.
pub(super) async fn handshake(socket: &TcpStream, session: &Mutex<Session>) -> io::Result<()> {
    // A new socket refuses writes until the runtime has seen that it is writable, and an alert gets only one attempt.
    socket.writable().await?;
    loop {
        while unless_blocked(session.lock().flush(&mut Output(socket)))?.is_none() {
            socket.writable().await?;
        }
        if !session.lock().is_handshaking() {
            return Ok(());
        }
        socket.readable().await?;
        let read = session.lock().read_handshake(|mut space| net::read_into(socket, &mut space));
        if let Err(error) = unless_blocked(read) {
            // Best effort: the alert tells the other side what is wrong.
            let _ = session.lock().flush(&mut Output(socket));
            return Err(error);
        }
    }
}

fn unless_blocked<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    }
}

/// Writes to a socket without waiting.
struct Output<'a>(&'a TcpStream);

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
