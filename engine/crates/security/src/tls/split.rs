//! The two halves of a [`Stream`], for separate tasks.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use walrus_common::platform::net::{self, OwnedReadHalf, OwnedWriteHalf};

use super::Stream;

#[derive(Debug)]
enum Half<T> {
    Plain(T),
    Tls(Arc<Stream>),
}

/// The input of a [`Stream`].
#[derive(Debug)]
pub struct ReadHalf(Half<OwnedReadHalf>);

/// The output of a [`Stream`]. Writes must be flushed. Dropping it ends the output.
#[derive(Debug)]
pub struct WriteHalf(Half<OwnedWriteHalf>);

impl Stream {
    pub fn into_split(self) -> (ReadHalf, WriteHalf) {
        if self.is_tls() {
            let stream = Arc::new(self);
            return (ReadHalf(Half::Tls(Arc::clone(&stream))), WriteHalf(Half::Tls(stream)));
        }
        let (read, write) = self.into_socket().into_split();
        (ReadHalf(Half::Plain(read)), WriteHalf(Half::Plain(write)))
    }
}

impl AsyncRead for ReadHalf {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match &mut self.0 {
            Half::Plain(half) => Pin::new(half).poll_read(cx, buffer),
            Half::Tls(stream) => stream.poll_read_shared(cx, buffer),
        }
    }
}

impl AsyncWrite for WriteHalf {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            Half::Plain(half) => Pin::new(half).poll_write(cx, bytes),
            Half::Tls(stream) => stream.poll_output(cx, |stream| stream.try_write(bytes)),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.0 {
            Half::Plain(half) => Pin::new(half).poll_flush(cx),
            Half::Tls(stream) => stream.poll_output(cx, Stream::try_flush),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.0 {
            Half::Plain(half) => Pin::new(half).poll_shutdown(cx),
            Half::Tls(stream) => {
                stream.close_session();
                ready!(stream.poll_output(cx, Stream::try_flush))?;
                Poll::Ready(net::shutdown_write(stream.socket()))
            }
        }
    }
}

impl Drop for WriteHalf {
    fn drop(&mut self) {
        if let Half::Tls(stream) = &self.0 {
            // This fails only if the connection has ended already.
            let _ = net::shutdown_write(stream.socket());
        }
    }
}
