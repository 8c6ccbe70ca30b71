//! A minimal client for the simulated network.

use std::io;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use kafka_protocol::messages::ResponseHeader;
use kafka_protocol::protocol::{self, Decodable, HeaderVersion};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use walrus_client::protocol::Request;
use walrus_common::platform::net::TcpStream;
use walrus_testkit::frames::frame;

/// The client port of every node.
pub const PORT: u16 = 9091;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The client abandons its connection if it gets no reply within this time.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(4);

/// A connection to one node.
pub struct Client {
    pub node: u64,
    stream: TcpStream,
    input: BytesMut,
}

impl Client {
    pub async fn connect(node: u64) -> io::Result<Self> {
        let address = format!("n{node}:{PORT}");
        let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(&address)).await??;
        Ok(Client { node, stream, input: BytesMut::new() })
    }

    /// Sends frames.
    pub async fn send(&mut self, frames: &[u8]) -> io::Result<()> {
        timeout(REPLY_TIMEOUT, self.stream.write_all(frames)).await?
    }

    /// Returns the body of the next reply.
    pub async fn reply(&mut self) -> io::Result<Bytes> {
        timeout(REPLY_TIMEOUT, self.read_frame(u32::from_le_bytes)).await?
    }

    /// Sends one Kafka request and returns its response, without the length prefix.
    pub async fn call_kafka(&mut self, frame: &[u8]) -> io::Result<Bytes> {
        self.send(frame).await?;
        timeout(REPLY_TIMEOUT, self.read_frame(u32::from_be_bytes)).await?
    }

    /// Sends one Kafka request and decodes its response.
    pub async fn request<R: protocol::Request>(&mut self, request: &R, version: i16) -> io::Result<R::Response> {
        self.send(&frame(request, version, 1)).await?;
        self.response::<R>(version).await
    }

    /// Decodes the next response, which belongs to a request of type `R`.
    pub async fn response<R: protocol::Request>(&mut self, version: i16) -> io::Result<R::Response> {
        let mut body = timeout(REPLY_TIMEOUT, self.read_frame(u32::from_be_bytes)).await??;
        ResponseHeader::decode(&mut body, R::Response::header_version(version)).expect("a response header");
        Ok(R::Response::decode(&mut body, version).expect("a response of this version"))
    }

    /// Sends one request and returns the body of its reply.
    pub async fn call(&mut self, request: &Request<'_>) -> io::Result<Bytes> {
        let mut frame = Vec::new();
        request.encode(&mut frame);
        self.send(&frame).await?;
        self.reply().await
    }

    /// Returns the body of the next frame, whose prefix `length` decodes. It has no timeout.
    pub async fn read_frame(&mut self, length: fn([u8; 4]) -> u32) -> io::Result<Bytes> {
        loop {
            if let Some(prefix) = self.input.first_chunk::<4>() {
                let length = length(*prefix) as usize;
                if self.input.len() >= 4 + length {
                    self.input.advance(4);
                    return Ok(self.input.split_to(length).freeze());
                }
            }
            if self.stream.read_buf(&mut self.input).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}
