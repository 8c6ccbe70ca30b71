//! Simulated sockets: turmoil's network behind the subset of Tokio's API that a node uses.

use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, BufMut, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
pub use turmoil::net::tcp::OwnedReadHalf;

use super::link_faults::{self, Path, Rule};
use super::trace;

/// Simulated sockets are not tied to a runtime, so detaching a listener changes nothing.
pub type DetachedListener = TcpListener;
/// See [`DetachedListener`].
pub type DetachedStream = TcpStream;

/// Maximum size of one read or write.
const PIECE_BYTES: usize = 64 << 10;

/// Listens at `host:port`.
pub async fn bind_detached(address: &str) -> io::Result<DetachedListener> {
    TcpListener::bind(address).await
}

/// Listens at `host:port`.
pub async fn bind(address: &str) -> io::Result<TcpListener> {
    TcpListener::bind(address).await
}

/// Connects to `host:port` within `timeout`.
pub async fn connect(address: &str, timeout: std::time::Duration) -> io::Result<TcpStream> {
    let connected = tokio::time::timeout(timeout, TcpStream::connect(address)).await;
    connected.map_err(|_| crate::platform::net::connect_timed_out())?
}

/// Returns the listener unchanged.
pub fn attach_listener(listener: DetachedListener) -> io::Result<TcpListener> {
    Ok(listener)
}

/// Returns the stream unchanged.
pub fn detach(stream: TcpStream) -> io::Result<DetachedStream> {
    Ok(stream)
}

/// Reads the available bytes into `buffer`, or fails with `WouldBlock`. Never reports the socket as drained.
pub fn read_into(stream: &TcpStream, buffer: &mut impl BufMut) -> io::Result<(usize, bool)> {
    let capacity = buffer.chunk_mut().len().min(PIECE_BYTES);
    Ok((stream.try_read_limited(buffer, capacity)?, false))
}

/// Returns false: the simulated network does not report queued bytes, like a system with small receive buffers.
pub fn has_received(_stream: &TcpStream, _bytes: usize) -> bool {
    false
}

/// Does nothing, because a simulated stream has no kernel buffers.
pub fn limit_buffers(_listener: &TcpListener, _bytes: usize) -> io::Result<()> {
    Ok(())
}

/// Returns false, because a simulated stream shows its end only to a read.
pub fn has_peer_closed(_stream: &TcpStream) -> bool {
    false
}

/// Returns `None`: only secure mode needs this, and the simulation runs in open mode.
pub fn peek_byte(_stream: &TcpStream) -> impl Future<Output = Option<u8>> {
    std::future::ready(None)
}

/// Does nothing: simulated clients treat a reset and an orderly close alike.
pub fn reset_on_close(_stream: &TcpStream) {}

/// Fails: only TLS streams need this, and the simulation has none.
pub fn shutdown_write(_stream: &TcpStream) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Returns the stream unchanged.
pub fn attach(stream: DetachedStream) -> io::Result<TcpStream> {
    Ok(stream)
}

/// The simulated `tokio::net::TcpListener`.
pub struct TcpListener(turmoil::net::TcpListener);

impl TcpListener {
    /// Listens at `host:port`.
    pub async fn bind(address: impl turmoil::ToSocketAddrs) -> io::Result<Self> {
        turmoil::net::TcpListener::bind(address).await.map(TcpListener)
    }

    /// Accepts the next connection.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (stream, from) = self.0.accept().await?;
        Ok((TcpStream::new(stream), from))
    }

    /// Returns the address that the listener is bound to.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// The simulated `tokio::net::TcpStream`. It emulates read readiness by moving incoming data to an internal buffer.
#[derive(Debug)]
pub struct TcpStream {
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    stream: turmoil::net::TcpStream,
    input: BytesMut,
    /// Why the input ended, if it has.
    ended: Option<io::ErrorKind>,
    ends: [u64; 2],
    path: Path,
}

impl TcpStream {
    fn new(stream: turmoil::net::TcpStream) -> Self {
        let number = |addr: io::Result<SocketAddr>| addr.map_or(0, number_of);
        let ends = [number(stream.local_addr()), number(stream.peer_addr())];
        let path = Path::new(stream.local_addr().ok().zip(stream.peer_addr().ok()).map(Into::into));
        TcpStream { inner: Mutex::new(Inner { stream, input: BytesMut::new(), ended: None, ends, path }) }
    }

    /// Connects to `host:port`.
    pub async fn connect(address: &str) -> io::Result<Self> {
        // Only a connected stream knows the local address. The other side sees one that closes at once.
        let stream = turmoil::net::TcpStream::connect(address).await?;
        match link_faults::rule_for(stream.local_addr()?, stream.peer_addr()?) {
            None => Ok(Self::new(stream)),
            Some(Rule::Refuse) => Err(io::ErrorKind::ConnectionRefused.into()),
            Some(Rule::Drop) => {
                drop(stream);
                std::future::pending().await
            }
        }
    }

    /// Does nothing, because the simulated network has no Nagle algorithm.
    pub fn set_nodelay(&self, _nodelay: bool) -> io::Result<()> {
        Ok(())
    }

    /// Returns the peer's address.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.lock().stream.peer_addr()
    }

    /// Splits the stream into its read and write halves.
    pub fn into_split(self) -> (OwnedReadHalf, OwnedWriteHalf) {
        let inner = self.inner.into_inner();
        assert!(inner.input.is_empty(), "cannot split a stream that has buffered input");
        let (read, half) = inner.stream.into_split();
        (read, OwnedWriteHalf { half, path: inner.path })
    }

    /// Polls until data is available or the input has ended.
    pub fn poll_read_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.lock().poll_fill(cx).map(Ok)
    }

    /// Polls until the stream can accept data.
    pub fn poll_write_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.lock();
        ready!(inner.path.flow.poll_allowance(cx));
        let writable = pin!(inner.stream.writable());
        writable.poll(cx)
    }

    /// Waits until data is available or the input has ended.
    pub async fn readable(&self) -> io::Result<()> {
        poll_fn(|cx| self.poll_read_ready(cx)).await
    }

    /// Waits until the stream can accept data.
    pub async fn writable(&self) -> io::Result<()> {
        poll_fn(|cx| self.poll_write_ready(cx)).await
    }

    /// Reads the available bytes without waiting.
    pub fn try_read(&self, mut buffer: &mut [u8]) -> io::Result<usize> {
        let capacity = buffer.len();
        self.try_read_limited(&mut buffer, capacity)
    }

    fn try_read_limited(&self, buffer: &mut impl BufMut, capacity: usize) -> io::Result<usize> {
        let mut inner = self.lock();
        // A no-op waker is safe, because the only reader is the caller and it is not waiting.
        if inner.poll_fill(&mut Context::from_waker(Waker::noop())).is_pending() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        inner.take(buffer, capacity)
    }

    /// Writes as much as the stream accepts without waiting.
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        // A crashed node is dropped outside its runtime and must not send anything.
        if Handle::try_current().is_err() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let mut inner = self.lock();
        let allowance = inner.path.flow.allowance();
        if allowance == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }

        let bytes = &bytes[..bytes.len().min(allowance)];
        if !inner.path.carries(bytes.len())? {
            return Ok(bytes.len());
        }
        let written = inner.stream.try_write(&bytes[..bytes.len().min(PIECE_BYTES)])?;
        inner.trace("send", &bytes[..written]);
        Ok(written)
    }

    /// Like [`TcpStream::try_write`], and sends the slices as one message.
    pub fn try_write_vectored(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        let all: Vec<u8> = pieces.iter().flat_map(|piece| piece.iter().copied()).take(PIECE_BYTES).collect();
        self.try_write(&all)
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    fn get_mut(&mut self) -> &mut Inner {
        self.inner.get_mut()
    }
}

impl Inner {
    /// Moves incoming data to `input`. Returns `Ready` if data is available or the input has ended.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut piece = [0; 4096];
        while self.ended.is_none() {
            let mut buffer = ReadBuf::new(&mut piece);
            match Pin::new(&mut self.stream).poll_read(cx, &mut buffer) {
                Poll::Pending if self.input.is_empty() => return Poll::Pending,
                Poll::Pending => return Poll::Ready(()),
                Poll::Ready(Ok(())) if buffer.filled().is_empty() => self.ended = Some(io::ErrorKind::UnexpectedEof),
                Poll::Ready(Ok(())) => self.input.extend_from_slice(buffer.filled()),
                Poll::Ready(Err(error)) => self.ended = Some(error.kind()),
            }
        }
        Poll::Ready(())
    }

    /// Moves up to `capacity` bytes from `input` to `buffer`.
    fn take(&mut self, buffer: &mut impl BufMut, capacity: usize) -> io::Result<usize> {
        let bytes = capacity.min(self.input.len());
        if bytes == 0 && capacity > 0 {
            return match self.ended {
                Some(io::ErrorKind::UnexpectedEof) | None => Ok(0),
                Some(kind) => Err(kind.into()),
            };
        }
        self.trace("receive", &self.input[..bytes]);
        buffer.put_slice(&self.input[..bytes]);
        self.input.advance(bytes);
        Ok(bytes)
    }

    fn trace(&self, what: &str, bytes: &[u8]) {
        trace::event(what, &self.ends, bytes);
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let inner = self.get_mut().get_mut();
        if !inner.input.is_empty() || inner.ended.is_some() {
            let capacity = buffer.remaining();
            return Poll::Ready(inner.take(buffer, capacity).map(drop));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut inner.stream).poll_read(cx, buffer))?;
        inner.trace("receive", &buffer.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let inner = self.get_mut().get_mut();
        let bytes = &bytes[..bytes.len().min(ready!(inner.path.flow.poll_allowance(cx)))];
        if !inner.path.carries(bytes.len())? {
            return Poll::Ready(Ok(bytes.len()));
        }
        let written = ready!(Pin::new(&mut inner.stream).poll_write(cx, bytes))?;
        inner.trace("send", &bytes[..written]);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().get_mut().stream).poll_shutdown(cx)
    }
}

/// The simulated `tokio::net::tcp::OwnedWriteHalf`.
#[derive(Debug)]
pub struct OwnedWriteHalf {
    half: turmoil::net::tcp::OwnedWriteHalf,
    path: Path,
}

impl AsyncWrite for OwnedWriteHalf {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let bytes = &bytes[..bytes.len().min(ready!(self.path.flow.poll_allowance(cx)))];
        if !self.path.carries(bytes.len())? {
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut self.half).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.half).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.half).poll_shutdown(cx)
    }
}

/// Packs the last byte of the IP address and the port into one number for the trace.
fn number_of(addr: SocketAddr) -> u64 {
    let host = match addr {
        SocketAddr::V4(addr) => u64::from(addr.ip().octets()[3]),
        SocketAddr::V6(addr) => u64::from(addr.ip().octets()[15]),
    };
    host << 16 | u64::from(addr.port())
}
