//! TCP sockets for all parts of a node: Tokio's in production, and simulated ones with the `sim` feature.
//!
//! A socket is tied to the runtime that opened it. To move it, [`detach`] it on the old runtime and [`attach`] it on
//! the new one.
//!
//! Connections over loopback addresses are not paced: see [`unpace_loopback`].

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::os::fd::AsFd;
use std::time::Duration;

#[cfg(not(feature = "sim"))]
pub use real::{
    DetachedListener, DetachedStream, attach, attach_listener, bind, bind_detached, connect, detach, has_peer_closed,
    has_received, limit_buffers, peek_byte, read_into, reset_on_close, shutdown_write,
};
#[cfg(not(feature = "sim"))]
pub use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
#[cfg(not(feature = "sim"))]
pub use tokio::net::{TcpListener, TcpStream};

use super::disk::Mapping;
#[cfg(feature = "sim")]
pub use crate::sim::net::{
    DetachedListener, DetachedStream, OwnedReadHalf, OwnedWriteHalf, TcpListener, TcpStream, attach, attach_listener,
    bind, bind_detached, connect, detach, has_peer_closed, has_received, limit_buffers, peek_byte, read_into,
    reset_on_close, shutdown_write,
};

/// A congestion control algorithm without pacing that every kernel offers to unprivileged users.
#[cfg(target_os = "linux")]
const UNPACED: &str = "reno";

/// Disables TCP pacing on a socket if `address`, its peer or listening address, is a loopback address. Call this before
/// connecting, because changing the algorithm later does not stop pacing. Accepted sockets inherit the setting. Errors
/// are ignored.
///
/// Some systems default to BBR (Cardwell et al., "BBR: Congestion-Based Congestion Control", ACM Queue 14(5), 2016),
/// which paces sends with timers. Loopback has no link to share, and in long runs the timers cost a quarter of the
/// write throughput.
pub fn unpace_loopback(socket: &impl AsFd, address: IpAddr) {
    #[cfg(not(target_os = "linux"))]
    let _ = (socket, address);
    #[cfg(target_os = "linux")]
    if address.to_canonical().is_loopback() {
        let _ = socket2::SockRef::from(socket).set_tcp_congestion(UNPACED.as_bytes());
    }
}

pub(crate) fn connect_timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "connection timed out")
}

/// True if [`try_send_file`] usually saves a copy.
pub const CAN_SEND_FILES: bool = cfg!(all(target_os = "linux", not(feature = "sim")));
/// Maximum number of bytes that [`try_send_file`] copies at once. What the socket does not accept is read again.
const COPY_BYTES_MAX: usize = 64 << 10;

/// Sends up to `length` bytes from `position` of a file, or fails with `WouldBlock`. Uses `sendfile`, and copies the
/// bytes where the system or the file system lacks that. `file` is called only if the socket may be writable. Returns 0
/// if it returns `None`, or if the bytes cannot be read.
///
/// The call blocks unless the range is in the page cache. The socket keeps referring to those pages afterwards, so the
/// client receives whatever they contain when they are transmitted.
pub fn try_send_file<'a>(
    stream: &TcpStream,
    file: impl FnOnce() -> Option<&'a File>,
    position: u64,
    length: usize,
) -> io::Result<usize> {
    #[cfg(all(target_os = "linux", not(feature = "sim")))]
    return stream.try_io(tokio::io::Interest::WRITABLE, || {
        use rustix::io::Errno;
        let Some(file) = file() else { return Ok(0) };
        match rustix::fs::sendfile(stream, file, Some(&mut { position }), length) {
            Ok(sent) => Ok(sent),
            Err(error @ (Errno::AGAIN | Errno::PIPE | Errno::CONNRESET)) => Err(error.into()),
            Err(_) => try_copy_file(stream, file, position, length),
        }
    });
    #[cfg(not(all(target_os = "linux", not(feature = "sim"))))]
    file().map_or(Ok(0), |file| try_copy_file(stream, file, position, length))
}

/// Like [`try_send_file`], for many `ranges` of a mapped file at once. `is_valid` is called only if the socket may be
/// writable. Returns 0 if it returns false, or if the bytes cannot be read.
pub fn try_send_mapped(
    stream: &TcpStream,
    mapping: &Mapping,
    is_valid: impl FnOnce() -> bool,
    ranges: impl Iterator<Item = Range<u64>>,
) -> io::Result<usize> {
    #[cfg(all(target_os = "linux", not(feature = "sim")))]
    return stream.try_io(tokio::io::Interest::WRITABLE, || {
        let sent = if is_valid() { mapping.send(stream.as_fd(), ranges) } else { Ok(0) };
        sent.or_else(|error| if error.raw_os_error() == Some(libc::EFAULT) { Ok(0) } else { Err(error) })
    });
    #[cfg(not(all(target_os = "linux", not(feature = "sim"))))]
    {
        let _ = (stream, mapping, is_valid, ranges);
        Err(io::ErrorKind::Unsupported.into())
    }
}

#[cold]
fn try_copy_file(stream: &TcpStream, file: &File, position: u64, length: usize) -> io::Result<usize> {
    let mut bytes = vec![0; length.min(COPY_BYTES_MAX)];
    match std::os::unix::fs::FileExt::read_at(file, &mut bytes, position) {
        Ok(0) | Err(_) => Ok(0),
        Ok(read) => stream.try_write(&bytes[..read]),
    }
}

/// Sends some of `bytes`, or fails with `WouldBlock`. The kernel holds them back until the next send, so that they
/// share its packet and do not wake the receiver on their own (`MSG_MORE`).
pub fn try_write_prefix(stream: &TcpStream, bytes: &[u8]) -> io::Result<usize> {
    #[cfg(all(target_os = "linux", not(feature = "sim")))]
    return stream.try_io(tokio::io::Interest::WRITABLE, || {
        socket2::SockRef::from(stream).send_with_flags(bytes, libc::MSG_MORE | libc::MSG_NOSIGNAL)
    });
    #[cfg(not(all(target_os = "linux", not(feature = "sim"))))]
    stream.try_write(bytes)
}

/// Keeps the kernel from holding more than about 128 KiB that it has not sent yet (`TCP_NOTSENT_LOWAT`). That does not
/// limit the bytes in flight. Errors are ignored.
///
/// Otherwise the socket of a full link takes megabytes at once. Nothing could pass those, and the writer would see no
/// progress while they drain.
pub fn limit_unsent(stream: &TcpStream) {
    #[cfg(all(target_os = "linux", not(feature = "sim")))]
    let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(128 << 10);
    #[cfg(not(all(target_os = "linux", not(feature = "sim"))))]
    let _ = stream;
}

/// Sets `TCP_CORK`, which makes consecutive sends share packets. Clearing it sends the last partial packet.
pub fn set_cork(stream: &TcpStream, is_corked: bool) -> io::Result<()> {
    #[cfg(all(target_os = "linux", not(feature = "sim")))]
    return socket2::SockRef::from(stream).set_tcp_cork(is_corked);
    #[cfg(not(all(target_os = "linux", not(feature = "sim"))))]
    {
        let _ = (stream, is_corked);
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// What the kernel knows about the sending side of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SendState {
    /// The smoothed round trip, which includes the queues of the network.
    pub round_trip: Duration,
    /// Bytes that were written to the socket, and that the other host has not acknowledged.
    pub unacknowledged_bytes: u64,
}

/// Returns `None` on an error, on other systems than Linux, and in the simulation.
pub fn send_state(stream: &TcpStream) -> Option<SendState> {
    #[cfg(all(target_os = "linux", not(feature = "sim")))]
    {
        use std::os::fd::AsRawFd;

        let socket = stream.as_raw_fd();
        // SAFETY: the struct has only integers.
        let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
        let mut length = size_of_val(&info) as libc::socklen_t;
        let value = (&raw mut info).cast();
        // SAFETY: the descriptor is open, and `value` points to `length` bytes.
        if unsafe { libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, value, &raw mut length) } != 0 {
            return None;
        }

        let mut queued: libc::c_int = 0;
        // SAFETY: the descriptor is open, and this request writes one `c_int`.
        if unsafe { libc::ioctl(socket, libc::TIOCOUTQ, &raw mut queued) } != 0 {
            return None;
        }
        let round_trip = Duration::from_micros(info.tcpi_rtt.into());
        Some(SendState { round_trip, unacknowledged_bytes: queued.try_into().ok()? })
    }
    #[cfg(not(all(target_os = "linux", not(feature = "sim"))))]
    {
        let _ = stream;
        None
    }
}

#[cfg(not(feature = "sim"))]
mod real {
    use std::io;
    use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs};
    use std::os::fd::AsFd;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};
    use std::time::Duration;

    use bytes::BufMut;
    use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
    use tokio::io::Interest;
    use tokio::net::{TcpListener, TcpSocket, TcpStream};

    use super::unpace_loopback;
    use crate::platform::resolver;

    /// Number of connections that may wait to be accepted; the kernel caps it at `net.core.somaxconn`. With the default
    /// of 128, a burst of clients overflows the queue, and each dropped attempt is retried only after a second.
    const LISTEN_BACKLOG: i32 = 4096;

    /// A listener that is not registered with a runtime.
    pub type DetachedListener = std::net::TcpListener;
    /// A stream that is not registered with a runtime.
    pub type DetachedStream = std::net::TcpStream;

    /// Enables TCP keepalive, which keeps idle connections open through firewalls and detects dead peers. Accepted
    /// sockets inherit the setting. Errors are ignored.
    fn keep_alive(socket: &impl AsFd) {
        let time = Duration::from_secs(60);
        let interval = Duration::from_secs(10);
        let keepalive = TcpKeepalive::new().with_time(time).with_interval(interval).with_retries(3);
        let _ = SockRef::from(socket).set_tcp_keepalive(&keepalive);
    }

    /// Connects to `host:port`, trying each address of the host in turn for up to `timeout`. The first lookup of a name
    /// may take longer than that.
    pub async fn connect(address: &str, timeout: Duration) -> io::Result<TcpStream> {
        let mut last = no_address();
        for candidate in resolver::resolve(address).await? {
            match tokio::time::timeout(timeout, connect_to(candidate)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => last = error,
                Err(_) => last = super::connect_timed_out(),
            }
        }
        Err(last)
    }

    fn no_address() -> io::Error {
        io::Error::new(io::ErrorKind::NotFound, "the host has no address")
    }

    async fn connect_to(address: SocketAddr) -> io::Result<TcpStream> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        unpace_loopback(&socket, address.ip());
        keep_alive(&socket);
        socket.connect(address).await
    }

    /// Listens at `host:port`. `[::]` stands for all addresses of IPv6 and IPv4, also if the kernel has only IPv4.
    pub async fn bind(address: &str) -> io::Result<TcpListener> {
        attach_listener(bind_detached(address).await?)
    }

    /// Like [`bind`], but does not register the socket with a runtime.
    pub async fn bind_detached(address: &str) -> io::Result<DetachedListener> {
        let mut last = no_address();
        for candidate in address.to_socket_addrs()? {
            match listen_at(candidate) {
                Ok(listener) => return Ok(listener),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    fn listen_at(address: SocketAddr) -> io::Result<DetachedListener> {
        let is_any_family = address.is_ipv6() && address.ip().is_unspecified();
        let socket = match Socket::new(Domain::for_address(address), Type::STREAM, None) {
            Err(error) if is_any_family && error.raw_os_error() == Some(libc::EAFNOSUPPORT) => {
                return listen_at((Ipv4Addr::UNSPECIFIED, address.port()).into());
            }
            socket => socket?,
        };
        if is_any_family {
            // The default depends on `net.ipv6.bindv6only`.
            socket.set_only_v6(false)?;
        }
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        socket.listen(LISTEN_BACKLOG)?;
        unpace_loopback(&socket, address.ip());
        keep_alive(&socket);
        Ok(socket.into())
    }

    /// Fixes the size of both kernel buffers of each socket that `listener` accepts. Linux doubles `bytes` for its own
    /// bookkeeping, and no longer adapts the buffers to the link.
    pub fn limit_buffers(listener: &TcpListener, bytes: usize) -> io::Result<()> {
        let socket = SockRef::from(listener);
        socket.set_recv_buffer_size(bytes).and_then(|()| socket.set_send_buffer_size(bytes))
    }

    /// Registers a listener with the current runtime.
    pub fn attach_listener(listener: DetachedListener) -> io::Result<TcpListener> {
        listener.set_nonblocking(true)?;
        TcpListener::from_std(listener)
    }

    /// Deregisters a stream from its runtime.
    pub fn detach(stream: TcpStream) -> io::Result<DetachedStream> {
        stream.into_std()
    }

    /// Reads the available bytes into `buffer`, or fails with `WouldBlock`. Returns the number of bytes (0 at the end
    /// of the input) and whether the socket is drained. A drained socket's readiness is cleared, which saves a system
    /// call that would read nothing.
    pub fn read_into(stream: &TcpStream, buffer: &mut impl BufMut) -> io::Result<(usize, bool)> {
        // SAFETY: the kernel only writes to the spare capacity and never reads it.
        let spare = unsafe { buffer.chunk_mut().as_uninit_slice_mut() };
        let mut all = None;
        let read = stream.try_io(Interest::READABLE, || {
            let bytes = SockRef::from(stream).recv(spare)?;
            if bytes == 0 || bytes == spare.len() {
                return Ok((bytes, false));
            }
            // Returning `WouldBlock` clears Tokio's readiness. New data raises a new event.
            all = Some((bytes, true));
            Err(io::ErrorKind::WouldBlock.into())
        });
        let (bytes, all) = all.map_or(read, Ok)?;
        // SAFETY: the kernel has just initialized `bytes` bytes.
        unsafe { buffer.advance_mut(bytes) };
        Ok((bytes, all))
    }

    /// Returns true if the kernel holds at least `bytes` unread bytes. If not, lets the socket's receive buffer grow to
    /// hold them, within the system's limit (on Linux half of the maximum in `net.ipv4.tcp_rmem`).
    pub fn has_received(stream: &TcpStream, bytes: usize) -> bool {
        if rustix::io::ioctl_fionread(stream).is_ok_and(|queued| queued >= bytes as u64) {
            return true;
        }
        // Linux grows the buffer to fit a low-water mark, and keeps that size. Unlike `SO_RCVBUF`, this leaves
        // autotuning on. The factor covers the kernel's bookkeeping.
        #[cfg(target_os = "linux")]
        for mark in [libc::c_int::try_from(2 * bytes).unwrap_or(libc::c_int::MAX), 1] {
            use std::os::fd::AsRawFd;
            let value = (&raw const mark).cast();
            let length = size_of_val(&mark) as libc::socklen_t;
            // SAFETY: the descriptor is open, and `value` points to `length` bytes.
            unsafe { libc::setsockopt(stream.as_raw_fd(), libc::SOL_SOCKET, libc::SO_RCVLOWAT, value, length) };
        }
        // A read makes the kernel announce the larger window at once.
        let _ = SockRef::from(stream).peek(&mut [std::mem::MaybeUninit::uninit()]);
        false
    }

    /// Waits for the next byte, and leaves it unread. Returns `None` if the connection ends first.
    pub async fn peek_byte(stream: &TcpStream) -> Option<u8> {
        let mut byte = [0];
        let count = stream.peek(&mut byte).await.ok()?;
        (count == 1).then_some(byte[0])
    }

    /// Returns true if the other side is known to have ended its output, even if some of that is still unread.
    pub fn has_peer_closed(stream: &TcpStream) -> bool {
        let ready = pin!(stream.ready(Interest::READABLE)).poll(&mut Context::from_waker(Waker::noop()));
        matches!(ready, Poll::Ready(Ok(ready)) if ready.is_read_closed())
    }

    /// Makes the stream send a TCP reset when it is dropped. If the system refuses, it closes in the usual way.
    pub fn reset_on_close(stream: &TcpStream) {
        let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
    }

    /// Ends the output of a stream that is shared, and therefore cannot be shut down through `AsyncWrite`.
    pub fn shutdown_write(stream: &TcpStream) -> io::Result<()> {
        SockRef::from(stream).shutdown(std::net::Shutdown::Write)
    }

    /// Registers a stream with the current runtime.
    pub fn attach(stream: DetachedStream) -> io::Result<TcpStream> {
        TcpStream::from_std(stream)
    }
}

#[cfg(all(test, target_os = "linux", not(feature = "sim")))]
mod tests {
    use std::time::Duration;

    use socket2::SockRef;
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn both_ends_of_a_connection_within_the_machine_are_not_paced() {
        let listener = bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let (connected, accepted) = tokio::join!(connect(&address, Duration::MAX), listener.accept());
        let control = |stream: &TcpStream| SockRef::from(stream).tcp_congestion().expect("it has one");
        let named = |control: Vec<u8>| String::from_utf8_lossy(&control).trim_end_matches('\0').to_owned();
        assert_eq!(named(control(&connected.expect("connects"))), UNPACED);
        assert_eq!(named(control(&accepted.expect("accepts").0)), UNPACED);
    }

    /// Without keepalive, a connection would stay open forever after its peer lost power or a firewall dropped it.
    #[tokio::test]
    async fn both_ends_of_a_connection_notice_when_the_other_is_gone() {
        let listener = bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let (connected, accepted) = tokio::join!(connect(&address, Duration::MAX), listener.accept());
        let (connected, accepted) = (connected.expect("connects"), accepted.expect("accepts").0);
        for stream in [&connected, &accepted] {
            assert!(SockRef::from(stream).keepalive().expect("it is on or off"));
        }
    }

    #[tokio::test]
    async fn a_drained_stream_becomes_readable_when_more_data_arrives() {
        let listener = bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let (sender, accepted) = tokio::join!(connect(&address, Duration::MAX), listener.accept());
        let (mut sender, receiver) = (sender.expect("connects"), accepted.expect("accepts").0);
        let mut buffer = [0; 4];
        for (sent, all) in [(&b"abc"[..], true), (&b"abcd"[..], false), (&b"a"[..], true)] {
            sender.write_all(sent).await.expect("sent");
            receiver.readable().await.expect("there is something");
            let came = read_into(&receiver, &mut &mut buffer[..]).expect("it is there");
            assert_eq!((&buffer[..came.0], came), (sent, (sent.len(), all)));
            let more = read_into(&receiver, &mut &mut buffer[..]).expect_err("nothing is left");
            assert_eq!(more.kind(), io::ErrorKind::WouldBlock);
        }
        drop(sender);
        receiver.readable().await.expect("the end counts as something");
        assert_eq!(read_into(&receiver, &mut &mut buffer[..]).expect("the end"), (0, false));
    }

    #[tokio::test]
    async fn a_listener_on_all_ipv6_addresses_accepts_ipv4_too() {
        let listener = bind("[::]:0").await.expect("a port");
        let port = listener.local_addr().expect("bound").port();
        for host in ["127.0.0.1", "localhost"] {
            connect(&format!("{host}:{port}"), Duration::MAX).await.expect("connects");
        }
    }

    #[test]
    fn remote_connections_keep_the_default_congestion_control() {
        let socket = || socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).expect("a socket");
        let (untouched, elsewhere) = (socket(), socket());
        unpace_loopback(&elsewhere, [192, 0, 2, 1].into());
        assert_eq!(elsewhere.tcp_congestion().expect("one"), untouched.tcp_congestion().expect("one"));
    }
}
